"""Whatever holds numbers as NumPy arrays: lists, DataFrames, tensors of other frameworks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays, Reference
from mpidl.data.sources.source import NO_ROLES, Roles
from mpidl.errors import DataError


class NumberColumns(NamedTuple):
    """The numbers of a DataFrame.

    Attributes:
        values: (n, columns) float32; NaN where a value is missing.
        notes: What was assumed, for people.
    """

    values: NDArray[Any]
    columns: tuple[str, ...]
    notes: tuple[str, ...]


def is_frame(data: Any) -> bool:
    """Whether this has named columns, as a DataFrame of pandas or polars."""
    return hasattr(data, "columns") and hasattr(data, "dtypes") and not isinstance(data, np.ndarray)


def read_frame(
    frame: Any, known: Mapping[str, Reference] | None = None, stored: Roles = NO_ROLES
) -> NumberColumns:
    """The columns of a DataFrame as numbers.

    Args:
        frame: The DataFrame.
        known: The columns that a model was trained on; none: of training data.
        stored: The reading plan and the training data of that model.

    Raises:
        DataError: A column cannot become numbers, or lacks a name of its own.
    """
    from mpidl.data.tables.read import read_table
    from mpidl.data.tables.stored import FrameTable

    roles = replace(stored, missing=True, known=known or {}, apart=True)
    source = read_table(FrameTable(frame), roles, "x")
    found = source.read(0, source.samples)
    if others := [name for name in found if name not in ("features", "id")]:
        raise DataError(
            f"the column {others[0]!r} holds lists, which are not numbers",
            where="x",
            column=others[0],
            remedy="leave the column out, or give its lists as an array of their own",
        )
    return NumberColumns(found["features"], source.fields["features"].columns, source.notes)


FEATURES = "features"  # the name of a lone field, as of tables in files


@dataclass(frozen=True)
class Features:
    """The inputs of some samples.

    Attributes:
        arrays: Field -> (n, *shape).
        columns: Field -> names of its columns, of a DataFrame.
        notes: What was assumed, for people.
        moved: Whether channels were first, and are last now.
    """

    arrays: Arrays
    columns: dict[str, tuple[str, ...]] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    moved: bool = False


def to_host(data: Any) -> Any:
    """A tensor of PyTorch, an array of CuPy or a sparse matrix as an array in host memory."""
    if hasattr(data, "detach") and hasattr(data, "cpu"):
        return data.detach().cpu()
    if type(data).__module__.partition(".")[0] == "cupy":
        return data.get()
    if hasattr(data, "toarray") and hasattr(data, "nnz"):  # a sparse matrix of SciPy
        return data.toarray()
    return data


def to_numeric_array(data: Any, name: str) -> NDArray[Any]:
    """Data as an array, whatever it holds.

    Raises:
        DataError: Its samples have different shapes.
    """
    data = to_host(data)
    try:
        if isinstance(data, np.ma.MaskedArray):
            return np.ma.filled(data.astype(np.result_type(data.dtype, np.float32)), np.nan)
        array = np.asarray(data)
    except (ValueError, TypeError) as error:
        raise DataError(
            f"cannot become one array: {str(error).partition('. ')[0]}",
            where=name,
            remedy="give samples of one shape: pad or cut them",
        ) from error
    if not array.ndim:
        what = f"is {data!r}" if array.size and array.dtype.kind in "biuf" else type(data).__name__
        raise DataError(
            f"{what}, which holds no samples", where=name, remedy="give an array, or a list"
        )
    return array


def read_features(
    data: Any,
    known: Mapping[str, Reference] | None = None,
    *,
    tokens: bool = False,
    stored: Roles = NO_ROLES,
) -> Features:
    """The inputs of some samples as numbers.

    Args:
        data: An array, what can become one, a DataFrame, or several by their names.
        known: Columns that a model was trained on, for a DataFrame.
        tokens: Whole numbers are tokens, and stay what they are.
        stored: The reading plan and the training data of that model, for a DataFrame.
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
    """(n, *shape) numbers: bytes and tokens as they are, others real."""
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
        f"holds {first!r}, which is not a number",
        where=name,
        remedy="turn it into numbers; of a pandas DataFrame columns of words are taken as they are",
    )


def with_channels_last(features: Features) -> Features:
    """Images as (height, width, channels), where they seem to have their channels first."""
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
