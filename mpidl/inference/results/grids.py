"""Finds the grid of each output of a prediction, and gives outputs the order of the input file.

An output has the axes of its target. An axis that the target shared with an input during training,
such as the latitude, comes from the new input. The others, such as its levels, stay as trained.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from msgspec.structs import replace

from mpidl.data.schema.axes import PAST
from mpidl.data.schema.field import Shape
from mpidl.data.schema.grid import NO_GRID, NO_GRIDS, FieldGrid, GridAxis, GridCoordinate
from mpidl.data.schema.grid_comparison import (
    BY_POSITION,
    are_same_values,
    compare_grids,
    is_unnamed,
    match_axes,
)
from mpidl.data.schema.plan import OPEN
from mpidl.data.sources.layout.dates import decode_times
from mpidl.errors import DataError
from mpidl.task import FieldSpec, Task
from mpidl.task.rollout import Rollout

STEP = "step"
CELL_TOLERANCE = 0.1  # the fraction of a cell by which a file may have rounded its coordinate
_Origin = tuple[FieldGrid, int]  # an axis of a grid


class OutputGrids:
    """The grids of a task's outputs for some data.

    Args:
        given: The grids of the data's fields, after they have been aligned with the model.
        steps: The number of forecast steps in the arrays value_NAME; 0 if they have no such axis.
    """

    def __init__(self, task: Task, given: Mapping[str, FieldGrid], steps: int = 0) -> None:
        self._task = task
        self._given = given
        self._steps = steps
        self._trained = (task.spec.grids or NO_GRIDS).fields
        self._described: dict[tuple[str, Shape], FieldGrid] = {}
        self.is_reordered = any(grid.restoration for grid in given.values())
        # Labels come first. A file that is not scored has its target only as a further array.
        self.has_labels = any([*given][:1] == [label.name] for label in task.spec.target.fields)

    def restore(self, columns: dict[str, Any]) -> dict[str, Any]:
        """Return a batch of outputs with their positions in the order of the input file."""
        if not self.is_reordered:
            return columns
        restored = dict(columns)
        for name, array in columns.items():
            if isinstance(array, np.ndarray):
                restored[name] = self._find(name, array.shape[1:]).restoration.apply(array)
        return restored

    def describe(self, output: str, shape: Shape) -> FieldGrid:
        """Return the grid of a restored output; the axes that are unknown have no name."""
        grid = self._find(output, shape)
        return grid.aligned(grid.restoration)

    def without_new_names(self, output: str, grid: FieldGrid) -> FieldGrid:
        """Give axes the names of 0.8.0, which has numbered some. Their coordinates remain."""
        if self._steps or isinstance(self._task, Rollout):
            return grid
        selected = {axis.picked_as for each in self._given.values() for axis in each.axes}
        guessed = self._guess(grid.shape, output.removeprefix("value_"))
        if self._keeps_guess(output, grid, guessed):
            return guessed
        for number, axis in enumerate(guessed.axes):
            is_selected = axis.picked_as and (guessed.along(number) or not grid.along(number))
            if not axis.name or (axis.name in selected and not is_selected):
                grid = grid.with_axis(number, GridAxis("", axis.size))
        return grid

    def _keeps_guess(self, output: str, grid: FieldGrid, guessed: FieldGrid) -> bool:
        """Return whether nothing contradicts the axes that 0.8.0 has inferred from their sizes."""
        spec = self._task.spec
        if guessed.restoration or any(axis.meaning == "channel" for axis in guessed.axes):
            return False
        if spec.task == "classification":  # a class may name a node or a time
            return output in ("probability", "raw")
        if spec.task != "regression" or not all(grid.names) or grid.coordinates:
            return False
        if {*grid.names} & {*guessed.names} or not guessed.coordinates:
            return False
        return not any(
            label.name in self._given or self._trained.get(label.name, NO_GRID).coordinates
            for label in spec.target.fields
        )

    def has_sizes_of_field(self, shape: Shape) -> bool:
        """Return whether an array has the sizes of some named axes, whatever its axes mean."""
        return any(self._guess(shape, "").names)

    def _find(self, output: str, shape: Shape) -> FieldGrid:
        if (output, shape) not in self._described:
            if self._steps and output.startswith("value_"):
                grid = self._find_for_step(output, shape[1:])
                grid = grid.arranged([GridAxis(STEP, self._steps), *range(len(grid.axes))])
            else:
                grid = self._find_for_step(output, shape)
            self._described[output, shape] = grid
        return self._described[output, shape]

    def _find_for_step(self, output: str, shape: Shape) -> FieldGrid:
        task = self._task
        kind, _, name = output.partition("_")
        if kind in ("embedding", "top") or not shape:
            return _fit(NO_GRID, shape)
        if isinstance(task, Rollout):
            name = name or task.locate_variables()[0].field.name
            return _fit(self._describe_frames(task, name, is_raw=kind == "raw"), shape)
        labels = task.spec.target.fields
        if not labels:  # a custom step does not declare its outputs
            return self._guess(shape, output.removeprefix("value_"))
        label = next((label for label in labels if label.name == name), labels[0])
        grid = self._describe_target(label)
        is_joined = output == "value" and len(labels) > 1
        if kind == "raw" or is_joined:  # these are arranged as the model returns them
            grid = grid.arranged(label.order)
        if task.spec.task == "segmentation":
            rank = len(shape) - (kind in ("raw", "probability"))  # without the classes
            if len(grid.axes) > rank:  # a mask with one channel
                grid = grid.arranged([n for n, size in enumerate(grid.shape) if size > 1])
        if is_joined:
            grid = grid.keeping(n for n, coordinate in grid.coordinates.items() if coordinate.axes)
        return _fit(grid, shape)

    def _describe_frames(self, task: Rollout, name: str, *, is_raw: bool) -> FieldGrid:
        """Return the grid of the predicted frames of a variable, with time as the first axis."""
        grid = self._given.get(name, NO_GRID)
        if not grid.axes or name not in task.time_axes:
            return NO_GRID
        time, *others = task.order_of(name)
        shape = next(field.shape for field in task.spec.features if field.name == name)
        grid = _fit(grid, shape, start=len(shape) - len(grid.axes))
        if not grid.names[time]:
            grid = grid.with_axis(time, GridAxis(STEP, shape[time]))
        grid = grid.take(time, np.arange(task.options.history, shape[time]))
        return grid.arranged([time, *(others if is_raw else sorted(others))])

    def _describe_target(self, label: FieldSpec) -> FieldGrid:
        trained = self._trained.get(label.name, NO_GRID)
        if len(trained.axes) != len(label.shape) or (
            is_unnamed(trained) and not trained.coordinates
        ):
            return self._describe_unknown_target(label)
        origins = [self._find_axis(label, axis) for axis in range(len(label.shape))]
        coordinates = self._find_scalars(label)
        for grid, _ in origins:
            order = [n if other is grid else GridAxis("", 0) for other, n in origins]
            coordinates |= {n: c for n, c in grid.arranged(order).coordinates.items() if c.axes}
        axes = tuple(grid.axes[axis] for grid, axis in origins)
        return FieldGrid(axes, coordinates).resized(label.shape)

    def _list_features(self) -> list[tuple[FieldGrid, FieldGrid]]:
        """Return the trained and the given grid of each input."""
        names = [field.name for field in self._task.spec.features if field.name in self._trained]
        return [(self._trained[name], self._given.get(name, NO_GRID)) for name in names]

    def _find_axis(self, label: FieldSpec, axis: int) -> _Origin:
        """Return the axis that has the true coordinates of one axis of a target."""
        target = self._trained[label.name]
        is_level = target.axes[axis].meaning == "channel"
        labels = self._given.get(label.name, NO_GRID)
        has_target = labels.shape == label.shape and bool(labels.names[axis])
        is_same_region = True
        for trained, given in self._list_features():
            partner = _find_named_axis(target, axis, trained)
            is_guess = given.restoration and _is_counter(target.along(axis))
            if partner is None and not (has_target or is_guess):  # no guess moves values
                partner = _find_renamed_axis(target, axis, trained)
            if partner is None:
                continue
            if len(given.axes) != len(trained.axes):
                is_same_region = False
            elif _is_same_axis((target, axis), (trained, partner)) and given.names[partner]:
                has_own_name = target.names[axis] != trained.names[partner]
                has_own_values = has_target and labels.along(axis) and not given.along(partner)
                if has_own_values or (has_target and has_own_name and self.has_labels):
                    return labels, axis
                is_proven = target.along(axis) and trained.along(partner)
                may_vary = has_target and not is_proven  # between the training files
                if may_vary and not _is_same_axis((labels, axis), (given, partner)):
                    return labels, axis
                if is_proven or not (is_level and has_own_name):
                    return given, partner
            elif not _is_same_axis((given, partner), (trained, partner)):
                is_same_region = False
        if has_target and (not is_level or _is_same_axis((labels, axis), (target, axis))):
            return labels, axis
        if is_level or is_same_region:
            return target, axis
        return target.keeping(()), axis

    def _find_scalars(self, label: FieldSpec) -> dict[str, GridCoordinate]:
        """Return the level of a target, and the scalars that it has in common with an input."""
        scalars = {}
        for name, coordinate in self._trained[label.name].coordinates.items():
            if coordinate.axes or coordinate.meaning == "time":
                continue
            if coordinate.meaning == "channel":
                scalars[name] = coordinate
            for trained, given in self._list_features():
                new = given.coordinates.get(name)
                if trained.coordinates.get(name) == coordinate and new and not new.axes:
                    scalars[name] = new
        return scalars

    def _describe_unknown_target(self, label: FieldSpec) -> FieldGrid:
        """Return the grid of a target that had no names, or whose model is older than 0.9.0."""
        spec = self._task.spec
        pasts = [f.name for f in spec.features if (f.reference or {}).get(PAST) == label.name]
        for name in (label.name, *pasts):
            given = self._given.get(name, NO_GRID)
            if given.shape == label.shape and self._describes_target(name):
                return _without_times(self._with_shared_coordinates(given))
        is_described = self._describes_target(pasts[-1] if pasts else label.name)
        grid = self._guess(label.shape, label.name if is_described else "")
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
        return self.has_labels or bool(given.coordinates) or not is_unnamed(given)

    def _guess(self, shape: Shape, name: str) -> FieldGrid:
        """Return the axes of a field whose sizes an array has; the field `name` comes first."""
        for field in sorted(self._given, key=lambda field: field.removesuffix("_past") != name):
            grid = self._given[field]
            grid = grid.keeping(n for n, coordinate in grid.coordinates.items() if coordinate.axes)
            named = [axis for axis, dimension in enumerate(grid.names) if dimension]
            for axes in (range(len(grid.axes)), named, named[-2:], named[:2]):
                part = grid.arranged(axes)
                count = len(axes)
                if part.shape == shape or (count > 1 and part.shape == shape[:count]):
                    return _fit(part, shape)
                if count > 1 and part.shape == shape[-count:]:
                    return _fit(part, shape, start=len(shape) - count)
        return _fit(NO_GRID, shape)


def _is_counter(coordinate: GridCoordinate | None) -> bool:
    """Return whether a coordinate only numbers its positions, and so does not identify an axis."""
    values = coordinate.values.values if coordinate else np.empty(0)
    return any(np.array_equal(values, first + np.arange(len(values))) for first in (0, 1))


def _without_times(grid: FieldGrid) -> FieldGrid:
    return grid.keeping(n for n, c in grid.coordinates.items() if c.axes or c.meaning != "time")


def _find_named_axis(target: FieldGrid, axis: int, feature: FieldGrid) -> int | None:
    """Return the axis of an input that has the name or the meaning of a target's axis."""
    if target.names == feature.names and target.names[axis]:  # also if two axes share a name
        return axis
    return match_axes(target, feature).get(axis)


