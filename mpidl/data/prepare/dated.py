"""Selects and splits samples by their dates, or by another coordinate of the sample axis.

For example, take four samples of 2019-12-31, 2020-01-01, 2020-01-02 and 2020-02-01.
`--sel time=2020-01` gives the mask (False, True, True, False), because a date stands for its whole
period. `--split 2020,2020-02` gives the periods (0, 1, 1, 2), because each date begins a split.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.plan import OPEN, AxisPick, GapRule
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sequences import to_utf8
from mpidl.data.sources.layout.dates import (
    DATE,
    Times,
    read_clock,
    read_coordinate_times,
    read_period,
    read_time_variable,
)
from mpidl.data.sources.layout.picking import describe_axes, list_axis_names
from mpidl.data.sources.layout.positions import SelectableDimension, find_positions
from mpidl.data.sources.series_order import find_clock, read_times
from mpidl.data.sources.series_runs import is_time_name, number_steps
from mpidl.data.sources.source import Source, read_column, read_keys
from mpidl.errors import ConfigError, DataError


def find_times(source: Source, where: str) -> Times | None:
    """Return the time of each sample of a source that has all samples of its files."""
    return read_clock(source) or _read_columns(source, where)


def _read_columns(source: Source, where: str) -> Times | None:
    """Return the times in the variable or the columns that order the samples."""
    plan = source.plan or OPEN
    if plan.series and plan.series.order:
        clock = plan.series.order
    else:
        clock = find_clock(source)
    if not clock:
        return None
    calendar = ""
    if source.places and source.places.calendar:
        calendar = source.places.calendar
    elif len(clock) > 1 or plan.column(clock[0]).kind == "date":  # several are year, month, ...
        calendar = "standard"
    return Times(read_times(source, clock, where), calendar)


def select_samples(
    source: Source, steps: Source, picks: Sequence[AxisPick], where: str, gaps: GapRule
) -> NDArray[np.bool_]:
    """Return a mask of the `steps` that all `picks` select.

    Args:
        steps: `source`, with a sample for each time step if its samples are trajectories.
        gaps: See `SeriesPlan`.
    """
    is_kept = np.ones(steps.samples, np.bool_)
    for pick in picks:
        numbers = np.arange(steps.samples)
        dimension = _find_dimension(steps, pick, where)
        if pick.dimension == "sample" and steps.places and steps.samples != source.samples:
            numbers = steps.places.rows_of(numbers)
            dimension = replace(dimension, length=source.samples)
        is_selected = np.isin(numbers, find_positions(pick, dimension, where)[0])
        if pick.by_position and _counts_steps(steps, pick.dimension):
            is_selected = _select_within_runs(steps, pick, where, gaps)
        is_kept &= is_selected
    return is_kept


def _counts_steps(source: Source, dimension: str) -> bool:
    series = (source.plan or OPEN).series
    return is_time_name(dimension) or (series is not None and dimension in series.order)


def _select_within_runs(
    steps: Source, pick: AxisPick, where: str, gaps: GapRule
) -> NDArray[np.bool_]:
    """Return a mask of the steps that --isel selects if it counts within each run."""
    runs, positions, has_open_files = number_steps(steps, gaps)
    if has_open_files and not pick.text.startswith("::"):
        raise DataError(
            f"{pick.written} may count within each file or through all, since they have no times",
            file=where,
            option=pick.option,
            remedy=f"add --read file=series for each file, or write --isel sample={pick.text}",
        )
    lengths = np.bincount(runs)[runs]
    is_selected = np.zeros(steps.samples, np.bool_)
    errors = []
    for length in np.unique(lengths).tolist():
        try:
            wanted, _ = find_positions(pick, SelectableDimension(length, has_samples=True), where)
        except DataError as error:  # some runs may be too short
            errors.append(error)
            continue
        is_selected[lengths == length] = np.isin(positions[lengths == length], wanted)
    if not is_selected.any():
        raise errors[-1]
    return is_selected


def find_thinning(source: Source, *, has_trajectories: bool) -> tuple[int, int] | None:
    """Return the offset and the stride of a selection such as `--isel time=9::6`: here (3, 6)."""
    for pick in (source.plan or OPEN).picks:
        if "," in pick.text or (has_trajectories and pick.dimension == "sample"):
            continue
        if pick.by_position and not pick.length and pick.text.count(":") == 2:
            positions, _ = find_positions(pick, SelectableDimension(source.samples), "")
            strides = np.diff(positions[:2]).tolist()
            if strides and strides[0] > 1:
                return int(positions[0] % strides[0]), strides[0]
    return None


def _find_dimension(source: Source, pick: AxisPick, where: str) -> SelectableDimension:
    """Return the sample axis with the coordinate that `pick` names."""
    dimension = None
    if not pick.field:
        dimension = _find_dates(source, pick.dimension, where) or _find_column(
            source, pick.dimension
        )
    if dimension is None:
        names = [*list_axis_names(source, pick.field), *([] if pick.field else ["sample"])]
        remedy = "name the axes of the arrays with --axes (docs/reference/hdf5.md#axes)"
        if names:
            remedy = f"--isel can select along {', '.join(names)}; for other axes, {remedy}"
        raise DataError(
            f"{pick.written} names no axis; the samples have {describe_axes(source)}",
            file=where,
            option=pick.option,
            remedy=remedy,
        )
    return replace(dimension, has_samples=True)


def _find_dates(source: Source, name: str, where: str) -> SelectableDimension | None:
    """Return the times if `name` means them, or else a table's date column of that name."""
    plan = source.plan or OPEN
    is_clock = name == "time" or (plan.series is not None and plan.series.order == (name,))
    read = read_coordinate_times if name == "time" else read_time_variable
    if is_clock and (times := read(source) or find_times(source, where)):
        return SelectableDimension(source.samples, times.values, times.calendar)
    if plan.column(name).kind == "date" and (dates := read_column(source, name)) is not None:
        return SelectableDimension(source.samples, dates, "standard")
    return None


