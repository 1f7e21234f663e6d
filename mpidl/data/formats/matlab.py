"""MATLAB's .mat files: arrays whose samples lie along their first axis, or their last one."""

from __future__ import annotations

import signal
import subprocess
import sys
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays
from mpidl.data.sources.array_files import PartOptions, plain_field, source_of_arrays
from mpidl.data.sources.hdf5_attributes import read_attribute
from mpidl.data.sources.source import LABEL_NAMES, Importer, Roles, Source, unusable
from mpidl.data.storage.hdf5 import SIGNATURE, h5py, kind_of, open_file, trusted_dataset
from mpidl.errors import DataError
from mpidl.extras import load_extra
from mpidl.files import reading

_REMEDY = "save it again in MATLAB: save('FILE.mat', 'x', 'y', '-v7.3')"
_BLOCK = 512  # bytes in front of HDF5, in files of version 7.3


class MatlabImporter(Importer):
    """The arrays of one file, read into memory; those of structures and cells are left out."""

    INPUT = "one .mat file of MATLAB (versions up to 7 need scipy)"
    SUFFIXES = (".mat",)
    Options = PartOptions

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: PartOptions) -> Source:
        """See `Importer.open`."""
        (path,) = paths
        with reading(path), open(path, "rb") as file:
            head = file.read(_BLOCK + len(SIGNATURE))
        arrays = _read_new(path) if head[_BLOCK:] == SIGNATURE else _read_old(path)
        labels = {plain_field(name) for name in roles.labels} or LABEL_NAMES
        said = {name for name, one in roles.plan.arrays.items() if one.axes}

        def turn(held: Arrays) -> Arrays:
            if said or roles.plan.axes:
                return held
            return _samples_first(held, labels, str(path))

        return source_of_arrays(arrays, str(path), roles, options.part, turn)


def _read_new(path: Path) -> Arrays:
    """The arrays of a file of version 7.3, which is HDF5 with all axes in the other order."""
    found = {}
    with reading(path), open_file(path) as file:
        for name in file:
            if isinstance(file.get(name, getlink=True), h5py.HardLink):
                item = file[name]
                if isinstance(item, h5py.Dataset) and kind_of(item.id) == "numbers":
                    array = np.asarray(trusted_dataset(file, name, path)[()]).T
                    found[name] = _text(array) if _class_of(item) == "char" else array
    return found


def _class_of(item: Any) -> str:
    return str(read_attribute(item, "MATLAB_class") or "")


def _text(codes: NDArray[Any]) -> NDArray[Any]:
    """A row of characters for each word, as one text each."""
    return np.array(["".join(map(chr, row)).rstrip() for row in codes.tolist()])


def _read_old(path: Path) -> Arrays:
    """The arrays of a file of an older version."""
    io = load_extra("scipy.io", "reading MATLAB files of versions up to 7")
    _try_apart(path)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error")  # data that may be wrong
            held = io.loadmat(path, chars_as_strings=True)
    except Exception as error:  # whatever a damaged file leads to
        raise unusable(error, path, _REMEDY) from error
    arrays = {name: _words(one) for name, one in held.items() if isinstance(one, np.ndarray)}
    return {name: one for name, one in arrays.items() if one.dtype.kind in "biufSU"}


def _try_apart(path: Path) -> None:
    """Read the file in a process of its own: on some damaged ones scipy crashes, which ends it.

    Raises:
        DataError: It has crashed. Other errors come again where the file is read.
    """
    program = "import sys, scipy.io; scipy.io.loadmat(sys.argv[1])"
    command = [sys.executable, "-W", "ignore", "-c", program, str(path)]
    done = subprocess.run(command, check=False, capture_output=True)
    if done.returncode < 0:
        name = signal.Signals(-done.returncode).name
        raise DataError(f"is damaged: scipy crashes on it ({name})", file=path, remedy=_REMEDY)


def _words(array: NDArray[Any]) -> NDArray[Any]:
    """A cell array of texts as an array of these; anything else as it is."""
    cells = array.reshape(-1).tolist() if array.dtype.kind == "O" else []
    texts = [one for one in cells if isinstance(one, np.ndarray) and one.dtype.kind == "U"]
    if cells and len(texts) == len(cells):
        return np.array(["".join(one.reshape(-1).tolist()) for one in texts])
    return array


def _samples_first(arrays: Arrays, labels: set[str], where: str) -> Arrays:
    """The arrays with their samples along the first axis; labels as whole numbers where they are.

    MATLAB has no arrays of one axis, and numbers are mostly float64.

    Raises:
        DataError: They may lie along the first axis or the last one.
    """
    found = {name: one.reshape(-1) if _is_vector(one) else one for name, one in arrays.items()}
    for name in found:
        if name.lower() in labels and found[name].dtype.kind == "f":
            whole = found[name]
            if np.isfinite(whole).all() and (whole == np.rint(whole)).all():
                found[name] = whole.astype(np.int64)
    large = {name: one for name, one in found.items() if one.ndim > 1}
    lengths = {len(one) for name, one in found.items() if one.ndim == 1 and name.lower() in labels}
    if not large or len(lengths) > 1:
        return found
    first, last = ({one.shape[end] for one in large.values()} for end in (0, -1))
    fits = [len(ends | lengths) == 1 for ends in (first, last)]
    if all(fits) and (len(large) > 1 or lengths or next(iter(large.values())).ndim == 2):
        fits[1] = False  # as the first axis, which is usual
    if sum(fits) != 1:
        shapes = ", ".join(f"{name} {one.shape}" for name, one in large.items())
        raise DataError(
            f"samples may lie along the first axis or the last one: {shapes}",
            file=where,
            option="--axes",
            remedy=f"name the axes: --axes {next(iter(large))}=y,x,sample; leave others out: "
            "--read NAME=drop",
        )
    turned = {
        name: np.moveaxis(one, -1, 0) if fits[1] and name in large else one
        for name, one in found.items()
    }
    samples = {len(one) for name, one in turned.items() if name in large}
    # others are times, or places of a grid
    return {n: one for n, one in turned.items() if n.lower() in labels or len(one) in samples}


def _is_vector(array: NDArray[Any]) -> bool:
    return array.ndim == 2 and 1 in array.shape and array.size > 1
