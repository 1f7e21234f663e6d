"""Cuts time series into sliding-window samples for forecasting and sequence models."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.axes import PAST
from mpidl.data.schema.field import Arrays, Field, FieldMetadata, Reference
from mpidl.data.schema.grid_comparison import is_same_step
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.missing import stand_ins
from mpidl.data.schema.plan import AxisNames, ReadingPlan, SeriesPlan
from mpidl.data.schema.ranges import Indices, expand_ranges
from mpidl.data.schema.windows import StoredWindows
from mpidl.data.sources.grids.aligning import describe_grids
from mpidl.data.sources.layout.dates import read_clock
from mpidl.data.sources.layout.places import PLACE_NAMES, WindowPlaces
from mpidl.data.sources.layout.restarts import find_restarts
from mpidl.data.sources.layout.skipped_steps import find_short_steps, usual_interval
from mpidl.data.sources.layout.trajectories import as_time_steps
from mpidl.data.sources.selection import reordered, subset, without_fields
from mpidl.data.sources.series_order import Steps, order_steps
from mpidl.data.sources.source import Roles, Source, WindowedSeries, locate_sample
from mpidl.errors import ConfigError, DataError
from mpidl.log import WarningText
from mpidl.messages import MessageText, Option

WHOLE_BYTES = 64 << 20  # overlapping samples up to this total size are stored expanded
FILES_AS_SERIES = "--read file=series"
MAX_GROWTH = 1.25  # larger samples are stored expanded only up to this multiple of their steps


class WrittenSource(NamedTuple):
    """How a source is written to disk: as samples, or as the time steps of its sliding windows.

    Attributes:
        source: The rows to write: the samples, or their time steps.
        windows: The samples' positions if time steps are written, otherwise None.
        samples: The windows, if time steps are written.
    """

    source: Source
    windows: StoredWindows | None = None
    samples: Source | None = None

    @staticmethod
    def of(source: Source) -> WrittenSource:
        """Choose to write time steps if the samples are large, overlapping windows."""
        if source.cut is None or source.samples < 2:
            return WrittenSource(source)
        numbers, windows = source.cut.cover()
        steps = without_fields(subset(source.cut.steps, numbers), windows.copies or ())
        sizes = {name: field.sample_bytes for name, field in source.cut.steps.fields.items()}
        sample = sum(size * len(windows.offsets(name)) for name, size in sizes.items())
        step = sum(size for name, size in sizes.items() if name not in (windows.copies or ()))
        if sample * source.samples <= max(WHOLE_BYTES, MAX_GROWTH * step * steps.samples):
            return WrittenSource(source)
        return WrittenSource(replace(steps, notes=source.notes, plan=source.plan), windows, source)

    def complete(self, manifest: Manifest) -> Manifest:
        """Convert the manifest of the written rows into the manifest of the samples."""
        manifest = with_source_grids(manifest, self.samples or self.source)
        if self.windows is None:
            return manifest
        return with_windows(manifest, self.windows, missing=self.source.missing)


def with_source_grids(manifest: Manifest, samples: Source) -> Manifest:
    """Return the manifest with the grids of its samples, if they have any."""
    has_grids = any("grid" in known for known in samples.metadata.values())
    if not has_grids or (grids := describe_grids(samples)) is None:
        return manifest
    stored = grids.excerpt(grids.fields)
    return msgspec.structs.replace(manifest, grids=stored)


def with_windows(steps: Manifest, windows: StoredWindows, *, missing: bool) -> Manifest:
    """Convert a manifest of time steps into the manifest of sliding windows over them.

    Args:
        missing: Whether missing feature values are imputed.
    """
    fields = dict(steps.fields)
    for name, origin in (windows.copies or {}).items():
        fields[name] = _past_field(origin, fields[origin], missing=missing)
    settings = _describe_windows(windows.frames, windows.ahead if windows.labels else None)
    for name in windows.features:
        fields[name] = msgspec.structs.replace(
            fields[name],
            shape=(windows.frames, *fields[name].shape),
            reference={**(fields[name].reference or {}), **settings},
            axis_names=_with_time(fields[name]),
        )
    return msgspec.structs.replace(steps, fields=fields, samples=windows.samples, windows=windows)


def _with_time(step: Field) -> AxisNames:
    """Return the axis names of a window over a field."""
    other: AxisNames = ("other",)
    return ("time", *(step.axis_names or other * len(step.shape)))


def _past_field(name: str, label: Field, *, missing: bool) -> Field:
    """Return one step of the feature that holds the past of a continuous label."""
    return msgspec.structs.replace(
        label,
        role="feature",
        reference={**(label.reference or {}), PAST: name},
        missing=stand_ins(label, label.statistics) if missing and label.statistics else (),
        present=1.0,
    )


def _describe_windows(frames: int, ahead: int | None) -> Reference:
    """Return the attributes of a feature from which `Windows.known` reads its settings."""
    return {"frames": float(frames)} | ({} if ahead is None else {"ahead": float(ahead)})


def past_name(label: str) -> str:
    """Return the name of the feature that holds the past of a label."""
    return f"{label}_past"


class Windows(NamedTuple):
    """Sliding-window settings.

    Attributes:
        frames: Number of steps per sample.
        ahead: Forecast horizon: labels come from this many steps after the window's last step.
        stride: Steps between consecutive samples. 0 means 1, or `frames` for unlabeled data.
        within: Whether a time axis within the samples counts, if they have one.
        thinning: See `SeriesPlan`.
        trained_step: If not 0, `thinning` applies only to files to which it gives this time step.
    """

    frames: int
    ahead: int = 0
    stride: int = 0
    within: bool = True
    is_trained_on_labels: bool = False
    thinning: tuple[int, int] | None = None
    trained_step: float = 0.0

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
            is_trained_on_labels=has_labels,
            thinning=series.thinning,
            trained_step=series.step or 0.0,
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
    """Return a source of sliding windows, none of which spans two series or a gap.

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
        DataError: All series are too short, or their times are missing or duplicated.
    """
    windows.check()
    if windows.within:
        source = as_time_steps(source, where)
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
    used = range(int(steps.stops[-1]))[slice(*selected)]
    firsts, notes = _find_first_steps(source, steps, used, (span, stride), where)
    if is_kept is not None:
        is_omitted = ~(is_kept if steps.rows is None else is_kept[steps.rows])
        firsts = firsts[count_within(np.flatnonzero(is_omitted), firsts, span) == 0]
    firsts = _apply_skips(source, steps, firsts, span, notes)
    notes += _warn_of_restarts(source, steps, firsts, span)
    if not len(firsts):
        what = f"the options leave no {span:,} consecutive steps, which a sample needs"
        raise DataError(what, file=where, option="--frames", remedy="select or keep more steps")
    if source.places is not None:
        ahead = windows.ahead if labeled or windows.is_trained_on_labels else None
        numbers = np.arange(source.samples) if steps.rows is None else steps.rows
        times = steps.clock
        calendar = source.places.calendar if steps.times is None else "standard"
        if coordinate := read_clock(source):
            times = coordinate.values[numbers]
            calendar = coordinate.calendar
        interval = 0.0 if times is None else usual_interval(times, steps.stops)
        timing = windows.frames, ahead, times, interval, is_kept is not None, steps.skips
        ordered = WindowPlaces(numbers, steps.stops, used, *timing)
        if coordinate and span > 1:
            notes += _warn_of_short_steps(ordered, firsts, span)
        places = replace(source.places, windows=ordered, calendar=calendar)
        source = replace(source, places=replace(places, ids=(*places.ids, *_key_columns(steps))))
    source = replace(source, notes=(*source.notes, *notes))
    last = firsts + windows.frames - 1
    rows = last if steps.rows is None else steps.rows[last]
    if not targets:
        order = np.argsort(rows, kind="stable")
        firsts, rows = firsts[order], rows[order]
    kept = {name: role for name, role in roles.items() if labeled or role != "label"}
    line = source
    if steps.rows is not None and len(steps.rows) < source.samples:
        line = replace(reordered(source, steps.rows, caches=False), samples=len(steps.rows))
    elif steps.rows is not None:  # whole files in another order are cheap to read
        is_mixed = np.count_nonzero(np.diff(steps.rows) != 1) >= _count_files(source)
        line = reordered(source, steps.rows, caches=bool(is_mixed))
    cut = WindowedSeries(line, firsts, windows.frames, span - windows.frames, kept)
    return _described(source, cut, rows, steps)


def _order_kept_steps(
    source: Source, windows: Windows, is_kept: NDArray[np.bool_] | None, where: str
) -> Steps:
    """Order all steps; or only the kept ones, if others have invalid times, as after a blow-up."""
    try:
        return _order_used_steps(source, windows, where)
    except DataError:
        if is_kept is None or is_kept.all() or not is_kept.any() or windows.thinning:
            raise
    kept = np.flatnonzero(is_kept)
    steps = order_steps(subset(source, kept), where)
    rows = kept if steps.rows is None else kept[steps.rows]
    holes = np.flatnonzero(np.diff(np.cumsum(~is_kept)[rows])) + 1
    return replace(steps, rows=rows, stops=np.union1d(steps.stops, holes))


def _order_used_steps(source: Source, windows: Windows, where: str) -> Steps:
    """Order the steps, or every nth of them if `windows.thinning` applies."""
    if windows.thinning is None:
        return order_steps(source, where)
    first, stride = windows.thinning
    if windows.trained_step:
        steps = order_steps(source, where)
        if not is_same_step((steps.plan.step or 0) * stride, windows.trained_step):
            return steps
    used = np.arange(min(first, source.samples - 1), source.samples, stride)
    steps = order_steps(subset(source, used), where)
    note = f"the windows take one of every {stride} steps of the files"
    if len(steps.stops) > 1:
        note += "; --isel counts across all series, so they may begin at different steps"
    return replace(
        steps,
        rows=used if steps.rows is None else used[steps.rows],
        plan=msgspec.structs.replace(steps.plan, thinning=windows.thinning),
        notes=(*steps.notes, note),
    )


def _warn_of_restarts(source: Source, steps: Steps, firsts: Indices, span: int) -> list[str]:
    for name, restarts, is_per_file in find_restarts(source, steps) if span > 1 else ():
        if count := np.count_nonzero(count_within(restarts, firsts + 1, span - 1)):
            remedy = f"each file is a run of its own, add {FILES_AS_SERIES}"
            if not is_per_file:
                remedy = "these are separate runs, name their column with --read NAME=series"
            text = (
                f"{name!r} starts again{' in each file' * is_per_file}, and {count:,} of "
                f"{len(firsts):,} windows join steps from before and after; if {remedy}"
            )
            return [WarningText(text)]
    return []


def _warn_of_short_steps(ordered: WindowPlaces, firsts: Indices, span: int) -> list[str]:
    assert ordered.times is not None
    short = find_short_steps(ordered.times, ordered.stops)
    count = np.count_nonzero(count_within(short, firsts + 1, span - 1))
    if not count:
        return []
    fraction = (ordered.times[short] - ordered.times[short - 1]).min() / ordered.interval
    text = (
        f"{count:,} of {len(firsts):,} windows have a time step that is shorter than the usual "
        f"one (down to {fraction:.0%} of it), so their steps and labels are closer than the others'"
    )
    return [WarningText(text)]


def count_within(marked: Indices, firsts: Indices, length: int) -> Indices:
    """Return how many of the ascending steps `marked` each range of this length contains."""
    return marked.searchsorted(firsts + length) - marked.searchsorted(firsts)


def _apply_skips(
    source: Source, steps: Steps, firsts: Indices, span: int, notes: list[str]
) -> Indices:
    """Drop the windows across missing steps if the plan says so, and report them in `notes`."""
    if steps.skips is None:
        return firsts
    is_broken = count_within(steps.skips, firsts + 1, span - 1) > 0
    count = f"{is_broken.sum():,} of {len(firsts):,} windows"
    if source.plan is not None and source.plan.skips_gaps:
        notes += [f"skipped {count}, which span missing time steps"] * bool(is_broken.any())
        return firsts[~is_broken]
    if is_broken.any():
        notes.append(
            WarningText(
                f"{count} span a short gap of missing time steps, so their steps and labels are "
                "further apart than the others'; --skip-gaps of mpidl index and shard drops them"
            )
        )
    return firsts


def _described(source: Source, cut: WindowedSeries, rows: Indices, steps: Steps) -> Source:
    """Return a `Source` of the windows `cut`; `rows` has the row of each window's last step."""
    clock = np.arange(float(source.samples)) if steps.times is None else steps.times
    settings = _describe_windows(cut.frames, cut.ahead if "label" in cut.roles.values() else None)
    known: dict[str, FieldMetadata] = {
        name: {"reference": {**source.metadata.get(name, {}).get("reference", {}), **settings}}
        for name, role in cut.roles.items()
        if role == "feature"
    }
    for name, entry in known.items():
        entry["axis_names"] = _with_time(source.fields[name])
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


