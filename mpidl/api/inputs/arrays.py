"""Converts lists, DataFrames and tensors of other frameworks to NumPy arrays."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays, Reference
from mpidl.data.schema.missing import fill_masked
from mpidl.data.sources.source import NO_ROLES, Roles
from mpidl.errors import DataError
from mpidl.importers.common.labels import advise_on_twins


class NumberColumns(NamedTuple):
    """A DataFrame encoded as a numeric matrix.

    Attributes:
        values: (n, columns) floats; NaN where a value is missing.
        notes: Messages for the user about assumptions that were made.
    """

    values: NDArray[Any]
    columns: tuple[str, ...]
    notes: tuple[str, ...]


def is_frame(data: Any) -> bool:
    """Return whether `data` is a DataFrame, such as one from pandas or polars."""
    return hasattr(data, "columns") and hasattr(data, "dtypes") and not isinstance(data, np.ndarray)


def read_frame(
    frame: Any, known: Mapping[str, Reference] | None = None, stored: Roles = NO_ROLES
) -> NumberColumns:
    """Encode the columns of a DataFrame as numbers, by the same rules as table files.

    Args:
        known: The columns that a model was trained on, or None for training data.
        stored: The column types (reading plan) and training data description stored with the model.

    Raises:
        DataError: A column cannot be encoded, or has no unique name.
    """
    from mpidl.importers.tables.read import read_table
    from mpidl.importers.tables.stored import FrameTable

    roles = replace(
        stored, missing=True, defers_gaps=not stored.missing, known=known or {}, apart=True
    )
    try:
        source = read_table(FrameTable(frame), roles, "x")
    except DataError as error:
        if not error.column:
            raise
        remedy = (
            f"{error.remedy}. A DataFrame takes no reading options: change this column, or pass "
            'a Parquet file, as in reading={"read": "COLUMN=KIND"}'
        )
        if error.remedy == advise_on_twins(error.column):
            exact, either = (repr(shlex.quote(f"{error.column}={w}case")) for w in ("exact", "any"))
            remedy = (
                f"add reading={{'read': {exact}}} if letter case tells them apart, or "
                f"reading={{'read': {either}}} if it does not"
            )
        raise error.replace(remedy=remedy) from None
    arrays = source.read(0, source.samples)
    if others := [name for name in arrays if name not in ("features", "id")]:
        raise DataError(
            f"the column {others[0]!r} holds lists, which are not numbers",
            where="x",
            column=others[0],
            remedy="drop the column, or pass its lists as a separate array",
        )
    return NumberColumns(arrays["features"], source.fields["features"].columns, source.notes)


FEATURES = "features"  # default field name, the same as for table files


@dataclass(frozen=True)
class Features:
    """The input arrays of a set of samples.

    Attributes:
        arrays: An array (n, *shape) for each field.
        columns: Column names of each field that came from a DataFrame.
        notes: Messages for the user about assumptions that were made.
        moved: Whether images were transposed from channels-first to channels-last.
    """

    arrays: Arrays
    columns: dict[str, tuple[str, ...]] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    moved: bool = False


def fetch_values(data: Any) -> Any:
    """Move a PyTorch tensor or CuPy array to host memory, and densify a sparse matrix."""
    if hasattr(data, "detach") and hasattr(data, "cpu"):
        return data.detach().cpu()
    if type(data).__module__.partition(".")[0] == "cupy":
        return data.get()
    if hasattr(data, "toarray") and hasattr(data, "nnz"):  # a sparse matrix of SciPy
        return data.toarray()
    return data


def to_numeric_array(data: Any, name: str) -> NDArray[Any]:
    """Convert `data` to a NumPy array of any dtype. Masked values become NaN.

    Raises:
        DataError: The samples have different shapes, or `data` is a scalar.
    """
    data = fetch_values(data)
    try:
        if isinstance(data, np.ma.MaskedArray):  # its dtype must not depend on the mask
            data = data.astype(np.result_type(data.dtype, np.float32))
        array = np.asarray(fill_masked(data))
    except (ValueError, TypeError) as error:
        raise DataError(
            f"cannot be converted to one array: {str(error).partition('. ')[0]}",
            where=name,
            remedy="give samples of one shape: pad or cut them",
        ) from error
    if not array.ndim:
        what = repr(data) if array.size and array.dtype.kind in "biuf" else type(data).__name__
        raise DataError(
            f"there are no samples: expected an array, got {what}",
            where=name,
            remedy="give an array, or a list",
        )
    return array


def read_features(
    data: Any,
    known: Mapping[str, Reference] | None = None,
    *,
    tokens: bool = False,
    stored: Roles = NO_ROLES,
) -> Features:
    """Convert `x` to numeric arrays.

    Args:
        data: An array-like, a DataFrame, or a dict of arrays by field name.
        known: For a DataFrame, the columns that a model was trained on.
        tokens: Keep integers as token IDs instead of converting them to floats.
        stored: For a DataFrame, the column types (reading plan) and training data description
            stored with the model.
    """
    if is_frame(data):
        table = read_frame(data, known, stored)
        return Features({FEATURES: table.values}, {FEATURES: table.columns}, table.notes)
    given = data if isinstance(data, Mapping) else {FEATURES: data}
    arrays = {str(name): _numbers(value, _place(name), tokens) for name, value in given.items()}
    if len({len(array) for array in arrays.values()}) > 1:
        counts = ", ".join(f"{name} has {len(array):,}" for name, array in arrays.items())
        raise DataError(
            f"different numbers of samples: {counts}", where="x", remedy="make them equal"
        )
    return Features(arrays)


def _place(name: Any) -> str:
    return "x" if name == FEATURES else f"x[{name!r}]"


def _numbers(data: Any, name: str, tokens: bool) -> NDArray[Any]:
    """Return an array (n, *shape) of floats; uint8 and token IDs keep their dtype."""
    array = to_numeric_array(data, name)
    if array.dtype.kind == "O":
        try:  # None becomes NaN
            array = array.astype(np.float64)
        except (TypeError, ValueError) as error:
            raise _no_numbers(array, name) from error
    if array.dtype.kind not in "biuf":
        raise _no_numbers(array, name)
    if array.ndim == 1:
        array = array[:, None]
    if tokens and array.dtype.kind == "b":
        return array.view(np.uint8)
    if array.dtype == np.uint8 or (tokens and array.dtype.kind in "iu"):
        return array
    return array.astype(np.result_type(array.dtype, np.float32), copy=False)


def _no_numbers(array: NDArray[Any], name: str) -> DataError:
    first = array.reshape(-1)[0] if array.size else array.dtype
    return DataError(
        f"the data contains {first!r}, which is not a number",
        where=name,
        remedy="convert it to numbers, or pass a DataFrame, whose string columns are encoded",
    )


def with_channels_last(features: Features) -> Features:
    """Transpose images to (height, width, channels) if their shape looks channels-first."""
    first = {
        name
        for name, array in features.arrays.items()
        if array.ndim == 4 and array.shape[1] in (1, 3, 4) and min(array.shape[2:]) > 4
    }
    if not first:
        return features
    arrays = {
        name: np.moveaxis(array, 1, -1) if name in first else array
        for name, array in features.arrays.items()
    }
    shape = next(features.arrays[name].shape[1:] for name in first)
    note = f"x holds images {shape} with their channels first: taken as (height, width, channels)"
    return Features(arrays, features.columns, (*features.notes, note), moved=True)
