"""Finds a time column that starts again within what counts as one series."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress

import numpy as np

from mpidl.data.schema.plan import OPEN
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.series_order import CLOCKS, FILE, Steps
from mpidl.data.sources.source import Source, read_keys
from mpidl.errors import DataError

MIN_STEPS = 10  # of the average run within one file; a measured duration falls more often
_TIME = re.compile(r"(?i)time|zeit|temps|tiempo|tempo\b|elapsed")
_WORDS = {*CLOCKS, "steps", "iter", "iteration", "cycle", "sec", "seconds", "minutes", "hours"}
_WORDS |= {"days", "years", "jd", "mjd", "bjd", "hjd"}
_CALENDAR_PARTS = {"month", "day", "hour", "minute", "second"}  # these wrap around within a run


def is_time_name(name: str) -> bool:
    """Return whether a name may denote a time, as "Time_[s]", "t/ms" and "simStep" do."""
    words = re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)
    return bool(_TIME.search(name)) or any(w.lower() in _WORDS and w != "T" for w in words)


def find_restarts(source: Source, steps: Steps) -> Iterator[tuple[str, Indices, bool]]:
    """Yield each such column, the steps where it restarts, and whether all of them begin files."""
    if source.places is None or steps.plan.within:
        return
    if steps.clock is not None and len(source.places.blocks.paths) == 1:
        return
    rows = np.arange(source.samples) if steps.rows is None else steps.rows
    is_inside = ~np.isin(np.arange(1, len(rows)), steps.stops)
    is_new_file = np.zeros(len(is_inside), np.bool_)
    if len(source.places.blocks.paths) > 1:
        numbers = rows if source.numbers is None else source.numbers[rows]
        is_new_file = np.diff(source.places.codes(FILE, numbers)) != 0
    if steps.clock is not None and not (is_inside & is_new_file).any():
        return
    for name, values in _read_time_columns(source, steps):
        if steps.clock is not None and name.lower() in _CALENDAR_PARTS:
            continue
        changes = np.diff(values[rows].astype(np.float64))
        within = changes[is_inside & ~is_new_file]
        if not (within > 0).any():
            changes, within = -changes, -within  # the newest step comes first
        falls = np.count_nonzero(within < 0)
        if not falls and within.any():
            yield name, np.flatnonzero(is_inside & is_new_file & (changes < 0)) + 1, True
        elif steps.clock is None and 0 < falls * MIN_STEPS <= np.count_nonzero(within > 0):
            yield name, np.flatnonzero(is_inside & (changes < 0)) + 1, False


def _read_time_columns(source: Source, steps: Steps) -> Iterator[tuple[str, np.ndarray]]:
    assert source.places is not None
    plan = source.plan or OPEN
    numeric = [name for name, column in plan.columns.items() if column.kind in ("number", "drop")]
    scalars = [n for n, field in source.fields.items() if not field.shape and not field.class_names]
    for name in dict.fromkeys([*numeric, *scalars, *source.places.coordinates]):
        if is_time_name(name) and name not in steps.plan.order:
            with suppress(KeyError, ValueError, DataError):
                if plan.column(name).kind == "drop" and source.places.column:  # as in a prediction
                    cells = source.places.column(name).astype(np.float64)
                    values = cells if source.numbers is None else cells[source.numbers]
                else:
                    values = read_keys(source, name)
                if values.dtype.kind in "iuf" and values.shape == (source.samples,):
                    yield name, values
