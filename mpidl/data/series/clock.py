"""What orders the steps of series: a column of times, or several that hold parts of the time."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.reading.plan import OPEN
from mpidl.data.reading.words import write_option
from mpidl.data.sources.source import Source
from mpidl.errors import DataError, nearest

# Names of numbers that count time, in lower case
CLOCKS = {"time", "t", "step", "hour", "day", "year", "timestamp", "epoch", "timestep", "frame"}
DAY = 86400.0
# Parts of the time -> seconds of 1, for those behind the day, and the range of their numbers
_SECONDS = {"day": DAY, "hour": 3600.0, "minute": 60.0, "second": 1.0}
_RANGES = {
    "year": (0, 9999),
    "month": (1, 12),
    "day": (1, 366),
    "hour": (0, 24),
    "minute": (0, 59),
    "second": (0, 60),
}
_WITHIN_DAY = ("hour", "minute", "second")
_EXACT = {"MM": "month", "mm": "minute", "hh": "hour", "ss": "second"}  # as buoys write them
_SHORT = {"yy": "year", "yyyy": "year", "yr": "year", "mo": "month", "mnth": "month", "dd": "day"}
_SHORT |= {"doy": "day", "hr": "hour"}


def find_clock(source: Source) -> tuple[str, ...]:
    """The columns that hold the time of steps, the longest part first; none if there is no time.

    They are a column of dates, with that of the hour where it has none; a year and the parts
    behind it; or a number that is called as a clock is.
    """
    columns = (source.plan or OPEN).columns
    held = {name: read_column(source, name) for name, one in columns.items() if one.kind == "date"}
    dates = {name: values for name, values in held.items() if values is not None}
    for name, values in dates.items():
        if (len(dates) == 1 and _is_unique(values)) or is_steady(values):
            return (name,)
    counted = [name for name, one in columns.items() if one.kind == "number"]
    if dates:
        first = next((name for name in dates if not _is_within_day(dates[name])), next(iter(dates)))
        if _is_within_day(dates[first]) or len(np.unique(dates[first] % DAY)) > 1:
            return (first,)
        behind = [name for name in dates if name != first and _is_within_day(dates[name])][:1]
        return (first, *(behind or _find_parts(source, counted, _WITHIN_DAY)))
    names = counted or [*CLOCKS, "month", "minute", "second"]
    parts = _find_parts(source, names, [*_RANGES])
    if len(parts) > 1 and _part_of(parts[0]) == "year":
        years = read_column(source, parts[0])
        return parts[: 1 if years is not None and _is_unique(years) else None]
    named = (name for name in names if name.strip().lower() in CLOCKS)
    return tuple(name for name in named if read_column(source, name) is not None)[:1]


def is_dated(source: Source, clock: Sequence[str]) -> bool:
    """Whether times of several series can be compared."""
    return len(clock) > 1 or (source.plan or OPEN).column(clock[0]).kind == "date"


def read_times(source: Source, clock: Sequence[str], where: str) -> NDArray[np.float64]:
    """The time of each step, (n,): in seconds where several columns hold its parts.

    Args:
        source: The steps, one a sample.
        clock: The columns.
        where: The files, for messages.

    Raises:
        DataError: One is not there, or lacks a value.
    """
    held = {name: _read_checked(source, name, where) for name in clock}
    if len(held) == 1:
        return held[clock[0]]
    kinds = {name: (source.plan or OPEN).column(name).kind for name in clock}
    parts = {_part_of(name): values for name, values in held.items() if kinds[name] != "date"}
    if None in parts:  # their meaning is unknown: the first one counts most
        order = np.unique(np.stack([*held.values()], axis=1), axis=0, return_inverse=True)[1]
        return order.reshape(-1).astype(np.float64)
    found = np.zeros(source.samples)
    for name in (name for name, kind in kinds.items() if kind == "date"):
        found += held[name]
    if "year" in parts or "month" in parts:
        years, months = parts.get("year", np.array(1970.0)), parts.get("month", np.array(1.0))
        since = np.asarray((years - 1970) * 12 + months - 1, np.int64)
        found += since.astype("datetime64[M]").astype("datetime64[s]").astype(np.int64)
    for part, seconds in _SECONDS.items():
        if part in parts:
            found += (parts[part] - (part == "day")) * seconds
    return found


def read_column(source: Source, name: str) -> NDArray[Any] | None:
    """The numbers of a column, (n,); None: there is none."""
    if source.values is None:
        return None
    try:
        return source.values(name)
    except KeyError:
        return None


def is_steady(values: NDArray[Any]) -> bool:
    """Whether numbers always rise, or always fall."""
    steps = np.diff(values)
    return bool((steps > 0).all() or (steps < 0).all())


def missing_column(source: Source, name: str, where: str) -> DataError:
    """The error for a column that is not there, by which series are read."""
    alike = nearest(name, [*(source.plan or OPEN).columns])
    return DataError(
        f"has no column {name!r}, by which its series are read",
        file=where,
        column=name,
        remedy=alike
        if alike.startswith("did you mean")
        else "add it, or say what else does it, as in --read OTHER=time",
    )


def _find_parts(source: Source, names: Iterable[str], wanted: Sequence[str]) -> tuple[str, ...]:
    """The columns of numbers that hold these parts of the time, each once, the longest first."""
    found: dict[str, str] = {}
    for name in names:
        part = _part_of(name)
        if (
            part
            and part in wanted
            and part not in found
            and _is_part(read_column(source, name), part)
        ):
            found[part] = name
    return tuple(found[part] for part in wanted if part in found)


def _part_of(name: str) -> str | None:
    """The part of the time that a column holds by its name; None: none."""
    name = name.strip()
    short = _EXACT.get(name) or _SHORT.get(name.lower(), name.lower())
    return short if short in _RANGES else None


def _is_part(values: NDArray[Any] | None, part: str) -> bool:
    """Whether numbers can be such a part."""
    if values is None or values.ndim != 1 or not len(values):
        return False
    low, high = _RANGES[part]
    return bool(((values >= low) & (values <= high) & (values == np.rint(values))).all())


def _is_unique(values: NDArray[Any]) -> bool:
    return len(np.unique(values)) == len(values)


def _is_within_day(values: NDArray[Any]) -> bool:
    """Whether times have no day."""
    return bool(((values >= 0) & (values < DAY)).all())


def _read_checked(source: Source, name: str, where: str) -> NDArray[np.float64]:
    """The numbers of a column, none of them missing."""
    found = read_column(source, name)
    if found is None:
        raise missing_column(source, name, where)
    times = found.astype(np.float64)
    if not np.isfinite(times).all():
        row = int(np.argmin(np.isfinite(times)))
        raise DataError(
            f"sample {row} has no value in {name!r}, which orders the series",
            file=where,
            column=name,
            remedy="fill it, leave the row out, or ignore the column: "
            f"{write_option('--read', name, 'drop')}",
        )
    return times
