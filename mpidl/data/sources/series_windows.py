"""Cuts time series into sliding-window samples for forecasting and sequence models."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import msgspec
import numpy as np

from mpidl.data.schema.field import Arrays, FieldMetadata, Reference
from mpidl.data.schema.manifest import Manifest, StoredWindows, WindowCutter, cut_windows, runs_of
from mpidl.data.schema.plan import Role
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.selection import reordered, subset
from mpidl.data.sources.series_order import Steps, order_steps
from mpidl.data.sources.source import Roles, Source
from mpidl.errors import ConfigError, DataError
from mpidl.messages import MessageText, Option

PAST = "past_of"  # key in `Field.reference`: the label whose past values a feature holds
WHOLE_BYTES = 64 << 20  # overlapping samples up to this total size are stored expanded


@dataclass(frozen=True)
class WindowedSeries:
    """Sliding windows over time steps.

    Attributes:
        steps: A source whose samples are the ordered steps.
        firsts: First step of each sample.
        frames: Number of steps in a feature window.
        ahead: Forecast horizon: labels come from this many steps after the window's last step.
        roles: The role of each field of a sample.
    """

    steps: Source
    firsts: Indices
    frames: int
    ahead: int
    roles: dict[str, Role]

    @property
    def span(self) -> int:
        """Return the number of steps that one sample covers."""
        return self.frames + self.ahead

    def read(self, start: int, stop: int) -> Arrays:
        wanted = self.firsts[start : max(start, stop)]
        low = int(wanted.min()) if len(wanted) else 0
        arrays = self.steps.read(low, int(wanted.max()) + self.span if len(wanted) else low)
        places = wanted - low
        return {
            name: cut_windows(arrays[name], places, self.frames, self._ahead(role))
            for name, role in self.roles.items()
        }

    def _ahead(self, role: Role) -> int | None:
        return None if role == "feature" else self.ahead if role == "label" else 0

    def of(self, numbers: Indices) -> WindowedSeries:
        """Return the windows of the samples `numbers`."""
        return replace(self, firsts=self.firsts[numbers])

    def once(self) -> tuple[Source, StoredWindows]:
        """Return the needed time steps without duplicates, and the windows' positions in them."""
        whole = self._windows(np.sort(self.firsts))
        ranges, places = WindowCutter(whole).cover([(0, len(self.firsts))])
        numbers = np.concatenate([np.arange(low, high) for low, high in ranges])
        return subset(self.steps, numbers), self._windows(places)

    def _windows(self, firsts: Indices) -> StoredWindows:
        features = tuple(name for name, role in self.roles.items() if role == "feature")
        labels = tuple(name for name, role in self.roles.items() if role == "label")
        return StoredWindows(self.frames, self.ahead, runs_of(firsts), features, labels)


class WrittenSource(NamedTuple):
    """How a source is written to disk: as samples, or as the time steps of its sliding windows.

    Attributes:
        source: The rows to write: the samples, or their time steps.
        samples: The original source.
        windows: The samples' positions if time steps are written, otherwise None.
    """

    source: Source
    samples: Source
    windows: StoredWindows | None = None

    @staticmethod
    def of(source: Source) -> WrittenSource:
        """Choose to write time steps if the samples are large, heavily overlapping windows."""
        if source.cut is None or source.samples < 2:
            return WrittenSource(source, source)
        size = sum(array.nbytes for array in source.read(0, 1).values()) * source.samples
        repeated = source.cut.frames > 2 * np.median(np.diff(np.sort(source.cut.firsts)))
        if size <= WHOLE_BYTES or not repeated:
            return WrittenSource(source, source)
        steps, windows = source.cut.once()
        return WrittenSource(replace(steps, notes=source.notes, plan=source.plan), source, windows)

    def complete(self, manifest: Manifest) -> Manifest:
        """Convert the manifest of the written rows into the manifest of the samples."""
        if self.windows is None:
            return manifest
        fields = {
            name: msgspec.structs.replace(
                manifest.fields[name], shape=field.shape, reference=field.reference
            )
            for name, field in self.samples.fields.items()
            if name in manifest.fields
        }
        return msgspec.structs.replace(
            manifest, fields=fields, samples=self.windows.samples, windows=self.windows
        )


