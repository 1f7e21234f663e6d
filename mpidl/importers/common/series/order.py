"""Sorts the steps of time series, and separates the series.

The time columns and series identifiers come from `ReadingPlan.series` or are inferred. The file, or
one or two columns, are inferred as the identifier if each time then occurs once per series.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.durations import DAY
from mpidl.data.schema.plan import OPEN, SeriesPlan
from mpidl.data.schema.plan_options import write_option
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.places import TRAJECTORY
from mpidl.data.sources.layout.skipped_steps import usual_interval
from mpidl.data.sources.questions import suggest_opener, suggest_option
from mpidl.data.sources.source import Source, locate_sample, read_column, read_keys
from mpidl.errors import DataError, nearest
from mpidl.importers.common.series.named_steps import NAME_CLOCK, order_blocks, read_name_times

COMPARED_PAIRS = 16  # of rows with the same time, which may be duplicates
# Lowercase names of numeric time columns
CLOCKS = ("time", "t", "step", "hour", "day", "year", "timestamp", "epoch", "timestep", "frame")
# Names that may denote a time or a measured duration; such a column is a time only if it is sorted
_TIMED = re.compile(
    r"((?i:time|zeit|temps|elapsed|timestamp|[bhm]?jd)|t)[ _/]*"
    r"([\[(].*|(?i:[mµun]?s|sec|seconds|min|minutes|h|hours|d|days|utc|unix))?"
)
# Names that cannot denote a time, so that such a column identifies series without a question
_ENTITY = re.compile(
    r"(?i)id|(series|station|site|store|shop|item|product|sku|sensor|device|meter|unit|machine|"
    r"subject|patient|customer|user|region|country|city|location|node|member|well|borehole|"
    r"gauge|buoy|plot|plant|turbine|engine|vehicle|building|household|participant|animal|firm)"
    r"[ ._-]?(id|no|nr|nbr|num|number|code)?"
)
CENTURY = 36525 * DAY
MAX_PAIRED = 20  # columns among which two are sought that together identify the series
# Length in seconds of the fixed-length date parts, and the valid range of each part
_SECONDS = {"day": DAY, "hour": 3600.0, "minute": 60.0, "second": 1.0}
_RANGES = {
    "year": (0, 9999),
    "month": (1, 12),
    "day": (1, 366),
    "hour": (0, 24),
    "minute": (0, 59),
    "second": (0, 60),
}
# Date part -> the first value of the next finer part, and how many values that part may take
_PERIODS: dict[str | None, tuple[int, tuple[int, ...]]] = {
    "year": (1, (12, 52, 53, 365, 366)),
    "month": (1, (28, 29, 30, 31)),
    "day": (0, (24,)),
    "hour": (0, (60,)),
}
_WITHIN_DAY = ("hour", "minute", "second")
_EXACT = {"MM": "month", "mm": "minute", "hh": "hour", "ss": "second"}  # as in NOAA's buoy files
_SHORT = {"yy": "year", "yyyy": "year", "yr": "year", "mo": "month", "mnth": "month", "dd": "day"}
_SHORT |= {"doy": "day", "hr": "hour"}


def find_clock(source: Source, marks: Indices | None = None) -> tuple[str, ...]:
    """Return the time columns, most significant first, or () if there are none.

    The first choice is a date column, plus time-of-day columns if it has no time. Next are columns
    with date parts such as year and month, and then a numeric column with a name such as "time".
    `marks` holds the series index of each row, if it is known.
    """
    columns = (source.plan or OPEN).columns
    dates = {
        name: values
        for name, column in columns.items()
        if column.kind == "date" and (values := read_column(source, name)) is not None
    }
    for name, values in dates.items():
        if (len(dates) == 1 and _is_unique(values)) or is_steady(values):
            return (name,)
    counted = [name for name, column in columns.items() if column.kind == "number"]
    if dates:
        first = next((name for name in dates if not _is_within_day(dates[name])), next(iter(dates)))
        if _is_within_day(dates[first]) or len(np.unique(dates[first] % DAY)) > 1:
            return (first,)
        time_of_day = [name for name in dates if name != first and _is_within_day(dates[name])][:1]
        return (first, *(time_of_day or _find_parts(source, counted, _WITHIN_DAY)))
    names = counted or [*CLOCKS, "month", "minute", "second"]
    parts = _find_parts(source, names, [*_RANGES])
    clocks = (n for n in names if n.strip().lower() in CLOCKS and n != "T")  # T is a temperature
    clock = next((name for name in clocks if read_column(source, name) is not None), None)
    units = [*map(_part_of, parts)]
    if len(parts) > 1 and ("year" in units or ("day" in units and clock in parts)):
        coarsest = read_column(source, parts[0])
        return parts[: 1 if coarsest is not None and _is_unique(coarsest) else None]
    if clock is not None:
        return (clock,)
    rows = slice(None) if marks is None else np.argsort(marks, kind="stable")
    inside = slice(None) if marks is None else np.diff(marks[rows]) == 0
    timed = {name: read_column(source, name) for name in counted if _TIMED.fullmatch(name.strip())}
    return tuple(n for n, t in timed.items() if t is not None and is_steady(t[rows], inside))[:1]


def _kind(source: Source, name: str) -> str | None:
    return (source.plan or OPEN).column(name).kind


def read_times(source: Source, clock: Sequence[str], where: str) -> NDArray[Any]:
    """Return the time of each step; in seconds if it is combined from several columns.

    Raises:
        DataError: A column of `clock` is missing or has a missing value.
    """
    columns = {name: _read_checked(source, name, where) for name in clock}
    if len(columns) == 1:
        return columns[clock[0]]
    kinds = {name: _kind(source, name) for name in clock}
    parts = {_part_of(name): values for name, values in columns.items() if kinds[name] != "date"}
    if None in parts:  # unknown date parts: rank the rows lexicographically
        order = np.unique(np.stack([*columns.values()], axis=1), axis=0, return_inverse=True)[1]
        return order.reshape(-1).astype(np.float64)
    times = np.zeros(source.samples)
    for name in (name for name, kind in kinds.items() if kind == "date"):
        times += columns[name]
    if "year" in parts or "month" in parts:
        months = parts.get("month", np.array(1.0))
        is_leap = np.any((months == 2) & (parts.get("day", 1) == 29))
        years = parts.get("year", np.array(1972.0 if is_leap else 1970.0))
        since = np.asarray((years - 1970) * 12 + months - 1, np.int64)
        times += since.astype("datetime64[M]").astype("datetime64[s]").astype(np.int64)
    for part, seconds in _SECONDS.items():
        if part in parts:
            times += (parts[part] - (part == "day")) * seconds
    return times


def is_steady(values: NDArray[Any], inside: Any = slice(None)) -> bool:
    """Return whether the values are strictly monotonic; `inside` selects the steps to check."""
    steps = np.diff(values)[inside]
    return bool((steps > 0).all() or (steps < 0).all())


def _require(source: Source, name: str, where: str) -> NDArray[Any]:
    """Return the values of a time or series column; raise a `DataError` if it does not exist."""
    with suppress(KeyError):
        return read_keys(source, name)
    if name == NAME_CLOCK:
        return read_name_times(source, where)
    remedy = nearest(name, [*(source.plan or OPEN).columns])
    if not remedy.startswith("did you mean"):
        remedy = "add the column, or choose another one, as in --read OTHER=time"
    what = f"has no column {name!r}, which orders or identifies the time series"
    raise DataError(what, file=where, column=name, remedy=remedy)


def _find_parts(source: Source, names: Iterable[str], wanted: Sequence[str]) -> tuple[str, ...]:
    """Return the columns that hold the date components `wanted` (such as year), in that order."""
    columns: dict[str, str] = {}
    for name in names:
        part = _part_of(name)
        is_new = part in wanted and part not in columns
        if part and is_new and _is_part(read_column(source, name), part):
            columns[part] = name
    return tuple(columns[part] for part in wanted if part in columns)


def _part_of(name: str) -> str | None:
    """Return the date component (such as year or month) that a column name denotes, or None."""
    name = name.strip()
    short = _EXACT.get(name) or _SHORT.get(name.lower(), name.lower())
    return short if short in _RANGES else None


def _is_part(values: NDArray[Any] | None, part: str) -> bool:
    """Return whether all values are integers that are valid for a date component, such as month."""
    if values is None or values.ndim != 1 or not len(values):
        return False
    low, high = _RANGES[part]
    return bool(((values >= low) & (values <= high) & (values == np.rint(values))).all())


def _is_unique(values: NDArray[Any]) -> bool:
    return len(np.unique(values)) == len(values)


def _is_within_day(values: NDArray[Any]) -> bool:
    """Return whether all values are times of day, without a date."""
    return bool(((values >= 0) & (values < DAY)).all())


def _read_checked(source: Source, name: str, where: str) -> NDArray[Any]:
    """Return a column as int64 or float64, after checking that no value is missing."""
    values = _require(source, name, where)
    times = values.astype(np.int64 if values.dtype.kind in "iu" else np.float64)
    if not np.isfinite(times).all():
        file, sample = locate_sample(source, int(np.argmin(np.isfinite(times))), name)
        raise DataError(
            f"{sample} has no value in {name!r}, which orders the series",
            file=file or where,
            column=name,
            remedy="fill it in, remove the row, or ignore the column: "
            f"{write_option('--read', name, 'drop')}",
        )
    if "%y" in ((source.plan or OPEN).column(name).form or ""):
        # Two-digit years were read as 1969 to 2068. The longest break separates the centuries.
        known = np.unique(times)
        breaks = np.diff(known, append=known[0] + CENTURY)
        times[times > known[breaks.argmax()]] -= CENTURY if breaks.max() > 2 * breaks[-1] else 0
    return times


FILE = "file"
MIN_RUN_STEPS = 3  # on average; shuffled rows ascend for 2 steps


@dataclass(frozen=True)
class Steps:
    """The order of the time steps of all time series, with the series concatenated.

    Attributes:
        rows: Source row of each step; None if the rows are already in order.
        stops: End of each series, ascending; the last entry is the number of steps.
        times: Absolute time of each step; None if there are no comparable times.
        clock: The time of each step in any unit; None if there is no time column.
        counters: Without a clock, the number in the name of each step's own file or group.
        doubtful_names: Two files or groups whose order is unclear; see `NameOrder`.
        has_guessed_ends: Whether some series end only because nothing shows that they continue.
    """

    rows: Indices | None
    stops: Indices
    times: NDArray[np.float64] | None
    plan: SeriesPlan
    notes: tuple[str, ...] = ()
    clock: NDArray[Any] | None = None
    counters: NDArray[np.float64] | None = None
    doubtful_names: tuple[str, ...] = ()
    has_guessed_ends: bool = False

    def list_rows(self) -> Indices:
        """Return the source row of each step."""
        return np.arange(self.stops[-1]) if self.rows is None else self.rows

    def select(self, is_used: NDArray[np.bool_]) -> Steps:
        """Return the steps of a mask."""
        stops = np.unique(np.cumsum(is_used, dtype=np.int64)[self.stops - 1])
        return replace(
            self,
            rows=self.list_rows()[is_used],
            stops=stops[stops > 0],
            times=None if self.times is None else self.times[is_used],
            clock=None if self.clock is None else self.clock[is_used],
            counters=None if self.counters is None else self.counters[is_used],
        )

    def list_series(self) -> Indices:
        """Return the index of each step's series."""
        return np.repeat(np.arange(len(self.stops)), np.diff(self.stops, prepend=0))


