"""Cuts time series into sliding-window samples for forecasting and sequence models."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.base.durations import DAY
from mpidl.base.log import WarningText
from mpidl.base.messages import MessageText, Option
from mpidl.data.prepare.written_source import describe_windows, name_window_axes
from mpidl.data.schema.axes import PAST
from mpidl.data.schema.field import Arrays, FieldMetadata, Reference
from mpidl.data.schema.grid_comparison import is_same_step
from mpidl.data.schema.plan import OPEN, GapRule, ReadingPlan, SeriesPlan
from mpidl.data.schema.ranges import Indices, expand_ranges
from mpidl.data.schema.windows import past_name
from mpidl.data.sources.layout.dates import read_clock
from mpidl.data.sources.layout.places import PLACE_NAMES, WindowPlaces
from mpidl.data.sources.layout.skipped_steps import (
    WorkingWeek,
    regular_interval,
    usual_interval,
)
from mpidl.data.sources.selection import reordered, subset
from mpidl.data.sources.source import Roles, Source, WindowedSeries, locate_sample
from mpidl.errors import ConfigError, DataError
from mpidl.importers.common.series.gaps import (
    LONG,
    NO_GAPS,
    NO_STEPS,
    UnevenSteps,
    can_insert,
    find_gaps,
    find_long_gaps,
    insert_steps,
)
from mpidl.importers.common.series.order import Steps
from mpidl.importers.common.series.runs import ROWS_AS_STEPS, has_dates, number_steps, order_runs
from mpidl.importers.common.series.trajectories import as_time_steps

MIN_KEPT = 0.2  # the fraction of the windows that missing steps must leave in a new dataset


class Windows(NamedTuple):
    """Sliding-window settings.

    Attributes:
        frames: Number of steps per sample.
        ahead: Forecast horizon: labels come from this many steps after the window's last step.
        stride: Steps between consecutive samples. 0 means 1, or `frames` for unlabeled data.
        within: Whether a time axis within the samples counts, if they have one.
        thinning: See `SeriesPlan`.
        trained_step: If not 0, `thinning` applies only to files to which it gives this time step.
        gaps: See `SeriesPlan`, as for `group`.
        days_off: The days off of the training data; None to find them.
        limits_loss: Whether it is an error if missing steps cost most of the windows.
        has_trajectories: Whether the training data had a time axis within their samples.
    """

    frames: int
    ahead: int = 0
    stride: int = 0
    within: bool = True
    is_trained_on_labels: bool = False
    thinning: tuple[int, int] | None = None
    trained_step: float = 0.0
    gaps: GapRule | None = "skip"
    group: str = ""
    days_off: tuple[int, ...] | None = None
    limits_loss: bool = False
    has_trajectories: bool = False

    @staticmethod
    def from_options(frames: int | None, ahead: int, stride: int) -> Windows | None:
        """Return the settings of --frames, --ahead and --stride, or None without --frames."""
        if frames is None and (ahead or stride):
            raise ConfigError(
                "--ahead and --stride require --frames",
                option="--frames",
                remedy="set the window length with --frames, or omit both options",
            )
        return None if frames is None else Windows(frames, ahead, stride)

    def check(self) -> None:
        for name, number, least in zip(self._fields, self[:3], (1, 0, 0), strict=False):
            if number < least:
                what = f"must be at least {least}, but is {number}"
                raise ConfigError(what, option=f"--{name}", remedy=f"give at least {least}")

    @staticmethod
    def known(references: Iterable[Reference], plan: ReadingPlan | None = None) -> Windows | None:
        """Return the settings recorded in a trained model's field references, or None."""
        settings = next((reference for reference in references if "frames" in reference), None)
        if settings is None:
            return None
        windows = Windows(int(settings["frames"]), int(settings.get("ahead", 0)))
        return windows.as_trained(plan, has_labels="ahead" in settings)

    def as_trained(self, plan: ReadingPlan | None, *, has_labels: bool) -> Windows:
        """Return these windows over the steps that a dataset or a model has used."""
        series = (plan and plan.series) or SeriesPlan()
        return self._replace(
            within=bool(series.within),
            has_trajectories=bool(series.within),
            is_trained_on_labels=has_labels,
            thinning=series.thinning,
            trained_step=series.step or 0.0,
            gaps=series.gaps,
            group=series.group,
            days_off=series.days_off if series.gaps else None,
        )


def require_forecast(both: Collection[str], windows: Windows | None, where: str) -> None:
    """Reject names that are `both` features and labels, unless the labels are in the future."""
    if both and not (windows and windows.ahead):
        what = f"{min(both)!r} is both a feature and a label"
        remedy = (
            "give it only one role; for a forecast from its past, add --frames and --ahead; for an "
            "autoencoder, give the same files to --label-files"
        )
        raise DataError(what, file=where, column=min(both), remedy=remedy)


