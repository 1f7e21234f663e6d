"""Derives from the columns of a scanned field what its dataset records about sentinels and gaps."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeVar

import numpy as np
from numpy.typing import ArrayLike, NDArray

from mpidl.data.schema.field import Field, SentinelLimits, Suspect
from mpidl.data.schema.missing import MARKS, are_marks, find_mark

T = TypeVar("T")
MAX_COLUMNS = 256  # a longer vector without names is one quantity, such as a spectrum
MAX_CHANNELS = 16  # a longer last axis without a name may be space
MAX_LEVELS = 12  # of a parameter sweep
MAX_VALUES = 1 << 16  # in which they are searched
LARGE = 999  # smaller sentinels are often ordinary values of one column
WIDE = 1e10  # a column with such values may well reach 1e20 or 1e30
_LARGE_MARKS = np.sort([mark for mark in MARKS if abs(mark) >= LARGE])
_BEYOND = np.r_[-1e300, _LARGE_MARKS, 1e300]  # JSON has no infinity


@dataclass
class ColumnSummary:
    """What the values of each column have been.

    Attributes:
        low: (2, columns), the minimum, and the minimum without common sentinels.
        high: The same for the maximum.
        levels: The other values of the columns with a sentinel; one too many if they are not few.
    """

    low: NDArray[np.float64]
    high: NDArray[np.float64]
    has_gaps: NDArray[np.bool_]
    levels: dict[int, list[float]] = dataclasses.field(default_factory=dict)

    def merged(self, other: ColumnSummary | None) -> ColumnSummary:
        """Return the summary of the values of both."""
        if other is None:
            return self
        low = np.minimum(self.low, other.low)
        high = np.maximum(self.high, other.high)
        levels = {
            column: list_levels([*self.levels.get(column, ()), *other.levels.get(column, ())])
            for column in self.levels | other.levels
        }
        return ColumnSummary(low, high, self.has_gaps | other.has_gaps, levels)

    def pooled(self) -> ColumnSummary:
        """Return the summary of all columns together."""
        low = self.low.min(axis=1, keepdims=True)
        high = self.high.max(axis=1, keepdims=True)
        levels = list_levels([value for each in self.levels.values() for value in each])
        return ColumnSummary(low, high, np.array([self.has_gaps.any()]), {0: levels})

    def of_quantities(self, field: Field) -> ColumnSummary:
        """Return the summary by column if each is a quantity of its own, or else the pooled one."""
        names = field.axis_names or ()
        if field.columns or names[-1:] == ("channel",):
            return self
        most = MAX_COLUMNS if len(field.shape) == 1 else MAX_CHANNELS
        is_open = len(field.shape) != 2 and not names
        return self if is_open and len(self.has_gaps) <= most else self.pooled()


def list_levels(values: ArrayLike) -> list[float]:
    """Return the value of `ColumnSummary.levels`, judged by an evenly spaced part of a column."""
    flat = np.reshape(values, -1)
    distinct = np.unique(flat[:: 1 + 2 * (len(flat) // MAX_VALUES)]).astype(np.float64)
    return list(distinct[np.isfinite(distinct) & ~are_marks(distinct)][: MAX_LEVELS + 1].tolist())


def find_suspect(summary: ColumnSummary) -> tuple[Suspect, bool] | None:
    """Return an extreme that looks like an undeclared sentinel, and whether that is sure."""
    doubtful = None
    for part in (summary.pooled(), summary):
        ends = np.array([part.low[0], part.high[0]]).T
        is_mark = are_marks(ends)
        is_whole = len(ends) == 1
        if not is_whole:
            is_mark &= (ends < 0) | (ends >= LARGE)
        for column in np.flatnonzero(is_mark.any(axis=1)).tolist():
            low, high = float(part.low[1, column]), float(part.high[1, column])
            marks = ends[column, is_mark[column]].tolist()
            levels = part.levels.get(column, [])
            if found := find_mark(marks, low, high, levels if len(levels) <= MAX_LEVELS else ()):
                suspect = Suspect(found[0], low, high, None if is_whole else column)
                if found[1]:
                    return suspect, True
                doubtful = doubtful or (suspect, False)
    return doubtful


@np.errstate(over="ignore", invalid="ignore")
def find_sentinel_limits(summary: ColumnSummary) -> SentinelLimits:
    """Return the value of `Field.sentinel_limits`. It reveals no value of the data."""
    low, high = summary.low[0], summary.high[0]
    span = high - low
    below = np.where(low >= 0, 0, low - np.maximum(span, -low))
    above = np.maximum(high + 3 * np.maximum(span, abs(high)), 0)
    above = np.where(high >= WIDE, np.maximum(above, 1e31), above)
    below = np.where(low <= -WIDE, -np.inf, below)
    is_empty = low > high
    lower = _BEYOND[np.searchsorted(_LARGE_MARKS, np.where(is_empty, -np.inf, below), "left")]
    upper = _BEYOND[np.searchsorted(_LARGE_MARKS, np.where(is_empty, np.inf, above), "right") + 1]
    return shorten(lower.tolist()), shorten(upper.tolist())


def shorten(values: Sequence[T]) -> tuple[T, ...]:
    """Return one value for each column, or a single value if all are equal."""
    return tuple(values[:1] if len(set(values)) == 1 else values)
