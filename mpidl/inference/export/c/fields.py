"""Describes a local model on a grid as a `DenseChain` of one point, whose inputs are channels."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import product
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from mpidl.data.schema.axes import channel_shape
from mpidl.errors import ShapeError
from mpidl.inference.chain.description import (
    ChainInputs,
    ChainOutputs,
    DenseChain,
    _describe_limits,
)
from mpidl.inference.chain.graph import Floats, NotDenseError
from mpidl.inference.export.c.convolution import GridGraph, record_layers
from mpidl.inference.export.c.local import PointGraph, reduce_to_point
from mpidl.inference.export.c.names import Element
from mpidl.inference.export.c.stages import C_AXES, StagedCode
from mpidl.nn import Model
from mpidl.nn.frozen import TORCH
from mpidl.nn.specs import Shape
from mpidl.task import FieldSpec, Task
from mpidl.task.classification import Segmentation
from mpidl.task.regression import Regression
from mpidl.task.rollout import Rollout

POINTWISE_TRANSFORMS = frozenset({"data.log", "task.predict_change", "task.linear_path"})
# By the number of axes, the sides of the grids on which a model is recorded until one suits it
SIDES = {1: (6, 24, 96, 384, 1536), 2: (6, 12, 24, 48, 96), 3: (6, 12, 24)}


class _UnsuitableGridError(NotDenseError):
    """The model fails on a grid, or its rule depends on the size of the grid."""


class FieldChannels(NamedTuple):
    """The channels that a field gives each point. In a rollout, each step has its own entry."""

    field: FieldSpec
    width: int
    mean: ArrayLike
    std: ArrayLike
    step: tuple[int, ...] = ()

    def name_channels(self) -> list[Element]:
        """Return the name and the units of each channel."""
        field, elements = self.field, []
        has_columns = len(field.columns) == self.width
        for channel in range(self.width):
            name = field.columns[channel] if has_columns else field.name
            index = self.step if has_columns or self.width == 1 else (*self.step, channel)
            suffix = f"[{','.join(map(str, index))}]" if index else ""
            elements.append((name + suffix, field.units or ""))
        return elements


def find_grid(task: Task) -> Shape:
    """Return the grid of the inputs.

    Raises:
        NotDenseError: The task does not map fields on one grid to fields.
    """
    spec = task.spec
    if type(task) not in (Regression, Rollout, Segmentation):
        raise NotDenseError(f"its task is {spec.task!r}")
    grids = {shape[:-1] for shape in (spec.fields.values() if spec.apart else [task.input_shape])}
    if len(grids) > 1 or len(grid := grids.pop()) not in C_AXES:
        raise NotDenseError("its inputs are not fields on one grid with 1 to 3 axes")
    return grid


def _list_channels(task: Task, fields: Sequence[FieldSpec], points: int) -> list[FieldChannels]:
    """Describe the inputs or the labels of a task that is no rollout."""
    parts = []
    for field in fields:
        count = math.prod(channel_shape(field.model_shape, task.spec.layout)) // points
        parts.append(FieldChannels(field, count, field.mean[: len(field.std)], field.std))
    return parts


def _list_inputs(task: Task) -> list[FieldChannels]:
    if not isinstance(task, Rollout):
        return _list_channels(task, task.spec.features, math.prod(find_grid(task)))
    variables, static, forcings = task.field_groups
    stored = {field.name: field for field in task.spec.features}
    steps = [(step,) if task.options.history > 1 else () for step in range(task.options.history)]
    parts = []
    for step, field in product(steps, variables):
        mean, std = (values[task._channels[field.spec.name]] for values in task.scales)
        parts.append(FieldChannels(stored[field.spec.name], field.channels, mean, std, step))
    known = *static, *forcings
    return parts + [FieldChannels(stored[f.spec.name], f.channels, *f.scales) for f in known]


def arrange_inputs(task: Task, batch: Mapping[str, np.ndarray]) -> np.ndarray:
    """Return stored samples as the inputs (n, *grid, channels) of the C file."""
    grid = find_grid(task)
    if not isinstance(task, Rollout):
        parts = [field.to_model(batch[field.name]) for field in task.spec.features]
        return np.concatenate([part.reshape(len(part), *grid, -1) for part in parts], axis=-1)
    history = task.options.history
    parts = []
    for fields, steps in zip(task.field_groups, (range(history), [0], [history]), strict=True):
        parts += [f.frames(batch[f.spec.name], grid)[:, step] for step in steps for f in fields]
    return np.concatenate(parts, axis=-1)


def _by_channel(values: ArrayLike, count: int) -> Floats:
    """Return a value for each channel, given values that repeat along the flattened field."""
    rows = np.resize(np.array(values, float), math.lcm(np.size(values), count)).reshape(-1, count)
    if not np.array_equal(rows, np.broadcast_to(rows[0], rows.shape), equal_nan=True):
        raise NotDenseError("its scaling or its limits depend on the position in the grid")
    return np.asarray(rows[0])


def _describe_inputs(task: Task) -> ChainInputs:
    columns = []
    for field, count, mean, std, _ in _list_inputs(task):
        gaps: ArrayLike = np.nan
        if field.missing:
            order = task.order_of(field.name) if isinstance(task, Rollout) else field.order
            gaps = np.broadcast_to(field.fill_array, (1, *field.shape))[0].transpose(order)
        thresholds = field.log.thresholds if field.log else 0
        is_promoted = bool(field.log) or field.imputed_as == "float64"
        columns.append([_by_channel(v, count) for v in (mean, std, gaps, thresholds, is_promoted)])
    center, std, fill, thresholds, is_promoted = np.hstack(columns)
    inputs = ChainInputs(np.arange(len(center)), center, 1 / std, std)
    if not np.isnan(fill).all():
        inputs = inputs._replace(fill=fill, marks_gap=np.zeros(len(fill), np.int64))
    return inputs._replace(
        is_promoted=is_promoted.astype(np.int64),
        input_threshold=thresholds if thresholds.any() else None,
    )


def _describe_outputs(task: Task, count: int) -> ChainOutputs:
    if not isinstance(task, Regression | Rollout):
        return ChainOutputs(np.arange(count))
    by_channel: list[ArrayLike] = [*task.scales]
    if log := task._target_log:
        by_channel += [log.thresholds, log.signs]
    if limits := task.spec.target.limits:
        for bounds in limits.bounds:
            _by_channel(bounds, count)
        if limits.sums and len(limits.lower) != count:
            raise NotDenseError("it has a fixed sum over several points")
    return ChainOutputs(np.arange(count), *(_by_channel(each, count) for each in by_channel))


def name_channels(task: Task, model: Model, outputs: int) -> tuple[list[Element], list[Element]]:
    """Return the names and units of a point's inputs and outputs; no outputs for classes."""
    inputs = _list_inputs(task)
    labels: list[FieldChannels] = []
    if isinstance(task, Rollout):
        labels = [part._replace(step=()) for part in inputs[: len(task.field_groups[0])]]
    elif isinstance(task, Regression):
        points = math.prod(model.output_shape) // outputs
        labels = _list_channels(task, task.spec.target.fields, points)
    first, second = (
        [element for part in parts for element in part.name_channels()]
        for parts in (inputs, labels)
    )
    return first, second


