"""Finds the places where a regular time series lacks steps."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.ranges import Indices

TOLERANCE = 1.25  # of an interval against the usual one; months and jitter stay within it
SKIP = 1.5  # times the usual interval
WEEK = 7
MIN_WEEKS = 3  # from which days that never occur count as days off


def find_skips(times: NDArray[Any], stops: Indices) -> Indices:
    """Return the steps that follow an overlong interval, if most intervals are about equal.

    Args:
        times: Ascending within each run of steps.
        stops: The end of each run.
    """
    intervals = np.diff(times.astype(np.float64))
    is_inside = ~np.isin(np.arange(1, len(times)), stops)
    usual = float(np.median(intervals[is_inside])) if is_inside.any() else 0.0
    is_usual = (intervals > usual / TOLERANCE) & (intervals < usual * TOLERANCE)
    if usual <= 0 or 2 * is_usual[is_inside].sum() <= is_inside.sum():
        return np.empty(0, np.int64)
    counted = np.diff(_without_days_off((times - times.min()) / usual))
    return np.flatnonzero(is_inside & (counted > SKIP)) + 1


def _without_days_off(steps: NDArray[np.float64]) -> NDArray[np.float64]:
    """Count only working days, if one or two places in a cycle of seven steps never occur."""
    weeks, days = np.divmod(np.rint(steps).astype(np.int64), WEEK)
    occurs = np.bincount(days, minlength=WEEK) > 0
    if weeks.max() < MIN_WEEKS - 1 or occurs.sum() not in (5, 6):
        return steps
    return np.asarray(weeks * occurs.sum() + np.cumsum(occurs)[days], np.float64)
