"""Names the axes of each array of a source, so that `channels` can put them in order.

The names come from the file, the user's options or a trained model. Without any of these,
`guess_axes` infers them from the sizes, or raises an error that names the deciding options.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays, Field
from mpidl.data.schema.plan import OPEN, ArrayPlan, Axes, ReadingPlan, TrainingData
from mpidl.data.sources.axes import (
    BY_SIZES,
    SAID,
    arrangement,
    has_declared_axes,
    of_samples,
    read_axes,
    sample_axis,
    seems_first,
)
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import Channels, Source
from mpidl.errors import DataError

_TRAINED = "the shape of the training data"  # `ArrayPlan.why`, only for messages
IMAGE_CHANNELS = (1, 3, 4)  # channels of gray and color images
_IMAGE: Axes = ("y", "x", "channel")
_TURNED: Axes = ("channel", "y", "x")
_OTHER: Axes = ("other",) * 31


def with_trained_axes(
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
        planned = specified.array(name).axes or find_trained_plan(name, array.ndim, specified).axes
        if len(shape) < 2 or planned or len(specified.axes) == array.ndim:
            continue
        named = of_samples((source.plan or OPEN).array(name).axes)
        arranged = tuple(shape[place] for place in arrangement(named))
        unused = has_features and name not in {*training.features, *training.labels, *source.labels}
        turned = (*shape[:-3], *shape[-2:], *shape[-3:-2])
        if named and training.has_shape(name, arranged):
            continue
        if unused or training.has_shape(name, shape):
            plans[name] = ArrayPlan(("sample", *_OTHER[: len(shape)]), why=_TRAINED)
        elif not named and len(shape) > 2 and training.has_shape(name, turned):
            plans[name] = ArrayPlan(("sample", *_OTHER[: len(shape) - 3], *_TURNED), why=_TRAINED)
    if not plans:
        return source
    return replace(source, plan=(source.plan or OPEN).with_words(ReadingPlan(arrays=plans)))


def find_axes(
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
            plan = structs.replace(without_moves(plan), why=SAID)
        elif _is_unrecognized_cube(plan, array) and has_declared_axes(specified.array(name)):
            trained = find_trained_plan(name, array.ndim, specified)
            plan = trained if sample_axis(trained.axes) == sample_axis(plan.axes) else plan
        elif not plan.axes:
            plan = read_axes(name, array.ndim, specified, where) or find_trained_plan(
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
                    plan = ArrayPlan(("sample", *_OTHER[: array.ndim - 1]), why=BY_SIZES)
        if array.ndim > 3 or not tabular:
            plans[name] = structs.replace(plan, role=source.fields[name].role)
    return plans


def _is_unrecognized_cube(plan: ArrayPlan, array: NDArray[Any]) -> bool:
    """Return whether neither the file's names nor the sizes would reveal a wrong axis order."""
    is_unknown = not has_declared_axes(plan) and set(of_samples(plan.axes)) == {"other"}
    return is_unknown and array.ndim > 2 and len(set(array.shape[1:])) == 1


def find_trained_plan(name: str, axes: int, specified: ReadingPlan) -> ArrayPlan:
    """Return the axis names that a trained model has stored for the array `name`, if any.

    If the model has stored them for a single array, they apply to an array of any name.

    Args:
        axes: The required number of axes; 0 accepts any number.
    """
    plan = specified.array(name)
    if not plan.axes and len(specified.arrays) == 1:
        (plan,) = specified.arrays.values()
    return plan if plan.why and (not axes or len(plan.axes) == axes) else ArrayPlan()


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
        return ArrayPlan((*before, *_IMAGE), why=BY_SIZES)
    if shape[-3] in IMAGE_CHANNELS and (labeled or len(shape) == 4 or array.dtype == np.uint8):
        return ArrayPlan((*before, *_TURNED), why=BY_SIZES)
    if labeled or shape[-3] in IMAGE_CHANNELS:
        raise DataError(
            f"{name!r} has samples of shape {shape}, which may be images with channels first or a "
            "sequence of maps; mpidl expects (height, width, channels)",
            file=where,
            column=name,
            remedy="add --channels-first to transpose them, or --channels-last if they are "
            f"(height, width, channels) already; for steps in time --axes {name}=sample,time,y,x",
        )
    steps: Axes = ("time", "y", "x") if len(shape) == 3 else _OTHER[:3]
    return ArrayPlan((*before, *steps), why=BY_SIZES)


def may_lead_with_channels(field: Field, *, labeled: bool) -> bool:
    """Return whether `guess_axes` would move the channels of a field, or ask for their place."""
    empty = np.empty((0, *field.shape), field.dtype)
    try:
        return "channel" in guess_axes("", empty, None, "", labeled=labeled).axes[:-1]
    except DataError:
        return True


def without_moves(plan: ArrayPlan) -> ArrayPlan:
    """Return axis names under which no axis is moved."""
    stays = ("other" if axis == "channel" else axis for axis in plan.axes[:-1])
    return structs.replace(plan, axes=(*stays, plan.axes[-1]))