def _find_first_steps(
    source: Source, steps: Steps, used: range, window: tuple[int, int], where: str
) -> tuple[Indices, list[str]]:
    """Return the start of each window that crosses no gap, and a note on shorter series.

    Args:
        window: The steps that a sample spans, and the stride.
    """
    span, stride = window
    whole = np.diff(steps.stops, prepend=0)
    stops = np.clip(steps.stops, used.start, max(used.start, used.stop))
    lengths = np.diff(stops, prepend=used.start)
    starts = stops - lengths

    def locate(run: int) -> str:
        if not lengths[run]:
            return f"in {where}"
        row = starts[run] if steps.rows is None else steps.rows[starts[run]]
        file, sample = locate_sample(source, int(row))
        return f"from {sample} of {file or where}"

    if lengths.max() < span:
        which = f"the longest series without gaps ({locate(int(lengths.argmax()))})"
        raise DataError(
            f"{which if len(stops) > 1 else 'it'} has {lengths.max():,} steps, and a sample needs "
            f"{span:,} consecutive steps",
            file=where,
            option="--frames",
            remedy="choose smaller --frames or --ahead, or give a longer series",
        )
    short = np.flatnonzero((lengths > 0) & (whole < span)).tolist()
    notes = [
        f"skipped {len(short):,} series or parts between gaps, which are shorter than the {span:,} "
        f"steps of a sample; the first has {lengths[run]:,}, {locate(run)}"
        for run in short[:1]
    ]
    counts = np.maximum((lengths - span) // stride + 1, 0)
    return np.repeat(starts, counts) + stride * expand_ranges(np.zeros_like(counts), counts), notes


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

    def read(start: int, stop: int) -> Arrays:
        arrays = source.read(start, stop)
        past = arrays["label"].reshape(-1, len(labels)).astype(np.float32)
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
