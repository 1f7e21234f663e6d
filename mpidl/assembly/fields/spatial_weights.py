"""Reads `data.spatial_weights`, and arranges them like a task's targets."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.assembly.fields.given_scales import read_small_array
from mpidl.data.schema.axes import SPATIAL_AXES, channel_shape
from mpidl.data.schema.grid import NO_GRID, is_in_degrees
from mpidl.data.schema.sequences import PackedArray
from mpidl.data.storage.described.origins_file import find_grids
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError
from mpidl.task import Task
from mpidl.task.regression import Regression
from mpidl.task.rollout import Rollout
from mpidl.task.spec import Shape, SpatialWeights
from mpidl.task.variables import TargetVariable

SETTING = "data.spatial_weights"
MAX_WEIGHTS = 1 << 22  # each checkpoint stores them


def with_spatial_weights(task: Task, value: str, reader: Reader) -> Task:
    """Return the task with the weights that the setting's `value` selects."""
    if not isinstance(task, Regression | Rollout):
        raise _error(f"applies to regression and rollouts, not to {task.spec.task}", "remove it")
    variable = task.locate_variables()[0]
    field = reader.manifest.fields[variable.field.name]
    grid = _find_grid(task, variable, field.axis_names or ())
    sizes = tuple(field.shape[axis] for axis in grid)
    if not grid:
        raise _error(f"needs fields, but {variable.field.name!r} is {field.type_name}", "remove it")
    if value == "latitude":
        weights = _weigh_latitudes(variable.field.name, grid, reader)
    else:
        weights = _read_weights(Path(value), sizes)
    by_axis = dict(zip(grid, weights.shape, strict=True))
    axes = variable.axes[1:] if isinstance(task, Rollout) else variable.axes
    moved = weights.transpose([grid.index(axis) for axis in axes if axis in grid])
    rank = len(task.frame if isinstance(task, Rollout) else task.shape)
    shape = (*(by_axis.get(axis, 1) for axis in axes), 1)[:rank]
    packed = PackedArray.of((moved / moved.mean()).astype(np.float32).ravel())
    target = replace(task.spec.target, weights=SpatialWeights(shape, packed))
    return type(task)(task.options, replace(task.spec, target=target))


def _find_grid(task: Task, variable: TargetVariable, names: tuple[str, ...]) -> list[int]:
    """Return the stored axes of a target that are space, ascending."""
    if isinstance(task, Rollout):
        return sorted(variable.axes[1 : 1 + len(task.grid)])
    if names:
        return [axis for axis, name in enumerate(names) if name in SPATIAL_AXES]
    return list(range(len(channel_shape(variable.shape, task.spec.layout)) - 1))


def _weigh_latitudes(name: str, space: list[int], reader: Reader) -> NDArray[np.float64]:
    """Return the cosines of a field's latitudes, with one axis for each of the axes `space`."""
    field = reader.manifest.fields[name]
    grid = find_grids(Path(reader.place), reader.manifest).fields.get(name, NO_GRID)
    leading = len(field.shape) - len(grid.axes)
    grid = grid.arranged([axis - leading for axis in space if axis >= leading])
    rows = [n for n, axis in enumerate(space) if field.axis_names and field.axis_names[axis] == "y"]
    # The rows' own coordinate comes first: on a rotated grid, it is what gives the cells' areas.
    candidates = [(grid.names[n], grid.along(n)) for n in rows if n < len(grid.axes)]
    candidates += [(key, c) for key, c in grid.coordinates.items() if c.axes and c.meaning == "y"]
    for key, coordinate in candidates:
        if coordinate and is_in_degrees(coordinate, has_usual_name="lat" in key.lower()):
            degrees = grid.array(key).astype(np.float64)
            if np.isfinite(degrees).any() and np.nanmax(np.abs(degrees)) <= 90:
                return np.nan_to_num(np.cos(np.deg2rad(degrees))).clip(0)  # land may have none
    shape = tuple(field.shape[axis] for axis in space)
    raise _error(
        f'is "latitude", but {name!r} has no coordinate of latitudes in degrees',
        f"save their cosines with numpy.save, with the shape {shape}, and name that .npy file; "
        "if the dataset does not store its 2-D latitudes, index the files again",
    )


def _read_weights(path: Path, sizes: Shape) -> NDArray[np.float64]:
    weights = read_small_array(path, SETTING, MAX_WEIGHTS)
    fits = all(n in (1, size) for n, size in zip(weights.shape, sizes, strict=False))
    if weights.ndim != len(sizes) or not fits:
        remedy = "give it each of these axes, with length 1 where the weights are equal"
        raise _error(f"has the shape {weights.shape}, but the targets' grid is {sizes}", remedy)
    if weights.min() < 0 or not 0 < weights.sum() < math.inf:
        raise _error("has negative weights, or only zeros", f"correct {path}")
    return weights


def _error(what: str, remedy: str) -> ConfigError:
    return ConfigError(f"{SETTING} {what}", setting=SETTING, remedy=remedy)