def cut_series(
    source: Source,
    windows: Windows,
    where: str,
    *,
    labels: Sequence[str] | None = None,
    targets: bool = True,
    selected: tuple[int, int | None] = (0, None),
    is_kept: NDArray[np.bool_] | None = None,
) -> Source:
    """Return a source of sliding windows, each of consecutive steps of one run.

    Features get a leading time axis of length `frames`. Labels come from `ahead` steps after the
    window's last step, and other fields from the last step.

    Args:
        source: One sample per time step, in file order; or one per trajectory.
        labels: The label columns of a table. With `ahead` >= 1, past values of continuous labels
            are added to the features. None adds nothing.
        targets: Whether labels are needed. If not, windows run to the end of each series and are
            returned in file order.
        selected: The range of the ordered steps to use.
        is_kept: The steps that windows may contain, in file order; None for all.

    Raises:
        DataError: The series are too short, or their order is ambiguous.
    """
    windows.check()
    if windows.within:
        source = as_time_steps(source, where, min_steps=1 if windows.has_trajectories else 2)
    if source.sizes:
        what = f"--frames cannot cut the ragged field {next(iter(source.sizes))!r} into windows"
        raise ConfigError(what, option="--frames", remedy="add --pad, or drop the field")
    if labels is not None and windows.ahead:
        source = _with_past(source, labels)
    roles = {name: field.role for name, field in source.fields.items()}
    labeled = targets and "label" in roles.values()
    span = windows.frames + (windows.ahead if labeled else 0)
    stride = windows.stride or (1 if labeled or not targets else windows.frames)
    steps = _order_kept_steps(source, windows, is_kept, where)
    line = _in_order(source, steps)
    used = range(int(steps.stops[-1]))[slice(*selected)]
    times, calendar = _read_step_times(source, steps)
    steps, gaps, week = _find_gaps(source, steps, times, calendar, windows, span)
    interval = 0.0 if times is None else _choose_interval(times, steps.stops, windows)
    notes: list[str] = []
    is_inserted = np.zeros(steps.stops[-1], np.bool_)
    if windows.gaps == "insert" and source.missing and gaps.counts.any() and span > 1:
        spacing = steps.counters if times is None else times
        assert spacing is not None
        steps, spacing, gaps, insertion = insert_steps(steps, spacing, gaps, week, span)
        times = None if times is None else spacing
        line = insertion.apply(line)
        is_inserted = insertion.is_inserted
        used = range(insertion.starts[used.start], insertion.starts[used.stop])
        notes.append(f"inserted {is_inserted.sum():,} missing time steps, without values")
    omitted = NO_STEPS if is_kept is None else np.flatnonzero(~is_kept[steps.list_rows()])

    def place(stops: Indices) -> Indices:
        firsts = _place_windows(stops, used, span, stride)
        # A sample is known by the row of its last input step, and it needs a label.
        lacks_row = is_inserted[firsts + windows.frames - 1] | is_inserted[firsts + span - 1]
        return np.asarray(firsts[(count_within(omitted, firsts, span) == 0) & ~lacks_row])

    notes += _check_lengths(source, steps, used, span, where)
    firsts = place(steps.stops)
    if len(gaps.uneven) and windows.gaps != "ignore":
        even = place(np.union1d(steps.stops, gaps.uneven))
        if windows.gaps or (source.plan or OPEN).skips_gaps:
            notes += _check_loss(source, gaps, windows, len(firsts), len(even), where)
            firsts = even
        else:
            notes += _warn_of_uneven_windows(len(firsts), len(even))
    if not len(firsts):
        what = f"the options leave no {span:,} consecutive steps, which a sample needs"
        raise DataError(what, file=where, option="--frames", remedy="select or keep more steps")
    if source.places is not None:
        ahead = windows.ahead if labeled or windows.is_trained_on_labels else None
        timing = windows.frames, ahead, times, interval, is_kept is not None, gaps.skips
        ordered = WindowPlaces(steps.list_rows(), steps.stops, used, *timing)
        places = replace(source.places, windows=ordered, calendar=calendar)
        source = replace(source, places=replace(places, ids=(*places.ids, *_key_columns(steps))))
    kept = {name: role for name, role in roles.items() if labeled or role != "label"}
    cut = WindowedSeries(line, firsts, windows.frames, span - windows.frames, kept)
    if not targets:
        cut = cut.of(np.argsort(steps.list_rows()[firsts + windows.frames - 1], kind="stable"))
    return _described(replace(source, notes=(*source.notes, *notes)), cut, steps)


