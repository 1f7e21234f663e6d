"""Imports MATLAB .mat files, whose arrays have samples along the first or the last axis."""

from __future__ import annotations

import signal
import subprocess
import sys
import warnings
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.extras import load_extra
from mpidl.base.files import reading
from mpidl.data.schema.field import Arrays
from mpidl.data.sources.hdf5_attributes import read_attribute
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import (
    LABEL_NAMES,
    Importer,
    Roles,
    Source,
    require_one_file,
    unusable,
)
from mpidl.data.storage.arrays.hdf5_values import LibraryRows, open_array_rows
from mpidl.data.storage.hdf5 import SIGNATURE, h5py, kind_of, open_file, trusted_dataset
from mpidl.errors import DataError
from mpidl.importers.common.array_files import (
    PartOptions,
    plain_field,
    source_of_arrays,
    with_part_fields,
)
from mpidl.importers.formats.roles import note_absent_drops

_REMEDY = "save it again in MATLAB: save('FILE.mat', 'x', 'y', '-v7.3')"
_BLOCK = 512  # size of the header before the HDF5 data in version 7.3 files
_LONGEST = 1 << 20  # characters of a string in a cell array
_Contents = dict[str, NDArray[Any] | str]  # variable -> its array, or its kind if it is unusable
_COMPLEX, _SPARSE, _CELL = "complex arrays", "sparse arrays", "cell arrays of non-strings"
_STRUCT, _OBJECT, _EMPTY, _SINGLE = "structs", "objects", "empty arrays", "single values"
_CHARS = "character arrays that are not matrices"
_CONVERT = {
    _COMPLEX: "save real(x) and imag(x)",
    _SPARSE: "save full(x)",
    _CELL: "save cell2mat(x)",
    _STRUCT: "save the fields: save('FILE.mat', '-struct', 'x')",
    _OBJECT: "save table2array(x) of a table, or cellstr(x) of strings and categories",
}


class MatlabImporter(Importer):
    """Loads the arrays of one file into memory, with a note on each array that it skips."""

    INPUT = "one .mat file of MATLAB (versions up to 7 need scipy)"
    SUFFIXES = (".mat",)
    DECRYPTS = False
    Options = PartOptions

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: PartOptions) -> Source:
        path = require_one_file(paths, "matlab")
        with reading(path), open(path, "rb") as file:
            head = file.read(_BLOCK + len(SIGNATURE))
        contents = _read_v73(path) if head[_BLOCK:] == SIGNATURE else _read_v7(path)
        arrays, skipped = _usable(contents, roles, path)
        labels = {plain_field(name) for name in roles.labels} or LABEL_NAMES
        specified = {name for name, plan in roles.plan.arrays.items() if plan.axes}

        def turn(split: Arrays) -> Arrays:
            if specified or roles.plan.axes:
                if roles.training.label_kind != "number":
                    classes = split.keys() & roles.training.labels.keys()
                    split = {**split, **{name: _cast_integers(split[name]) for name in classes}}
                return _orient_as_trained(split, roles)
            return _samples_first(split, labels, str(path))

        try:
            source = source_of_arrays(arrays, str(path), roles, options.part, turn)
        except DataError as error:
            raise error.replace(what="; ".join([error.what, *skipped])) from error
        absent = note_absent_drops(roles, with_part_fields(contents).__contains__)
        return replace(source, notes=(*skipped, *source.notes, *absent))


def _usable(contents: _Contents, roles: Roles, path: Path) -> tuple[Arrays, list[str]]:
    """Return the MATLAB arrays that can hold samples, and notes on the skipped variables.

    Raises:
        DataError: The user names a variable that cannot be read.
    """
    arrays = {name: value for name, value in contents.items() if not isinstance(value, str)}
    kinds = {name: value for name, value in contents.items() if isinstance(value, str)}
    # A single value is a parameter, such as a sampling rate, or the label of the only sample.
    needed = {*roles.labels, *roles.features, *roles.known}
    has_one_sample = all(len(array) == 1 for array in arrays.values())
    for name, array in arrays.items():
        is_label = has_one_sample and name.lower() in LABEL_NAMES
        if array.size == 1 and name not in needed and not is_label:
            kinds[name] = _SINGLE
    names: dict[str, list[str]] = {}
    for name, kind in kinds.items():
        if name in (*roles.labels, *roles.features):
            what = f"{name!r} cannot be read, because {kind} are not supported"
            raise DataError(
                what,
                file=path,
                column=name,
                remedy=or_opener(_CONVERT.get(kind, _REMEDY), "extract the arrays"),
            )
        if roles.plan.array(name).kind != "drop":
            names.setdefault(kind, []).append(name)
    notes = [
        f"skipped {kind}: {', '.join(each)}" + (f" ({_CONVERT[kind]})" if kind in _CONVERT else "")
        for kind, each in names.items()
    ]
    return {name: array for name, array in arrays.items() if name not in kinds}, notes


def _read_v73(path: Path) -> _Contents:
    """Read a version 7.3 file, which is HDF5 with reversed axes."""
    with reading(path), open_file(path) as file:
        names = [name for name in file if not name.startswith("#")]  # "#refs#" holds the cells
        return {name: _read_variable(file, name, path) for name in names}


