"""Finds the positions along one axis that an expression of --sel or --isel selects.

The rules are those of xarray's `sel` and `isel`: a range of values includes both ends and follows
the direction of its coordinate, and a date stands for its whole period. In addition, a range of
longitudes may cross the edge of the grid, and a value may be rounded as messages print it.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.data.schema.grid_comparison import ROUNDING
from mpidl.data.schema.plan import AxisPick
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.dates import DATE, read_period, write_time
from mpidl.errors import DataError

PRINTED_DIGITS = 8  # from which a bound counts as copied from a message
SHOWN = 12  # values in a message


@dataclass(frozen=True)
class SelectableDimension:
    """An axis from which positions are selected.

    Attributes:
        values: Its coordinate, if it has one; seconds since 1970 if there is a `calendar`.
        has_samples: Whether it is the sample axis, on which a list may contain ranges.
    """

    length: int
    values: NDArray[Any] | None = None
    calendar: str = ""
    is_longitude: bool = False
    has_samples: bool = False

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
    if dimension.has_samples and "," in text and ":" in text:
        picks = (replace(pick, text=word.strip()) for word in text.removesuffix(",").split(","))
        return np.concatenate([_select(each, dimension)[0] for each in picks]), False
    if dimension.calendar and not pick.by_position:
        bounds = re.fullmatch(f"({DATE})?:({DATE})?", text)
        if bounds and not re.fullmatch(DATE, text):
            return _select_range(dimension, *bounds.groups("")), False
    elif ":" in text and pick.by_position:
        start, stop, step = _split_range(text)
        return every[slice(*(int(part) if part else None for part in (start, stop, step)))], False
    elif ":" in text:
        start, stop, step = _split_range(text)
        positions = _select_range(dimension, start, stop)
        is_as_trained = pick.length and len(positions[:: int(step or 1)]) == pick.count
        if dimension.is_longitude and start and stop and not is_as_trained:
            positions = _wrap_around(dimension, start, stop, positions)
        return positions[:: int(step or 1)], False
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
        if values.dtype.kind == "f" and not (len(positions) or dimension.calendar):
            positions = np.flatnonzero(np.isclose(values, float(word), ROUNDING, 0))
            if len(positions) > 1:
                raise LookupError(word)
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
    if start:
        is_inside &= values >= _read_bound(start, values)
    if stop:
        is_inside &= values <= _read_bound(stop, values)
    return np.flatnonzero(is_inside)


def _read_bound(text: str, values: NDArray[Any]) -> Any:
    """Return a number as the file has it, so that 0.1 finds the float32 nearest to it."""
    if values.dtype.kind != "f":
        return float(text)
    number = values.dtype.type(text)
    nearest = values[np.abs(values - number).argmin()]
    # A round bound, such as 0.3 beside 0.30000000000000004, is exact, as in xarray.
    is_copied = len(text.strip("-0.").replace(".", "")) >= PRINTED_DIGITS
    return nearest if is_copied and write_time(nearest, "") == text else number


def _select_arc(dimension: SelectableDimension, start: str, stop: str) -> Indices:
    """Return the longitudes from `start` to `stop` modulo 360; none if they have a hole."""
    assert dimension.values is not None
    degrees = dimension.values.astype(np.float64)
    steps = (np.diff(degrees) + 180) % 360 - 180
    direction = -1 if (steps < 0).all() else 1
    margin = ROUNDING * 360
    offsets = (direction * (degrees - float(start)) + margin) % 360
    offsets, positions = np.unique(offsets, return_index=True)  # a grid may have 0 and 360
    is_inside = offsets <= direction * (float(stop) - float(start)) % 360 + 2 * margin
    if (np.diff(offsets[is_inside]) > 1.5 * np.abs(steps).max(initial=0)).any():
        return positions[:0]
    return positions[is_inside]


def _wrap_around(
    dimension: SelectableDimension, start: str, stop: str, selected: Indices
) -> Indices:
    """Complete a range such as -60:60 with the longitudes that are stored as 300 to 359."""
    values = dimension.values
    assert values is not None
    whole = _select_arc(dimension, start, stop)
    if not len(selected):
        return whole
    if abs(float(stop) - float(start)) >= 360:
        whole = np.arange(len(values))
    low, high = sorted([float(start), float(stop)])
    margin = 2 * ROUNDING * 360
    is_missed = (values[whole] < low - margin) | (values[whole] > high + margin)
    is_missed &= ~np.isin(values[whole] % 360.0, values[selected] % 360.0)  # 0 repeats 360
    return whole if is_missed.any() else selected
