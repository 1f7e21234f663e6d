"""Finds the positions along one axis that an expression of --sel or --isel selects.

The rules are those of xarray's `sel` and `isel`: a range of values includes both ends and follows
the direction of its coordinate, and a date stands for its whole period.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.plan import AxisPick
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.dates import DATE, read_period, write_time
from mpidl.errors import DataError

SHOWN = 12  # values in a message


@dataclass(frozen=True)
class SelectableDimension:
    """An axis from which positions are selected.

    Attributes:
        values: Its coordinate, if it has one; seconds since 1970 if there is a `calendar`.
    """

    length: int
    values: NDArray[Any] | None = None
    calendar: str = ""

    def describe(self) -> str:
        """Return what the axis has, for a message."""
        if self.values is None:
            return f"{self.length:,} positions"
        ends = self.values if self.length <= SHOWN else self.values[[0, 1, -1]]
        words = [write_time(value, self.calendar) for value in ends.tolist()]
        if self.length > SHOWN:
            words.insert(2, "...")
        return f"the {self.length:,} values {', '.join(words)}"


def find_positions(
    pick: AxisPick, dimension: SelectableDimension, where: str
) -> tuple[Indices, bool]:
    """Return the selected positions, and whether a single value removes the axis.

    Raises:
        DataError: The expression is invalid, names a missing value, or selects nothing.
    """

    def error(what: str, remedy: str = "select from these") -> DataError:
        what = f"{pick.written} {what}; {pick.dimension!r} has {dimension.describe()}"
        return DataError(what, file=where, option=pick.option, remedy=remedy)

    if not pick.by_position and dimension.values is None:
        raise error("needs a coordinate", "select by position with --isel")
    try:
        positions, is_single = _select(pick, dimension)
    except LookupError as absent:
        raise error(f"names {absent.args[0]}, which is not there") from None
    except (ValueError, OverflowError):
        raise error("is invalid", "write one value, a list A,B or a range A:B") from None
    if not len(positions):
        raise error("selects nothing", "select from these, and write a range in their direction")
    return positions, is_single


def _select(pick: AxisPick, dimension: SelectableDimension) -> tuple[Indices, bool]:
    text, every = pick.text, np.arange(dimension.length)
    if dimension.calendar and not pick.by_position:
        bounds = re.fullmatch(f"({DATE})?:({DATE})?", text)
        if bounds and not re.fullmatch(DATE, text):
            return _select_range(dimension, *bounds.groups("")), False
    elif ":" in text and pick.by_position:
        start, stop, step = _split_range(text)
        return every[slice(*(int(part) if part else None for part in (start, stop, step)))], False
    elif ":" in text:
        start, stop, step = _split_range(text)
        return _select_range(dimension, start, stop)[:: int(step or 1)], False
    words = text.removesuffix(",").split(",")
    parts = [_select_one(pick, dimension, word.strip()) for word in words]
    return np.concatenate(parts), "," not in text and len(parts[0]) == 1


def _split_range(text: str) -> list[str]:
    if text.count(":") > 2:
        raise ValueError(text)
    return [*text.split(":"), ""][:3]


def _select_one(pick: AxisPick, dimension: SelectableDimension, word: str) -> Indices:
    values = dimension.values
    if pick.by_position:
        if not -dimension.length <= int(word) < dimension.length:
            raise LookupError(word)
        return np.array([int(word) % dimension.length])
    assert values is not None
    if values.dtype.kind == "S":
        positions = np.flatnonzero(values == word.encode())
    else:
        positions = _select_range(dimension, word, word)
    if not len(positions):
        raise LookupError(word)
    return positions


def _select_range(dimension: SelectableDimension, start: str, stop: str) -> Indices:
    values = dimension.values
    assert values is not None
    if values.dtype.kind == "S":
        raise ValueError("names have no range")
    is_descending = len(values) > 1 and (np.diff(values.astype(np.float64)) < 0).all()
    if is_descending and not dimension.calendar:
        start, stop = stop, start
    is_inside = np.ones(len(values), np.bool_)
    if dimension.calendar:
        if start:
            is_inside &= values >= read_period(start, dimension.calendar)[0]
        if stop:
            is_inside &= values < read_period(stop, dimension.calendar)[1]
        return np.flatnonzero(is_inside)
    # As in the file, so that 0.1 finds the float32 nearest to it
    number = values.dtype.type if values.dtype.kind == "f" else float
    if start:
        is_inside &= values >= number(start)
    if stop:
        is_inside &= values <= number(stop)
    return np.flatnonzero(is_inside)
