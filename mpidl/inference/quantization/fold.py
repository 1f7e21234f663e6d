"""Int8 matmuls and layer fusion for inference.

Batch norms are folded into the preceding convolution, which is exact. Max pooling is fused into an
int8 convolution, so that it runs while the outputs are still in the CPU cache.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import pairwise
from typing import Any, cast

import numpy as np

from mpidl.backend import Array, Ops
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.backend.contract.int8 import Int8Weights
from mpidl.errors import CheckpointError
from mpidl.nn import BatchNorm, Conv1D, Conv2D, Conv3D, Layer, MaxPool2D, Model, Sequential
from mpidl.nn.layer import Backward, Shape


def use_int8(layer: Layer, w: Array, known: Int8Weights) -> None:
    """Make a layer use int8 kernels for one of its weight matrices.

    Args:
        layer: A layer that is bound to a model.
        w: The layer's persistent view of the weight, which serves as the lookup key.
        known: The packed int8 form of `w`.
    """
    if not multiplies_int8(layer):
        layer.ops = cast(Ops, Int8Products(layer.ops))
    cast(Int8Products, layer.ops).add(w, known)


def find_int8(layer: Layer, w: Array) -> Int8Weights | None:
    """Return the packed form of a weight, for a layer that uses int8 kernels."""
    return cast(Int8Products, layer.ops)._weights.get(id(w))


def multiplies_int8(layer: Layer) -> bool:
    """Return whether a layer uses int8 kernels."""
    return isinstance(layer.ops, Int8Products)


class Int8Products:
    """Wraps a layer's backend so that matmuls with quantized weights use int8 kernels.

    Args:
        ops: The backend that handles all other operations.
    """

    def __init__(self, ops: Ops) -> None:
        self._ops = ops
        # Keyed by id() of the parameter view, which the model's storage keeps alive.
        self._weights: dict[int, Int8Weights] = {}

    def add(self, w: Array, known: Int8Weights) -> None:
        """Register `known` as the int8 form of the weight `w`."""
        self._weights[id(w)] = known

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ops, name)

    def dense_forward(self, x: Array, w: Array, b: Array | None, out: Array, *, relu: bool) -> None:
        known = self._weights.get(id(w))
        if known is None:  # attention has two matrices, of which a file may hold one as int8
            self._ops.dense_forward(x, w, b, out, relu=relu)
        else:
            self._ops.int8_dense(x, known, b, out, relu=relu)

    def conv_forward(
        self,
        x: Array,
        w: Array,
        b: Array | None,
        out: Array,
        g: ConvGeometry,
        *,
        relu: bool = False,
        pool: int = 1,
    ) -> None:
        """Run an int8 convolution, fused with max pooling if `pool` is above 1."""
        self._ops.int8_conv(x, self._weights[id(w)], b, out, g, relu=relu, pool=pool)


Convolution = Conv1D | Conv2D | Conv3D


class _JoinedConv(Layer):
    """A convolution fused with the following batch norm and max pooling, for inference only.

    The fused layer takes the name of the last layer that it replaces.

    Args:
        conv: The convolution, bound to a model.
        norm: A folded batch norm, of which only the bias and ReLU remain, or None.
        pool: A max pooling layer, or None. Requires an int8 convolution.
    """

    kind = "joined_conv"

    def __init__(self, conv: Convolution, norm: BatchNorm | None, pool: MaxPool2D | None) -> None:
        super().__init__()
        self.conv = conv
        self.norm = norm
        self.pool = pool
        self.name = (pool or norm or conv).name
        if norm is not None:
            conv.has_relu = norm.has_relu

    def output_shape(self, shape: Shape) -> Shape:
        shape = self.conv.output_shape(shape)
        return shape if self.pool is None else self.pool.output_shape(shape)

    def children(self) -> list[tuple[str, Layer]]:
        parts = {"conv": self.conv, "norm": self.norm, "pool": self.pool}
        return [(name, part) for name, part in parts.items() if part is not None]

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        conv = self.conv
        size = (x.shape[0], *self.output_shape(x.shape[1:]))
        y = conv.workspace.get("y", size, x.dtype)
        biased_conv = conv if conv.bias else None
        holder = biased_conv if self.norm is None else self.norm
        bias = None if holder is None else holder.value("bias")
        conv.convolve(x, y, bias, **({} if self.pool is None else {"pool": self.pool.kernel}))

        def backward(dy: Array) -> Array | None:
            raise CheckpointError(
                "a model for inference has no gradients: its layers are fused",
                where=f"layer {self.name}",
                remedy="use a checkpoint of the run that the inference model was made from",
            )

        return y, backward


def _pairs(layers: list[Layer]) -> Iterator[tuple[Convolution, BatchNorm]]:
    for conv, norm in pairwise(layers):
        if isinstance(conv, Convolution) and isinstance(norm, BatchNorm) and not conv.has_relu:
            yield conv, norm


def _sequences(model: Model) -> Iterator[list[Layer]]:
    """Yield every sequential list of layers in the model."""
    yield model.layers
    for layer in model.walk():
        if isinstance(layer, Sequential):
            yield [part for _, part in layer.parts]


def fold(model: Model) -> int:
    """Fold batch norms into the preceding convolutions in place, and return how many were folded.

    The convolution absorbs the scale, and the batch norm is reduced to adding a bias. The parameter
    layout of the model is unchanged.
    """
    ops, count = model.ops, 0
    for layers in _sequences(model):
        for conv, norm in _pairs(layers):
            host = {
                name: np.asarray(ops.to_host(norm.value(name))).astype(np.float64)
                for name in ("weight", "bias", "running_mean", "running_var")
            }
            scale = host["weight"] / np.sqrt(host["running_var"] + norm.eps)
            shift = host["bias"] - host["running_mean"] * scale
            parameters = model.parameters
            if conv.bias:
                bias = parameters.value(f"{conv.name}.bias")
                shift = shift + np.asarray(ops.to_host(bias)).astype(np.float64) * scale
                bias[...] = 0
            weight = parameters.value(f"{conv.name}.weight")
            scaled = np.asarray(ops.to_host(weight)).astype(np.float64) * scale
            weight[...] = ops.to_device(scaled.astype(weight.dtype))
            neutral: dict[str, Any] = {
                "weight": 1.0,
                "bias": shift,
                "running_mean": 0.0,
                "running_var": 1.0 - norm.eps,
            }
            for name, value in neutral.items():
                target = parameters.value(f"{norm.name}.{name}")
                target[...] = ops.to_device(
                    np.broadcast_to(value, target.shape).astype(target.dtype)
                )
            count += 1
    return count


def join_convolutions(model: Model, *, norms: bool) -> None:
    """Fuse each convolution with the batch norm and max pooling after it, for inference.

    Args:
        norms: Whether the batch norms have been folded.
    """
    for layer in list(model.walk()):
        if isinstance(layer, Sequential):
            parts = _joined([part for _, part in layer.parts], norms=norms)
            layer.parts = [(part.name.removeprefix(f"{layer.name}."), part) for part in parts]
    model.layers = _joined(model.layers, norms=norms)


def _joined(layers: list[Layer], *, norms: bool) -> list[Layer]:
    folded = {id(conv): norm for conv, norm in _pairs(layers)} if norms else {}
    result: list[Layer] = []
    rest = deque(layers)
    while rest:
        layer = rest.popleft()
        if isinstance(layer, Convolution):
            norm, pool = folded.get(id(layer)), None
            if norm is not None:
                rest.popleft()
            after = rest[0] if rest else None
            if isinstance(after, MaxPool2D) and after.is_tiled and multiplies_int8(layer):
                rest.popleft()
                pool = after
            if norm is not None or pool is not None:
                layer = _JoinedConv(layer, norm, pool)
        result.append(layer)
    return result