def _read_variable(file: Any, name: str, path: Path) -> NDArray[Any] | str:
    """Return a MATLAB 7.3 variable as an array, or a string that names its unusable type."""
    if not isinstance(file.get(name, getlink=True), h5py.HardLink):
        return _OBJECT
    item = file[name]
    if "MATLAB_sparse" in item.attrs:
        return _SPARSE
    if _class_of(item) == "struct":
        return _STRUCT
    if not isinstance(item, h5py.Dataset) or "MATLAB_object_decode" in item.attrs:
        return _OBJECT
    if "MATLAB_empty" in item.attrs:  # the dataset holds the shape
        return _EMPTY
    if _class_of(item) == "cell":
        return _read_cells(file, item, path)
    if kind_of(item.id) != "numbers":
        return _COMPLEX if item.dtype.names == ("real", "imag") else _OBJECT
    array = np.asarray(open_array_rows(trusted_dataset(file, name, path), path)[()]).T
    if _class_of(item) != "char":
        return array
    return _decode_chars(array) if array.ndim == 2 and array.dtype.kind == "u" else _CHARS


def _read_cells(file: Any, item: Any, path: Path) -> NDArray[Any] | str:
    """Return a MATLAB 7.3 cell array of strings as an array, or a string that names its type."""
    is_stored = not item.external and not item.is_virtual and item.size <= path.stat().st_size
    if h5py.check_ref_dtype(item.dtype) is not h5py.Reference or not is_stored:
        return _CELL
    strings = []
    for reference in np.asarray(LibraryRows(item)[()]).T.reshape(-1):
        cell = file[reference]
        if _class_of(cell) != "char" or not isinstance(cell, h5py.Dataset):
            return _CELL
        if cell.external or cell.is_virtual or cell.size > _LONGEST or cell.dtype.kind != "u":
            return _CELL
        codes = [] if "MATLAB_empty" in cell.attrs else np.ravel(LibraryRows(cell)[()].T).tolist()
        strings.append("".join(map(chr, codes)))
    return np.array(strings)


def _class_of(item: Any) -> str:
    return str(read_attribute(item, "MATLAB_class") or "")


def _decode_chars(codes: NDArray[Any]) -> NDArray[Any]:
    """Convert each row of a character matrix to a string."""
    return np.array(["".join(map(chr, row)).rstrip() for row in codes.tolist()])


def _read_v7(path: Path) -> _Contents:
    """Read a file of version 7 or earlier with SciPy."""
    io = load_extra("scipy.io", "reading MATLAB files of versions up to 7")
    _probe_in_subprocess(path)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error")  # data that may be wrong
            contents = io.loadmat(path, chars_as_strings=True)
    except Exception as error:  # whatever a damaged file leads to
        raise unusable(error, path, _REMEDY) from error
    # SciPy adds entries such as "__header__".
    return {name: _classify(value) for name, value in contents.items() if name[:2] != "__"}


def _classify(value: Any) -> NDArray[Any] | str:
    """Return a variable from SciPy as an array, or a string that names its unusable type."""
    if not isinstance(value, np.ndarray):
        return _SPARSE if hasattr(value, "toarray") else _OBJECT
    if type(value) is not np.ndarray:
        return _OBJECT
    array = _cell_strings(value)
    if array.dtype.kind in "biufSU":
        return array if array.size else _EMPTY
    return {"c": _COMPLEX, "O": _CELL}.get(array.dtype.kind, _STRUCT)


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
        if name.lower() in labels:
            squeezed[name] = _cast_integers(squeezed[name])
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
            remedy=or_opener(
                f"name the axes: --axes {next(iter(large))}=y,x,sample; drop other arrays: "
                "--read NAME=drop",
                "transpose the arrays",
            ),
        )
    turned = {
        name: np.moveaxis(array, -1, 0) if fits[1] and name in large else array
        for name, array in squeezed.items()
    }
    samples = {len(array) for name, array in turned.items() if name in large}
    # Arrays of other lengths are time or grid coordinates
    return {n: array for n, array in turned.items() if n.lower() in labels or len(array) in samples}


def _orient_as_trained(arrays: Arrays, roles: Roles) -> Arrays:
    """Move the sample axis to the front, if the shapes of the training data determine it.

    Arrays of another length, such as coordinates, are omitted. Arrays that already have a common
    length, or whose axes the user names, are returned unchanged.
    """
    plan = roles.plan
    is_named = plan.axes or any(each.axes and not each.why for each in plan.arrays.values())
    numeric = [array for array in arrays.values() if array.dtype.kind in "biuf"]
    if is_named or len({array.shape[:1] for array in numeric}) == 1:
        return arrays
    trained = {**roles.training.features, **roles.training.labels}
    if plan.files:
        trained.update(plan.files.shapes)
    shapes = {name: shape for name, shape in trained.items() if name in arrays}
    fields = {
        name: array.reshape(-1) if _is_vector(array) and not shapes.get(name) else array
        for name, array in arrays.items()
    }
    candidates = []
    for end in (0, -1):
        turned = {name: np.moveaxis(array, end, 0) for name, array in fields.items()}
        lengths = {len(turned[name]) for name in shapes}
        if len(lengths) == 1 and all(turned[name].shape[1:] == shapes[name] for name in shapes):
            candidates.append({n: array for n, array in turned.items() if len(array) in lengths})
        elif len(lengths) == 1:
            break  # the samples may come first, on a grid of another size
    is_ambiguous = len(candidates) > 1 and any(shapes.values())
    return candidates[0] if candidates and not is_ambiguous else arrays


def _cast_integers(array: NDArray[Any]) -> NDArray[Any]:
    """Cast floats to int64 if all of them are integers in its range."""
    if array.dtype.kind == "f" and ((array == np.rint(array)) & (np.abs(array) < 2.0**63)).all():
        return array.astype(np.int64)
    return array


def _is_vector(array: NDArray[Any]) -> bool:
    return array.ndim == 2 and 1 in array.shape and array.size > 1