def order_steps(source: Source, where: str) -> Steps:
    """Sort the rows of a source by series and time.

    Raises:
        DataError: A time is missing, or occurs twice within a series.
    """
    specified = source.plan.series if source.plan and source.plan.series else SeriesPlan()
    if specified.within:  # "row" joins the trajectories that several files continue
        keys = specified.by if "row" in specified.by else (TRAJECTORY,)
        return _in_file_order(source, specified, _series_ids(source, keys, where))
    marks = _series_ids(source, specified.by, where) if specified.by else None
    clock = specified.order or find_clock(source, marks)
    files = read_column(source, FILE)
    if not clock and marks is None and files is not None:
        is_long = MIN_RUN_STEPS * len(np.unique(files)) <= len(files)
        clock = find_clock(source, files) if is_long else ()
    if not clock:
        return _in_file_order(source, specified, marks)
    times, named = read_times(source, clock, where), _quote_names(clock)
    by, notes = specified.by, []
    is_open = marks is None and not specified.order and not is_steady(times)
    if is_open and (finer := _finer_part(source, clock, times)):
        clock = (*clock, finer)
        times, named = read_times(source, clock, where), _quote_names(clock)
        notes.append(
            f"the rows are one series in the order of {named} "
            f"({_read_options([finer], 'series')} makes a series of each {finer!r})"
        )
    if marks is None and not is_steady(times):
        by, marks = _infer_series(source, clock, times, where)
        if not specified.order:
            _check_keys(source, clock, times, by, where)
        if by:
            notes.append(
                f"{named} repeats for each {_quote_names(by)}: treating them as separate series "
                f"({_read_options(by, 'series')} confirms this, "
                f"{_read_options(clock, 'drop')} keeps the row order)"
            )
            _check_copies(source, clock, times, by, where)
    groups = np.zeros(len(times), np.int64) if marks is None else marks
    rows = np.lexsort((times, groups))
    times, groups = times[rows], groups[rows]
    _check_unique_times(source, clock, times, groups, rows, by, where)
    if not specified.order:
        _check_cycle(source, clock, times, np.diff(rows)[np.diff(groups) == 0], where)
    if sorted_now := bool((np.diff(rows) != 1).any()):
        notes.append(f"steps are sorted by {named}, which differs from the row order")
        notes += _note_file_order(source, rows, groups)
    stops = np.append(np.flatnonzero(np.diff(groups)) + 1, len(times))
    step = usual_interval(times, stops) or None
    plan = SeriesPlan(by, clock, step, specified.why or f"{named} orders the steps")
    is_dated = len(clock) > 1 or _kind(source, clock[0]) == "date"  # comparable between series
    dated = times.astype(np.float64) if is_dated else None
    return Steps(rows if sorted_now else None, stops, dated, plan, tuple(notes), times)