def _in_order(source: Source, steps: Steps) -> Source:
    """Return a source whose samples are the ordered steps."""
    if steps.rows is None:
        return source
    if len(steps.rows) < source.samples:
        return replace(reordered(source, steps.rows, caches=False), samples=len(steps.rows))
    # Whole files in another order are cheap to read.
    is_mixed = np.count_nonzero(np.diff(steps.rows) != 1) >= _count_files(source)
    return reordered(source, steps.rows, caches=bool(is_mixed))


def _read_step_times(source: Source, steps: Steps) -> tuple[NDArray[Any] | None, str]:
    """Return the time of each ordered step, if there is one, and the calendar of dates."""
    if source.places is not None and (coordinate := read_clock(source)):
        return coordinate.values[steps.list_rows()], coordinate.calendar
    if steps.times is None and source.places is not None:
        return steps.clock, source.places.calendar
    return steps.clock, "standard" if has_dates(source, steps) else ""


def _choose_interval(times: NDArray[Any], stops: Indices, windows: Windows) -> float:
    """Return the time between a window's steps, which missing rows must not lengthen."""
    is_even = windows.gaps in ("skip", "insert")
    return (is_even and regular_interval(times, stops)) or usual_interval(times, stops)


def _find_gaps(
    source: Source,
    steps: Steps,
    times: NDArray[Any] | None,
    calendar: str,
    windows: Windows,
    span: int,
) -> tuple[Steps, UnevenSteps, WorkingWeek]:
    """Return the steps with their series divided at long gaps, and the other gaps."""
    counts_days = any("day" in name.lower() for name in steps.plan.order)
    week = WorkingWeek(DAY if calendar else float(counts_days))
    spacing = steps.counters if times is None else times
    gaps = NO_GAPS
    if spacing is not None:
        long = NO_STEPS
        if steps.clock is not None and windows.gaps != "ignore":
            long = find_long_gaps(steps.clock, steps.stops)
        week = WorkingWeek.of(spacing, week.day, windows.days_off)
        gaps = find_gaps(spacing, steps.stops, long, week, span if windows.gaps else 0)
    notes = steps.notes
    if len(gaps.long):
        notes += (
            f"{len(gaps.long):,} long gap(s) in {', '.join(map(repr, steps.plan.order))}, of over "
            f"{LONG:g} times the usual step, divide the series: windows end there",
        )
    step = None if steps.clock is None else _choose_interval(steps.clock, steps.stops, windows)
    plan = msgspec.structs.replace(
        steps.plan,
        step=step or steps.plan.step,
        gaps=windows.gaps,
        days_off=week.days_off,
        group="" if calendar and gaps.interval else windows.group,  # a period, such as the year
    )
    stops = np.union1d(steps.stops, gaps.long)
    has_guessed_ends = steps.has_guessed_ends or len(gaps.long) > 0
    steps = replace(steps, stops=stops, plan=plan, notes=notes, has_guessed_ends=has_guessed_ends)
    return steps, gaps, week


def _warn_of_uneven_windows(total: int, even: int) -> list[str]:
    text = (
        f"{total - even:,} of {total:,} windows span missing or additional time steps, because "
        "the model counts each row as one step"
    )
    return [WarningText(text)] if even < total else []


def _check_loss(
    source: Source, gaps: UnevenSteps, windows: Windows, total: int, kept: int, where: str
) -> list[str]:
    """Return a note on the windows that uneven steps cost; raise an error if these are too many."""
    if kept >= total:
        return []
    kind = "missing or additional" if len(gaps.short) else "missing"
    count = f"{total - kept:,} of {total:,} windows"
    if kept >= (MIN_KEPT * total if windows.limits_loss else 1):
        hint = f" ({ROWS_AS_STEPS} keeps them)" * windows.limits_loss
        return [f"skipped {count}, which span {kind} time steps{hint}"]
    ways = [f"{ROWS_AS_STEPS} counts each row as one step, as for trading days"]
    if gaps.counts.any() and can_insert(source):
        ways.insert(0, "--missing mean inserts the steps without values")
    if kept:
        ways.append("--skip-gaps skips these windows")
    remedy = f"add an option to 'mpidl shard': {'; '.join(ways)}"
    if windows.days_off is not None and not windows.limits_loss:  # new input of a model
        remedy = "add the missing steps to the file, or give more consecutive steps"
    raise DataError(f"{count} span {kind} time steps", file=where, option="--frames", remedy=remedy)


