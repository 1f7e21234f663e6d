"""Ends ordered series where a run ends, although no option names the runs.

A run ends where a column such as "run" changes, where a time or the number in a file name starts
again, and at the end of a file that has no times. Ending a series early only costs a few windows.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import WarningText
from mpidl.data.schema.plan import OPEN, GapRule, SeriesPlan
from mpidl.data.schema.plan_options import write_option
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.dates import read_clock
from mpidl.data.sources.layout.places import is_run_name
from mpidl.data.sources.layout.skipped_steps import is_inside, regular_interval
from mpidl.data.sources.source import Source, read_keys
from mpidl.errors import DataError
from mpidl.importers.common.series.named_steps import NAME_CLOCK, read_step_counters
from mpidl.importers.common.series.order import (
    CLOCKS,
    MIN_RUN_STEPS,
    Steps,
    locate_blocks,
    order_steps,
)

ROWS_AS_STEPS = "--rows-as-steps"
INTERLEAVED = 0.25  # the fraction of the steps at which interleaved runs alternate, at least
MIN_STEPS = 10  # of the average run within one file; a measured duration falls more often
_TIME = re.compile(r"(?i)time|zeit|temps|tiempo|tempo\b|elapsed")
_WORDS = {*CLOCKS, "steps", "iter", "iteration", "cycle", "sec", "seconds", "minutes", "hours"}
_WORDS |= {"days", "years", "jd", "mjd", "bjd", "hjd"}
# The parts of a date, which wrap around within a run, and the values after which they do so
_CALENDAR_PARTS = {"month": (11, 12), "day": (6, 7, 28, 29, 30, 31, 365, 366), "hour": (23, 24)}
_CALENDAR_PARTS |= {"minute": (59,), "second": (59,)}


def _list_words(name: str) -> list[str]:
    words = re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)
    return [word.lower() for word in words if word != "T"]  # T is a temperature


def is_time_name(name: str) -> bool:
    """Return whether a name may denote a time, as "Time_[s]", "t/ms" and "simStep" do."""
    return bool(_TIME.search(name)) or not _WORDS.isdisjoint(_list_words(name))


def order_runs(source: Source, where: str, span: int, gaps: GapRule | None, group: str) -> Steps:
    """Return the result of `order_steps`, with a series for each run.

    Args:
        span: The number of steps that a sample covers.
        gaps: See `SeriesPlan`, as for `group`.

    Raises:
        DataError: The order of the steps is ambiguous.
    """
    steps = order_steps(source, where)
    if span > 1 and not steps.plan.within:
        steps = _separate_runs(source, steps, span, gaps, group)
        steps = _end_at_files(source, steps, gaps)
    if span == 1 or gaps == "ignore" or steps.clock is not None:
        return steps
    error = _doubt_names(source, steps, where) or _doubt_unused_time(source, steps, where)
    if error and gaps:
        raise error
    warnings = [WarningText(f"{error.what}; {error.remedy}")] if error else []
    return replace(steps, notes=(*steps.notes, *warnings))


def number_steps(source: Source, gaps: GapRule | None) -> tuple[Indices, Indices, bool]:
    """Return each row's run and its position there, and whether files may be further runs.

    As for --isel on any other axis, positions follow the stored order instead of the times.
    """
    try:
        steps = order_steps(source, "")
    except DataError:  # a selection may be meant to remove missing or repeated times
        steps = _in_stored_order(source)
    if not steps.plan.within:
        steps = _separate_runs(source, steps, 2, gaps, "")
    rows = steps.list_rows()
    series = steps.list_series()
    if steps.clock is not None:
        rows = rows[np.lexsort((rows, series))]
    places = np.argsort(rows)
    positions = np.arange(len(rows)) - np.append(0, steps.stops)[series]
    has_open_files = _end_at_files(source, steps, gaps) is not steps
    return series[places], positions[places], has_open_files


def _separate_runs(
    source: Source, steps: Steps, span: int, gaps: GapRule | None, group: str
) -> Steps:
    for name, codes in read_run_columns(source, group):
        steps = _separate_column(source, steps, name, codes, span, is_group=name == group)
    if steps.clock is not None and not regular_interval(steps.clock, steps.stops):
        steps = _separate_stretches(steps)
    for name, restarts, is_per_file in _find_restarts(source, steps):
        if is_per_file and steps.clock is None:
            steps = _end_series(steps, restarts, f"where {name!r} starts again")
        elif gaps != "ignore" and len(restarts):
            reason = f"where {name!r} starts again ({ROWS_AS_STEPS} joins them)"
            steps = replace(_end_series(steps, restarts, reason), has_guessed_ends=True)
    return steps if gaps in (None, "ignore") else _follow_counters(source, steps)


def _end_series(steps: Steps, ends: Indices, reason: str) -> Steps:
    stops = np.union1d(steps.stops, ends)
    if len(stops) == len(steps.stops):
        return steps
    note = f"the steps form {len(stops):,} series, which end {reason}"
    return replace(steps, stops=stops, notes=(*steps.notes, note))


def _find_changes(steps: Steps, codes: NDArray[Any]) -> Indices:
    """Return the steps within series at which the codes of the rows change."""
    return np.setdiff1d(np.flatnonzero(np.diff(codes[steps.list_rows()])) + 1, steps.stops)


def _group_steps(steps: Steps, codes: Indices, reason: str) -> Steps:
    """Gather the steps of each series that have the same code, and make a series of them."""
    order = np.lexsort((codes[steps.list_rows()], steps.list_series()))
    grouped = replace(
        steps,
        rows=steps.list_rows()[order],
        times=None if steps.times is None else steps.times[order],
        clock=None if steps.clock is None else steps.clock[order],
    )
    return _end_series(grouped, _find_changes(grouped, codes), reason)


def _read_cells(source: Source, name: str) -> NDArray[Any]:
    """Like `read_keys`, also for a column that is dropped, as the unused ones of new files are."""
    if (source.plan or OPEN).column(name).kind == "drop" and source.places and source.places.column:
        cells = source.places.column(name)
        return cells if source.numbers is None else cells[source.numbers]
    return read_keys(source, name)


def read_run_columns(source: Source, group: str) -> Iterator[tuple[str, Indices]]:
    """Yield the column `group`, and those that are named like a run, with a code for each row."""
    plan = source.plan or OPEN
    names = [*source.fields, *plan.columns, *plan.arrays]
    if source.places:
        names += [*source.places.ids, *source.places.coordinates, *source.places.columns]
    labels = {*source.labels, *plan.label_columns}
    named = (name for name in names if is_run_name(name) and name not in labels)
    for name in dict.fromkeys(filter(None, [group, *named])):
        try:
            distinct, codes = np.unique(_read_cells(source, name), return_inverse=True)
        except (KeyError, TypeError, DataError):  # cells with None cannot be sorted
            continue
        if codes.shape == (source.samples,) and 1 < len(distinct) <= source.samples // 2:
            yield name, codes


def _separate_column(
    source: Source, steps: Steps, name: str, codes: Indices, span: int, *, is_group: bool
) -> Steps:
    """Separate the runs that a column identifies, unless it is a quantity with such a name."""
    changes = _find_changes(steps, codes)
    reason = f"where {name!r} changes"
    grouped = _group_steps(steps, codes, reason)
    if len(grouped.stops) == len(steps.stops) + len(changes):  # no value recurs
        return _end_series(steps, changes, reason)
    is_regular = steps.clock is not None and regular_interval(steps.clock, steps.stops)
    if is_regular and not is_group and has_dates(source, steps):
        return steps  # such as the hourly count "member"
    if len(changes) <= len(codes) * min(INTERLEAVED, 1 / span):
        return _end_series(steps, changes, reason)
    if is_regular and not _is_evenly_spaced(grouped):
        return steps
    if steps.clock is None and not is_group and np.bincount(codes).min() < MIN_RUN_STEPS:
        raise DataError(
            f"{name!r} may identify runs whose rows alternate, or be a quantity",
            column=name,
            remedy=f"add {write_option('--read', name, 'series')} for runs; otherwise give it "
            f"another name, in a table with {write_option('--rename', name, f'{name}_count')}",
        )
    return grouped


def has_dates(source: Source, steps: Steps) -> bool:
    """Return whether the times of the steps are seconds since 1970."""
    return steps.times is not None or bool(source.places and source.places.calendar)


def _is_evenly_spaced(steps: Steps) -> bool:
    assert steps.clock is not None
    intervals = np.diff(steps.clock)[is_inside(steps.clock, steps.stops)]
    is_regular = np.isclose(intervals, regular_interval(steps.clock, steps.stops), rtol=0.1)
    return bool(is_regular.mean() > 0.8)


def _separate_stretches(steps: Steps) -> Steps:
    """Separate the stretches of rows in which time ascends, if sorting has interleaved them."""
    assert steps.clock is not None
    rows = steps.list_rows()
    stored = np.lexsort((rows, steps.list_series()))
    falls = (np.diff(steps.clock[stored]) < 0) & is_inside(rows, steps.stops)
    codes = np.empty(len(rows), np.int64)
    codes[rows[stored]] = np.cumsum(np.append(0, falls))
    are_long = (falls.sum() + len(steps.stops)) * MIN_RUN_STEPS <= len(rows)
    if are_long and len(_find_changes(steps, codes)) > max(INTERLEAVED * len(rows), falls.sum()):
        return _group_steps(steps, codes, "where the time starts again")
    return steps


def _find_file_changes(source: Source, steps: Steps) -> Indices:
    if source.places is None or (blocks := locate_blocks(source)) is None:
        return np.empty(0, np.int64)
    return _find_changes(steps, source.places.blocks.files.values[blocks])


def _find_restarts(source: Source, steps: Steps) -> Iterator[tuple[str, Indices, bool]]:
    """Yield each time column that counts through runs, its restarts, and whether they begin files.

    A column without restarts shows that the files continue each other.
    """
    rows = steps.list_rows()
    inside = is_inside(rows, steps.stops)
    is_new_file = ~is_inside(rows, _find_file_changes(source, steps))
    if steps.clock is not None and not is_new_file.any():
        return
    for name, values in _read_time_columns(source, steps):
        if steps.clock is not None and not _CALENDAR_PARTS.keys().isdisjoint(_list_words(name)):
            continue
        times = values[rows]
        if not (np.diff(times)[inside & ~is_new_file] > 0).any():
            times = -times  # the newest step comes first
        changes = np.diff(times)
        within = changes[inside & ~is_new_file]
        restarts = np.flatnonzero(inside & (changes < 0)) + 1
        last_values = [n for word in _list_words(name) for n in _CALENDAR_PARTS.get(word, ())]
        wraps = np.isin(np.floor(times[restarts - 1]), last_values).all()
        falls = np.count_nonzero(within < 0)
        if not falls and within.any():
            yield name, restarts, True
        elif falls and steps.clock is None and not wraps:
            is_repeated = (times[restarts] == times[0]).all() and within.all()
            least = MIN_RUN_STEPS - 1 if is_repeated else MIN_STEPS
            if falls * least <= np.count_nonzero(within > 0):
                yield name, restarts, False


def has_time_column(source: Source) -> bool:
    """Return whether a column with the name of a time counts through the rows of each run."""
    return any(_find_restarts(source, _in_stored_order(source)))


def _in_stored_order(source: Source) -> Steps:
    return Steps(None, np.array([source.samples]), None, SeriesPlan())


def _read_time_columns(source: Source, steps: Steps) -> Iterator[tuple[str, NDArray[np.float64]]]:
    plan = source.plan or OPEN
    numeric = [name for name, column in plan.columns.items() if column.kind in ("number", "drop")]
    scalars = [n for n, field in source.fields.items() if not field.shape and not field.class_names]
    coordinates = source.places.coordinates if source.places else ()
    for name in dict.fromkeys([*numeric, *scalars, *coordinates]):
        if is_time_name(name) and name not in steps.plan.order:
            with suppress(KeyError, ValueError, DataError):
                values = _read_cells(source, name).astype(np.float64)
                if values.shape == (source.samples,):
                    yield name, values


def _has_own_blocks(source: Source) -> bool:
    """Return whether each step has a file or a group of its own."""
    blocks = source.places.blocks if source.places else None
    return blocks is not None and blocks.rows.extent[1] == 1 and not blocks.steps


def _follow_counters(source: Source, steps: Steps) -> Steps:
    """Take the numbers in the names of the steps as their counters, and end where they restart."""
    blocks = locate_blocks(source)
    if source.places is None or blocks is None or steps.clock is not None:
        return steps
    if not _has_own_blocks(source) or not (named := read_step_counters(source.places.blocks)):
        return steps
    counters = named[0][blocks[steps.list_rows()]]
    renamed = _find_changes(steps, named[1][blocks])
    restarts = renamed[counters[renamed] <= counters[renamed - 1]]
    reason = f"where the numbers in their names start again ({ROWS_AS_STEPS} joins them)"
    ended = _end_series(steps, restarts, reason)
    ascends = (np.diff(counters)[is_inside(counters, ended.stops)] > 0).all()
    return replace(
        ended,
        counters=counters if ascends else None,
        has_guessed_ends=steps.has_guessed_ends or ended is not steps,
    )


def _end_at_files(source: Source, steps: Steps, gaps: GapRule | None) -> Steps:
    """End the series with each file of several steps, unless a time continues in the next one."""
    if gaps in (None, "ignore") or steps.clock is not None or steps.plan.within:
        return steps
    ends = _find_file_changes(source, steps)
    if not len(ends) or len(ends) + len(steps.stops) == steps.stops[-1]:
        return steps
    if read_clock(source) or any(_find_restarts(source, steps)):
        return steps
    reason = f"with each file, since there are no times ({ROWS_AS_STEPS} joins them)"
    return replace(_end_series(steps, ends, reason), has_guessed_ends=True)


def _doubt_names(source: Source, steps: Steps, where: str) -> DataError | None:
    """Return an error if a series continues through names that can be sorted in two ways."""
    blocks = locate_blocks(source)
    if not steps.doubtful_names or blocks is None or not len(_find_changes(steps, blocks)):
        return None
    first, second = steps.doubtful_names
    remedy = f"to keep the order in which they are given, shard them with {ROWS_AS_STEPS}"
    if _has_own_blocks(source):
        remedy = f"add --read {NAME_CLOCK}=time for decimal numbers; {remedy}"
    what = f"{first} comes before {second} if their numbers are decimal, but not if they count"
    return DataError(what, file=where, option="--frames", remedy=remedy)


def _doubt_unused_time(source: Source, steps: Steps, where: str) -> DataError | None:
    """Return an error if a coordinate or field such as "Time" contradicts the order of steps."""
    if source.places is None or source.places.column is None or steps.plan.within:
        return None
    for name in (*source.places.coordinates, *source.fields):
        is_dropped = (source.plan or OPEN).array(name).kind == "drop"
        if is_dropped or not (name == "t" or name.lower().startswith("time")):
            continue
        with suppress(KeyError, DataError):
            if source.places.column(name).dtype.kind not in "iuf":
                continue
            times = read_keys(source, name)[steps.list_rows()]
            if (times[1:] <= times[:-1])[is_inside(times, steps.stops)].any():
                return DataError(
                    f"{name!r} does not increase from step to step",
                    file=where,
                    column=name,
                    remedy=f"if it is the time, add {write_option('--read', name, 'time')}, and "
                    "--read NAME=series for each coordinate that identifies a series; to keep the "
                    f"stored order, shard the files with {ROWS_AS_STEPS}",
                )
    return None