def _find_column(source: Source, name: str) -> SelectableDimension | None:
    """Return a column with one number or string for each sample."""
    if name in ("time", "sample"):
        return SelectableDimension(source.samples)  # only --isel can select from it
    is_number = (source.plan or OPEN).column(name).kind == "number"
    try:
        if source.places and source.places.column and not is_number:
            values = source.places.column(name)  # as written, whereas `read_keys` encodes strings
        else:
            values = read_keys(source, name)
    except KeyError:
        return None
    if len(values) != source.samples:
        return None
    if values.dtype.kind in "OUT":
        values = to_utf8(map(str, values))
    return SelectableDimension(source.samples, values)


def are_dates(text: str | None) -> bool:
    """Return whether a value of --split lists dates."""
    return bool(text and re.fullmatch(f"{DATE}(,{DATE})*", text))


def assign_periods(steps: Source, text: str, where: str) -> Indices:
    """Return for each sample how many of the dates in `text` it has reached."""
    times = find_times(steps, where)
    if times is None:
        what = f"--split {text} needs times, but the files have no time coordinate or date column"
        raise DataError(
            what, file=where, option="--split", remedy="give fractions: --split 0.9,0.1"
        )
    starts = _read_starts(text, times.calendar)
    periods = np.searchsorted(starts, times.values, "right")
    has_empty_split = len(np.unique(periods)) <= len(starts)
    if not starts or has_empty_split or starts != sorted(starts):
        dimension = SelectableDimension(steps.samples, np.sort(times.values), times.calendar)
        raise ConfigError(
            f"--split {text} does not divide the times of the files, which are "
            f"{dimension.describe()}",
            option="--split",
            remedy="give the first date of each split but the first, ascending",
        )
    return periods


def _read_starts(text: str, calendar: str) -> list[float]:
    """Return the time at which each date of --split begins; none if a date is invalid."""
    try:
        if calendar:
            return [read_period(word, calendar)[0] for word in text.split(",")]
        return [float(word) for word in text.split(",")]  # such as a column of years
    except ValueError:
        return []
