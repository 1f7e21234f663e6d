"""The convolution as an operation of a graph, which is then recorded on a small grid."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple, cast

import numpy as np

from mpidl import nn
from mpidl.inference.chain.graph import DenseGraph, Floats, Ids, Matmul, NotDenseError, Operand
from mpidl.inference.chain.graph import Operation as DenseOperation
from mpidl.inference.chain.layers import _CONVERTERS, _convert_all, _read
from mpidl.nn.specs import Shape

HAS_CONVOLUTION = "it has a convolution"
NUMPY_PAD_MODES = {"circular": "wrap", "reflect": "reflect", "replicate": "edge"}


class Convolution(NamedTuple):
    """A convolution with stride 1 of one operand (*size, channels), which includes its padding.

    Attributes:
        matmul: Its weight has a row for each channel of each point of the kernel.
        size: The spatial shape of the results.
    """

    matmul: Matmul
    kernel: Shape
    dilation: Shape
    size: Shape


class GridGraph(DenseGraph):
    """A graph that may have convolutions."""

    def append(self, operation: object, operands: Sequence[Ids], shape: Shape) -> Ids:
        """Add a step with an operation that only models on grids have."""
        return self._append(cast(DenseOperation, operation), operands, shape)


def convolve(
    graph: DenseGraph,
    x: Operand,
    weight: Floats,
    bias: Floats | None,
    zeros: Sequence[int],
    dilation: Sequence[int],
) -> Ids:
    """Add a convolution of x (*size, channels), and return its results (*size, units).

    Args:
        weight: (*kernel, channels of a group, units).
        zeros: The width of the zero padding along each axis.
    """
    if not isinstance(graph, GridGraph):
        raise NotDenseError(HAS_CONVOLUTION)
    *kernel, inputs, units = weight.shape
    groups = x.shape[-1] // inputs
    matrix = np.zeros((math.prod(kernel), groups, inputs, groups, units // groups))
    for group, block in enumerate(np.split(weight, groups, axis=-1)):
        matrix[:, group, :, group] = block.reshape(len(matrix), inputs, -1)
    x = graph.to_ids(x)
    if any(zeros):
        widths = [(width, width) for width in (*zeros, 0)]
        x = np.pad(x, widths, constant_values=int(graph.to_ids(np.zeros(()))))
    size = tuple(n - (k - 1) * d for n, k, d in zip(x.shape[:-1], kernel, dilation, strict=True))
    matmul = Matmul(matrix.reshape(-1, units), bias)
    operation = Convolution(matmul, tuple(kernel), tuple(dilation), size)
    return graph.append(operation, [x], (math.prod(size), units)).reshape(*size, units)


def _convert_layer(graph: DenseGraph, layer: nn.Conv1D | nn.Conv2D | nn.Conv3D, x: Operand) -> Ids:
    if max(layer.strides) > 1:
        raise NotDenseError(f"the layer {layer.name} has the stride {max(layer.strides)}")
    layer.output_shape(x.shape)  # which rejects a grid that is too small
    zeros = list(layer.pads)
    for axis, (width, mode) in enumerate(zip(*layer._ghosts or (), strict=True)):
        if width:
            x = x.take(pad_positions(x.shape[axis], (width, width), mode), axis)
            zeros[axis] = 0
    bias = _read(layer, "bias") if layer.bias else None
    return convolve(graph, x, _read(layer, "weight"), bias, zeros, layer.dilation)


def pad_positions(count: int, widths: tuple[int, int], mode: str) -> Ids:
    """Return the point that each point of a padded axis repeats."""
    return np.asarray(np.pad(np.arange(count), widths, NUMPY_PAD_MODES[mode]))  # type: ignore[call-overload]


def record_layers(graph: GridGraph, model: nn.Model, shape: Shape) -> None:
    """Add the steps of a model's layers to a new graph, for an input of this shape."""
    outputs = _convert_all(graph, model.layers, graph.features.reshape(shape))
    graph.outputs = graph.to_ids(outputs).ravel()


_CONVERTERS.update(dict.fromkeys((nn.Conv1D, nn.Conv2D, nn.Conv3D), _convert_layer))