def describe_point(task: Task, model: Model, dtype: str) -> DenseChain:
    """Describe one point of a local model.

    Args:
        dtype: See `describe_chain`.

    Raises:
        NotDenseError: The model is not local, or has an operation that C cannot compute.
    """
    spec, grid = task.spec, find_grid(task)
    if spec.packed:
        raise NotDenseError("its module returns more than one tensor")
    shapes = spec.fields.values() if spec.apart else [task.input_shape]
    graph = _record_point(model, grid, [shape[-1] for shape in shapes])
    if unknown := spec.fitted.settings.keys() - POINTWISE_TRANSFORMS:
        raise NotDenseError(f"it uses {', '.join(sorted(unknown))}")
    if spec.fitted.fixes_shape:
        raise NotDenseError("its linear path combines the values of different points")
    if model.takes_ids or any(field.is_integer for field in spec.features):
        raise NotDenseError("it takes integer ids")
    if isinstance(task, Segmentation) and spec.meaning.returns_probabilities:
        raise NotDenseError("it returns probabilities in place of logits")
    return DenseChain(
        dtype=model.parameters.dtype,
        inputs=_describe_inputs(task),
        features=len(graph.features),
        is_table=False,
        is_limited=False,
        skip=spec.fitted.skip.unpack() if spec.fitted.skip else None,
        graph=graph,
        outputs=_describe_outputs(task, len(graph.outputs)),
        limits=_describe_limits(task, len(graph.outputs), dtype),
        result="softmax" if isinstance(task, Segmentation) else "values",
    )


def _record_point(model: Model, grid: Shape, channels: Sequence[int]) -> PointGraph:
    """Return the graph of a point, on which two grids of different sizes must agree.

    Args:
        channels: The channels of each input that the model takes separately.
    """
    for side in SIDES[len(grid)]:
        try:
            first, second = (_record(model, (n,) * len(grid), channels) for n in (side, side + 1))
            if _summarize(first) != _summarize(second):
                raise _UnsuitableGridError("its rule depends on the size of the grid")
        except _UnsuitableGridError:
            if side >= max(grid) or side == SIDES[len(grid)][-1]:
                raise
        else:
            break
    return first


def _summarize(graph: PointGraph) -> object:
    code = StagedCode(graph, np.dtype(np.float64), is_loadable=True)
    arrays = [array.tobytes() for array in code.arrays.values()]
    return code.forward, code.definitions, arrays, code.describe_geometry([0, 0, 0])


def _record(model: Model, grid: Shape, channels: Sequence[int]) -> PointGraph:
    shapes = [(*grid, count) for count in channels]
    sizes = list(map(math.prod, shapes))
    graph = GridGraph(sum(sizes))
    shape = shapes[0] if len(shapes) == 1 else (sum(sizes),)
    try:
        if model.layers[0].kind == TORCH:
            from mpidl.inference.export.c.module import record_module

            record_module(graph, model, shape, shapes)
        else:
            record_layers(graph, model, shape)
    except (ShapeError, ValueError, NotDenseError) as error:
        if isinstance(error, NotDenseError) and error.__cause__ is None:
            raise  # an operation that C cannot compute, and no failure of the module
        raise _UnsuitableGridError(f"it does not accept a grid of {grid} points: {error}") from None
    parts = np.split(graph.features, np.cumsum(sizes)[:-1])
    return reduce_to_point(graph, np.concatenate(list(map(np.reshape, parts, shapes)), axis=-1))