def _note_file_order(source: Source, rows: Indices, groups: Indices) -> list[str]:
    """Return a note if a series continues in a file that was given earlier."""
    blocks = source.places.blocks if source.places else None
    if blocks is None or len(blocks.paths) < 2 or blocks.starts[-1] != source.samples:
        return []
    files = blocks.per_sample(blocks.files.values)[rows]
    for step in np.flatnonzero((np.diff(files) < 0) & (np.diff(groups) == 0))[:1]:
        first, second = (blocks.paths[number] for number in files[step : step + 2])
        return [f"{second} is given before {first}, but has later times; times decide"]
    return []


def _in_file_order(source: Source, specified: SeriesPlan, marks: Indices | None) -> Steps:
    """Return the steps of series without a time column, in the order of the files' numbers."""
    note = (
        "no time column was recognized: rows are taken as evenly spaced steps, oldest first "
        "(--read NAME=time selects one, and --time-format NAME=FORMAT specifies its format)"
    )
    notes: tuple[str, ...] = (note,) if (source.plan or OPEN).columns else ()
    marks = np.zeros(source.samples, np.int64) if marks is None else marks
    rows = np.argsort(marks, kind="stable")
    doubtful: tuple[str, ...] = ()
    blocks = locate_blocks(source)
    is_inside = np.diff(marks[rows]) == 0
    if source.places and blocks is not None and np.diff(blocks[rows])[is_inside].any():
        ranks, doubtful = order_blocks(source.places.blocks)
        rows = np.lexsort((ranks[blocks], marks))
        if (np.diff(ranks) < 0).any():
            notes += ("steps are sorted by the numbers in the names of their files or groups",)
    stops = np.cumsum(np.bincount(marks, minlength=1))
    moved = rows if (np.diff(rows) != 1).any() else None
    return Steps(moved, stops, None, specified, notes, doubtful_names=doubtful)


