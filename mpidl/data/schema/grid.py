"""Describes the grid of a field: its dimensions and coordinates, as in chapter 5 of CF.

A grid describes the last axes of a sample, so that a sliding window has the grid of one time step.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import Annotated, Any, Literal

import msgspec
import numpy as np
from msgspec import Meta
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.data.schema.plan import Axis
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sequences import IntSequence, PackedArray

MAX_COORDINATE = 1 << 24  # values; a larger coordinate is neither stored nor aligned
# The names that mean space even in a field without a channel axis
DIRECTIONS = re.compile(r"n?[zrsk]|z[cfq]|radius|rho|theta|phi|xi|eta|zeta|position|distance")
STAGGERED = re.compile(
    r"([xyzr]|lon|lat|theta|phi|[ijk](?=_|$))"
    r"(_?([cefghlmnpqstuvw]|p1|(face|edge|node|cell|center|centre)s?|stag(gered)?|half|mid))?"
)
AxisNumber = Annotated[int, Meta(ge=0, le=32)]
Picks = tuple[tuple[AxisNumber, IntSequence], ...]


class GridCoordinate(msgspec.Struct, frozen=True, omit_defaults=True):
    """A coordinate variable of numbers or strings.

    Attributes:
        values: Flattened in C order.
        attributes: Its CF attributes.
        axes: The grid's axis for each of its dimensions; empty for a scalar.
    """

    values: PackedArray
    attributes: dict[str, str] = {}
    axes: tuple[AxisNumber, ...] = ()
    meaning: Axis = "other"


class GridAxis(msgspec.Struct, frozen=True, omit_defaults=True):
    """One dimension of a grid.

    Attributes:
        name: Its name in the file, or "".
        picked_as: Its name in predictions and metrics, if --sel or --isel has applied to it.
        file_order: If it has been aligned with a model, the positions that undo the alignment.
        may_be_indexed: Whether the field was stored as integers, which may be positions along it.
    """

    name: str
    size: Annotated[int, Meta(ge=0)]
    meaning: Axis = "other"
    picked_as: str = ""
    file_order: IntSequence | None = None
    may_be_indexed: bool = False

    @property
    def title(self) -> str:
        return self.picked_as or self.name

    @property
    def is_direction(self) -> bool:
        """Whether it runs through space, unlike an axis of levels, bands or stations."""
        name = self.name.lower()
        has_usual_name = bool(DIRECTIONS.fullmatch(name) or STAGGERED.fullmatch(name))
        return self.meaning in ("y", "x") or (self.meaning == "other" and has_usual_name)


class GridAlignment(msgspec.Struct, frozen=True, omit_defaults=True):
    """Rearranges the last axes of an array: transposes them, then reorders positions.

    Attributes:
        order: The permutation of the axes.
        picks: Some of the transposed axes, each with the old position for each new position.
    """

    order: tuple[AxisNumber, ...] = ()
    picks: Picks = ()

    def __post_init__(self) -> None:
        axes = range(len(self.order))
        if sorted(self.order) != list(axes):
            raise ValueError("an alignment must permute the axes")
        for axis, positions in self.picks:
            is_inside = positions.extent == (0, positions.length - 1)
            if axis not in axes or positions.length > MAX_COORDINATE or not is_inside:
                raise ValueError("an alignment must permute the positions")

    def __bool__(self) -> bool:
        """Return whether it changes anything."""
        return self.transposes or bool(self.picks)

    @property
    def transposes(self) -> bool:
        return list(self.order) != sorted(self.order)

    def permute(self, by_axis: Sequence[Any]) -> tuple[Any, ...]:
        """Return a shape, or other values with one for each axis, in the new order."""
        leading = len(by_axis) - len(self.order)
        return (*by_axis[:leading], *(by_axis[leading + axis] for axis in self.order))

    def apply(self, array: NDArray[Any]) -> NDArray[Any]:
        """Return the aligned array. An axis of length 1, which broadcasts, is only transposed."""
        if not self:
            return array
        array = array.transpose(self.permute(range(array.ndim)))
        for axis, positions in self.picks:
            if array.shape[axis - len(self.order)] > 1:
                array = array.take(positions.values, axis - len(self.order))
        return np.ascontiguousarray(array)

    def without(self, axis: int | None) -> GridAlignment:
        """Return the alignment of arrays that lack one of the aligned axes: the sample axis."""
        if axis is None or not self:
            return self
        removed = self.order[axis]
        order = tuple(old - (old > removed) for old in self.order if old != removed)
        return GridAlignment(order, tuple((n - (n > axis), picked) for n, picked in self.picks))


class FieldGrid(msgspec.Struct, frozen=True, omit_defaults=True):
    """The dimensions of an array, and its coordinates by name."""

    axes: tuple[GridAxis, ...] = ()
    coordinates: dict[str, GridCoordinate] = {}

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(axis.name for axis in self.axes)

    @property
    def shape(self) -> tuple[int, ...]:
        return tuple(axis.size for axis in self.axes)

    def along(self, axis: int) -> GridCoordinate | None:
        """Return the coordinate that has the name of an axis."""
        coordinate = self.coordinates.get(self.axes[axis].name)
        return coordinate if coordinate and coordinate.axes == (axis,) else None

    def array(self, name: str) -> NDArray[Any]:
        """Return a coordinate with all axes of the grid, of length 1 if it lacks them."""
        coordinate = self.coordinates[name]
        values = coordinate.values.values.reshape([self.shape[n] for n in coordinate.axes])
        shape = [size if n in coordinate.axes else 1 for n, size in enumerate(self.shape)]
        return values.transpose(np.argsort(coordinate.axes)).reshape(shape)

    def keeping(self, names: Iterable[str]) -> FieldGrid:
        """Return the grid with only these coordinates."""
        return FieldGrid(self.axes, {name: self.coordinates[name] for name in names})

    def with_axis(self, number: int, axis: GridAxis) -> FieldGrid:
        return replace(self, axes=(*self.axes[:number], axis, *self.axes[number + 1 :]))

    def arranged(self, order: Sequence[int | GridAxis]) -> FieldGrid:
        """Return a grid of some of these axes and of new ones, with the coordinates that remain."""
        coordinates = {
            name: replace(coordinate, axes=tuple(map(order.index, coordinate.axes)))
            for name, coordinate in self.coordinates.items()
            if all(axis in order for axis in coordinate.axes)
        }
        axes = (axis if isinstance(axis, GridAxis) else self.axes[axis] for axis in order)
        return FieldGrid(tuple(axes), coordinates)

    def without(self, axis: int | None) -> FieldGrid:
        return self.arranged([other for other in range(len(self.axes)) if other != axis])

    def resized(self, shape: Sequence[int]) -> FieldGrid:
        """Return the first axes with these lengths; an axis that changes loses its coordinates."""
        order: list[int | GridAxis] = []
        for number, (axis, size) in enumerate(zip(self.axes, shape, strict=False)):
            order.append(number if axis.size == size else GridAxis(axis.name, size, axis.meaning))
        return self.arranged(order)

    def take(self, axis: int, positions: Indices, *, drops_axis: bool = False) -> FieldGrid:
        """Select positions along an axis. The coordinate of a dropped axis becomes a scalar."""
        coordinates = dict(self.coordinates)
        for name, coordinate in self.coordinates.items():
            if axis in coordinate.axes:
                values = PackedArray.shared(self.array(name).take(positions, axis).ravel())
                axes = sorted(n for n in coordinate.axes if n != axis or not drops_axis)
                coordinates[name] = replace(coordinate, values=values, axes=tuple(axes))
        grid = FieldGrid(self.axes, coordinates)
        if drops_axis:
            return grid.without(axis)
        return grid.with_axis(axis, replace(self.axes[axis], size=len(positions)))

    def aligned(self, alignment: GridAlignment) -> FieldGrid:
        """Return the grid of the aligned array, which remembers its `file_order`."""
        grid = self.arranged(alignment.permute(range(len(self.axes))))
        for axis, positions in alignment.picks:
            grid = grid.take(axis, positions.values)
            inverse = IntSequence.of(np.argsort(positions.values))
            grid = grid.with_axis(axis, replace(grid.axes[axis], file_order=inverse))
        return grid

    @property
    def restoration(self) -> GridAlignment:
        """The alignment that brings the positions back into the order of the file."""
        picks = [(n, axis.file_order) for n, axis in enumerate(self.axes) if axis.file_order]
        return GridAlignment(tuple(range(len(self.axes))), tuple(picks))


NO_GRID = FieldGrid()
_StoredCoordinate = tuple[Annotated[int, Meta(ge=0)], tuple[AxisNumber, ...]]


class AxisLink(msgspec.Struct, frozen=True):
    """Relates an axis of a model's target to an axis of one of its inputs.

    Attributes:
        match: What the axes share: their "name" or meaning; or under different names the "values"
            of their coordinates, which may be only a "numbering" from 0 or 1.
        is_same: Whether the target had the input's positions, so that outputs follow a new input.
            If not, the trained coordinate is valid only for the trained region of the input.
    """

    target: str
    target_axis: AxisNumber
    feature: str
    feature_axis: AxisNumber
    match: Literal["name", "values", "numbering"]
    is_same: bool


class StoredGrids(msgspec.Struct, frozen=True, dict=True, omit_defaults=True):
    """The grids of a dataset or a model. A coordinate that fields share is stored once.

    Attributes:
        layouts: By field, its axes, and the index in `coordinates` and the axes of each coordinate.
        step: The usual time between the steps of a window; 0 if it is unknown.
        is_dated: Whether `step` is in seconds.
        links: For a model, the input axes that its targets follow. None if they are not stored.
        aligned_axes: For a model, its value of `data.aligned_axes`.
        by_position: For a model, its value of `data.by_position`. New data may then have another
            order that cannot be aligned.
        has_one_region: Whether a model has weights for each point, so that it fits no other region.
    """

    coordinates: tuple[GridCoordinate, ...] = ()
    layouts: dict[str, tuple[tuple[GridAxis, ...], dict[str, _StoredCoordinate]]] = {}
    step: float = 0.0
    is_dated: bool = False
    links: tuple[AxisLink, ...] | None = None
    aligned_axes: tuple[str, ...] | None = None
    by_position: bool = False
    has_one_region: bool = False

    def __post_init__(self) -> None:
        for link in self.links or ():
            for field, number in (link.target, link.target_axis), (link.feature, link.feature_axis):
                if field not in self.layouts or number >= len(self.layouts[field][0]):
                    raise ValueError(f"a link names the axis {number}, which {field!r} lacks")
        for axes, coordinates in self.layouts.values():
            for name, (index, along) in coordinates.items():
                sizes = [axis.size for number, axis in enumerate(axes) if number in along]
                if index >= len(self.coordinates) or len(sizes) != len(along):
                    raise ValueError(f"the coordinate {name!r} lacks its values or axes")
                if not math.prod(sizes) == self.coordinates[index].values.length <= MAX_COORDINATE:
                    raise ValueError(f"the coordinate {name!r} must have the size of its axes")

    @cached_property
    def fields(self) -> dict[str, FieldGrid]:
        grids = {}
        for field, (axes, stored) in self.layouts.items():
            coordinates = {
                name: replace(self.coordinates[index], axes=along)
                for name, (index, along) in stored.items()
            }
            grids[field] = FieldGrid(axes, coordinates)
        return grids

    def with_fields(self, fields: Mapping[str, FieldGrid]) -> StoredGrids:
        """Return these grids with the same time step and settings, but without `links`."""
        distinct: list[GridCoordinate] = []
        layouts = {}
        for field, grid in fields.items():
            stored = {}
            for name, coordinate in grid.coordinates.items():
                if coordinate.values.length > MAX_COORDINATE:
                    continue
                shared = replace(coordinate, axes=())
                if shared not in distinct:
                    distinct.append(shared)
                stored[name] = distinct.index(shared), coordinate.axes
            layouts[field] = grid.axes, stored
        return replace(self, coordinates=tuple(distinct), layouts=layouts, links=None)

    def excerpt(self, names: Iterable[str], max_values: int = MAX_COORDINATE) -> StoredGrids:
        """Return the grids of some fields, without larger coordinates and without `file_order`."""
        fields = {}
        for name in filter(self.fields.__contains__, names):
            grid = self.fields[name]
            small = {n: c for n, c in grid.coordinates.items() if c.values.length <= max_values}
            fields[name] = FieldGrid(tuple(replace(a, file_order=None) for a in grid.axes), small)
        return self.with_fields(fields)


NO_GRIDS = StoredGrids()


def is_longitude(name: str, coordinate: GridCoordinate) -> bool:
    """Return whether a coordinate repeats after 360 degrees."""
    return coordinate.meaning == "x" and is_in_degrees(
        coordinate, has_usual_name="lon" in name.lower()
    )


def is_in_degrees(coordinate: GridCoordinate, *, has_usual_name: bool) -> bool:
    """Return whether a coordinate is an angle: by its units, or without units by its name."""
    units = coordinate.attributes.get("units", "").lower()
    is_angle = units.startswith("degree") or (has_usual_name and not units)
    return is_angle and "S" not in coordinate.values.dtype


def without_scalar_times(grid: FieldGrid) -> FieldGrid:
    return grid.keeping(n for n, c in grid.coordinates.items() if c.axes or c.meaning != "time")


def fit_grid(grid: FieldGrid, shape: Sequence[int], start: int = 0) -> FieldGrid:
    """Return a grid of this shape, with the axes of `grid` from `start` on as far as they fit."""
    order: list[int | GridAxis] = [GridAxis("", size) for size in shape]
    for axis, size in enumerate(grid.shape[: len(shape) - start]):
        if size != shape[start + axis]:
            break
        order[start + axis] = axis
    return without_scalar_times(grid.arranged(order))
