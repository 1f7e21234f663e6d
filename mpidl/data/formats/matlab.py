"""Imports MATLAB .mat files, whose arrays have samples along the first or the last axis."""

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
_BLOCK = 512  # size of the header before the HDF5 data in version 7.3 files


class MatlabImporter(Importer):
    """Loads the arrays of one file into memory, skipping structs and non-string cell arrays."""

    INPUT = "one .mat file of MATLAB (versions up to 7 need scipy)"
    SUFFIXES = (".mat",)
    Options = PartOptions

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: PartOptions) -> Source:
        (path,) = paths
        with reading(path), open(path, "rb") as file:
            head = file.read(_BLOCK + len(SIGNATURE))
        arrays = _read_v73(path) if head[_BLOCK:] == SIGNATURE else _read_v7(path)
        labels = {plain_field(name) for name in roles.labels} or LABEL_NAMES
        said = {name for name, plan in roles.plan.arrays.items() if plan.axes}

        def turn(split: Arrays) -> Arrays:
            if said or roles.plan.axes:
                return split
            return _samples_first(split, labels, str(path))

        return source_of_arrays(arrays, str(path), roles, options.part, turn)


def _read_v73(path: Path) -> Arrays:
    """Read a version 7.3 file, which is HDF5 with reversed axes."""
    arrays = {}
    with reading(path), open_file(path) as file:
        for name in file:
            if isinstance(file.get(name, getlink=True), h5py.HardLink):
                item = file[name]
                if isinstance(item, h5py.Dataset) and kind_of(item.id) == "numbers":
                    array = np.asarray(trusted_dataset(file, name, path)[()]).T
                    arrays[name] = _decode_chars(array) if _class_of(item) == "char" else array
    return arrays


def _class_of(item: Any) -> str:
    return str(read_attribute(item, "MATLAB_class") or "")


def _decode_chars(codes: NDArray[Any]) -> NDArray[Any]:
    """Convert each row of a character matrix to a string."""
    return np.array(["".join(map(chr, row)).rstrip() for row in codes.tolist()])


def _read_v7(path: Path) -> Arrays:
    """Read a file of version 7 or earlier with SciPy."""
    io = load_extra("scipy.io", "reading MATLAB files of versions up to 7")
    _probe_in_subprocess(path)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error")  # data that may be wrong
            contents = io.loadmat(path, chars_as_strings=True)
    except Exception as error:  # whatever a damaged file leads to
        raise unusable(error, path, _REMEDY) from error
    arrays = {
        name: _cell_strings(array)
        for name, array in contents.items()
        if isinstance(array, np.ndarray)
    }
    return {name: array for name, array in arrays.items() if array.dtype.kind in "biufSU"}


def _probe_in_subprocess(path: Path) -> None:
    """Read the file in a subprocess first, because SciPy crashes on some damaged files.

    Raises:
        DataError: SciPy crashed. Other errors recur when the file is read in this process.
    """
    program = "import sys, scipy.io; scipy.io.loadmat(sys.argv[1])"
    command = [sys.executable, "-W", "ignore", "-c", program, str(path)]
    done = subprocess.run(command, check=False, capture_output=True)
    if done.returncode < 0:
        name = signal.Signals(-done.returncode).name
        raise DataError(f"is damaged: scipy crashes on it ({name})", file=path, remedy=_REMEDY)


def _cell_strings(array: NDArray[Any]) -> NDArray[Any]:
    """Convert a cell array of strings to a string array; return other arrays unchanged."""
    cells = array.reshape(-1).tolist() if array.dtype.kind == "O" else []
    strings = [cell for cell in cells if isinstance(cell, np.ndarray) and cell.dtype.kind == "U"]
    if cells and len(strings) == len(cells):
        return np.array(["".join(cell.reshape(-1).tolist()) for cell in strings])
    return array


def _samples_first(arrays: Arrays, labels: set[str], where: str) -> Arrays:
    """Move the sample axis to the front, and cast integral labels to int64.

    MATLAB has no 1-D arrays, and stores most numbers as float64.

    Raises:
        DataError: It is ambiguous whether the first or the last axis is the sample axis.
    """
    squeezed = {
        name: array.reshape(-1) if _is_vector(array) else array for name, array in arrays.items()
    }
    for name in squeezed:
        if name.lower() in labels and squeezed[name].dtype.kind == "f":
            whole = squeezed[name]
            if np.isfinite(whole).all() and (whole == np.rint(whole)).all():
                squeezed[name] = whole.astype(np.int64)
    large = {name: array for name, array in squeezed.items() if array.ndim > 1}
    lengths = {
        len(array) for name, array in squeezed.items() if array.ndim == 1 and name.lower() in labels
    }
    if not large or len(lengths) > 1:
        return squeezed
    first, last = ({array.shape[end] for array in large.values()} for end in (0, -1))
    fits = [len(ends | lengths) == 1 for ends in (first, last)]
    if all(fits) and (len(large) > 1 or lengths or next(iter(large.values())).ndim == 2):
        fits[1] = False  # both fit: prefer the first axis
    if sum(fits) != 1:
        shapes = ", ".join(f"{name} {array.shape}" for name, array in large.items())
        raise DataError(
            "the sample axis is ambiguous; samples may lie along the first axis or the last one: "
            f"{shapes}",
            file=where,
            option="--axes",
            remedy=f"name the axes: --axes {next(iter(large))}=y,x,sample; drop other arrays: "
            "--read NAME=drop",
        )
    turned = {
        name: np.moveaxis(array, -1, 0) if fits[1] and name in large else array
        for name, array in squeezed.items()
    }
    samples = {len(array) for name, array in turned.items() if name in large}
    # Arrays of other lengths are time or grid coordinates
    return {n: array for n, array in turned.items() if n.lower() in labels or len(array) in samples}


def _is_vector(array: NDArray[Any]) -> bool:
    return array.ndim == 2 and 1 in array.shape and array.size > 1
