"""Finds the time of a source's samples, and converts the dates in options to such times."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.base.extras import load_extra
from mpidl.data.schema.field import FieldMetadata
from mpidl.data.schema.grid import GridCoordinate
from mpidl.data.schema.grid_comparison import write_coordinate
from mpidl.data.schema.origins import GREGORIAN
from mpidl.data.schema.plan import OPEN, ReadingPlan
from mpidl.data.sources.axes import sample_axis
from mpidl.data.sources.layout.cf_times import calendar_of, to_seconds
from mpidl.data.sources.source import Source
from mpidl.errors import MpidlError

DATE = r"\d{4}(?:-\d\d?(?:-\d\d?(?:[T ]\d\d(?::\d\d(?::\d\d)?)?)?)?)?"
EPOCH = "seconds since 1970-01-01"
MEAN_MONTH = 30.44 * 86400
_SECONDS = (86400, 3600, 60, 1)  # of a day, an hour, a minute and a second


class Times(NamedTuple):
    """A time for each sample; seconds since 1970 if they have a CF calendar."""

    values: NDArray[Any]
    calendar: str


def read_clock(source: Source) -> Times | None:
    """Return the times of arrays by source number, for windows, --sel, --split and predictions.

    The variable of `--read NAME=time` comes first, unless only the dimension has dates.
    """
    coordinate = read_coordinate_times(source)
    named = read_time_variable(source)
    if named is None or (coordinate and coordinate.calendar and not named.calendar):
        return coordinate
    return named


def read_time_variable(source: Source) -> Times | None:
    """Return the variable that orders the steps instead of a dimension's coordinate, if any."""
    places = source.places
    series = (source.plan or OPEN).series
    if places and places.times and series and len(series.order) == 1 and has_time_variable(source):
        with suppress(KeyError):
            return Times(*places.times(series.order[0]))
    return None


def read_coordinate_times(source: Source) -> Times | None:
    """Return the time coordinate of a source's files by source number."""
    has_steps = source.places is not None and source.places.blocks.steps is not None
    has_variable = has_time_variable(source)
    for name, known in source.metadata.items():
        axes = (source.plan or OPEN).array(name).axes
        along = sample_axis(axes)
        is_timed = has_steps or (along is not None and axes[along] == "time")
        if not known.get("slice") and has_variable:
            continue  # in Zarr and classic NetCDF files, that variable takes precedence
        if is_timed and (times := read_step_times(known, source.plan or OPEN)):
            return times
    return None


def has_time_variable(source: Source) -> bool:
    """Return whether another variable than a dimension's coordinate orders the steps."""
    series = (source.plan or OPEN).series
    if series is None or not series.order:
        return False
    grids = (known["joined"].first for known in source.metadata.values() if "joined" in known)
    return not any(series.order[0] in grid.names for grid in grids)


def read_step_times(known: FieldMetadata, plan: ReadingPlan) -> Times | None:
    """Return the numeric coordinate of the axis of a field that the source numbers count."""
    if "joined" not in known:
        return None
    axis = known["joined"].sample_axis
    if known["blocks"].steps is not None:
        stored = known.get("slice")
        axis = stored.time_axis if stored else None
    if axis is None:
        return None
    times = read_row_coordinate(known, known["joined"].first.names[axis], plan)
    return times if times and times.values.dtype.kind != "S" else None


def read_row_coordinate(known: FieldMetadata, name: str, plan: ReadingPlan = OPEN) -> Times | None:
    """Return a coordinate of a field by source number; None if one of its files lacks it."""
    blocks = known["blocks"]
    stored = known.get("slice")
    picked = (
        dict(stored.picks).get(stored.time_axis)
        if stored and stored.time_axis is not None
        else None
    )
    parts = []
    calendar = ""
    for block in np.flatnonzero(np.diff(blocks.starts)).tolist():
        if (coordinate := known["joined"].coordinate(name, blocks.key(block))) is None:
            return None
        if (times := decode_times(coordinate, plan)) is None:
            return None
        values, calendar = times
        if picked:
            values = values[picked.values]
        places = blocks.locate(np.arange(*blocks.starts[block : block + 2]))
        parts.append(values[places.rows if blocks.steps is None else places.steps])
    return Times(np.concatenate(parts), calendar) if parts else None


def decode_times(coordinate: GridCoordinate, plan: ReadingPlan = OPEN) -> Times | None:
    """Return a coordinate with its dates as seconds; None if they cannot be converted."""
    values = coordinate.values.values
    calendar = calendar_of(coordinate.attributes)
    if values.dtype.kind == "S" or not calendar:
        return Times(values, "")
    try:
        return Times(to_seconds(values, coordinate.attributes["units"], calendar, plan), calendar)
    except MpidlError:  # a missing cftime, which training does not need
        return None


def read_period(text: str, calendar: str) -> tuple[float, float]:
    """Return the start of a date such as 2020-03, and that of the next period of its precision.

    Raises:
        ValueError: The text is no date of the calendar.
    """
    if not re.fullmatch(DATE, text):
        raise ValueError(text)
    parts = [int(part) for part in re.split(r"\D", text)]
    start = _to_seconds(parts, calendar)
    if len(parts) > 2:
        return start, start + _SECONDS[len(parts) - 3]
    if parts[1:] in ([], [12]):
        return start, _to_seconds([parts[0] + 1], calendar)
    return start, _to_seconds([parts[0], parts[1] + 1], calendar)


def _to_seconds(parts: list[int], calendar: str) -> float:
    year, month, day, hour, minute, second = (*parts, *(1, 1, 0, 0, 0)[len(parts) - 1 :])
    text = f"{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}"
    if calendar in GREGORIAN and year > 1582:
        return float(np.datetime64(text, "s").astype(np.int64))
    load_extra("cftime", "reading dates").datetime(year, month, day, hour, calendar=calendar)
    return float(to_seconds(np.zeros(1), f"seconds since {text}", calendar)[0])


def advance_times(times: NDArray[Any], steps: int, interval: float, calendar: str) -> NDArray[Any]:
    """Return the times some steps later. Steps of months or years follow the calendar."""
    months = round(interval / MEAN_MONTH)
    is_monthly = months > 0 and abs(interval / months - MEAN_MONTH) < 86400
    # Months can have equal lengths by chance, but no two consecutive ones have 30 days.
    enough = 2 if interval == 30 * 86400 else 12
    is_even = len(times) > enough and (np.diff(times) == interval).all()
    if calendar and is_monthly and not is_even:
        cftime = load_extra("cftime", "writing dates")
        with suppress(ValueError):  # an unknown calendar
            dates = [
                _add_months(d, steps * months) for d in cftime.num2date(times, EPOCH, calendar)
            ]
            return np.asarray(cftime.date2num(dates, EPOCH, calendar), np.float64)
    return times + steps * interval


def _add_months(date: Any, months: int) -> Any:
    """Advance a cftime date. The last day of a month stays the last."""
    years, month = divmod(date.month - 1 + months, 12)
    first = date.replace(year=date.year + years, month=month + 1, day=1)
    if date.day == date.daysinmonth:
        return first.replace(day=first.daysinmonth)
    return first.replace(day=min(date.day, first.daysinmonth))


def write_time(value: Any, calendar: str) -> str:
    """Return a time or another coordinate value as the user would write it."""
    if not calendar or not np.isfinite(value):
        return write_coordinate(value)
    if calendar in GREGORIAN:
        text = str(np.datetime64(round(value), "s"))
    else:
        text = load_extra("cftime", "writing dates").num2date(value, EPOCH, calendar).isoformat()
    return text.removesuffix(":00").removesuffix("T00:00")
