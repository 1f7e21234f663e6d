"""Finds the missing steps of ordered series, and inserts them if the plan asks for it.

Take rows at the hours 0, 1, 2, 4 and 5. By default, no window spans the missing hour 3. With
`--missing mean` it becomes a step without values, and with `--rows-as-steps` 4 follows 2.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.skipped_steps import (
    SKIP,
    TOLERANCE,
    WorkingWeek,
    is_inside,
    regular_interval,
)
from mpidl.data.sources.selection import subset
from mpidl.data.sources.source import Source
from mpidl.importers.common.series.order import Steps

USUAL = 0.95  # a long gap is an interval longer than `LONG` times this quantile of the intervals
LONG = 3.0
NO_STEPS = np.empty(0, np.int64)


@dataclass(frozen=True)
class UnevenSteps:
    """The unusual intervals within series, each given by the position of the step after it.

    Attributes:
        long: Intervals so long that they divide a series.
        skips: The other intervals that lack steps; None if the steps have no times.
        counts: The number of missing steps of each skip; 0 if that is no integer.
        short: Intervals that are shorter than a step.
        interval: The time between steps; 0 if the series is irregular.
    """

    long: Indices
    skips: Indices | None
    counts: Indices
    short: Indices
    interval: float = 0.0

    @property
    def uneven(self) -> Indices:
        """Return the intervals that a window of consecutive steps cannot contain."""
        return self.short if self.skips is None else np.union1d(self.skips, self.short)


NO_GAPS = UnevenSteps(NO_STEPS, None, NO_STEPS, NO_STEPS)


def find_long_gaps(times: NDArray[Any], stops: Indices) -> Indices:
    """Return the steps that follow an interval which is much longer than nearly all others."""
    intervals = np.diff(times)
    inside = is_inside(times, stops)
    if not inside.any():
        return NO_STEPS
    return np.flatnonzero(inside & (intervals > LONG * np.quantile(intervals[inside], USUAL))) + 1


def find_gaps(
    times: NDArray[Any], stops: Indices, long: Indices, week: WorkingWeek, bridged: int
) -> UnevenSteps:
    """Classify the intervals between the steps.

    Args:
        long: The result of `find_long_gaps`.
        bridged: A long gap that lacks fewer steps than this counts as a skip.
    """
    interval = regular_interval(times, np.union1d(stops, long))
    if not interval:
        return replace(NO_GAPS, long=long, skips=NO_STEPS)
    lengths = np.diff(week.remove_days_off(times)) / interval
    long = long[np.rint(lengths[long - 1]) > bridged]
    inside = is_inside(times, np.union1d(stops, long))
    skips = np.flatnonzero(inside & (lengths > SKIP)) + 1
    whole = np.rint(lengths[skips - 1])
    counts = np.where(np.abs(lengths[skips - 1] - whole) < TOLERANCE - 1, whole - 1, 0)
    short = np.flatnonzero(inside & (lengths > 0) & (lengths < 1 / SKIP)) + 1
    return UnevenSteps(long, skips, counts.astype(np.int64), short, interval)


def can_insert(source: Source) -> bool:
    """Return whether all features can hold NaN."""
    features = [field for field in source.fields.values() if field.role == "feature"]
    return all(field.dtype.startswith("float") for field in features)


@dataclass(frozen=True)
class Insertion:
    """The steps that are added to ordered series.

    Attributes:
        origins: For each step, the position among the original steps of itself, or of the next
            original step if it is inserted.
        is_inserted: A mask of the added steps.
        starts: For each original step, the first of the steps that are inserted before it, or else
            the step itself; followed by the total.
    """

    origins: Indices
    is_inserted: NDArray[np.bool_]
    starts: Indices

    def apply(self, line: Source) -> Source:
        """Return the ordered steps with the inserted ones, whose features and labels are NaN."""

        def blank(name: str, array: NDArray[Any], start: int) -> NDArray[Any]:
            if line.fields[name].role == "other" or array.dtype.kind != "f":
                return array
            mask = self.is_inserted[start : start + len(array)]
            return np.where(mask.reshape(-1, *[1] * (array.ndim - 1)), np.nan, array)

        return subset(line, self.origins).with_arrays(blank)


def insert_steps(
    steps: Steps, times: NDArray[Any], gaps: UnevenSteps, week: WorkingWeek, span: int
) -> tuple[Steps, NDArray[Any], UnevenSteps, Insertion]:
    """Return the steps, their times and the remaining gaps after inserting the missing steps.

    No window reaches across `span` missing steps, so a longer gap gets only that many.
    """
    assert gaps.skips is not None
    added = np.zeros(len(times), np.int64)
    added[gaps.skips] = np.minimum(gaps.counts, span)
    starts = np.append(0, np.cumsum(added + 1))
    origins = np.repeat(np.arange(len(times)), added + 1)
    distances = starts[origins + 1] - 1 - np.arange(len(origins))
    earlier = week.add_days_off(week.remove_days_off(times)[origins] - distances * gaps.interval)
    times = np.where(distances > 0, earlier, times[origins])
    expanded = replace(
        steps,
        rows=origins if steps.rows is None else steps.rows[origins],
        stops=starts[np.union1d(steps.stops, gaps.skips[gaps.counts > span])],
        times=None if steps.times is None else times,
    )
    remaining = starts[gaps.skips[gaps.counts == 0]]
    gaps = replace(gaps, skips=remaining, counts=0 * remaining, short=starts[gaps.short])
    return expanded, times, gaps, Insertion(origins, distances > 0, starts)
