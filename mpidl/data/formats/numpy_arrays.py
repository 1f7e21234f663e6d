"""Arrays saved by NumPy: .npy files and .npz archives."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from mpidl.data.sources.array_files import PartOptions, refuse_objects, source_of_arrays
from mpidl.data.sources.source import (
    MALFORMED,
    Importer,
    Roles,
    Source,
    source_from_files,
    unusable,
)
from mpidl.registry import NoOptions

_SAVE_AGAIN = "save it again without objects: numpy.save or numpy.savez"


class NpyImporter(Importer):
    """Memory-maps one array per file: the features, then the labels."""

    INPUT = ".npy files of one array each: the features, then the labels"
    SUFFIXES = (".npy",)
    SEVERAL_FILES = True

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: NoOptions) -> Source:
        return source_from_files(
            paths,
            lambda path: np.lib.format.open_memmap(path, mode="r"),
            _SAVE_AGAIN,
            lambda arrays, where: source_of_arrays(arrays, where, roles),
        )


class NpzImporter(Importer):
    """Loads the arrays of one archive into memory, as fields of the same names."""

    INPUT = "one .npz archive of arrays of equal length, or of x_train, y_train, x_test, y_test"
    SUFFIXES = (".npz",)
    Options = PartOptions

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: PartOptions) -> Source:
        (path,) = paths
        arrays, objects = {}, []
        try:
            archive = np.load(path, allow_pickle=False)
            if not isinstance(archive, np.lib.npyio.NpzFile):
                raise ValueError("it is not an archive")  # but one array
            with archive:
                for name in archive.files:
                    try:
                        arrays[name] = archive[name]
                    except ValueError as error:
                        if "allow_pickle" not in str(error):
                            raise
                        objects.append(name)
        except MALFORMED as error:
            raise unusable(error, path, _SAVE_AGAIN) from error
        notes = refuse_objects(objects, len(arrays), str(path), _SAVE_AGAIN)
        source = source_of_arrays(arrays, str(path), roles, options.part)
        return replace(source, notes=(*notes, *source.notes))
