"""Decides which axes of a field are space, and which are channels.

Named axes decide by their names (`FieldAxes`). Without names, the last axis holds the channels,
except in a grayscale image; the other functions here state that rule for each of its uses.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from mpidl.data.schema.field import MAX_CHANNELS, Field, Shape, is_cut
from mpidl.data.schema.plan import AxisNames

PAST = "past_of"  # key in `Field.reference`: the label whose past values a feature holds
MAP_AXES = ("y", "x")
SPATIAL_AXES = (*MAP_AXES, "other")
MAX_COLUMNS = 512  # limit for per-column statistics of a 2-D field
MIN_MAP_WIDTH = 16  # at which a 2-D field counts as an image instead of a time series


@dataclass(frozen=True)
class FieldAxes:
    """How a model gets a field: the spatial axes first, then all others merged into channels.

    Attributes:
        shape: The stored shape of one sample.
        names: The meaning of each stored axis. If empty, samples stay as they are stored.
        permutation: The stored axes in the model's order, if their names alone do not give it.
    """

    shape: Shape
    names: AxisNames = ()
    permutation: tuple[int, ...] = ()

    @staticmethod
    def of_map(field: Field) -> FieldAxes:
        """Return the axes of a map that is not stored as (y, x) or (y, x, channels)."""
        names = field.axis_names or ()
        is_map = sorted(name for name in names if name in MAP_AXES) == ["x", "y"]
        is_usual = {*names[:2]} == {*MAP_AXES} and len(names) <= 3
        if is_map and not is_usual and "other" not in names:
            return FieldAxes(field.shape, names)
        return FieldAxes(field.shape)

    @property
    def order(self) -> tuple[int, ...]:
        """The stored axes in the model's order."""
        if self.permutation:
            return self.permutation
        names = self.names or ("x",) * len(self.shape)
        return tuple(sorted(range(len(names)), key=lambda axis: names[axis] not in SPATIAL_AXES))

    @property
    def spatial_axes(self) -> tuple[int, ...]:
        """The stored axes that are space, in the model's order; empty without names."""
        return tuple(axis for axis in self.order if self.names and self.names[axis] in SPATIAL_AXES)

    @property
    def space(self) -> Shape:
        return tuple(self.shape[axis] for axis in self.spatial_axes)

    @property
    def model_shape(self) -> Shape:
        """The shape of one sample after `to_model`."""
        if not self.names:
            return self.shape
        return (*self.space, math.prod(self.shape) // math.prod(self.space))

    @property
    def level_shape(self) -> Shape:
        """The stored shape with length 1 for all axes but those named "channel"."""
        pairs = zip(self.shape, self.names, strict=True)
        return tuple(size if name == "channel" else 1 for size, name in pairs)

    def per_channel(self, by_level: ArrayLike) -> tuple[float, ...]:
        """Repeat one value, or one for each level, for each of the model's channels."""
        if np.size(by_level) == 1:
            return tuple(np.ravel(by_level).tolist())
        merged = [1 if axis in self.spatial_axes else n for axis, n in enumerate(self.shape)]
        values = np.broadcast_to(np.reshape(by_level, self.level_shape), merged)
        return tuple(values.transpose(self.order).ravel().tolist())

    def aligned_with(self, other: FieldAxes) -> FieldAxes:
        """Return these axes with the spatial ones in the order of `other`, if it has the same."""
        own = list(self.spatial_axes)
        wanted = [other.names[axis] for axis in other.spatial_axes]
        if sorted(wanted) != sorted(self.names[axis] for axis in own):
            return self
        spatial = []
        for name in wanted:
            spatial.append(next(axis for axis in own if self.names[axis] == name))
            own.remove(spatial[-1])
        merged = [axis for axis in self.order if axis not in spatial]
        return replace(self, permutation=(*spatial, *merged))

    def to_model(self, samples: NDArray[Any]) -> NDArray[Any]:
        """Rearrange stored samples, which may be parts of the whole spatial extent."""
        if not self.names:
            return samples
        return np.ascontiguousarray(self.view_for_model(samples))

    def view_for_model(self, samples: NDArray[Any]) -> NDArray[Any]:
        """Rearrange like `to_model`, without a copy if strides can express the result."""
        if not self.names:
            return samples
        moved = samples.transpose(0, *(axis + 1 for axis in self.order))
        return moved.reshape(*moved.shape[: 1 + len(self.space)], self.model_shape[-1])

    def from_model(self, samples: NDArray[Any]) -> NDArray[Any]:
        """Undo `to_model`."""
        if not self.names:
            return samples
        moved = samples.reshape(len(samples), *(self.shape[axis] for axis in self.order))
        return np.ascontiguousarray(moved.transpose(0, *(np.argsort(self.order) + 1)))


def find_level_axes(field: Field) -> list[int]:
    """Return the axes for `Field.by_level`; none if the statistics by the last axis suffice."""
    names = field.axis_names or ()
    choices: list[tuple[str, ...]] = [("channel",)]
    if {*MAP_AXES} <= {*names}:  # built-in models of maps take "other" axes for channels too
        choices.insert(0, ("channel", "other"))
    for meanings in choices:
        axes = [axis for axis, name in enumerate(names) if name in meanings]
        if axes == [len(names) - 1] and channels_of(field.shape):
            return []
        if 1 < math.prod(field.shape[axis] for axis in axes) <= MAX_CHANNELS:
            return axes
    return []


def channel_shape(shape: Shape, layout: str) -> Shape:
    """Return `shape` with a channel axis, which is added to scalars and grayscale images."""
    if not shape or (len(shape) == 2 and layout == "image"):
        return (*shape, 1)
    return shape


def channels_of(shape: tuple[int, ...], *, named: bool = False) -> int:
    """Return for how many entries of the last axis a dataset stores statistics; 0 for none.

    A 2-D sample may be a grayscale image or a (time, channels) series. It therefore gets both
    overall and per-column statistics, unless it is very wide.

    Args:
        named: Whether the channels are the named columns of a table, whose number is not limited.
    """
    most = MAX_COLUMNS if len(shape) == 2 else MAX_CHANNELS
    return shape[-1] if 0 < len(shape) <= 16 and (named or shape[-1] <= most) else 0


def is_plane(field: Field) -> bool:
    """Return whether a dataset imputes one value for a 2-D field, instead of one per column."""
    return len(field.shape) == 2 and field.shape[1] >= MIN_MAP_WIDTH and not is_cut(field)


def may_have_channels_first(field: Field) -> bool:
    """Return whether a field has two unnamed axes, of which the first is much the shorter."""
    if len(field.shape) != 2 or field.axis_names or field.ragged or is_cut(field):
        return False
    return field.shape[1] >= max(8 * field.shape[0], 32)
