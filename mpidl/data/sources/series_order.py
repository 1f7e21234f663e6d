"""Steps of series in their order: sorted by time, several series apart, gaps between runs.

What orders steps and what tells series apart is said by the user or a trained model
(`ReadingPlan.series`), or found: the columns that hold the time
(`mpidl.data.sources.series_order`); and
what each time is there once for: a file, or a value of one or two columns.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.plan import OPEN, SeriesPlan
from mpidl.data.schema.plan_options import write_option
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


Numbers = NDArray[np.int64]
FILE = "file"
USUAL = 0.95  # of the distances of steps: a gap is longer than `GAP` times all of these
GAP = 3.0


@dataclass(frozen=True)
class Steps:
    """The steps of series, one series behind the other.

    Attributes:
        rows: (n,), which row of the files each step is; None: they are in order.
        stops: Where runs end, within which no step is missing; ascending, the last one is n.
        times: (n,), of each step, where all are on one clock; None: they have none.
        notes: For people.
    """

    rows: Numbers | None
    stops: Numbers
    times: NDArray[np.float64] | None
    plan: SeriesPlan
    notes: tuple[str, ...] = ()


def order_steps(source: Source, where: str) -> Steps:
    """Sort the rows of a source, and tell its series apart.

    Args:
        source: The steps, one a sample, in the order of the files.

    Raises:
        DataError: A time is missing, or is there twice and nothing tells series apart.
    """
    said = source.plan.series if source.plan and source.plan.series else SeriesPlan()
    clock = said.order or find_clock(source)
    marks = _codes(source, said.by, where) if said.by else None
    if not clock:
        return _in_file_order(source, said, marks)
    times, named = read_times(source, clock, where), _named(clock)
    by, notes = said.by, []
    if marks is None and not is_steady(times):
        by, marks = _tell_apart(source, clock, times, where)
        if by:
            notes.append(
                f"{named} is there for each {_named(by)}: these are series of their own "
                f"({_say(by, 'series')} says so, {_say(clock, 'drop')} takes rows as they stand)"
            )
    groups = np.zeros(len(times), np.int64) if marks is None else marks
    rows = np.lexsort((times, groups))
    times, groups = times[rows], groups[rows]
    _refuse_doubles(clock, times, groups, rows, by, where)
    step, breaks = _gaps(times, groups)
    if sorted_now := bool((np.diff(rows) != 1).any()):
        notes.append(f"steps are taken in the order of {named}, which is not that of the rows")
    if len(breaks):
        notes.append(
            f"{len(breaks):,} gap(s) in {named}, beyond {GAP:g} times the usual step: no sample "
            "reaches over them"
        )
    ends = np.flatnonzero(np.diff(groups)) + 1
    stops = np.unique(np.concatenate([ends, breaks, [len(times)]])).astype(np.int64)
    plan = SeriesPlan(by, clock, step, said.why or f"{named} orders the steps")
    dated = times if is_dated(source, clock) else None
    return Steps(rows if sorted_now else None, stops, dated, plan, tuple(notes))


def _in_file_order(source: Source, said: SeriesPlan, marks: Numbers | None) -> Steps:
    """Steps without a clock: they follow each other as they do in the files."""
    total = np.array([source.samples])
    if marks is None:
        return Steps(None, total, None, said)
    rows = np.argsort(marks, kind="stable")
    stops = np.concatenate([np.flatnonzero(np.diff(marks[rows])) + 1, total])
    return Steps(rows if (np.diff(rows) != 1).any() else None, stops, None, said)


def _codes(source: Source, by: Sequence[str], where: str) -> Numbers:
    """(n,) the number of the series of each row, in the order of their first rows."""
    codes = np.zeros(source.samples, np.int64)
    for name in by:
        found = read_column(source, name)
        if found is None:
            raise missing_column(source, name, where)
        own = np.unique(found, return_inverse=True)[1]
        codes = np.unique(codes * (own.max(initial=0) + 1) + own, return_inverse=True)[1]
    _, first, numbers = np.unique(codes, return_index=True, return_inverse=True)
    place = np.empty(len(first), np.int64)
    place[np.argsort(first, kind="stable")] = np.arange(len(first))
    return place[numbers]


def _tell_apart(
    source: Source, clock: Sequence[str], times: NDArray[np.float64], where: str
) -> tuple[tuple[str, ...], Numbers | None]:
    """What tells series apart: the fewest within which each time is there once; none for one."""
    if _restarts(source, times):
        return (FILE,), _codes(source, (FILE,), where)
    if len(np.unique(times)) == len(times):
        return (), None
    marks = list(_marks(source, clock))
    instants = np.unique(times, return_inverse=True)[1]
    for count in (1, 2):
        found: list[tuple[int, tuple[str, ...], Numbers]] = []  # by their number
        for names in combinations(marks, count):
            codes = _codes(source, names, where)
            sure = names == (FILE,) or (count == 1 and not _is_number(source, names[0]))
            if _separates(codes, instants, sure=sure):
                found.append((0 if names == (FILE,) else int(codes.max()), names, codes))
        if found:
            return min(found, key=lambda one: one[0])[1:]
    return (), None  # refused, or sorted, by the caller


def _separates(codes: Numbers, instants: Numbers, *, sure: bool) -> bool:
    """Whether each time is there once in each series.

    Args:
        codes: (n,), the series of each row.
        instants: (n,), the number of its time.
        sure: Whether the columns name something. Measured values may differ wherever a time is the
            same, too, but are hardly there at half of the times.
    """
    series = int(codes.max(initial=0)) + 1
    if not 1 < series <= len(codes) // 2:
        return False
    times = int(instants.max()) + 1
    if not sure and 2 * np.median(np.bincount(codes)) < times:
        return False
    return len(np.unique(codes * times + instants)) == len(codes)


def _restarts(source: Source, times: NDArray[np.float64]) -> bool:
    """Whether each of several files begins before the one in front of it ends."""
    files = read_column(source, FILE)
    if files is None or not files.any():
        return False
    first = np.flatnonzero(np.diff(files)) + 1
    return bool((times[first] < times[first - 1]).any() and _ascends_within(times, first))


def _ascends_within(times: NDArray[np.float64], starts: Numbers) -> bool:
    steps = np.diff(times)
    steps[starts - 1] = 1
    return bool((steps > 0).all())


def _marks(source: Source, clock: Sequence[str]) -> Iterator[str]:
    """What may tell series apart: the files, and columns that are no label."""
    files = read_column(source, FILE)
    if files is not None and files.any():
        yield FILE
    for name, one in (source.plan or OPEN).columns.items():
        known = one.kind in ("word", "class", "id", "number") and one.role != "label"
        if known and name not in clock and read_column(source, name) is not None:
            yield name


def _is_number(source: Source, name: str) -> bool:
    return (source.plan or OPEN).column(name).kind == "number"


def _refuse_doubles(
    clock: Sequence[str],
    times: NDArray[np.float64],
    groups: Numbers,
    rows: Numbers,
    by: Sequence[str],
    where: str,
) -> None:
    """Refuse a time that is there twice within a series."""
    same = (np.diff(times) == 0) & (np.diff(groups) == 0)
    if same.any():
        place = int(same.argmax())
        one, other = sorted(rows[place : place + 2].tolist())
        within = f" of one {_named(by)}" if by else ""
        raise DataError(
            f"samples {one:,} and {other:,}{within} have the same {_named(clock)} ({same.sum():,} "
            "such pairs): these may be several series",
            file=where,
            column=clock[0],
            remedy="name the column that tells them apart, as in --read station=series; or take "
            f"rows in the order of the file: {_say(clock, 'drop')}",
        )


def _gaps(times: NDArray[np.float64], groups: Numbers) -> tuple[float | None, Numbers]:
    """The usual step, and where steps are missing."""
    steps, inside = np.diff(times), np.diff(groups) == 0
    if not inside.any():
        return None, np.empty(0, np.int64)
    usual = float(np.quantile(steps[inside], USUAL))
    breaks = np.flatnonzero(inside & (steps > GAP * usual)) + 1
    return float(np.median(steps[inside])), breaks


def _named(by: Sequence[str]) -> str:
    *first, last = map(repr, by)
    return f"{', '.join(first)} and {last}" if first else last


def _say(names: Sequence[str], word: str) -> str:
    """What a user types to say this of some columns."""
    return " ".join(write_option("--read", name, word) for name in names)
