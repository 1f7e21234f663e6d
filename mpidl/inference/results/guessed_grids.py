"""Guesses the axes of the outputs about which training has stored nothing.

These are the outputs of custom steps, targets without named axes, and the outputs of checkpoints
that lack `grids` or their `links`.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from mpidl.data.schema.axes import PAST
from mpidl.data.schema.field import Shape
from mpidl.data.schema.grid import (
    NO_GRID,
    NO_GRIDS,
    AxisLink,
    FieldGrid,
    fit_grid,
    without_scalar_times,
)
from mpidl.data.schema.grid_comparison import (
    BY_POSITION,
    is_unnamed,
    match_axes,
)
from mpidl.data.schema.plan import OPEN
from mpidl.data.sources.grids.target_axes import link_target_axes
from mpidl.errors import DataError
from mpidl.task import FieldSpec, Task


class GuessedGrids:
    """Infers the axes of outputs, mostly from their sizes. See `OutputGrids` for the arguments."""

    def __init__(
        self, task: Task, given: Mapping[str, FieldGrid], steps: int, *, has_labels: bool
    ) -> None:
        self._task = task
        self._given = given
        self._steps = steps
        self._trained = (task.spec.grids or NO_GRIDS).fields
        self._has_labels = has_labels

    def link_axes(self) -> tuple[AxisLink, ...]:
        """Return the links of a checkpoint that has not stored them."""
        spec = self._task.spec
        targets = [field.name for field in spec.target.fields]
        return link_target_axes(self._trained, [field.name for field in spec.features], targets)

    def has_sizes_of_field(self, shape: Shape) -> bool:
        """Return whether an array has the sizes of some named axes, whatever its axes mean."""
        return any(self.match_sizes(shape, "").names)

    def describe_unknown_target(self, label: FieldSpec) -> FieldGrid:
        """Return the grid of a target that had no names, or whose model has no grids."""
        spec = self._task.spec
        pasts = [f.name for f in spec.features if (f.reference or {}).get(PAST) == label.name]
        for name in (label.name, *pasts):
            given = self._given.get(name, NO_GRID)
            if given.shape == label.shape and self._describes_target(name):
                return without_scalar_times(self._with_shared_coordinates(given))
        is_described = self._describes_target(pasts[-1] if pasts else label.name)
        grid = self.match_sizes(label.shape, label.name if is_described else "")
        if len(grid.axes) == 1 and grid.restoration:
            raise DataError(
                f"{grid.names[0]!r} is in another order, but cannot be aligned: the target "
                f"{label.name!r} may have this axis too, without its coordinate",
                remedy=f"use the order of the training data, or add {BY_POSITION}",
            )
        picks = (spec.plan or OPEN).picks
        shared = {(pick.dimension, pick.text) for pick in picks if pick.field != label.name}
        apart = {pick.dimension for pick in picks if (pick.dimension, pick.text) not in shared}
        return grid.keeping(name for name in grid.coordinates if name not in apart)

    def _with_shared_coordinates(self, grid: FieldGrid) -> FieldGrid:
        """Add the coordinates that only another field has along the same dimensions."""
        coordinates = dict(grid.coordinates)
        for other in self._given.values():
            for axis, partner in match_axes(grid, other).items():
                if (found := other.along(partner)) and grid.axes[axis] == other.axes[partner]:
                    coordinates.setdefault(grid.names[axis], replace(found, axes=(axis,)))
        return FieldGrid(grid.axes, coordinates)

    def _describes_target(self, name: str) -> bool:
        """Return whether a field is in data with labels, or has names or coordinates of its own."""
        given = self._given.get(name, NO_GRID)
        return self._has_labels or bool(given.coordinates) or not is_unnamed(given)

    def match_sizes(self, shape: Shape, name: str) -> FieldGrid:
        """Return the axes of a field whose sizes an array has; the field `name` comes first."""
        for field in sorted(self._given, key=lambda field: field.removesuffix("_past") != name):
            grid = self._given[field]
            grid = grid.keeping(n for n, coordinate in grid.coordinates.items() if coordinate.axes)
            named = [axis for axis, dimension in enumerate(grid.names) if dimension]
            for axes in (range(len(grid.axes)), named, named[-2:], named[:2]):
                part = grid.arranged(axes)
                count = len(axes)
                if part.shape == shape or (count > 1 and part.shape == shape[:count]):
                    return fit_grid(part, shape)
                if count > 1 and part.shape == shape[-count:]:
                    return fit_grid(part, shape, start=len(shape) - count)
        return fit_grid(NO_GRID, shape)
