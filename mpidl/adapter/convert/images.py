"""Conversion of operations on images and fields: convolution, pooling and normalization."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from mpidl.adapter.convert.axes import average
from mpidl.adapter.convert.context import (
    Axes,
    Counterpart,
    TracedOperation,
    last,
    ours,
    plain,
    weighted,
)
from mpidl.adapter.convert.trace import Tensor
from mpidl.adapter.convert.weights import WeightOrigin, source
from mpidl.nn.layer import Layer, Shape
from mpidl.nn.layers.conv import (
    AvgPool2D,
    Conv1D,
    Conv2D,
    Conv3D,
    ConvTranspose2D,
    GlobalAvgPool,
    MaxPool2D,
    MaxPoolND,
)
from mpidl.nn.layers.norm import BatchNorm, GroupNorm
from mpidl.nn.layers.reshape import AlongAxis, Reshape

CONVOLUTIONS = {1: Conv1D, 2: Conv2D, 3: Conv3D}


def _sizes(value: Any, axes: int) -> tuple[int, ...]:
    """Expand a scalar or one-element argument to one size per axis."""
    sizes = tuple(value) if isinstance(value, (list, tuple)) else (value,)
    return sizes * axes if len(sizes) == 1 else sizes


def _square_size(x: TracedOperation, name: str) -> int:
    """Return a size argument that must be equal for height and width."""
    sizes = set(_sizes(x[name], 2))
    x.refuse_unless(len(sizes) == 1, f"{name} must be equal for height and width")
    return int(sizes.pop())


def kernel_last(weight: Any) -> Any:
    """Transpose a kernel from (out, in, ...) to (..., in, out)."""
    return np.moveaxis(weight, (0, 1), (-1, -2))


def convolution(x: TracedOperation) -> Counterpart:
    """Convert conv1d, conv2d and conv3d."""
    weight: Tensor = x.call.tensor("weight")
    axes = len(weight.shape) - 2
    dilation, pads = _sizes(x["dilation"], axes), x["padding"]
    if isinstance(pads, str):
        spans = [d * (k - 1) for k, d in zip(weight.shape[2:], dilation, strict=True)]
        even = pads == "valid" or not any(span % 2 for span in spans)
        x.refuse_unless(even, "padding 'same' is not supported with an even kernel")
        pads = tuple(0 if pads == "valid" else span // 2 for span in spans)
    layer = CONVOLUTIONS[axes](
        weight.shape[0],
        weight.shape[2:],
        stride=_sizes(x["stride"], axes),
        pad=_sizes(pads, axes),
        dilation=dilation,
        groups=x["groups"],
        bias=x["bias"] is not None,
    )
    sources = {"weight": source(weight, kernel_last)}
    if x["bias"] is not None:
        sources["bias"] = source(x.call.tensor("bias"))
    return weighted(layer, sources, last(x.call.shape), x.arranged("input", last))


def transposed(x: TracedOperation) -> Counterpart:
    """Convert conv_transpose2d."""
    weight = x.call.tensor("weight")
    size, stride, pad = weight.shape[2], _square_size(x, "stride"), _square_size(x, "padding")
    x.refuse_unless(weight.shape[3] == size, "the kernel must be square")
    x.refuse_unless(
        _square_size(x, "dilation") == 1 and x["groups"] == 1, "dilation and groups must be 1"
    )
    has_bias, more = x["bias"] is not None, _square_size(x, "output_padding")
    layer = ConvTranspose2D(
        weight.shape[1], size, stride=stride, pad=pad, output_pad=more, bias=has_bias
    )
    sources = {"weight": source(weight, kernel_last)}  # (in, out, h, w) to (h, w, out, in)
    if has_bias:
        sources["bias"] = source(x.call.tensor("bias"))
    return weighted(layer, sources, last(x.call.shape), x.arranged("input", last))


def batch_norm(synchronized: bool) -> Any:
    """Return the converter of batch_norm, with synchronized or per-rank statistics."""

    def convert(x: TracedOperation) -> Counterpart:
        x.refuse_unless(
            x["training"], "it must use batch statistics in training, but is in eval mode"
        )
        x.refuse_unless(
            x["running_mean"] is not None, "track_running_stats=False has no counterpart"
        )
        x.refuse_unless(x["weight"] is not None, "affine=False has no counterpart")
        layer = BatchNorm(momentum=x["momentum"], eps=x["eps"], synchronized=synchronized)
        names = ("weight", "bias", "running_mean", "running_var")
        sources = {name: source(x.call.tensor(name)) for name in names}
        return weighted(layer, sources, last(x.call.shape), x.arranged("input", last))

    return convert


def group_norm(x: TracedOperation) -> Counterpart:
    """Convert group_norm."""
    x.refuse_unless(x["weight"] is not None, "affine=False has no counterpart")
    layer = GroupNorm(x["num_groups"], eps=x["eps"])
    sources = {name: source(x.call.tensor(name)) for name in ("weight", "bias")}
    return weighted(layer, sources, last(x.call.shape), x.arranged("input", last))


def pool(x: TracedOperation) -> Counterpart:
    """Convert max_pool1d, max_pool2d and max_pool3d."""
    after = x.call.shape
    axes = len(after) - 1
    x.refuse_unless(x.call.op == f"max_pool{axes}d", "the input must have a channel axis")
    sizes, pads = _sizes(x["kernel_size"], axes), _sizes(x["padding"], axes)
    strides = _sizes(x["stride"], axes) if x["stride"] else sizes
    x.refuse_unless(set(_sizes(x["dilation"], axes)) == {1}, "dilation has no counterpart")
    layers = x.arranged("self", last)
    for axis, (before, count) in enumerate(zip(x.shape("self")[1:], after[1:], strict=True)):
        missing = (count - 1) * strides[axis] + sizes[axis] - 2 * pads[axis] - before
        if missing > 0:  # ceil_mode: repeating the last element does not change any maximum
            chosen = [*range(before), *[before - 1] * missing]
            layers.append(AlongAxis(axis, np.eye(before)[chosen]))
    if axes == 2 and all(first == second for first, second in (sizes, strides, pads)):
        layers.append(MaxPool2D(sizes[0], stride=strides[0], pad=pads[0]))
    else:
        layers.append(MaxPoolND(sizes, strides, pads))
    return Counterpart(layers, last(after))


def average_pool(x: TracedOperation) -> Counterpart:
    """Convert avg_pool1d, avg_pool2d and avg_pool3d."""
    x.refuse_unless(
        x.call.arguments.get("divisor_override") is None, "divisor_override has no counterpart"
    )
    sizes = [{*_sizes(x[name] or x["kernel_size"], 1)} for name in ("kernel_size", "stride")]
    usual = len(x.call.shape) == 3 and all(len(values) == 1 for values in sizes)
    if not usual or any(_sizes(x["padding"], 1)) or x["ceil_mode"]:
        return average(x)
    size, stride = (int(values.pop()) for values in sizes)
    return Counterpart(
        [*x.arranged("self", last), AvgPool2D(size, stride=stride)], last(x.call.shape)
    )


def adaptive_pool(x: TracedOperation) -> Counterpart:
    """Convert adaptive_avg_pool1d, adaptive_avg_pool2d and adaptive_avg_pool3d."""
    before, after = x.shape("self"), x.call.shape
    layers = x.arranged("self", last)
    if before == after:
        return Counterpart(layers, last(after))
    if set(after[1:]) == {1}:
        return Counterpart(
            [*layers, GlobalAvgPool(), Reshape(*ours(last(after), after))], last(after)
        )
    factors = {n / m for n, m in zip(before[1:], after[1:], strict=True)}
    even = len(after) == 3 and len(factors) == 1 and max(factors).is_integer()
    if not even:
        return average(x)
    return Counterpart([*layers, AvgPool2D(int(factors.pop()))], last(after))


def mean(x: TracedOperation) -> Counterpart:
    """Convert a mean over all but one axis of a sample."""
    shape: Shape = x.shape("self")
    axes = {axis % (len(shape) + 1) - 1 for axis in x["dim"] or []}
    rest = [axis for axis in range(len(shape)) if axis not in axes]
    x.refuse_unless(
        -1 not in axes and len(rest) == 1 and bool(axes),
        "a mean must be over all but one axis of a sample, and not over the batch axis",
    )
    wanted = Axes((*sorted(axes), rest[0]))
    layers = [*x.arranged("self", lambda _: wanted), GlobalAvgPool()]
    after = x.call.shape
    return Counterpart(layers if len(after) == 1 else [*layers, Reshape(*after)], plain(after))


def scale(tensor: Tensor, channels: int, axes: int) -> tuple[Layer, dict[str, WeightOrigin]]:
    """Return a depthwise 1x1 convolution that scales by `tensor`, and its `WeightOrigin`."""
    layer = CONVOLUTIONS[axes](channels, 1, groups=channels, bias=False)
    shape: Sequence[int] = (*(1,) * (axes + 1), channels)
    return layer, {"weight": source(tensor, lambda values: values.reshape(shape))}
