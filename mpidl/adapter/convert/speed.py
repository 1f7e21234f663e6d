"""The fixed rule by which `model.kernels = "auto"` leaves slow modules in PyTorch.

The rule looks only at the shapes of one sample. It measures no times and ignores the processor, so
that identical runs make the same choice. The slow shapes are the kinds that
`scripts/bench/kernels/shapes.py` finds.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from mpidl.backend.kernels import supported_levels
from mpidl.errors import ConfigError
from mpidl.nn.layer import Layer, Shape
from mpidl.nn.layers.containers import Composite
from mpidl.nn.layers.conv import Conv1D, Conv2D, Conv3D
from mpidl.nn.model import declare_layers

SLOW_SHARE = 1 / 3  # of the FLOPs; below it, the gains of the other layers make up for the loss
VECTOR = 16  # channels in the widest vector register
SHARED = 4  # groups of up to this many channels share a vector efficiently


def check_speed(layers: Sequence[Layer], shape: Shape, title: str) -> None:
    """Raise `ConfigError` if converted layers are likely to be slower than the PyTorch module."""
    remedy = 'set model.kernels = "mpidl" to convert it anyway'
    if not supported_levels():
        raise ConfigError("mpidl's C kernels are not built", where=title, remedy=remedy)
    leaves = list(_with_shapes(layers, declare_layers(layers, shape)[1]))
    total = sum(layer.flops(size) for layer, size in leaves)
    slow = [(layer.flops(size), why) for layer, size in leaves if (why := _why_slow(layer, size))]
    if sum(flops for flops, _ in slow) > SLOW_SHARE * total:
        what = f"mpidl's kernels are slower than PyTorch for {max(slow)[1]}"
        raise ConfigError(what, where=title, remedy=remedy)


def _with_shapes(layers: Sequence[Layer], shapes: Sequence[Shape]) -> Iterator[tuple[Layer, Shape]]:
    """Yield each layer that contains no other layers, with the shape of its input."""
    for layer, shape in zip(layers, shapes, strict=False):
        if isinstance(layer, Composite):
            yield from _with_shapes([part for _, part in layer.parts], layer.input_shapes(shape))
        else:
            yield layer, shape


def _why_slow(layer: Layer, shape: Shape) -> str:
    """Describe the layer if it can be slower than in PyTorch, and otherwise return ""."""
    if not isinstance(layer, Conv1D | Conv2D | Conv3D):
        return ""
    inputs, outputs = shape[-1] // layer.groups, layer.channels // layer.groups
    kernel, is_dilated = max(layer.kernel_size), max(layer.dilation) > 1
    if layer.groups > 1 and SHARED < inputs < VECTOR and (kernel != 3 or is_dilated):
        return f"convolutions in groups of {inputs} channels"
    if len(shape) == 2 or inputs <= SHARED:
        return ""
    if is_dilated and min(inputs, outputs) < 4 * VECTOR:
        return f"dilated convolutions of images with fewer than {4 * VECTOR} channels"
    if kernel > 3 and layer.strides[-1] == 1 and any(layer.pads):
        if kernel >= max(shape[:-1]):
            return f"convolutions with a kernel size of {kernel} on inputs of size {shape[:-1]}"
        if min(inputs, outputs) < VECTOR:
            return f"convolutions with a kernel size of {kernel} and fewer than {VECTOR} channels"
    return ""
