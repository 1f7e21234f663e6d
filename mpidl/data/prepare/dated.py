"""Selects and splits samples by their dates, or by another coordinate of the sample axis."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.plan import OPEN, AxisPick
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sequences import to_utf8
from mpidl.data.sources.layout.dates import DATE, Times, read_coordinate_times, read_period
from mpidl.data.sources.layout.picking import describe_axes
from mpidl.data.sources.layout.positions import SelectableDimension, find_positions
from mpidl.data.sources.series_order import find_clock, read_column, read_times
from mpidl.data.sources.source import Source, read_keys
from mpidl.errors import ConfigError, DataError


def find_times(source: Source, where: str) -> Times | None:
    """Return the time of each sample of a source that has all samples of its files."""
    if times := read_coordinate_times(source):
        return times
    plan = source.plan or OPEN
    clock = (plan.series and plan.series.order) or find_clock(source)
    if not clock:
        return None
    calendar = source.places.calendar if source.places else ""
    is_dated = len(clock) > 1 or plan.column(clock[0]).kind == "date"
    return Times(read_times(source, clock, where), calendar or "standard" * is_dated)


def select_samples(source: Source, picks: Sequence[AxisPick], where: str) -> NDArray[np.bool_]:
    """Return a mask of the samples that all `picks` select."""
    is_kept = np.ones(source.samples, np.bool_)
    for pick in picks:
        positions, _ = find_positions(pick, _find_dimension(source, pick, where), where)
        is_kept &= np.isin(np.arange(source.samples), positions)
    return is_kept


def _find_dimension(source: Source, pick: AxisPick, where: str) -> SelectableDimension:
    name, plan = pick.dimension, source.plan or OPEN
    if not pick.field:
        is_clock = name == "time" or (plan.series and plan.series.order == (name,))
        if is_clock and (times := find_times(source, where)):
            return SelectableDimension(source.samples, *times)
        if plan.column(name).kind == "date" and (dates := read_column(source, name)) is not None:
            return SelectableDimension(source.samples, dates, "standard")
        if name in ("time", "sample"):
            return SelectableDimension(source.samples)
        with suppress(KeyError):
            column = source.places and source.places.column
            values = column(name) if column and plan.column(name).kind != "number" else None
            values = read_keys(source, name) if values is None else values
            is_text = values.dtype.kind in "OUT"
            if len(values) == source.samples:
                return SelectableDimension(
                    source.samples, to_utf8(map(str, values)) if is_text else values
                )
    raise DataError(
        f"{pick.written} names no axis; the samples have {describe_axes(source)}",
        file=where,
        option=pick.option,
        remedy="name one of these, or time; --axes names the axes of arrays",
    )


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
    words, remedy = text.split(","), "give the first date of each split but the first, ascending"
    try:
        starts = [read_period(w, times.calendar)[0] if times.calendar else float(w) for w in words]
    except ValueError:
        starts = []
    periods = np.searchsorted(starts, times.values, "right")
    if not starts or len(np.unique(periods)) <= len(words) or starts != sorted(starts):
        has = SelectableDimension(steps.samples, np.sort(times.values), times.calendar).describe()
        what = f"--split {text} does not divide the times of the files, which are {has}"
        raise ConfigError(what, option="--split", remedy=remedy)
    return periods