def _order_kept_steps(
    source: Source, windows: Windows, is_kept: NDArray[np.bool_] | None, where: str
) -> Steps:
    """Order all steps; or only the kept ones, if others have invalid times, as after a blow-up."""
    span = windows.frames + windows.ahead  # also without labels, since a later row dates a forecast
    order = partial(order_runs, where=where, span=span, gaps=windows.gaps, group=windows.group)
    try:
        steps = order(source)
    except DataError:
        if is_kept is None or is_kept.all() or not is_kept.any():
            raise
    else:
        return _thin_steps(source, steps, windows, is_kept)
    kept = np.flatnonzero(is_kept)
    steps = order(subset(source, kept))
    rows = kept[steps.list_rows()]
    stride = windows.thinning[1] if windows.thinning else 1
    holes = np.flatnonzero(np.abs(np.diff(np.cumsum(~is_kept)[rows])) >= stride) + 1
    plan = msgspec.structs.replace(steps.plan, thinning=windows.thinning)
    return replace(steps, rows=rows, stops=np.union1d(steps.stops, holes), plan=plan)


def _thin_steps(
    source: Source, steps: Steps, windows: Windows, is_kept: NDArray[np.bool_] | None
) -> Steps:
    """Return every nth step of each run, if `windows.thinning` applies."""
    if windows.thinning is None:
        return steps
    first, stride = windows.thinning
    step = windows.trained_step
    if step and not is_same_step((steps.plan.step or 0) * stride, step):
        return steps
    runs, positions, _ = number_steps(source, windows.gaps)
    offsets = np.minimum(first, np.bincount(runs) - 1)
    if is_kept is not None:  # a range may count from the end of each run
        offsets[runs[is_kept]] = positions[is_kept] % stride
    note = f"the windows take one of every {stride} steps of the files"
    if windows.gaps in ("skip", "insert"):  # a missing row would lengthen a step only slightly
        _, gaps, _ = _find_gaps(source, steps, *_read_step_times(source, steps), windows, 1)
        ends = np.append(gaps.uneven, gaps.long)
        if len(ends):
            stops = np.union1d(steps.stops, ends)
            steps = replace(steps, stops=stops, has_guessed_ends=True)
            note += f", and end at the {len(ends):,} gap(s) in them"
    steps = steps.select((positions % stride == offsets[runs])[steps.list_rows()])
    plan = msgspec.structs.replace(steps.plan, thinning=windows.thinning)
    return replace(steps, plan=plan, notes=(*steps.notes, note))


def count_within(marked: Indices, firsts: Indices, length: int) -> Indices:
    """Return how many of the ascending steps `marked` each range of this length contains."""
    return marked.searchsorted(firsts + length) - marked.searchsorted(firsts)


def _described(source: Source, cut: WindowedSeries, steps: Steps) -> Source:
    """Return a `Source` of the windows `cut`, each of which has the number of its last row."""
    rows = steps.list_rows()[cut.firsts + cut.frames - 1]
    clock = np.arange(float(steps.stops[-1])) if steps.times is None else steps.times
    settings = describe_windows(cut.frames, cut.ahead if "label" in cut.roles.values() else None)
    known: dict[str, FieldMetadata] = {
        name: {"reference": {**source.metadata.get(name, {}).get("reference", {}), **settings}}
        for name, role in cut.roles.items()
        if role == "feature"
    }
    for name, entry in known.items():
        entry["axis_names"] = name_window_axes(source.fields[name])
    values = source.values
    plan = None if source.plan is None else msgspec.structs.replace(source.plan, series=steps.plan)
    return source.with_metadata(
        known,
        samples=len(cut.firsts),
        read=cut.read,
        cut=cut,
        column=None,
        values=None if values is None else lambda name: values(name)[rows],
        numbers=rows,
        spans=np.stack([clock[cut.firsts], clock[cut.firsts + cut.span - 1]], axis=1),
        notes=(*source.notes, *steps.notes),
        plan=plan,
    )


def _count_files(source: Source) -> int:
    return len(source.places.blocks.paths) if source.places else 1


def _key_columns(steps: Steps) -> list[str]:
    return [name for name in steps.plan.by if name not in PLACE_NAMES]


def _clip_runs(stops: Indices, used: range) -> tuple[Indices, Indices]:
    """Return the start and the length of each run within the steps `used`."""
    stops = np.clip(stops, used.start, max(used.start, used.stop))
    lengths = np.diff(stops, prepend=used.start)
    return stops - lengths, lengths