class Windows(NamedTuple):
    """Sliding-window settings.

    Attributes:
        frames: Number of steps per sample.
        ahead: Forecast horizon: labels come from this many steps after the window's last step.
        stride: Steps between consecutive samples. 0 means 1, or `frames` for unlabeled data.
    """

    frames: int
    ahead: int = 0
    stride: int = 0

    def check(self) -> None:
        for name, number, least in zip(self._fields, self, (1, 0, 0), strict=True):
            if number < least:
                what = f"must be at least {least}, but is {number}"
                raise ConfigError(what, option=f"--{name}", remedy=f"give at least {least}")

    @staticmethod
    def known(references: Iterable[Reference]) -> Windows | None:
        """Return the settings recorded in a trained model's field references, or None."""
        settings = next((reference for reference in references if "frames" in reference), None)
        if settings is None:
            return None
        return Windows(int(settings["frames"]), int(settings.get("ahead", 0)))


def cut_series(
    source: Source,
    windows: Windows,
    where: str,
    *,
    labels: Sequence[str] | None = None,
    targets: bool = True,
) -> Source:
    """Return a source of sliding windows, none of which spans two series or a gap.

    Features get a leading time axis of length `frames`. Labels come from `ahead` steps after the
    window's last step, and other fields from the last step.

    Args:
        source: One sample per time step, in file order.
        labels: The label columns of a table. With `ahead` >= 1, past values of continuous labels
            are added to the features. None adds nothing.
        targets: Whether labels are needed. If not, windows run to the end of each series and are
            returned in file order.

    Raises:
        DataError: All series are too short, or their times are missing or duplicated.
    """
    windows.check()
    if labels is not None and windows.ahead:
        source = _with_past(source, labels)
    roles = {name: field.role for name, field in source.fields.items()}
    labeled = targets and "label" in roles.values()
    span = windows.frames + (windows.ahead if labeled else 0)
    stride = windows.stride or (1 if labeled or not targets else windows.frames)
    steps = order_steps(source, where)
    firsts = _first_steps(steps.stops, span, stride, where)
    last = firsts + windows.frames - 1
    rows = last if steps.rows is None else steps.rows[last]
    if not targets:
        order = np.argsort(rows, kind="stable")
        firsts, rows = firsts[order], rows[order]
    kept = {name: role for name, role in roles.items() if labeled or role != "label"}
    line = source if steps.rows is None else reordered(source, steps.rows)
    cut = WindowedSeries(line, firsts, windows.frames, span - windows.frames, kept)
    return _described(source, cut, rows, steps)


def _described(source: Source, cut: WindowedSeries, rows: Indices, steps: Steps) -> Source:
    """Return a `Source` of the windows `cut`; `rows` has the row of each window's last step."""
    clock = np.arange(float(source.samples)) if steps.times is None else steps.times
    # how features were cut, for `Windows.known`
    settings: Reference = {"frames": float(cut.frames)}
    if "label" in cut.roles.values():
        settings = {**settings, "ahead": float(cut.ahead)}
    known: dict[str, FieldMetadata] = {
        name: {"reference": {**source.metadata.get(name, {}).get("reference", {}), **settings}}
        for name, role in cut.roles.items()
        if role == "feature"
    }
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


def _first_steps(stops: Indices, span: int, stride: int, where: str) -> Indices:
    """Return the start of each window of `span` steps that crosses no gap or series boundary."""
    starts = np.concatenate([[0], stops[:-1]])
    longest = int((stops - starts).max())
    if longest < span:
        which = "the longest series without gaps" if len(stops) > 1 else "it"
        raise DataError(
            f"{which} has {longest:,} steps, and a sample needs {span:,} consecutive steps",
            file=where,
            option="--frames",
            remedy="choose smaller --frames or --ahead, or give a longer series",
        )
    runs = zip(starts, stops, strict=True)
    return np.concatenate([np.arange(start, stop - span + 1, stride) for start, stop in runs])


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
    copies = {f"{name}_past": name for name in labels if name}
    if not copies:
        return source

    def read(start: int, stop: int) -> Arrays:
        arrays = source.read(start, stop)
        return arrays | {copy: arrays[name] for copy, name in copies.items()}

    metadata: dict[str, FieldMetadata] = {}
    for copy, name in copies.items():
        field = source.fields[name]
        reference = {**(field.reference or {}), PAST: name}
        metadata[copy] = FieldMetadata(
            role="feature", units=field.units, fill=field.fill, reference=reference
        )
    return source.with_metadata(metadata, read=read, column=None)