def locate_blocks(source: Source) -> Indices | None:
    """Return the file or group of each row as an index of the blocks; None if there is only one."""
    if source.places is None or source.places.blocks.rows.length < 2:
        return None
    blocks = source.places.blocks
    numbers = np.arange(source.samples) if source.numbers is None else source.numbers
    return blocks.locate(numbers).blocks if (numbers < blocks.starts[-1]).all() else None


def _series_ids(source: Source, by: Sequence[str], where: str) -> Indices:
    """Return each row's series index, with series numbered by first appearance."""
    codes = np.zeros(source.samples, np.int64)
    for name in by:
        values = np.unique(_require(source, name, where), return_inverse=True)[1]
        codes = np.unique(codes * source.samples + values, return_inverse=True)[1]
    first = np.unique(codes, return_index=True)[1]
    return np.asarray(np.argsort(np.argsort(first))[codes])


def _finer_part(source: Source, clock: Sequence[str], times: NDArray[Any]) -> str | None:
    """Return the column that continues the date parts `clock`, such as the day of the month.

    The rows must be in order, and the column must count through each period as a calendar does.
    """
    ends = np.flatnonzero(np.diff(times))  # the last row of each period
    if not len(ends) or (np.diff(times) < 0).any() or _part_of(clock[-1]) not in _PERIODS:
        return None
    first, lengths = _PERIODS[_part_of(clock[-1])]
    for name in _candidate_columns(source, clock):
        values = _require(source, name, "")
        if _kind(source, name) != "number" or not (values[ends + 1] == first).all():
            continue
        steps = np.delete(np.diff(values), ends)
        if (steps == 1).all() and np.isin(values[ends] - first + 1, lengths).all():
            return name
    return None