def _find_renamed_axis(target: FieldGrid, axis: int, feature: FieldGrid) -> int | None:
    """Return the only axis of an input that has a target's coordinate under another name."""
    if (wanted := target.along(axis)) is None:
        return None
    numbers = [
        number
        for number, name in enumerate(feature.names)
        if name not in target.names
        and (coordinate := feature.along(number))
        and are_same_values(coordinate.values.values, wanted.values.values)
    ]
    return numbers[0] if len(numbers) == 1 else None


def _are_same_times(first: GridCoordinate, second: GridCoordinate) -> bool:
    if first.attributes == second.attributes:
        return are_same_values(first.values.values, second.values.values)
    ours = decode_times(first)
    theirs = decode_times(second)
    return bool(ours and theirs and are_same_values(ours.values, theirs.values))


def _are_same_cells(first: GridCoordinate, second: GridCoordinate) -> bool:
    ours = first.values.values
    theirs = second.values.values
    if not (ours.dtype.kind == theirs.dtype.kind == "f" and len(ours) == len(theirs) > 1):
        return False
    return bool(np.abs(ours - theirs).max() < CELL_TOLERANCE * np.abs(np.diff(ours)).min())


def _is_same_axis(first: _Origin, second: _Origin) -> bool:
    """Return whether two axes have one length, and the same coordinate or auxiliary ones."""
    ours, theirs = (
        grid.keeping(name for name, each in grid.coordinates.items() if axis in each.axes)
        for grid, axis in (first, second)
    )
    own = ours.along(first[1])
    other = theirs.along(second[1])
    if own and other:
        if own.meaning == "time":  # `compare_grids` lets times differ
            return _are_same_times(own, other)
        if _are_same_cells(own, other):
            return True
        ours = ours.keeping([ours.names[first[1]]])  # each file may have its own land mask
    result = compare_grids(ours, theirs, aligns=False, transposes=False)
    return ours.shape[first[1]] == theirs.shape[second[1]] and not result.different


def _fit(grid: FieldGrid, shape: Sequence[int], start: int = 0) -> FieldGrid:
    """Return a grid of this shape, with the axes of `grid` from `start` on as far as they fit."""
    order: list[int | GridAxis] = [GridAxis("", size) for size in shape]
    for axis, size in enumerate(grid.shape[: len(shape) - start]):
        if size != shape[start + axis]:
            break
        order[start + axis] = axis
    return _without_times(grid.arranged(order))
