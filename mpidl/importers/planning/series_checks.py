"""Rejects windows of a new dataset whose steps may not be consecutive, evenly spaced times."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.manifest import NAME, load_manifest
from mpidl.data.schema.plan import OPEN
from mpidl.data.sources.axes import has_declared_axes
from mpidl.data.sources.layout.places import WindowPlaces
from mpidl.data.sources.layout.skipped_steps import regular_interval
from mpidl.data.sources.source import Source, WindowedSeries, read_keys
from mpidl.errors import DataError
from mpidl.importers.common.series.order import find_clock
from mpidl.importers.common.series.runs import ROWS_AS_STEPS, has_time_column, read_run_columns

MIN_SNAPSHOTS = 4  # files or groups
MAX_LEAD_RATIO = 2.0  # between the 95th and the 5th percentile


def check_windows(steps: Source, windows: Source, group: str, where: str) -> None:
    """Check the result of `cut_series`; `group` is the value of --group."""
    places = windows.places
    if places is None or places.windows is None or windows.cut is None or windows.cut.span == 1:
        return
    if places.windows.times is not None:
        _check_leads(steps, places.windows, windows.cut, where, is_dated=bool(places.calendar))
    elif _may_alternate(steps, group):
        raise DataError(
            "has no time or run field, and if several ranks have written it, their samples "
            "alternate",
            file=where,
            option="--frames",
            remedy=f"add --read NAME=series with a field that identifies each run, or "
            f"{ROWS_AS_STEPS} if the stored order is one series",
        )


def _may_alternate(steps: Source, group: str) -> bool:
    """Return whether nothing tells the runs apart in a dataset that a program has written."""
    series = (steps.plan or OPEN).series
    if steps.places is None or (series and (series.by or series.within)):
        return False
    folder = Path(steps.places.blocks.paths[0])
    if not (folder / NAME).exists():
        return False
    has_order = any(read_run_columns(steps, group)) or has_time_column(steps)
    return not (has_order or load_manifest(folder).origins)


def _read_scalar_features(steps: Source) -> Iterator[NDArray[Any]]:
    """Yield each feature with one number per step, be it a field or a column of a table."""
    for name, field in steps.fields.items():
        if field.role == "feature" and not field.shape:
            yield steps.read_field(name, 0, steps.samples)
        for column in field.columns if field.role == "feature" else ():
            if (steps.plan or OPEN).column(column).kind == "number":
                with suppress(KeyError):
                    yield read_keys(steps, column)


def _check_leads(
    steps: Source, ordered: WindowPlaces, cut: WindowedSeries, where: str, *, is_dated: bool
) -> None:
    """Reject lead times that differ widely, unless the model gets them as a feature."""
    times = ordered.times
    if times is None or regular_interval(times, ordered.stops):
        return  # the windows have skipped all other steps
    starts = cut.firsts if ordered.ahead is None else cut.firsts + cut.frames - 1
    leads = times[cut.firsts + cut.span - 1] - times[starts]
    low, high = np.quantile(leads, [0.05, 0.95])
    if not high > MAX_LEAD_RATIO * low > 0:
        return
    for values in _read_scalar_features(steps):
        if np.allclose(values[ordered.numbers[starts]], leads, rtol=0.25, atol=0):
            return
    raise DataError(
        f"the lead times of the windows range from {leads.min():.3g} to {leads.max():.3g}"
        f"{' s' * is_dated}, but a model would take them for equal",
        file=where,
        option="--frames",
        remedy="store the lead time as a field and add it with --feature, or select a period of "
        f"similar steps with --sel time=FROM:TO; {ROWS_AS_STEPS} counts each row as one step",
    )


def check_snapshots(steps: Source, where: str) -> None:
    """Reject rows that would count as time steps, but may be the nodes of a mesh."""
    plan = steps.plan or OPEN
    places = steps.places
    if places is None or not places.has_rows or plan.columns or places.blocks.first:
        return
    blocks = places.blocks
    fewest, most = blocks.rows.extent
    is_named = any(
        has_declared_axes(array) or "time" in array.axes for array in plan.arrays.values()
    )
    has_snapshots = fewest == most or blocks.group(0).rpartition("/")[2][:1].isdigit()
    if is_named or most == 1 or blocks.rows.length < MIN_SNAPSHOTS or not has_snapshots:
        return
    if Path(blocks.paths[0], NAME).exists() or find_clock(steps) or has_time_column(steps):
        return
    unit = "group" if blocks.groups else "file"
    remedy = "return array[None]" if plan.opener else f"add --sample-per {unit} (for HDF5)"
    raise DataError(
        f"the {blocks.rows.values[0]:,} rows of {blocks.name(0)} may be time steps, or the nodes "
        "or particles of one step",
        file=where,
        option="--frames",
        remedy=f"if each {unit} is one step, {remedy}; if each is a trajectory, add --read "
        f"{unit}=series, or name the first axis 'time' in --axes",
    )