def _infer_series(
    source: Source, clock: Sequence[str], times: NDArray[np.float64], where: str
) -> tuple[tuple[str, ...], Indices | None]:
    """Return the fewest columns that identify series with unique times, and each row's series."""
    if _files_overlap(source, times):
        return (FILE,), _series_ids(source, (FILE,), where)
    distinct, instants = np.unique(times, return_inverse=True)
    if len(distinct) == len(times):
        return (), None
    options: list[tuple[int, tuple[str, ...], Indices]] = []  # ranked by series count
    few: dict[str, Indices] = {}
    for name in _candidate_columns(source, clock):
        codes = _series_ids(source, (name,), where)
        if _separates(codes, instants, sure=name == FILE or _kind(source, name) != "number"):
            options.append((0 if name == FILE else int(codes.max()), (name,), codes))
        elif 0 < codes.max() < 4 * len(times) / len(distinct) and len(few) < MAX_PAIRED:
            few[name] = codes  # a pair with more series than this would fail `_separates`
    for first, second in () if options else combinations(few, 2):
        codes = np.unique(few[first] * len(times) + few[second], return_inverse=True)[1]
        if _separates(codes, instants, sure=False):
            options.append((int(codes.max()), (first, second), codes))
    names = min(options, key=lambda option: option[0])[1] if options else ()
    return names, _series_ids(source, names, where) if names else None  # else an error follows


def _check_keys(
    source: Source, clock: Sequence[str], times: NDArray[Any], by: Sequence[str], where: str
) -> None:
    """Reject an inferred series identifier that could equally be a finer time, such as a period."""
    for name in by:
        if _kind(source, name) != "number" or _ENTITY.fullmatch(name):
            continue
        others = _series_ids(source, [other for other in by if other != name], where)
        rows = np.argsort(others, kind="stable")
        same_series = np.diff(others[rows]) == 0
        same_time = np.diff(times[rows]) == 0
        values = _require(source, name, where)[rows].astype(np.float64)
        is_sorted = is_steady(times[rows], same_series & ~same_time)
        if is_sorted and is_steady(values, same_series & same_time):
            raise DataError(
                f"{name!r} counts through each {_quote_names(clock)}: it may be a finer time "
                "within a series, or identify separate series",
                file=where,
                column=name,
                remedy=f"add {_read_options([*clock, name], 'time')} if it is a time, or "
                f"{_read_options(by, 'series')} for separate series",
            )


def _separates(codes: Indices, instants: Indices, *, sure: bool) -> bool:
    """Return whether each time occurs once within each series.

    Args:
        codes: Series index of each row.
        instants: Time index of each row.
        sure: Whether the columns that identify the series are categorical. If not, the median
            series must also cover half of all times, because a measured value can separate equal
            times by chance.
    """
    series = int(codes.max(initial=0)) + 1
    if not 1 < series <= len(codes) // 2:
        return False
    times = int(instants.max()) + 1
    if not sure and 2 * np.median(np.bincount(codes)) < times:
        return False
    return len(np.unique(codes * times + instants)) == len(codes)


def _files_overlap(source: Source, times: NDArray[Any]) -> bool:
    """Return whether time ascends within each file, and some files cover the same period."""
    files = read_column(source, FILE)
    if files is None or not files.any():
        return False
    inside = np.diff(files) == 0
    starts, ends = np.sort(times[np.r_[True, ~inside]]), np.sort(times[np.r_[~inside, True]])
    return bool((np.diff(times)[inside] > 0).all() and (starts[1:] < ends[:-1]).any())


def _candidate_columns(source: Source, clock: Sequence[str]) -> Iterator[str]:
    """Yield the possible series identifiers: the file and the non-label columns."""
    files = read_column(source, FILE)
    if files is not None and files.any():
        yield FILE
    for name, column in (source.plan or OPEN).columns.items():
        known = column.kind in ("word", "class", "id", "number") and column.role != "label"
        if known and name not in (*clock, FILE) and read_column(source, name) is not None:
            yield name


