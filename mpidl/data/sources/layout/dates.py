"""Finds the time of a source's samples, and converts the dates in options to such times."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.description import GREGORIAN
from mpidl.data.schema.plan import OPEN
from mpidl.data.sources.axes import sample_axis
from mpidl.data.sources.layout.hdf5_coordinates import read_step_times
from mpidl.data.sources.source import Source
from mpidl.data.sources.variables import to_seconds
from mpidl.errors import MpidlError
from mpidl.extras import load_extra

DATE = r"\d{4}(?:-\d\d?(?:-\d\d?(?:[T ]\d\d(?::\d\d(?::\d\d)?)?)?)?)?"
EPOCH = "seconds since 1970-01-01"
_SECONDS = (86400, 3600, 60, 1)  # of a day, an hour, a minute and a second


class Times(NamedTuple):
    """A time for each sample; seconds since 1970 if they have a CF calendar."""

    values: NDArray[Any]
    calendar: str


def read_coordinate_times(source: Source) -> Times | None:
    """Return the time coordinate of HDF5 files by source number."""
    has_steps = source.places is not None and source.places.blocks.steps is not None
    for name, known in source.metadata.items():
        axes = (source.plan or OPEN).array(name).axes
        along = sample_axis(axes)
        is_timed = has_steps or (along is not None and axes[along] == "time")
        if is_timed and (stored := known.get("slice")):
            with suppress(MpidlError):  # such as a missing cftime, which training does not need
                if times := read_step_times(known["blocks"], stored):
                    return Times(*times)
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


def write_time(value: Any, calendar: str) -> str:
    """Return a time or another coordinate value as the user would write it."""
    if not calendar:
        return value.decode(errors="replace") if isinstance(value, bytes) else f"{value:.10g}"
    if calendar in GREGORIAN:
        text = str(np.datetime64(round(value), "s"))
    else:
        text = load_extra("cftime", "writing dates").num2date(value, EPOCH, calendar).isoformat()
    return text.removesuffix(":00").removesuffix("T00:00")
