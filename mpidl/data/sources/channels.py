"""Transposes samples to channels-last order, as in (height, width, channels)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays, Field, FieldMetadata
from mpidl.data.schema.grid import NO_GRID
from mpidl.data.schema.plan import OPEN, UNTRAINED, ArrayPlan, Axes, ReadingPlan, TrainingData
from mpidl.data.sources.axes import (
    SAID,
    arrangement,
    of_samples,
    read_axes,
    sample_axis,
    seems_first,
)
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import Channels, Source
from mpidl.errors import DataError

SIZES = "their sizes"
TRAINED = "the shape of the training data"
_BY_SIZE = ", judging by its sizes"
_FEW = (1, 3, 4)  # channels of gray and color images
_IMAGE: Axes = ("y", "x", "channel")
_TURNED: Axes = ("channel", "y", "x")
_OTHER: Axes = ("other",) * 31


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
        source = _with_trained_axes(source, first, specified, training)
    plans = _find_axes(source, first, channels, where, specified, in_place=in_place)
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
    kept = {n: _unmoved(plans[n]) for n in moved if keeps_order and plans[n].why != SAID}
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
        if array.why == SIZES and name not in {*moved, *kept} and not training.features
        if first[name].shape[-1] not in _FEW and metadata[name].get("slice")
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
    return [
        f"{name!r} is ({', '.join(plans[name].axes)}): channels become the last axis "
        "(--channels-last keeps them in place)"
        for name in moved
        if plans[name].why != SAID and not _trained_plan(name, 0, specified).why
    ] + [
        f"{name!r} is ({', '.join(plans[name].axes)}){_BY_SIZE * (plans[name].why == SIZES)}: "
        "built-in models get its channels last, readers and modules as stored; --channels-first "
        "moves them for all, and --axes names other axes"
        for name in kept
    ]


def _unmoved(plan: ArrayPlan) -> ArrayPlan:
    """Return axis names under which no axis is moved."""
    stays = ("other" if axis == "channel" else axis for axis in plan.axes[:-1])
    return structs.replace(plan, axes=(*stays, plan.axes[-1]))


def _with_names(known: FieldMetadata, plan: ArrayPlan, order: tuple[int, ...]) -> FieldMetadata:
    """Add the names that a sample's axes have after the permutation `order`."""
    known = known.copy()
    axes = of_samples(plan.axes)
    # A guess that moves nothing is not stored, so that later stages do not take it for a fact.
    if "axis_names" not in known and (plan.why != SIZES or "channel" in axes[:-1]):
        known["axis_names"] = tuple(axes[place] for place in order) or axes
    if order and len(known.get("grid", NO_GRID).axes) == len(order):
        known["grid"] = known["grid"].arranged(order)
    return known


def _with_trained_axes(
    source: Source, first: Arrays, specified: ReadingPlan, training: TrainingData
) -> Source:
    """Name the unnamed axes of each array such that its samples fit a trained model's input.

    Arrays that the model does not use keep their axis order, so an ambiguous order in them causes
    no error.
    """
    has_features = training.features.keys() <= first.keys()
    plans = {}
    for name, array in first.items():
        shape = array.shape[1:]
        planned = specified.array(name).axes or _trained_plan(name, array.ndim, specified).axes
        if len(shape) < 2 or planned or len(specified.axes) == array.ndim:
            continue
        named = of_samples((source.plan or OPEN).array(name).axes)
        arranged = tuple(shape[place] for place in arrangement(named))
        unused = has_features and name not in {*training.features, *training.labels, *source.labels}
        turned = (*shape[:-3], *shape[-2:], *shape[-3:-2])
        if named and training.has_shape(name, arranged):
            continue
        if unused or training.has_shape(name, shape):
            plans[name] = ArrayPlan(("sample", *_OTHER[: len(shape)]), why=TRAINED)
        elif not named and len(shape) > 2 and training.has_shape(name, turned):
            plans[name] = ArrayPlan(("sample", *_OTHER[: len(shape) - 3], *_TURNED), why=TRAINED)
    if not plans:
        return source
    return replace(source, plan=(source.plan or OPEN).with_words(ReadingPlan(arrays=plans)))


