"""Finds the numbers and vectors beside a field, which a model gets as constant channels."""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np
from msgspec.structs import replace

from mpidl.data.schema.axes import MAP_AXES, channel_shape
from mpidl.data.schema.field import Field, is_cut
from mpidl.task.spec import FieldSpec, Shape

MAX_CONSTANTS = 256  # values of one input, each of which takes the memory of a whole grid


def is_uniform(field: Field) -> bool:
    """Return whether a sample, or each of its time steps, is a number or a short vector."""
    names = field.axis_names or ()
    if field.ragged or field.classes or not {*MAP_AXES}.isdisjoint(names):
        return False
    has_steps = is_cut(field) or names[:1] == ("time",)
    return len(field.shape) - has_steps <= 1 and math.prod(field.shape) <= MAX_CONSTANTS


def find_constants(features: Mapping[str, Field]) -> list[str]:
    """Return the inputs that may be constant channels: the uniform ones, if others are not."""
    uniform = [name for name, field in features.items() if is_uniform(field)]
    if len(uniform) == len(features):  # a window of vectors is a field for a number without time
        return [name for name in uniform if lacks_time(features[name])]
    return uniform


def lacks_time(field: Field) -> bool:
    """Return whether a field is neither a window nor has a named time axis."""
    return not (is_cut(field) or "time" in (field.axis_names or ()))


def find_common_space(
    gridded: Mapping[str, Field], constants: Mapping[str, Field], layout: str
) -> Shape:
    """Return the grid over which `constants` are repeated; () if they must not be.

    Args:
        gridded: The other inputs, with the shapes that the model gets.
    """
    spaces = {channel_shape(field.shape, layout)[:-1] for field in gridded.values()}
    if len(spaces) != 1 or not constants:
        return ()
    space = spaces.pop()
    for field in constants.values():
        is_joinable = channel_shape(field.shape, layout)[:-1] == space
        may_be_field = field.shape == space and field.axis_names != ("channel",)
        if is_joinable or may_be_field:
            return ()
    return space


def repeat_over(spec: FieldSpec, space: Shape) -> FieldSpec:
    """Return the spec of an input whose values are constant channels on a grid."""
    channels = math.prod(spec.shape)
    mean, std = (tuple(np.resize(values, channels).tolist()) for values in (spec.mean, spec.std))
    return replace(spec, mean=mean, std=std, repeated_over=tuple(map(int, space)))
