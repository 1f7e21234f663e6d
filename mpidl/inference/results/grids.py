"""Finds the grid of each output of a prediction, and gives outputs the order of the input file.

An output has the axes of its target. An axis that the target shared with an input during training,
such as the latitude, comes from the new input. The others, such as its levels, stay as trained.
The checkpoint stores which axes are shared, as `AxisLink` records.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from mpidl.data.schema.field import Shape
from mpidl.data.schema.grid import (
    NO_GRID,
    NO_GRIDS,
    AxisLink,
    FieldGrid,
    GridAxis,
    GridCoordinate,
    fit_grid,
)
from mpidl.data.schema.grid_comparison import is_unnamed
from mpidl.data.sources.grids.target_axes import AxisOfGrid, is_same_axis
from mpidl.inference.results.guessed_grids import GuessedGrids
from mpidl.task import FieldSpec, Task
from mpidl.task.rollout import Rollout

STEP = "step"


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
        self.guessed = GuessedGrids(task, given, steps, has_labels=self.has_labels)
        links = (task.spec.grids or NO_GRIDS).links
        self._links = self.guessed.link_axes() if links is None else links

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
            return fit_grid(NO_GRID, shape)
        if isinstance(task, Rollout):
            name = name or task.locate_variables()[0].field.name
            return fit_grid(self._describe_frames(task, name, is_raw=kind == "raw"), shape)
        labels = task.spec.target.fields
        if not labels:  # a custom step does not declare its outputs
            return self.guessed.match_sizes(shape, output.removeprefix("value_"))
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
        return fit_grid(grid, shape)

    def _describe_frames(self, task: Rollout, name: str, *, is_raw: bool) -> FieldGrid:
        """Return the grid of the predicted frames of a variable, with time as the first axis."""
        grid = self._given.get(name, NO_GRID)
        if not grid.axes or name not in task.time_axes:
            return NO_GRID
        time, *others = task.order_of(name)
        shape = next(field.shape for field in task.spec.features if field.name == name)
        grid = fit_grid(grid, shape, start=len(shape) - len(grid.axes))
        if not grid.names[time]:
            grid = grid.with_axis(time, GridAxis(STEP, shape[time]))
        grid = grid.take(time, np.arange(task.options.history, shape[time]))
        return grid.arranged([time, *(others if is_raw else sorted(others))])

    def _describe_target(self, label: FieldSpec) -> FieldGrid:
        trained = self._trained.get(label.name, NO_GRID)
        if len(trained.axes) != len(label.shape) or (
            is_unnamed(trained) and not trained.coordinates
        ):
            return self.guessed.describe_unknown_target(label)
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

    def _find_axis(self, label: FieldSpec, axis: int) -> AxisOfGrid:
        """Return the axis that has the true coordinates of one axis of a target."""
        target = self._trained[label.name]
        is_level = target.axes[axis].meaning == "channel"
        labels = self._given.get(label.name, NO_GRID)
        has_target = labels.shape == label.shape and bool(labels.names[axis])
        is_same_region = True
        for link in self._list_links(label.name, axis, has_target=has_target):
            trained = self._trained[link.feature]
            given = self._given.get(link.feature, NO_GRID)
            partner = link.feature_axis
            if len(given.axes) != len(trained.axes):
                is_same_region = False
            elif link.is_same and given.names[partner]:
                if origin := self._follow(link, has_target=has_target):
                    return origin
            elif not is_same_axis((given, partner), (trained, partner)):
                is_same_region = False
        if has_target and (not is_level or is_same_axis((labels, axis), (target, axis))):
            return labels, axis
        if is_level or is_same_region:
            return target, axis
        return target.keeping(()), axis

    def _list_links(self, target: str, axis: int, *, has_target: bool) -> Iterator[AxisLink]:
        """Yield the links of a target's axis that apply to the data."""
        for link in self._links:
            if (link.target, link.target_axis) != (target, axis):
                continue
            if link.match != "name" and has_target:  # the data describe this axis themselves
                continue
            if link.match == "numbering" and self._given.get(link.feature, NO_GRID).restoration:
                continue  # equal numbers are no reason to move values
            yield link

    def _follow(self, link: AxisLink, *, has_target: bool) -> AxisOfGrid | None:
        """Return the linked axis of the new input, unless the data's labels describe it better."""
        axis = link.target_axis
        partner = link.feature_axis
        target = self._trained[link.target]
        trained = self._trained[link.feature]
        given = self._given[link.feature]
        has_own_name = target.names[axis] != trained.names[partner]
        is_proven = target.along(axis) and trained.along(partner)
        if has_target:
            labels = self._given[link.target]
            has_own_values = labels.along(axis) and not given.along(partner)
            if has_own_values or (has_own_name and self.has_labels):
                return labels, axis
            # A coordinate that varied between the training files was not stored.
            if not is_proven and not is_same_axis((labels, axis), (given, partner)):
                return labels, axis
        if has_own_name and not is_proven and target.axes[axis].meaning == "channel":
            return None
        return given, partner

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
