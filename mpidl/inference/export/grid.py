"""Adapts a convolutional model to the grid size for which it is exported."""

from __future__ import annotations

from collections.abc import Sequence
from numbers import Integral

from msgspec import UNSET
from msgspec.structs import replace

from mpidl.errors import ConfigError
from mpidl.inference.loaded import LoadedModel, LoadedRun
from mpidl.nn.specs import Shape
from mpidl.task import Task
from mpidl.task.rollout import Rollout
from mpidl.task.spec import CUSTOM

OPTION = "--grid"


def resize_grid(run: LoadedModel, grid: Sequence[int]) -> None:
    """Rebuild a model for whole samples with `grid` points along the spatial axes.

    Raises:
        ConfigError: The inputs have no such axes, or their preprocessing is fixed to one size.
        ShapeError: The layers do not support this size.
    """
    if not isinstance(run, LoadedRun) or run.spec.task == CUSTOM:
        what = "a module with training_step has no fixed grid"
        raise ConfigError(what, option=OPTION, remedy="omit the option")
    task = type(run.task)(run.task.options, replace(run.spec, tiles=UNSET))
    trained = task.input_shape[:-1]
    if not trained or task.gives_tokens:
        what = f"the inputs must be fields on one grid, but have the shape {task.input_shape}"
        raise ConfigError(what, option=OPTION, remedy="omit the option")
    if len(grid) != len(trained) or not all(isinstance(n, Integral) and n > 0 for n in grid):
        what = f"expected {len(trained)} positive integer(s), got {tuple(grid)}"
        remedy = f"give the points along each spatial axis; the training grid is {trained}"
        raise ConfigError(what, option=OPTION, remedy=remedy)
    size = tuple(map(int, grid))
    if isinstance(task, Rollout) and not task.spec.fitted.fixes_shape:
        resized = _resize_frames(task, size)
    else:
        resized = task.for_part(size) or task
    if resized.input_shape != (*size, task.input_shape[-1]):
        what = f"the preprocessing of this model applies only to its training grid, {trained}"
        raise ConfigError(what, option=OPTION, remedy="omit the option")
    run.use_task(resized)


def _resize_frames(task: Rollout, size: Shape) -> Task:
    fields = {field.spec.name: field for group in task.field_groups for field in group}
    features = []
    for stored in task.spec.features:
        field = fields[stored.name]
        shape = list(stored.shape)
        if field.space:
            for axis, points in zip(field.order[field.timed :], size, strict=False):
                shape[axis] = points
        features.append(replace(stored, shape=tuple(shape)))
    options = replace(task.options, dimensions=len(size))
    return type(task)(options, replace(task.spec, features=tuple(features)))
