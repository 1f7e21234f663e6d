"""Turns samples that are whole trajectories into their time steps, from which windows are cut."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.data.schema.description import SampleBlocks
from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.plan import OPEN, SeriesPlan
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sequences import IntSequence
from mpidl.data.sources.axes import has_declared_axes
from mpidl.data.sources.layout.dates import has_time_variable
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import Source, read_values
from mpidl.errors import DataError


def find_time_axes(source: Source, min_steps: int = 2) -> dict[str, int]:
    """Return the time axis within a sample, for the fields that have one besides a sample axis."""
    plan = source.plan or OPEN
    axes = {
        name: field.axis_names.index("time")
        for name, field in source.fields.items()
        if field.axis_names and "time" in field.axis_names
    }
    # A file per step may have a time axis of length 1, and forecasts have two time axes.
    is_trajectory = (
        "sample" in plan.array(name).axes and source.fields[name].shape[axis] >= min_steps
        for name, axis in axes.items()
    )
    return axes if any(is_trajectory) else {}


def as_time_steps(source: Source, where: str, min_steps: int = 2) -> Source:
    """Return a source with a sample for each time step of each trajectory, if it has trajectories.

    A field without a time axis is repeated for all steps.

    Args:
        min_steps: The length from which a time axis counts; 1 admits initial states.

    Raises:
        DataError: The fields differ in their numbers of steps, or a time axis is unknown.
    """
    axes = find_time_axes(source, min_steps)
    places = source.places
    if not axes or places is None:
        return source
    lengths = _count_steps(source, places.blocks, axes, where)
    starts = np.append(0, np.cumsum(lengths))
    reader = _StepReader(source, axes, starts)
    plan = source.plan or OPEN
    if (
        plan.series and has_time_variable(source) and not plan.series.why
    ):  # as the user has named it
        option = f"--read {plan.series.order[0]}=time"
        what = f"{option} cannot order the steps within a sample, which follow its time axis"
        raise DataError(what, file=where, option="--read", remedy=f"omit {option}")
    return replace(
        source,
        samples=int(starts[-1]),
        read=reader.read,
        column=None,
        values=lambda name: np.repeat(read_values(source, name), lengths),
        metadata={
            name: _describe_step(source, name, axes.get(name), lengths) for name in source.fields
        },
        plan=structs.replace(
            plan, series=SeriesPlan((plan.series or SeriesPlan()).by, within=True)
        ),
        places=replace(places, blocks=_with_steps(places.blocks, lengths)),
        keys=(),
        sizes={},
        separate=False,
        is_scattered=True,
    )


def _count_steps(
    source: Source, blocks: SampleBlocks, axes: Mapping[str, int], where: str
) -> Indices:
    """Return the length of each trajectory, after checking that all fields agree on it."""
    lengths = {}
    for name, field in source.fields.items():
        if set(field.axes) - {axes.get(name)}:
            what = f"--frames cannot cut the ragged field {name!r} into windows"
            raise DataError(what, file=where, option="--frames", remedy="drop the field")
        if name in axes:
            fixed = np.full(source.samples, field.shape[axes[name]])
            lengths[name] = source.sizes[name][:, 0] if field.ragged else fixed
    first, expected = next(iter(lengths.items()))
    for name, actual in lengths.items():
        for number in np.flatnonzero(actual != expected)[:1]:
            raise DataError(
                f"{name!r} has {actual[number]:,} time steps, but {first!r} has "
                f"{expected[number]:,}, in {blocks.name(int(number))}",
                file=where,
                column=name,
                remedy=or_opener(
                    "choose fields with equally many steps", "select the common steps"
                ),
            )
    for name, field in source.fields.items():
        is_named = field.axis_names or has_declared_axes((source.plan or OPEN).array(name))
        if not is_named and field.role != "other" and expected[0] in field.shape:
            raise DataError(
                f"the axes of {name!r} {field.shape} have no names, and one may be time",
                file=where,
                column=name,
                option="--axes",
                remedy=f"name them with --axes {name}=..., or omit it with --read {name}=drop",
            )
    return expected


def _with_steps(blocks: SampleBlocks, lengths: Indices) -> SampleBlocks:
    """Return blocks that count time steps, with a block per row if rows differ in length."""
    steps = lengths[np.minimum(blocks.starts[:-1], len(lengths) - 1)]
    if not np.array_equal(blocks.per_sample(steps), lengths):
        places = blocks.locate(np.arange(len(lengths)))
        files = blocks.files.values[places.blocks]
        groups = [blocks.group(block) for block in places.blocks]
        first = places.rows.tolist()
        ones = np.ones_like(lengths)
        blocks = SampleBlocks.of(blocks.paths, ones, files=files, groups=groups, first=first)
        steps = lengths
    return structs.replace(blocks, steps=IntSequence.of(steps))


def _describe_step(source: Source, name: str, axis: int | None, lengths: Indices) -> FieldMetadata:
    known = source.metadata.get(name, FieldMetadata()).copy()
    known["role"] = source.fields[name].role
    stored = known.get("slice")
    if "blocks" in known:
        known["blocks"] = _with_steps(known["blocks"], lengths)
    if axis is None:
        return known
    names = known["axis_names"]
    known["axis_names"] = names[:axis] + names[axis + 1 :]
    known["grid"] = source.grid(name).without(axis)
    if stored:
        order = [n - (n > stored.order[axis]) for n in stored.order if n != stored.order[axis]]
        time_axis = stored.stored_axis(axis)
        known["slice"] = structs.replace(stored, time_axis=time_axis, order=tuple(order))
    return known


class _StepReader:
    """Reads ranges of time steps, and keeps the trajectories of the latest read."""

    def __init__(self, source: Source, axes: Mapping[str, int], starts: Indices) -> None:
        self._source = source
        self._axes = axes
        self._starts = starts
        self._cached: tuple[range, Arrays] = range(0), {}

    def read(self, start: int, stop: int) -> Arrays:
        if start >= stop:
            return {name: array[:0] for name, array in self.read(0, 1).items()}
        first, last = (self._starts.searchsorted([start, stop - 1], "right") - 1).tolist()
        cached, arrays = self._cached
        if first not in cached or last not in cached:
            cached = range(first, last + 1)
            stored = self._source.read(first, last + 1)
            arrays = {name: list(values) for name, values in stored.items()}
            self._cached = cached, arrays
        pieces: dict[str, list[NDArray[Any]]] = {name: [] for name in arrays}
        for number in range(first, last + 1):
            low, high = self._starts[number : number + 2].tolist()
            for name, samples in arrays.items():
                sample = np.asarray(samples[number - cached.start])
                if name in self._axes:
                    steps = np.moveaxis(sample, self._axes[name], 0)
                else:
                    steps = np.broadcast_to(sample, (high - low, *sample.shape))
                pieces[name].append(steps[max(start - low, 0) : stop - low])
        return {name: np.concatenate(parts) for name, parts in pieces.items()}
