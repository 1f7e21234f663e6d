"""Conversion of operations along the axes of a sample: slicing, padding, interpolation and pooling.

Each is a fixed linear map along an axis. Its matrix is obtained by applying the PyTorch operation
to the unit vectors.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import functional as F

from mpidl.adapter.convert.context import Axes, Counterpart, TracedOperation, arrange, last, plain
from mpidl.adapter.convert.trace import TracedCall
from mpidl.nn.layer import Layer
from mpidl.nn.layers.reshape import AlongAxis, Reshape

SEVERAL = (
    "chunk",
    "split",
    "split_with_sizes",
    "unbind",
    "tensor_split",
)  # operations with several results


def part(x: TracedOperation) -> Counterpart:
    """Convert slice, narrow, flip and roll, which select or reorder the elements of an axis."""
    arguments = dict(x.call.arguments)
    named = next(name for name in ("dim", "dims") if name in arguments)
    axes = arguments[named] if named == "dims" else [arguments[named]]
    shifts = arguments.get("shifts", [0] * len(axes))
    layers, layout = _open(x, "self")
    for axis, shift in zip(axes, shifts, strict=True):
        axis_arguments = arguments | {named: [0] if named == "dims" else 0}
        axis_arguments |= {"shifts": [shift]} if "shifts" in axis_arguments else {}
        size = x.value("self").size[axis]
        if axis % len(x.value("self").size) == 0:
            whole = x.value("self").size == x.call.size and x.call.op == "slice"
            x.refuse_unless(whole, "selecting samples along the batch axis is not supported")
            continue
        chosen = x.call.target(**(axis_arguments | {"self": torch.arange(size)}))
        layers += _choose(layout, x.axis(axis), chosen, size)
    return Counterpart(layers, layout)


def several(x: TracedOperation) -> Counterpart:
    """Convert chunk, split and unbind, without a layer: `one_of` later slices out each result."""
    return Counterpart([], x.layout("self"))


def one_of(x: TracedOperation, several: TracedCall, index: int) -> Counterpart:
    """Convert the selection of one result of chunk, split or unbind."""
    source = several["self"]
    axis = several["dim"] % len(source.size)
    x.refuse_unless(axis > 0 and source.shape != (), "splitting the batch axis is not supported")
    size = source.size[axis]
    chosen = several.target(**(several.arguments | {"self": torch.arange(size), "dim": 0}))[index]
    layout = x.made(source).layout
    layers: list[Layer] = []
    if layout.merged:
        layers, layout = arrange(layout, source.shape, plain(source.shape)), plain(source.shape)
    layers = layers + _choose(layout, axis - 1, chosen.reshape(-1), size)
    if several.op != "unbind":
        return Counterpart(layers, layout)
    return _without(x, layers, layout, axis - 1)


def select(x: TracedOperation) -> Counterpart:
    """Convert select, which takes one index of an axis and drops the axis."""
    axis = x.axis(x["dim"])
    size = x.rows("self")[axis]
    layers, layout = _open(x, "self")
    chosen = torch.tensor([x["index"] % size])
    return _without(x, layers + _choose(layout, axis, chosen, size), layout, axis)


def _without(x: TracedOperation, layers: list[Layer], layout: Axes, axis: int) -> Counterpart:
    """Return `layers` extended to drop `axis`, which has size 1, as a converted operation."""
    order = tuple(index - (index > axis) for index in layout.order if index != axis)
    after = Axes(order)
    return Counterpart([*layers, Reshape(*(x.call.rows[index] for index in order))], after)


def _open(x: TracedOperation, name: str) -> tuple[list[Layer], Axes]:
    """Return layers that unflatten the argument `name` if needed, and the resulting layout."""
    layout, shape = x.layout(name), x.rows(name)
    if layout.merged:
        return arrange(layout, shape, plain(shape)), plain(shape)
    return [], layout


def _choose(layout: Axes, axis: int, chosen: Any, size: int) -> list[Layer]:
    numbers = chosen.tolist()
    if numbers == list(range(size)):
        return []
    return [AlongAxis(layout.order.index(axis), np.eye(size)[numbers])]


def _maps(x: TracedOperation, name: str, run: Callable[[int, int, Any], Any]) -> list[Layer]:
    """Express an operation as `AlongAxis` layers, one for each spatial axis that it changes.

    The layers work on channels-last samples.
    """
    layers = x.arranged(name, last)
    sizes = x.shape(name)[1:]
    for axis, size in enumerate(sizes):
        place = [1] * len(sizes)
        place[axis] = size
        unit = torch.eye(size).reshape(1, size, *place)
        matrix: NDArray[Any] = run(axis, len(sizes), unit).reshape(size, -1).numpy().T
        if matrix.shape != (size, size) or not np.array_equal(matrix, np.eye(size)):
            layers.append(AlongAxis(axis, matrix))
    return layers


def _only(value: Any, axis: int, count: int, other: Any) -> Any:
    """Return one value per axis: the entry of `value` for `axis`, and `other` for the rest."""
    if value is None or (isinstance(value, (list, tuple)) and not value):
        return value
    values = list(value) if isinstance(value, (list, tuple)) else [value]
    values = values * count if len(values) == 1 else values
    return [item if index == axis else other for index, item in enumerate(values)]


def resize(x: TracedOperation) -> Counterpart:
    """Convert upsample_nearest, upsample_linear and related operations."""

    argument = "input" if "input" in x.call.arguments else "self"

    def run(axis: int, count: int, unit: Any) -> Any:
        arguments = x.call.arguments | {argument: unit}
        for name, other in (("output_size", 1), ("scale_factors", 1.0)):
            if name in arguments:
                arguments[name] = _only(arguments[name], axis, count, other)
        return x.call.target(**arguments)

    return Counterpart(_maps(x, argument, run), last(x.call.shape))


def average(x: TracedOperation) -> Counterpart:
    """Convert average pooling with any window, stride and padding."""

    def run(axis: int, count: int, unit: Any) -> Any:
        arguments = x.call.arguments | {"self": unit}
        if "output_size" in arguments:
            return x.call.target(
                **arguments | {"output_size": _only(arguments["output_size"], axis, count, 1)}
            )
        stride = arguments["stride"] or arguments["kernel_size"]
        return x.call.target(
            **arguments
            | {
                "kernel_size": _only(arguments["kernel_size"], axis, count, 1),
                "stride": _only(stride, axis, count, 1),
                "padding": _only(arguments["padding"], axis, count, 0),
            }
        )

    return Counterpart(_maps(x, "self", run), last(x.call.shape))


def pad(x: TracedOperation) -> Counterpart:
    """Convert pad with zeros, or with values from the edges."""
    pairs: Sequence[int] = x["pad"]
    mode = x.call.arguments.get("mode", "constant")
    x.refuse_unless(
        not x.call.arguments.get("value"), "padding with a value other than 0 is not supported"
    )
    layers, layout = _open(x, "self")
    shape = x.shape("self")
    x.refuse_unless(len(pairs) <= 2 * len(shape), "padding the batch axis is not supported")
    for index in range(len(pairs) // 2):
        low, high = pairs[2 * index : 2 * index + 2]
        axis = len(shape) - 1 - index
        if low or high:
            unit = torch.eye(shape[axis])[None]
            matrix = F.pad(unit, (low, high), mode=mode)[0].numpy().T
            layers.append(AlongAxis(layout.order.index(axis), matrix))
    return Counterpart(layers, layout)
