"""Decides how a source's windows are stored, and adds its windows and grids to the manifest."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import msgspec

from mpidl.data.schema.axes import PAST
from mpidl.data.schema.field import Field, Reference
from mpidl.data.schema.grid import StoredGrids
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.missing import stand_ins
from mpidl.data.schema.plan import OPEN, AxisNames
from mpidl.data.schema.windows import StoredWindows
from mpidl.data.sources.selection import subset, without_fields
from mpidl.data.sources.source import Source

WHOLE_BYTES = 64 << 20  # overlapping samples up to this total size are stored expanded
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
    settings = describe_windows(windows.frames, windows.ahead if windows.labels else None)
    for name in windows.features:
        fields[name] = msgspec.structs.replace(
            fields[name],
            shape=(windows.frames, *fields[name].shape),
            reference={**(fields[name].reference or {}), **settings},
            axis_names=name_window_axes(fields[name]),
        )
    return msgspec.structs.replace(steps, fields=fields, samples=windows.samples, windows=windows)


def name_window_axes(step: Field) -> AxisNames:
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
        suspect=msgspec.UNSET,
    )


def describe_windows(frames: int, ahead: int | None) -> Reference:
    """Return the attributes of a feature from which `Windows.known` reads its settings."""
    return {"frames": float(frames)} | ({} if ahead is None else {"ahead": float(ahead)})


def describe_grids(source: Source) -> StoredGrids | None:
    """Return the grids of a source's fields and its time step; None if it has neither."""
    names = sorted(source.fields, key=lambda name: source.fields[name].role != "label")
    grids = {name: grid for name in names if any((grid := source.grid(name)).names)}
    step = 0.0
    is_dated = False
    if source.places and source.places.windows and not (source.plan or OPEN).columns:
        step = source.places.windows.interval
        is_dated = bool(source.places.calendar)
    if not (grids or step):
        return None
    return StoredGrids(step=step, is_dated=is_dated).with_fields(grids)