def _are_copies(source: Source, first: int, second: int) -> bool:
    """Return whether two rows have the same features and labels."""
    rows = source.read(first, first + 1), source.read(second, second + 1)
    names = (name for name, field in source.fields.items() if field.role in ("feature", "label"))
    return all(rows[0][name].tobytes() == rows[1][name].tobytes() for name in names)


def _repeat_values(source: Source, rows: Indices, same: NDArray[np.bool_]) -> bool:
    """Return whether the ordered `rows` equal their successors where `same` holds, in a sample."""
    places = np.flatnonzero(same)[:: 1 + same.sum() // COMPARED_PAIRS]
    return all(_are_copies(source, *rows[n : n + 2].tolist()) for n in places)


def _advise_on_copies(source: Source, keys: Sequence[str]) -> str:
    """Return the remedy for repeated times. The rows may differ in columns that are not used."""
    subset = [*keys] if (source.plan or OPEN).columns else keys[-1]
    return suggest_opener(f"call drop_duplicates({subset!r})", "repeated-times")


def _check_copies(
    source: Source, clock: Sequence[str], times: NDArray[Any], by: Sequence[str], where: str
) -> None:
    """Reject an inferred series identifier that only separates duplicate rows."""
    rows = np.argsort(times, kind="stable")
    same = np.diff(times[rows]) == 0
    if FILE not in by and same.any() and _repeat_values(source, rows, same):
        raise DataError(
            f"rows with the same {_quote_names(clock)} have the same features and labels, so they "
            f"may be copies instead of a series for each {_quote_names(by)}",
            file=where,
            column=clock[0],
            remedy=f"add {_read_options(by, 'series')} if they are series; otherwise "
            + _advise_on_copies(source, clock),
        )


def _check_unique_times(
    source: Source,
    clock: Sequence[str],
    times: NDArray[np.float64],
    groups: Indices,
    rows: Indices,
    by: Sequence[str],
    where: str,
) -> None:
    same = (np.diff(times) == 0) & (np.diff(groups) == 0)
    if same.any():
        place = int(same.argmax())
        pair = sorted(rows[place : place + 2].tolist())
        (file, first), (other_file, other) = (locate_sample(source, row) for row in pair)
        samples = f"{first} and {other}" + (f" of {other_file}" if other_file != file else "")
        if _repeat_values(source, rows, same):
            remedy = _advise_on_copies(source, [*(name for name in by if name != FILE), *clock])
            if other_file != file:
                remedy = "remove the copies from one of the files"
            raise DataError(
                f"{samples} have the same {_quote_names(clock)}, features and labels "
                f"({same.sum():,} repeated times): the data have duplicate rows",
                file=file or where,
                column=clock[0],
                remedy=remedy,
            )
        within = f" within one {_quote_names(by)}" if by else ""
        raise DataError(
            f"{samples} have the same {_quote_names(clock)}{within} "
            f"({same.sum():,} such pairs): these may be several series",
            file=file or where,
            column=clock[0],
            remedy="name the column that identifies a series, as in --read station=series; or take "
            "rows in the order of the file: " + suggest_option(_read_options(clock, "drop")),
        )


def _check_cycle(
    source: Source, clock: Sequence[str], times: NDArray[Any], moves: Indices, where: str
) -> None:
    """Reject unsorted times that lack the date or the year, since they may wrap around.

    Args:
        moves: Difference between the rows of each two consecutive steps of a series.
    """
    is_date = _kind(source, clock[0]) == "date"
    is_cyclic = _is_within_day(times) if is_date else _part_of(clock[0]) == "month"
    if is_cyclic and (moves < 0).any() and (moves > 0).any():
        raise DataError(
            f"the times in {_quote_names(clock)} are not sorted and have no "
            f"{'date' if is_date else 'year'}: the rows may be shuffled, or continue past "
            f"{'midnight' if is_date else 'December'}",
            file=where,
            column=clock[0],
            remedy="add "
            + suggest_option(_read_options(clock, "drop"))
            + f" to keep the row order, or {_read_options(clock, 'time')} to sort the rows",
        )


def _quote_names(by: Sequence[str]) -> str:
    *first, last = map(repr, by)
    return f"{', '.join(first)} and {last}" if first else last


def _read_options(names: Sequence[str], word: str) -> str:
    return " ".join(write_option("--read", name, word) for name in names)
