"""Finds the places where a regular time series lacks steps, or has additional ones."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.ranges import Indices

TOLERANCE = 1.25  # of an interval against the usual one; months and jitter stay within it
SKIP = 1.5  # times the usual interval
EQUAL = 0.01  # the fraction by which rounded times may make equal intervals differ
DAY = 86400
WEEK = 7
MIN_WEEKS = 3  # from which days that never occur count as days off


def find_skips(times: NDArray[Any], stops: Indices) -> Indices:
    """Return the steps that follow an overlong interval, if most intervals are about equal.

    Args:
        times: Ascending within each run of steps.
        stops: The end of each run.
    """
    if not (usual := regular_interval(times, stops)):
        return np.empty(0, np.int64)
    counted = np.diff(_without_days_off((times - times.min()) / usual))
    return np.flatnonzero(_is_inside(times, stops) & (counted > SKIP)) + 1


def select_missing_rows(
    times: NDArray[Any], stops: Indices, gaps: Indices, *, is_dated: bool
) -> Indices:
    """Return the `gaps` that are multiples of the other intervals, if these are all equal.

    Any other long interval may be a single step, as a solver with adaptive steps takes them.
    """
    intervals = np.diff(times.astype(np.float64))
    others = intervals[_is_inside(times, np.union1d(stops, gaps))]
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


def find_short_steps(times: NDArray[Any], stops: Indices) -> Indices:
    """Like `find_skips`, for the steps that follow too short an interval."""
    if not (usual := regular_interval(times, stops)):
        return np.empty(0, np.int64)
    intervals = np.diff(times.astype(np.float64))
    is_short = (intervals > 0) & (intervals <= usual / TOLERANCE)
    return np.flatnonzero(_is_inside(times, stops) & is_short) + 1


def usual_interval(times: NDArray[Any], stops: Indices) -> float:
    """Return the median interval within the runs; 0 if there is none."""
    intervals = np.diff(times.astype(np.float64))[_is_inside(times, stops)]
    intervals = intervals[np.isfinite(intervals)]
    return float(np.median(intervals)) if len(intervals) else 0.0


def _is_inside(times: NDArray[Any], stops: Indices) -> NDArray[np.bool_]:
    return ~np.isin(np.arange(1, len(times)), stops)


def regular_interval(times: NDArray[Any], stops: Indices) -> float:
    """Return the usual interval if most intervals are about equal to it, or else 0."""
    usual = usual_interval(times, stops)
    intervals = np.diff(times.astype(np.float64))[_is_inside(times, stops)]
    is_usual = (intervals > usual / TOLERANCE) & (intervals < usual * TOLERANCE)
    return usual if 2 * is_usual.sum() > len(intervals) else 0.0


def _without_days_off(steps: NDArray[np.float64]) -> NDArray[np.float64]:
    """Count only working days, if one or two places in a cycle of seven steps never occur."""
    weeks, days = np.divmod(np.rint(steps).astype(np.int64), WEEK)
    occurs = np.bincount(days, minlength=WEEK) > 0
    if weeks.max() < MIN_WEEKS - 1 or occurs.sum() not in (5, 6):
        return steps
    return np.asarray(weeks * occurs.sum() + np.cumsum(occurs)[days], np.float64)
