"""Operations on images and fields: convolutions, pooling, and norms of channels."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from mpidl.nn.layer import Layer, Shape
from mpidl.nn.layers.conv import (
    AvgPool2D,
    Conv1D,
    Conv2D,
    Conv3D,
    ConvTranspose2D,
    GlobalAvgPool,
    MaxPool2D,
)
from mpidl.nn.layers.norm import BatchNorm, GroupNorm
from mpidl.nn.layers.reshape import AlongAxis, Reshape
from mpidl.nn.torch.convert import axes as parts
from mpidl.nn.torch.convert.context import (
    Axes,
    Counterpart,
    TracedOperation,
    last,
    ours,
    plain,
    weighted,
)
from mpidl.nn.torch.convert.trace import Tensor
from mpidl.nn.torch.convert.weights import WeightOrigin, source

CONVOLUTIONS = {1: Conv1D, 2: Conv2D, 3: Conv3D}


def _sizes(value: Any, axes: int) -> tuple[int, ...]:
    """One size for each axis, of which PyTorch may leave out equal ones."""
    sizes = tuple(value) if isinstance(value, (list, tuple)) else (value,)
    return sizes * axes if len(sizes) == 1 else sizes


def _one(x: TracedOperation, name: str) -> int:
    """A size that has to be the same for both axes."""
    sizes = set(_sizes(x[name], 2))
    x.refuse_unless(len(sizes) == 1, f"its {name} differs between height and width")
    return int(sizes.pop())


def kernel_last(weight: Any) -> Any:
    """(out, in, ...) to (..., in, out)."""
    return np.moveaxis(weight, (0, 1), (-1, -2))


def convolution(x: TracedOperation) -> Counterpart:
    """conv1d, conv2d and conv3d."""
    weight: Tensor = x.call.tensor("weight")
    axes = len(weight.shape) - 2
    dilation, pads = _sizes(x["dilation"], axes), x["padding"]
    if isinstance(pads, str):
        spans = [d * (k - 1) for k, d in zip(weight.shape[2:], dilation, strict=True)]
        even = pads == "valid" or not any(span % 2 for span in spans)
        x.refuse_unless(even, "padding 'same' of an even kernel")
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
    """conv_transpose2d."""
    weight = x.call.tensor("weight")
    size, stride, pad = weight.shape[2], _one(x, "stride"), _one(x, "padding")
    x.refuse_unless(weight.shape[3] == size, "its kernel is not square")
    x.refuse_unless(_one(x, "dilation") == 1 and x["groups"] == 1, "dilation or groups")
    has_bias, more = x["bias"] is not None, _one(x, "output_padding")
    layer = ConvTranspose2D(
        weight.shape[1], size, stride=stride, pad=pad, output_pad=more, bias=has_bias
    )
    sources = {"weight": source(weight, kernel_last)}  # (in, out, h, w) to (h, w, out, in)
    if has_bias:
        sources["bias"] = source(x.call.tensor("bias"))
    return weighted(layer, sources, last(x.call.shape), x.arranged("input", last))


def batch_norm(synchronized: bool) -> Any:
    """batch_norm, with statistics of all ranks or of each."""

    def convert(x: TracedOperation) -> Counterpart:
        x.refuse_unless(x["training"], "it has no statistics of its batch in training")
        x.refuse_unless(x["running_mean"] is not None, "track_running_stats=False")
        x.refuse_unless(x["weight"] is not None, "affine=False has no counterpart")
        layer = BatchNorm(momentum=x["momentum"], eps=x["eps"], synchronized=synchronized)
        names = ("weight", "bias", "running_mean", "running_var")
        sources = {name: source(x.call.tensor(name)) for name in names}
        return weighted(layer, sources, last(x.call.shape), x.arranged("input", last))

    return convert


def group_norm(x: TracedOperation) -> Counterpart:
    """group_norm."""
    x.refuse_unless(x["weight"] is not None, "affine=False has no counterpart")
    layer = GroupNorm(x["num_groups"], eps=x["eps"])
    sources = {name: source(x.call.tensor(name)) for name in ("weight", "bias")}
    return weighted(layer, sources, last(x.call.shape), x.arranged("input", last))


def pool(x: TracedOperation) -> Counterpart:
    """max_pool2d."""
    after = x.call.shape
    size, pad = _one(x, "kernel_size"), _one(x, "padding")
    stride = _one(x, "stride") if x["stride"] else size
    x.refuse_unless(_one(x, "dilation") == 1, "dilation has no counterpart")
    layers = x.arranged("self", last)
    for axis, (before, count) in enumerate(zip(x.shape("self")[1:], after[1:], strict=True)):
        missing = (count - 1) * stride + size - 2 * pad - before
        if missing > 0:  # ceil_mode: the last element, once more, changes no maximum
            chosen = [*range(before), *[before - 1] * missing]
            layers.append(AlongAxis(axis, np.eye(before)[chosen]))
    return Counterpart([*layers, MaxPool2D(size, stride=stride, pad=pad)], last(after))


def average_pool(x: TracedOperation) -> Counterpart:
    """avg_pool1d, 2d and 3d."""
    x.refuse_unless(x.call.arguments.get("divisor_override") is None, "divisor_override")
    sizes = [{*_sizes(x[name] or x["kernel_size"], 1)} for name in ("kernel_size", "stride")]
    usual = len(x.call.shape) == 3 and all(len(one) == 1 for one in sizes)
    if not usual or any(_sizes(x["padding"], 1)) or x["ceil_mode"]:
        return parts.average(x)
    size, stride = (int(one.pop()) for one in sizes)
    return Counterpart(
        [*x.arranged("self", last), AvgPool2D(size, stride=stride)], last(x.call.shape)
    )


def adaptive_pool(x: TracedOperation) -> Counterpart:
    """adaptive_avg_pool1d, 2d and 3d."""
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
        return parts.average(x)
    return Counterpart([*layers, AvgPool2D(int(factors.pop()))], last(after))


def mean(x: TracedOperation) -> Counterpart:
    """Mean over all axes of a sample but one."""
    shape: Shape = x.shape("self")
    axes = {axis % (len(shape) + 1) - 1 for axis in x["dim"] or []}
    rest = [axis for axis in range(len(shape)) if axis not in axes]
    x.refuse_unless(-1 not in axes and len(rest) == 1 and bool(axes), "a mean over these axes")
    wanted = Axes((*sorted(axes), rest[0]))
    layers = [*x.arranged("self", lambda _: wanted), GlobalAvgPool()]
    after = x.call.shape
    return Counterpart(layers if len(after) == 1 else [*layers, Reshape(*after)], plain(after))


def scale(tensor: Tensor, channels: int, axes: int) -> tuple[Layer, dict[str, WeightOrigin]]:
    """A factor for each channel: a convolution of single pixels, one group for each channel."""
    layer = CONVOLUTIONS[axes](channels, 1, groups=channels, bias=False)
    shape: Sequence[int] = (*(1,) * (axes + 1), channels)
    return layer, {"weight": source(tensor, lambda values: values.reshape(shape))}
