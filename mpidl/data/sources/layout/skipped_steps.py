"""Finds the regular interval of a time series, and the days of the week on which it pauses."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.base.durations import DAY
from mpidl.data.schema.ranges import Indices

TOLERANCE = 1.25  # of an interval against the usual one; months and jitter stay within it
SKIP = 1.5  # times the usual interval
EQUAL = 0.01  # the fraction by which rounded times may make equal intervals differ
WEEK = 7
MIN_WEEKS = 3  # from which days that never occur count as days off
WEEKEND = (5, 6)
THURSDAY = 3  # the first day of 1970
MIN_SINGLE_STEPS = 0.25  # the fraction of the intervals without a gap, if most intervals have one


class WorkingWeek(NamedTuple):
    """The days of the week on which a series has no steps.

    Attributes:
        day: The length of a day in the unit of the times; 0 if it is unknown.
        days_off: Monday is 0.
    """

    day: float
    days_off: tuple[int, ...] = ()

    @staticmethod
    def of(times: NDArray[Any], day: float, known: tuple[int, ...] | None) -> WorkingWeek:
        """Return the week of some times. `known` has the days off of the training data."""
        if not day or not np.isfinite(times).all():
            return WorkingWeek(day)
        occurring = np.unique((times // day + THURSDAY) % WEEK)
        absent = tuple(weekday for weekday in range(WEEK) if weekday not in occurring)
        if known is not None:
            return WorkingWeek(day, tuple(weekday for weekday in known if weekday in absent))
        recurs = len(absent) <= 2 and np.ptp(times) >= (MIN_WEEKS - 1) * WEEK * day
        return WorkingWeek(day, absent if recurs or absent == WEEKEND else ())

    def remove_days_off(self, times: NDArray[Any]) -> NDArray[np.float64]:
        """Return the times on a clock that stops during the days off."""
        if not self.days_off:
            return times.astype(np.float64)
        working = np.setdiff1d(range(WEEK), self.days_off)
        days, rest = np.divmod(times.astype(np.float64), self.day)
        weeks, weekdays = np.divmod(days + THURSDAY, WEEK)
        return np.asarray((weeks * len(working) + working.searchsorted(weekdays)) * self.day + rest)

    def add_days_off(self, times: NDArray[np.float64]) -> NDArray[np.float64]:
        """Invert `remove_days_off`."""
        if not self.days_off:
            return times
        working = np.setdiff1d(range(WEEK), self.days_off)
        days, rest = np.divmod(times, self.day)
        weeks, places = np.divmod(days.astype(np.int64), len(working))
        return np.asarray((weeks * WEEK + working[places] - THURSDAY) * self.day + rest)


def select_missing_rows(
    times: NDArray[Any], stops: Indices, gaps: Indices, *, is_dated: bool
) -> Indices:
    """Return the `gaps` that are multiples of the other intervals, if these are all equal.

    Any other long interval may be a single step, as a solver with adaptive steps takes them.
    """
    intervals = np.diff(times.astype(np.float64))
    others = intervals[is_inside(times, np.union1d(stops, gaps))]
    if not len(others) or not (usual := others.mean()) > 0:
        return gaps[:0]
    tolerance = EQUAL * usual
    if is_dated and others.min() >= 28 * DAY:
        tolerance = 3 * DAY  # months differ in length
    elif (times.astype(np.float32) == times).all():
        tolerance += np.spacing(np.float32(np.abs(times).max()))
    if (np.abs(others - usual) > tolerance).any():
        return gaps[:0]
    lengths = intervals[gaps - 1]
    counts = np.rint(lengths / usual)
    return gaps[np.flatnonzero(np.abs(lengths - counts * usual) <= counts * tolerance)]


def is_inside(times: NDArray[Any], stops: Indices) -> NDArray[np.bool_]:
    """Return a mask of the intervals that lie within a run; `stops` has the end of each run."""
    return ~np.isin(np.arange(1, len(times)), stops)


def _list_intervals(times: NDArray[Any], stops: Indices) -> NDArray[np.float64]:
    intervals = np.diff(times.astype(np.float64))[is_inside(times, stops)]
    return np.asarray(intervals[np.isfinite(intervals)])


def usual_interval(times: NDArray[Any], stops: Indices) -> float:
    """Return the median interval within the runs; 0 if there is none."""
    intervals = _list_intervals(times, stops)
    return float(np.median(intervals)) if len(intervals) else 0.0


def regular_interval(times: NDArray[Any], stops: Indices) -> float:
    """Return the interval that most intervals about equal, or that divides all; or else 0."""
    intervals = _list_intervals(times, stops)
    if not len(intervals):
        return 0.0
    median = float(np.median(intervals))
    if ((intervals > median / TOLERANCE) & (intervals < median * TOLERANCE)).mean() > 0.5:
        return median
    if (shortest := float(intervals.min())) <= 0:
        return 0.0
    counts = np.rint(intervals / shortest)
    divides = np.allclose(intervals / shortest, counts, rtol=0, atol=EQUAL)
    return shortest if divides and (counts == 1).mean() >= MIN_SINGLE_STEPS else 0.0
