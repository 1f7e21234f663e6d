"""Transposes samples to channels-last order, as in (height, width, channels).

`axis_naming` names the axes of each array. Who has named them decides what is noted and stored.
For example, take labeled samples of shape (3, 32, 48) in a file without axis names:

* Without options, the sizes suggest (channel, y, x). The samples become (32, 48, 3), with a note.
* `--axes sample,channel,y,x` declares the same names, so the samples are moved without a note.
* With `in_place`, as in `mpidl index`, only declared axes move. The samples stay (3, 32, 48), and
  their field records the guessed names, by which built-in models arrange them later.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import FieldMetadata
from mpidl.data.schema.grid import NO_GRID
from mpidl.data.schema.plan import OPEN, UNTRAINED, ArrayPlan, Axes, ReadingPlan, TrainingData
from mpidl.data.sources.axes import (
    arrangement,
    has_declared_axes,
    has_guessed_axes,
    of_samples,
)
from mpidl.data.sources.axis_naming import (
    IMAGE_CHANNELS,
    find_axes,
    find_trained_plan,
    with_trained_axes,
    without_moves,
)
from mpidl.data.sources.source import Channels, Source
from mpidl.errors import DataError

_BY_SIZE = ", judging by its sizes"


def channels_last(
    source: Source,
    channels: Channels | None,
    where: str,
    specified: ReadingPlan = OPEN,
    training: TrainingData = UNTRAINED,
    *,
    in_place: bool = False,
) -> Source:
    """Return the source with channels as the last axis of its samples.

    Args:
        channels: "first" if images are (c, h, w); "last" if they are (h, w, c), which also keeps
            levels and bands in place; None to infer the order.
        specified: Axis names from the user or from a trained model. In the latter case, samples
            get the axis order of the model's training data.
        training: The sample shapes of a model's training data. They determine the axis order of
            arrays whose axes have no names.
        in_place: Move only the axes that the user has named; just record the others.

    Raises:
        DataError: The channel order is ambiguous, or there are no images to transpose.
    """
    first = source.read(0, min(1, source.samples))
    first = {name: array for name, array in first.items() if name not in source.sizes}
    if channels is None and training.features:
        source = with_trained_axes(source, first, specified, training)
    plans = find_axes(source, first, channels, where, specified, in_place=in_place)
    if channels == "first" and not any("channel" in entry.axes[:-1] for entry in plans.values()):
        shapes = {name: array.shape[1:] for name, array in first.items()}
        raise DataError(
            f"has no images of shape (c, h, w) to transpose; its sample shapes are {shapes}",
            file=where,
            option="--channels-first",
            remedy="remove --channels-first; for series, use --axes sample,channel,time",
        )
    places = {
        name: arrangement(of_samples(plan.axes), _trained_axes(name, plan, specified))
        for name, plan in plans.items()
    }
    moved = {
        name: place
        for name, place in places.items()
        if list(place) != sorted(place) and len(place) == first[name].ndim - 1
    }
    keeps_order = in_place and not (channels or training.features)
    kept = {
        n: without_moves(plans[n]) for n in moved if keeps_order and not has_declared_axes(plans[n])
    }
    moved = {name: place for name, place in moved.items() if name not in kept}
    plan = (source.plan or OPEN).with_words(ReadingPlan(arrays=plans))
    metadata = dict(source.metadata)
    for name, array in plan.arrays.items():
        metadata[name] = _with_names(metadata.get(name, {}), array, moved.get(name, ()))
    # A trained model ignores the other arrays of a file.
    used = {*training.features, *source.labels} if training.features else plans.keys()
    notes = _note_channels(plans, [name for name in moved if name in used], kept, specified)
    notes += [
        f"{name!r} is ({', '.join(array.axes)}){_BY_SIZE}; --axes names other axes"
        for name, array in plans.items()
        if has_guessed_axes(array) and name not in {*moved, *kept} and not training.features
        if first[name].shape[-1] not in IMAGE_CHANNELS and metadata[name].get("slice")
    ]
    if channels and not training.features and all(array.ndim < 3 for array in first.values()):
        notes += ["--channels-last has no effect: no sample has two axes"] * (not source.sizes)
    plan = plan.with_words(ReadingPlan(arrays=kept))
    source = replace(source, plan=plan, metadata=metadata, notes=(*source.notes, *notes))
    return _transposed(source, moved) if moved else source


def _note_channels(
    plans: Mapping[str, ArrayPlan],
    moved: Iterable[str],
    kept: Iterable[str],
    specified: ReadingPlan,
) -> list[str]:
    """Return a note for each array whose channels are not last, unless the user specified it."""
    notes = [
        f"{name!r} is ({', '.join(plans[name].axes)}): channels become the last axis "
        "(--channels-last keeps them in place)"
        for name in moved
        if not has_declared_axes(plans[name]) and not find_trained_plan(name, 0, specified).why
    ]
    for name in kept:
        evidence = _BY_SIZE if has_guessed_axes(plans[name]) else ""
        notes.append(
            f"{name!r} is ({', '.join(plans[name].axes)}){evidence}: built-in models get its "
            "channels last, readers and modules as stored; --channels-first moves them for all, "
            "and --axes names other axes"
        )
    return notes


def _with_names(known: FieldMetadata, plan: ArrayPlan, order: tuple[int, ...]) -> FieldMetadata:
    """Add the names that a sample's axes have after the permutation `order`."""
    known = known.copy()
    axes = of_samples(plan.axes)
    # A guess that moves nothing is not stored, so that later stages do not take it for a fact.
    if "axis_names" not in known and (not has_guessed_axes(plan) or "channel" in axes[:-1]):
        known["axis_names"] = tuple(axes[place] for place in order) or axes
    if order and len(known.get("grid", NO_GRID).axes) == len(order):
        known["grid"] = known["grid"].arranged(order)
    return known


def _trained_axes(name: str, plan: ArrayPlan, specified: ReadingPlan) -> Axes:
    """Return the axis names of a model's training samples; () if the user has named the axes."""
    return () if has_declared_axes(plan) else of_samples(find_trained_plan(name, 0, specified).axes)


def _transposed(source: Source, places: Mapping[str, tuple[int, ...]]) -> Source:
    orders = {name: (0, *(place + 1 for place in order)) for name, order in places.items()}

    def turn(name: str, array: NDArray[Any], start: int) -> NDArray[Any]:
        order = orders.get(name)
        return array if order is None else np.ascontiguousarray(array.transpose(order))

    changes = {name: {"order": order} for name, order in places.items()}
    return source.with_arrays(turn).with_slices(changes)
