"""Imports raw array files: NumPy's .npy and .npz, and IDX, the format of MNIST."""

from __future__ import annotations

import gzip
import io
import struct
import zipfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import deflate
import numpy as np
from numpy.typing import NDArray

from mpidl.base.registry import NoOptions
from mpidl.data.schema.field import Arrays
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import (
    MALFORMED,
    Importer,
    Roles,
    Source,
    require_one_file,
    source_from_files,
    unusable,
)
from mpidl.importers.common.array_files import (
    PartOptions,
    refuse_objects,
    source_of_arrays,
    with_part_fields,
)
from mpidl.importers.formats.roles import note_absent_drops, with_absent_drops

_DTYPES = {0x08: ">u1", 0x09: ">i1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}
# What precedes a member of a ZIP file ends with the lengths of a name and an extra field.
_LOCAL_HEADER = struct.Struct("<26xHH")


class IdxImporter(Importer):
    """Imports one array per file: the features, then the labels."""

    INPUT = "IDX files (the MNIST format), gzipped or not: the images, then the labels"
    SUFFIXES = (".idx", ".idx.gz", "-ubyte", "-ubyte.gz")
    DECRYPTS = False

    @classmethod
    def accepts(cls, path: Path) -> bool:
        """Accept files without a suffix too, since IDX has no standard suffix."""
        return super().accepts(path) or (path.is_file() and path.suffix.lower() in ("", ".gz"))

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: NoOptions) -> Source:
        remedy = or_opener(
            "check the file, or choose another --format, such as --format csv for a text table",
            "read its arrays",
        )
        return with_absent_drops(source_from_files(paths, read_idx, remedy), roles)


def read_idx(path: Path) -> NDArray[Any]:
    """Read a plain or gzipped IDX file (LeCun's MNIST format), in native byte order.

    Raises:
        ValueError: The file is not in IDX format, or is truncated.
    """
    with gzip.open(path, "rb") if path.suffix.lower() == ".gz" else open(path, "rb") as file:
        head = file.read(4)
        if len(head) != 4 or head[:2] != b"\0\0" or head[2] not in _DTYPES:
            raise ValueError("not an IDX file: its magic number is wrong")
        shape = struct.unpack(f">{head[3]}I", file.read(4 * head[3]))
        body = file.read()
    dtype = np.dtype(_DTYPES[head[2]])
    if len(body) != dtype.itemsize * int(np.prod(shape, dtype=np.int64)):
        raise ValueError(
            f"the IDX header promises {shape} of {dtype.name}, but {len(body)} bytes follow"
        )
    return np.frombuffer(body, dtype).reshape(shape).astype(dtype.newbyteorder("="), copy=False)


_SAVE_AGAIN = "save it again without objects: numpy.save or numpy.savez"


class NpyImporter(Importer):
    """Memory-maps one array per file: the features, then the labels."""

    INPUT = ".npy files of one array each: the features, then the labels"
    SUFFIXES = (".npy",)
    DECRYPTS = False

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: NoOptions) -> Source:
        def join(arrays: Arrays, where: str) -> Source:
            notes = note_absent_drops(roles, arrays.__contains__)
            return source_of_arrays(arrays, where, roles).with_notes(notes)

        return source_from_files(
            paths, lambda path: np.lib.format.open_memmap(path, mode="r"), _SAVE_AGAIN, join
        )


class NpzImporter(Importer):
    """Loads the arrays of one archive into memory, as fields of the same names."""

    INPUT = "one .npz archive of arrays of equal length, or of x_train, y_train, x_test, y_test"
    SUFFIXES = (".npz",)
    DECRYPTS = False
    Options = PartOptions

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: PartOptions) -> Source:
        path = require_one_file(paths, "npz")
        arrays, objects = {}, []
        try:
            archive = np.load(path, allow_pickle=False)
            if not isinstance(archive, np.lib.npyio.NpzFile):
                raise ValueError("it is not an archive, but a single array")
            with archive:
                for name in archive.files:
                    try:
                        arrays[name] = _read_member(archive, name, path)
                    except ValueError as error:
                        if "allow_pickle" not in str(error):
                            raise
                        objects.append(name)
        except MALFORMED as error:
            raise unusable(error, path, _SAVE_AGAIN) from error
        return source_of_archive(arrays, path, roles, options, objects)


def _read_member(archive: np.lib.npyio.NpzFile, name: str, path: Path) -> NDArray[Any]:
    """Return `archive[name]`. An uncompressed array is read in one call, without zipfile's copies.

    If anything is unusual or the checksum differs, NumPy reads the member and raises its error.
    """
    assert archive.zip is not None
    with suppress(*MALFORMED), open(path, "rb") as file:
        member = archive.zip.getinfo(f"{name}.npy")
        if member.compress_type == zipfile.ZIP_STORED and name not in archive.zip.namelist():
            file.seek(member.header_offset)
            lengths = _LOCAL_HEADER.unpack(file.read(_LOCAL_HEADER.size))
            start = file.seek(sum(lengths), io.SEEK_CUR)
            array: NDArray[Any] = np.lib.format.read_array(file, allow_pickle=False)
            size = file.tell() - start
            file.seek(start)
            crc = deflate.crc32(file.read(size - array.nbytes))
            crc = deflate.crc32(array.ravel("K").view(np.uint8).data, crc)
            if (size, crc) == (member.file_size, member.CRC):
                return array
    return archive[name]


def source_of_archive(
    arrays: Arrays, path: Path, roles: Roles, options: PartOptions, objects: Sequence[str] = ()
) -> Source:
    """Return a source over the members of an archive; `objects` names the unreadable members."""
    notes = refuse_objects(objects, len(arrays), str(path), _SAVE_AGAIN)
    source = source_of_arrays(arrays, str(path), roles, options.part)
    names = with_part_fields([*arrays, *objects])
    absent = note_absent_drops(roles, names.__contains__)
    return replace(source, notes=(*notes, *source.notes, *absent))
