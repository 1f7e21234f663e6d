"""Operations that work along the axes of a sample: parts, padding, interpolation, unlike windows.

Each is a fixed linear map along an axis. What PyTorch makes of the unit vectors is its matrix.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import functional as F

from mpidl.nn.layer import Layer
from mpidl.nn.layers.reshape import AlongAxis, Reshape
from mpidl.nn.torch.convert.context import Axes, Counterpart, TracedOperation, arrange, last, plain
from mpidl.nn.torch.convert.trace import TracedCall

SEVERAL = "chunk", "split", "split_with_sizes", "unbind", "tensor_split"  # results, from one


def part(x: TracedOperation) -> Counterpart:
    """slice, narrow, flip and roll: some elements of an axis, maybe in another order."""
    arguments = dict(x.call.arguments)
    named = next(name for name in ("dim", "dims") if name in arguments)
    axes = arguments[named] if named == "dims" else [arguments[named]]
    shifts = arguments.get("shifts", [0] * len(axes))
    layers, layout = _open(x, "self")
    for axis, shift in zip(axes, shifts, strict=True):
        own = arguments | {named: [0] if named == "dims" else 0}
        own |= {"shifts": [shift]} if "shifts" in own else {}
        size = x.value("self").size[axis]
        if axis % len(x.value("self").size) == 0:
            whole = x.value("self").size == x.call.size and x.call.op == "slice"
            x.refuse_unless(whole, "some samples of a batch")
            continue
        chosen = x.call.target(**(own | {"self": torch.arange(size)}))
        layers += _choose(layout, x.axis(axis), chosen, size)
    return Counterpart(layers, layout)


def several(x: TracedOperation) -> Counterpart:
    """chunk, split and unbind: each part is made where it is used."""
    return Counterpart([], x.layout("self"))


def one_of(x: TracedOperation, several: TracedCall, index: int) -> Counterpart:
    """One of the parts that chunk, split or unbind give."""
    source = several["self"]
    axis = several["dim"] % len(source.size)
    x.refuse_unless(axis > 0 and source.shape != (), "some samples of a batch")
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
    """select: one element of an axis, which is no axis any more."""
    axis = x.axis(x["dim"])
    size = x.rows("self")[axis]
    layers, layout = _open(x, "self")
    chosen = torch.tensor([x["index"] % size])
    return _without(x, layers + _choose(layout, axis, chosen, size), layout, axis)


def _without(x: TracedOperation, layers: list[Layer], layout: Axes, axis: int) -> Counterpart:
    """Drop an axis of size 1."""
    order = tuple(one - (one > axis) for one in layout.order if one != axis)
    after = Axes(order)
    return Counterpart([*layers, Reshape(*(x.call.rows[one] for one in order))], after)


def _open(x: TracedOperation, name: str) -> tuple[list[Layer], Axes]:
    """An argument with all its axes."""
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
    """Layers for the axes of positions, channels last.

    Args:
        name: The argument with the samples.
        run: Gives the result for samples (1, size, size, 1) or alike, whose axis of that number
            among the positions has the unit vectors.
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
    """An argument with a value for each axis, where all axes but one do nothing."""
    if value is None or (isinstance(value, (list, tuple)) and not value):
        return value
    values = list(value) if isinstance(value, (list, tuple)) else [value]
    values = values * count if len(values) == 1 else values
    return [one if index == axis else other for index, one in enumerate(values)]


def resize(x: TracedOperation) -> Counterpart:
    """upsample_nearest, upsample_linear and so on."""

    argument = "input" if "input" in x.call.arguments else "self"

    def run(axis: int, count: int, unit: Any) -> Any:
        own = x.call.arguments | {argument: unit}
        for name, other in (("output_size", 1), ("scale_factors", 1.0)):
            if name in own:
                own[name] = _only(own[name], axis, count, other)
        return x.call.target(**own)

    return Counterpart(_maps(x, argument, run), last(x.call.shape))


def average(x: TracedOperation) -> Counterpart:
    """Means over windows of any kind."""

    def run(axis: int, count: int, unit: Any) -> Any:
        own = x.call.arguments | {"self": unit}
        if "output_size" in own:
            return x.call.target(**own | {"output_size": _only(own["output_size"], axis, count, 1)})
        stride = own["stride"] or own["kernel_size"]
        return x.call.target(
            **own
            | {
                "kernel_size": _only(own["kernel_size"], axis, count, 1),
                "stride": _only(stride, axis, count, 1),
                "padding": _only(own["padding"], axis, count, 0),
            }
        )

    return Counterpart(_maps(x, "self", run), last(x.call.shape))


def pad(x: TracedOperation) -> Counterpart:
    """pad: zeros, or what lies at the edges."""
    pairs: Sequence[int] = x["pad"]
    mode = x.call.arguments.get("mode", "constant")
    x.refuse_unless(not x.call.arguments.get("value"), "padding with other numbers than 0")
    layers, layout = _open(x, "self")
    shape = x.shape("self")
    x.refuse_unless(len(pairs) <= 2 * len(shape), "padding of the samples of a batch")
    for index in range(len(pairs) // 2):
        low, high = pairs[2 * index : 2 * index + 2]
        axis = len(shape) - 1 - index
        if low or high:
            unit = torch.eye(shape[axis])[None]
            matrix = F.pad(unit, (low, high), mode=mode)[0].numpy().T
            layers.append(AlongAxis(layout.order.index(axis), matrix))
    return Counterpart(layers, layout)