def _find_axes(
    source: Source,
    first: Arrays,
    channels: Channels | None,
    where: str,
    specified: ReadingPlan,
    *,
    in_place: bool,
) -> dict[str, ArrayPlan]:
    """Return the axis names of each array. For a table, only columns of images are included."""
    known = source.plan or OPEN
    tabular = any(field.columns for field in source.fields.values())
    plans = {}
    for name, array in first.items():
        plan = known.array(name)
        if plan.axes and channels == "last":
            plan = structs.replace(_unmoved(plan), why=SAID)
        elif _is_unrecognized_cube(plan, array) and specified.array(name).why == SAID:
            trained = _trained_plan(name, array.ndim, specified)
            plan = trained if sample_axis(trained.axes) == sample_axis(plan.axes) else plan
        elif not plan.axes:
            plan = read_axes(name, array.ndim, specified, where) or _trained_plan(
                name, array.ndim, specified
            )
            if plan.axes and sample_axis(plan.axes) != 0:
                raise DataError(
                    f"samples of {name!r} must be along its first axis in this format, but the "
                    f"axes are {', '.join(plan.axes)}",
                    file=where,
                    column=name,
                    option="--axes",
                    remedy=or_opener(
                        "save the array as .npy, .npz or .h5, which allow any sample axis",
                        "transpose the array",
                    ),
                )
            if not plan.axes:
                labeled = bool(source.labels)
                try:
                    plan = guess_axes(name, array, channels, where, labeled=labeled)
                except DataError:
                    if not in_place:
                        raise
                    plan = ArrayPlan(("sample", *_OTHER[: array.ndim - 1]), why=SIZES)
        if array.ndim > 3 or not tabular:
            plans[name] = structs.replace(plan, role=source.fields[name].role)
    return plans


def _is_unrecognized_cube(plan: ArrayPlan, array: NDArray[Any]) -> bool:
    """Return whether neither the file's names nor the sizes would reveal a wrong axis order."""
    is_unknown = plan.why != SAID and set(of_samples(plan.axes)) == {"other"}
    return is_unknown and array.ndim > 2 and len(set(array.shape[1:])) == 1


def _trained_plan(name: str, axes: int, specified: ReadingPlan) -> ArrayPlan:
    """Return the axis names that a trained model has stored for the array `name`, if any.

    If the model has stored them for a single array, they apply to an array of any name.

    Args:
        axes: The required number of axes; 0 accepts any number.
    """
    plan = specified.array(name)
    if not plan.axes and len(specified.arrays) == 1:
        (plan,) = specified.arrays.values()
    return plan if plan.why and (not axes or len(plan.axes) == axes) else ArrayPlan()


def _trained_axes(name: str, plan: ArrayPlan, specified: ReadingPlan) -> Axes:
    """Return the axis names of a model's training samples; () if the user has named the axes."""
    return () if plan.why == SAID else of_samples(_trained_plan(name, 0, specified).axes)


def guess_axes(
    name: str, array: NDArray[Any], channels: Channels | None, where: str, *, labeled: bool
) -> ArrayPlan:
    """Guess unnamed axes from the array's shape; raise a `DataError` if it is ambiguous."""
    shape = array.shape[1:]
    before: Axes = ("sample",) if len(shape) == 3 else ("sample", "other")
    if len(shape) < 3 or len(shape) > 4:
        return ArrayPlan(("sample", *_OTHER[: len(shape)]), why="their order")
    if channels is not None:
        return ArrayPlan((*before, *(_TURNED if channels == "first" else _IMAGE)), why=SAID)
    if not seems_first(shape[-3:]):
        return ArrayPlan((*before, *_IMAGE), why=SIZES)
    if shape[-3] in _FEW and (labeled or len(shape) == 4 or array.dtype == np.uint8):
        return ArrayPlan((*before, *_TURNED), why=SIZES)
    if labeled or shape[-3] in _FEW:
        raise DataError(
            f"{name!r} has samples of shape {shape}, which may be images with channels first or a "
            "sequence of maps; mpidl expects (height, width, channels)",
            file=where,
            column=name,
            remedy="add --channels-first to transpose them, or --channels-last if they are "
            f"(height, width, channels) already; for steps in time --axes {name}=sample,time,y,x",
        )
    steps: Axes = ("time", "y", "x") if len(shape) == 3 else _OTHER[:3]
    return ArrayPlan((*before, *steps), why=SIZES)


def may_lead_with_channels(field: Field, *, labeled: bool) -> bool:
    """Return whether `guess_axes` would move the channels of a field, or ask for their place."""
    empty = np.empty((0, *field.shape), field.dtype)
    try:
        return "channel" in guess_axes("", empty, None, "", labeled=labeled).axes[:-1]
    except DataError:
        return True


def _transposed(source: Source, places: Mapping[str, tuple[int, ...]]) -> Source:
    orders = {name: (0, *(place + 1 for place in order)) for name, order in places.items()}

    def turn(name: str, array: NDArray[Any], start: int) -> NDArray[Any]:
        order = orders.get(name)
        return array if order is None else np.ascontiguousarray(array.transpose(order))

    changes = {name: {"order": order} for name, order in places.items()}
    return source.with_arrays(turn).with_slices(changes)
