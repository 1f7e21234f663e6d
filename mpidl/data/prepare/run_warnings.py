"""Warns if windows or selections treat several runs as one series, or have unequal lead times."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.data.prepare.dated import find_times, select_samples
from mpidl.data.prepare.split_choice import SplitChoice
from mpidl.data.schema.manifest import NAME
from mpidl.data.schema.plan import OPEN
from mpidl.data.schema.plan_options import write_option
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.axes import SAID
from mpidl.data.sources.layout.places import WindowPlaces, is_run_name
from mpidl.data.sources.layout.skipped_steps import regular_interval
from mpidl.data.sources.series_windows import FILES_AS_SERIES, count_within
from mpidl.data.sources.source import Source, WindowedSeries, read_keys
from mpidl.errors import DataError
from mpidl.log import WarningText

MIN_RUN_STEPS = 3  # on average; shuffled rows ascend for 2 steps
INTERLEAVED = 0.25  # the fraction of the steps at which interleaved runs alternate, at least
MIN_SNAPSHOTS = 4  # files or groups
MAX_LEAD_RATIO = 2.0  # between the 95th and the 5th percentile
STORED_ORDER = (
    "without a time or run field, --frames takes all samples as one series in their stored order. "
    "If several ranks have called append, their samples alternate; then write a field that "
    "identifies each run, and add --read NAME=series"
)


def _read_run_columns(steps: Source, *given: str) -> Iterator[tuple[str, Indices]]:
    """Yield the columns `given`, and those that are named like a run, with a code for each row."""
    ids = steps.places.ids if steps.places else ()
    named = filter(is_run_name, [*ids, *steps.fields, *(steps.plan or OPEN).columns])
    for name in dict.fromkeys(filter(None, [*given, *named])):
        with suppress(KeyError, DataError):
            distinct, codes = np.unique(read_keys(steps, name), return_inverse=True)
            if codes.shape == (steps.samples,) and 1 < len(distinct) <= steps.samples // 2:
                yield name, codes


def _number_stretches(times: np.ndarray) -> Indices:
    """Number the stretches of rows in which time ascends; all 0 if they are too short for runs."""
    stretches = np.cumsum(np.append(False, times[1:] < times[:-1]))
    return stretches if (stretches[-1] + 1) * MIN_RUN_STEPS <= len(times) else 0 * stretches


def warn_of_windows(steps: Source, windows: Source, split: SplitChoice) -> list[str]:
    """Return the messages about the result of `cut_series`."""
    ordered = windows.places.windows if windows.places else None
    if windows.places is None or ordered is None or (cut := windows.cut) is None:
        return []
    is_dated = bool(windows.places.calendar)
    text = _describe_mixing(steps, ordered, cut, split, is_dated=is_dated)
    warnings = (note for note in windows.notes if isinstance(note, WarningText))
    if FILES_AS_SERIES in text and any(FILES_AS_SERIES in note for note in warnings):
        return []
    text = text or _describe_leads(steps, ordered, cut, is_dated=is_dated)
    if text:
        return [WarningText(text)]
    is_doubtful = ordered.times is None and _is_one_stored_series(steps, split.column)
    return [STORED_ORDER] if is_doubtful else []


def _is_one_stored_series(steps: Source, group: str) -> bool:
    """Return whether nothing tells the runs apart in a dataset, which several ranks may write."""
    series = (steps.plan or OPEN).series
    if steps.places is None or (series and (series.by or series.within)):
        return False
    is_dataset = Path(steps.places.blocks.paths[0], NAME).exists()
    return is_dataset and next(_read_run_columns(steps, group), None) is None


def _describe_mixing(
    steps: Source, ordered: WindowPlaces, cut: WindowedSeries, split: SplitChoice, *, is_dated: bool
) -> str:
    group = split.column
    runs = {name: codes[ordered.numbers] for name, codes in _read_run_columns(steps, group)}
    is_regular = ordered.times is not None and regular_interval(ordered.times, ordered.stops)
    if ordered.times is not None and not is_regular:
        rows = np.argsort(ordered.numbers)
        series = np.cumsum(np.append(False, np.diff(ordered.times) < 0))
        rows = rows[np.argsort(series[rows], kind="stable")]
        runs[""] = _number_stretches(ordered.times[rows])[np.argsort(rows)]
    for name, codes in runs.items():
        changes = np.setdiff1d(np.flatnonzero(np.diff(codes)) + 1, ordered.stops)
        if is_dated and is_regular and name != group and len(changes) > codes.max():
            continue  # recurring values are a quantity, such as the hourly count "member"
        count = np.count_nonzero(count_within(changes, cut.firsts + 1, cut.span - 1))
        # The parts of a split by column may follow each other within one series.
        is_interleaved = len(changes) > max(INTERLEAVED * len(codes), codes.max())
        if count and (is_interleaved or is_run_name(name) or name == split.group):
            what = f"different values of {name!r}" if name else "stretches whose times overlap"
            return (
                f"{count:,} of {len(cut.firsts):,} windows join steps from {what}; if these are "
                "separate runs, name the field that identifies them: "
                + write_option("--read", name or "NAME", "series")
            )
    return ""


def _read_scalar_features(steps: Source) -> Iterator[NDArray[Any]]:
    """Yield each feature with one number per step, be it a field or a column of a table."""
    for name, field in steps.fields.items():
        if field.role == "feature" and not field.shape:
            yield steps.read_field(name, 0, steps.samples)
        for column in field.columns if field.role == "feature" else ():
            if (steps.plan or OPEN).column(column).kind == "number":
                with suppress(KeyError):
                    yield read_keys(steps, column)


def _describe_leads(
    steps: Source, ordered: WindowPlaces, cut: WindowedSeries, *, is_dated: bool
) -> str:
    times = ordered.times
    if times is None or (is_dated and regular_interval(times, ordered.stops)):
        return ""  # weekends are no fault, and other exceptions have their own warnings
    firsts = cut.firsts
    if ordered.skips is not None:
        firsts = firsts[count_within(ordered.skips, firsts + 1, cut.span - 1) == 0]
    starts = firsts if ordered.ahead is None else firsts + cut.frames - 1
    leads = times[firsts + cut.span - 1] - times[starts]
    low, high = np.quantile(leads, [0.05, 0.95]) if len(leads) else (0, 0)
    if not high > MAX_LEAD_RATIO * low > 0:
        return ""
    for values in _read_scalar_features(steps):
        if np.allclose(values[ordered.numbers[starts]], leads, rtol=0.25, atol=0):
            return ""  # the model gets the lead time
    return (
        f"the lead times of the windows range from {leads.min():.3g} to {leads.max():.3g}"
        f"{' s' * is_dated}, but a model takes them for equal; store the lead time as a field and "
        "add it with --feature, or select a period of similar steps with --sel time=FROM:TO"
    )


def warn_of_snapshots(steps: Source) -> list[WarningText]:
    """Return a warning if the rows that count as time steps may be the nodes of a mesh."""
    plan = steps.plan or OPEN
    places = steps.places
    if places is None or not places.has_rows or plan.columns or places.blocks.first:
        return []
    blocks = places.blocks
    fewest, most = blocks.rows.extent
    is_named = any(array.why == SAID or "time" in array.axes for array in plan.arrays.values())
    has_snapshots = fewest == most or blocks.group(0).rpartition("/")[2][:1].isdigit()
    if is_named or most == 1 or blocks.rows.length < MIN_SNAPSHOTS or not has_snapshots:
        return []
    if Path(blocks.paths[0], NAME).exists():
        return []
    unit = "group" if blocks.groups else "file"
    remedy = "return array[None]" if plan.opener else f"add --sample-per {unit} (for HDF5)"
    text = (
        f"--frames takes the {blocks.rows.values[0]:,} rows of {blocks.name(0)} for time steps; if "
        f"they are nodes or particles, and each {unit} is one step, {remedy}. To confirm the rows, "
        "name the first axis 'time' in --axes"
    )
    return [WarningText(text)]


def _find_runs(steps: Source) -> Indices:
    """Return a code for the run of each row."""
    series = (steps.plan or OPEN).series
    given = list(series.by) if series else []
    if steps.places and Path(steps.places.blocks.paths[0], NAME).exists():
        given.append("file")
    columns = [codes for _, codes in _read_run_columns(steps, *given)]
    if columns:
        return np.unique(columns, axis=1, return_inverse=True)[1].ravel()
    with suppress(DataError):
        if times := find_times(steps, ""):
            return _number_stretches(times.values)
    return np.zeros(steps.samples, np.int64)


def warn_of_trimming(steps: Source) -> Iterator[WarningText]:
    """Yield a warning for a selection such as `--isel time=5:` that trims only some runs."""
    for pick in (steps.plan or OPEN).picks:
        if pick.length or not pick.by_position or pick.dimension == "sample":
            continue
        bounds = pick.text if "," in pick.text else ":".join(pick.text.split(":")[:2])
        with suppress(DataError):  # a negative stride leaves an empty range
            is_kept = select_samples(steps, [replace(pick, text=bounds)], "")
            runs = _find_runs(steps)
            kept = np.bincount(runs, is_kept)
            trimmed = np.count_nonzero((kept > 0) & (kept < np.bincount(runs)))
            if 0 < trimmed < len(kept):
                yield WarningText(
                    f"{pick.written} counts through all {len(kept):,} runs together, so it trims "
                    f"only {trimmed:,} of them; to trim each run, select by value with "
                    f"--sel {pick.dimension}=FROM:TO"
                )


def warn_of_counted_steps(source: Source, steps: Source) -> Iterator[WarningText]:
    """Warn if a selection of samples applies to the time steps of trajectories instead."""
    length = steps.samples // max(source.samples, 1)
    for pick in (source.plan or OPEN).picks:
        if pick.dimension == "sample" and not pick.length and steps.samples != source.samples:
            yield WarningText(
                f"with --frames, {pick.written} counts the {steps.samples:,} time steps, not the "
                f"{source.samples:,} trajectories\n  what to do: to select trajectories, give the "
                f"ranges of their steps; with {length} steps each, the second is "
                f"--isel sample={length}:{2 * length}"
            )