def _place_windows(stops: Indices, used: range, span: int, stride: int) -> Indices:
    """Return the first step of each window of `span` steps that lies within one run."""
    starts, lengths = _clip_runs(stops, used)
    counts = np.maximum((lengths - span) // stride + 1, 0)
    return np.repeat(starts, counts) + stride * expand_ranges(np.zeros_like(counts), counts)


def _check_lengths(source: Source, steps: Steps, used: range, span: int, where: str) -> list[str]:
    """Return a note on the series that are shorter than a sample; raise an error if all are."""
    whole = np.diff(steps.stops, prepend=0)
    starts, lengths = _clip_runs(steps.stops, used)

    def locate(run: int) -> str:
        if not lengths[run]:
            return f"in {where}"
        row = starts[run] if steps.rows is None else steps.rows[starts[run]]
        file, sample = locate_sample(source, int(row))
        return f"from {sample} of {file or where}"

    if lengths.max() < span:
        which = f"the longest series without gaps ({locate(int(lengths.argmax()))})"
        remedy = "choose smaller --frames or --ahead, or give a longer series"
        if steps.has_guessed_ends:
            remedy += f"; if the parts continue each other, shard them with {ROWS_AS_STEPS}"
        raise DataError(
            f"{which if len(starts) > 1 else 'it'} has {lengths.max():,} steps, and a sample needs "
            f"{span:,} consecutive steps",
            file=where,
            option="--frames",
            remedy=remedy,
        )
    short = np.flatnonzero((lengths > 0) & (whole < span)).tolist()
    return [
        f"skipped {len(short):,} series or parts between gaps, which are shorter than the {span:,} "
        f"steps of a sample; the first has {lengths[run]:,}, {locate(run)}"
        for run in short[:1]
    ]


def _with_past(source: Source, labels: Sequence[str]) -> Source:
    """Return the source with its continuous labels appended to the feature columns.

    The columns must have names, so that a trained model can find them in a new table.
    """
    label_fields, feature_field = source.labels.values(), source.fields.get("features")
    if all(np.dtype(field.dtype).kind != "f" for field in label_fields):
        return source
    present = feature_field.columns if feature_field else ()
    if any(PAST in (field.reference or {}) for field in source.fields.values()):
        return source
    if set(labels) & set(present):  # the user has chosen which labels are features
        return source
    named = (
        feature_field.columns if feature_field else source.plan is not None and source.plan.columns
    )
    if not named or sum(math.prod(field.shape) for field in label_fields) != len(labels):
        note = MessageText(
            "past values of the label are not used as features; to use them, name it with both ",
            Option("--feature"),
            " and ",
            Option("--label"),
        )
        return replace(source, notes=(*source.notes, note))

    dtype = np.float64 if (source.plan or OPEN).has_double(labels) else np.float32

    def read(start: int, stop: int) -> Arrays:
        arrays = source.read(start, stop)
        past = arrays["label"].reshape(-1, len(labels)).astype(dtype)
        features = [arrays["features"], past] if "features" in arrays else [past]
        return {**arrays, "features": np.concatenate(features, axis=1)}

    columns = (*present, *labels)
    return source.with_metadata(
        {"features": {"columns": columns, "role": "feature"}}, read=read, column=None
    )


def find_past_fields(roles: Roles) -> tuple[Roles, tuple[str, ...]]:
    """Return the roles under the names in the files, and the arrays whose past is a feature.

    These are the arrays that the user names in both roles, or whose past a trained model takes.
    """
    known = {str(entry.get(PAST, name)): entry for name, entry in roles.known.items()}
    trained = [name for name, entry in known.items() if PAST in entry]
    named = [name for name in roles.labels if name in roles.features]
    return replace(roles, known=known), tuple(dict.fromkeys([*trained, *named]))


def with_past_fields(source: Source, labels: Iterable[str | None]) -> Source:
    """Return the source with a feature NAME_past, a copy of the field NAME, for each label."""
    copies = {past_name(name): name for name in labels if name}
    if not copies:
        return source

    def read(start: int, stop: int) -> Arrays:
        arrays = source.read(start, stop)
        return arrays | {copy: arrays[name] for copy, name in copies.items()}

    metadata: dict[str, FieldMetadata] = {}
    for copy, name in copies.items():
        field = source.fields[name]
        reference = {**(field.reference or {}), PAST: name}
        known = source.metadata.get(name, FieldMetadata())
        metadata[copy] = known | FieldMetadata(
            class_names=None,
            role="feature",
            units=field.units,
            fill=field.fill,
            reference=reference,
        )
    sizes = {copy: source.sizes[name] for copy, name in copies.items() if name in source.sizes}
    return source.with_metadata(metadata, read=read, column=None, sizes={**source.sizes, **sizes})
