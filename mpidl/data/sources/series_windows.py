"""Samples of a time series: as many steps of the files as a model sees, one after the other."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.plan import Role
from mpidl.data.schema.reference import Reference
from mpidl.data.schema.stored_windows import (
    Numbers,
    StoredWindows,
    WindowCutter,
    cut_windows,
    runs_of,
)
from mpidl.data.sources.selection import reordered, subset
from mpidl.data.sources.series_order import Steps, order_steps
from mpidl.data.sources.source import Source
from mpidl.errors import ConfigError, DataError
from mpidl.messages import MessageText, Option

WHOLE_BYTES = 64 << 20  # samples that overlap are written whole up to here


@dataclass(frozen=True)
class WindowedSeries:
    """How samples lie in steps.

    Attributes:
        steps: A source whose samples are the steps, in their order.
        firsts: (n,), the first step of each sample.
        frames: Steps of a feature.
        ahead: Labels are those of so many steps after the last one.
        roles: Name of each field that samples have -> its role.
    """

    steps: Source
    firsts: Numbers
    frames: int
    ahead: int
    roles: dict[str, Role]

    @property
    def span(self) -> int:
        """Steps that a sample needs."""
        return self.frames + self.ahead

    def read(self, start: int, stop: int) -> Arrays:
        """The samples [start, stop)."""
        wanted = self.firsts[start : max(start, stop)]
        low = int(wanted.min()) if len(wanted) else 0
        arrays = self.steps.read(low, int(wanted.max()) + self.span if len(wanted) else low)
        places = wanted - low
        return {
            name: cut_windows(arrays[name], places, self.frames, self._ahead(role))
            for name, role in self.roles.items()
        }

    def _ahead(self, role: Role) -> int | None:
        """For `cut_windows`."""
        return None if role == "feature" else self.ahead if role == "label" else 0

    def of(self, numbers: Numbers) -> WindowedSeries:
        """The same of some samples."""
        return replace(self, firsts=self.firsts[numbers])

    def once(self) -> tuple[Source, StoredWindows]:
        """The steps that samples need, each once; and how these lie in them, in their order."""
        whole = self._windows(np.sort(self.firsts))
        ranges, places = WindowCutter(whole).cover([(0, len(self.firsts))])
        numbers = np.concatenate([np.arange(low, high) for low, high in ranges])
        return subset(self.steps, numbers), self._windows(places)

    def _windows(self, firsts: Numbers) -> StoredWindows:
        features = tuple(name for name, role in self.roles.items() if role == "feature")
        labels = tuple(name for name, role in self.roles.items() if role == "label")
        return StoredWindows(self.frames, self.ahead, runs_of(firsts), features, labels)


class WrittenSource(NamedTuple):
    """What is written of a source.

    Attributes:
        source: Its samples, or the steps in which they lie.
        windows: How samples lie in steps; None: they are written whole.
    """

    source: Source
    samples: Source
    windows: StoredWindows | None = None

    @staticmethod
    def of(source: Source) -> WrittenSource:
        """The samples; or the steps, where samples repeat many of them."""
        if source.cut is None or source.samples < 2:
            return WrittenSource(source, source)
        size = sum(array.nbytes for array in source.read(0, 1).values()) * source.samples
        repeated = source.cut.frames > 2 * np.median(np.diff(np.sort(source.cut.firsts)))
        if size <= WHOLE_BYTES or not repeated:
            return WrittenSource(source, source)
        steps, windows = source.cut.once()
        return WrittenSource(replace(steps, notes=source.notes, plan=source.plan), source, windows)

    def complete(self, manifest: Manifest) -> Manifest:
        """The manifest of what was written as that of the samples."""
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
    """How a series is cut into samples.

    Attributes:
        frames: Steps of a sample: rows of a table, or what else files hold one after the other.
        ahead: Labels are those of so many steps after the last one of a sample.
        stride: Steps from one sample to the next; 0: 1, without labels as many as a sample has.
    """

    frames: int
    ahead: int = 0
    stride: int = 0

    def check(self) -> None:
        """Refuse impossible numbers."""
        for name, number, least in (
            ("frames", self.frames, 1),
            ("ahead", self.ahead, 0),
            ("stride", self.stride, 0),
        ):
            if number < least:
                raise ConfigError(
                    f"is {number}", option=f"--{name}", remedy=f"give at least {least}"
                )

    @staticmethod
    def known(references: Iterable[Reference]) -> Windows | None:
        """As the training data were cut, by what a model keeps of them; None: they were not."""
        found = next((one for one in references if "frames" in one), None)
        return None if found is None else Windows(int(found["frames"]), int(found.get("ahead", 0)))


def cut_series(
    source: Source,
    windows: Windows,
    where: str,
    *,
    labels: Sequence[str] | None = None,
    targets: bool = True,
) -> Source:
    """The source with samples of several steps, none of which reaches into another series.

    Features get an axis of time in front, (frames, ...). Anything else is that of the last step,
    labels that of `ahead` steps later.

    Args:
        source: The steps, one a sample, in the order of the files.
        labels: Columns of a table that are the label: from one step ahead on, the past of real
            numbers is among the features; None: it is there already.
        targets: Whether labels are needed; without them the samples go on to the end, and come in
            the order of the files.

    Raises:
        DataError: All series are too short, or `order_steps` raises it.
    """
    windows.check()
    if labels is not None and windows.ahead:
        source = _with_past(source, labels)
    roles = {name: one.role for name, one in source.fields.items()}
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
    return _described(
        source,
        WindowedSeries(line, firsts, windows.frames, span - windows.frames, kept),
        rows,
        steps,
    )


def _described(source: Source, cut: WindowedSeries, rows: Numbers, steps: Steps) -> Source:
    """The samples of a cut.

    Args:
        source: The steps, one a sample, in the order of the files.
        rows: (n,), of the files, where the last step is that the model sees.
    """
    clock = np.arange(float(source.samples)) if steps.times is None else steps.times
    # how features were cut, for `Windows.known`
    told: Reference = {"frames": float(cut.frames)}
    if "label" in cut.roles.values():
        told = {**told, "ahead": float(cut.ahead)}
    known: dict[str, FieldMetadata] = {
        name: {"reference": {**source.metadata.get(name, {}).get("reference", {}), **told}}
        for name, role in cut.roles.items()
        if role == "feature"
    }
    plan = None if source.plan is None else msgspec.structs.replace(source.plan, series=steps.plan)
    return source.with_metadata(
        known,
        samples=len(cut.firsts),
        read=cut.read,
        cut=cut,
        column=None,
        values=None if source.values is None else _at(source.values, rows),
        numbers=rows,
        spans=np.stack([clock[cut.firsts], clock[cut.firsts + cut.span - 1]], axis=1),
        notes=(*source.notes, *steps.notes),
        plan=plan,
    )


def _at(values: Callable[[str], NDArray[Any]], rows: Numbers) -> Callable[[str], NDArray[Any]]:
    """The columns of a source at some of its rows."""
    return lambda name: values(name)[rows]


def _first_steps(stops: Numbers, span: int, stride: int, where: str) -> Numbers:
    """The first step of each sample, which needs `span` steps of one run."""
    starts = np.concatenate([[0], stops[:-1]])
    longest = int((stops - starts).max())
    if longest < span:
        which = "the longest series without gaps" if len(stops) > 1 else "it"
        raise DataError(
            f"{which} has {longest:,} steps, and a sample needs {span:,}",
            file=where,
            option="--frames",
            remedy="choose smaller --frames or --ahead, or give a longer series",
        )
    return np.concatenate(
        [
            np.arange(start, stop - span + 1, stride)
            for start, stop in zip(starts, stops, strict=True)
        ]
    )


def _with_past(source: Source, labels: Sequence[str]) -> Source:
    """The source with labels of real numbers among the columns of its features.

    Only where these have names, by which a trained model finds them in a new table.
    """
    held, own = source.labels.values(), source.fields.get("features")
    if all(np.dtype(one.dtype).kind != "f" for one in held):
        return source
    named = own.columns if own else source.plan is not None and source.plan.columns
    if not named or sum(math.prod(one.shape) for one in held) != len(labels):
        note = MessageText(
            "the past of the label is no feature, as that of ",
            Option("--label"),
            " in tables with a header is: where a forecast needs it, add a copy under another name",
        )
        return replace(source, notes=(*source.notes, note))

    def read(start: int, stop: int) -> Arrays:
        arrays = source.read(start, stop)
        past = arrays["label"].reshape(-1, len(labels)).astype(np.float32)
        features = [arrays["features"], past] if "features" in arrays else [past]
        return {**arrays, "features": np.concatenate(features, axis=1)}

    columns = (*(own.columns if own else ()), *labels)
    return source.with_metadata(
        {"features": {"columns": columns, "role": "feature"}}, read=read, column=None
    )
