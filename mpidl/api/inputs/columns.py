"""DataFrames as numbers: their columns are read as those of table files are."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.reference import Reference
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
    from mpidl.data.tables.frame import FrameTable
    from mpidl.data.tables.read import read_table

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
