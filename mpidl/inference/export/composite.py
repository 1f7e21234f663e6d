"""ONNX converters for experts, spectral convolutions, layer graphs, attention and RNNs."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from mpidl import nn
from mpidl.inference.export.graph import OnnxGraph, Value, weights


def convert_experts(graph: OnnxGraph, layer: nn.MixtureOfExperts, x: Value) -> Value:
    """Convert a mixture of experts by running all experts and zeroing the unselected gates.

    ONNX cannot route tokens sparsely without loops.
    """
    router, up, up_bias, down, down_bias = (
        graph.constant(weights(layer, name))
        for name in ("router.weight", "up.weight", "up.bias", "down.weight", "down.bias")
    )
    shares = graph.node("Softmax", [graph.node("MatMul", [x.name, router])], axis=-1)
    best, _ = graph.nodes("TopK", [shares, graph.integers(layer.k)], 2, axis=-1)
    least = graph.node("ReduceMin", [best, graph.integers(-1)], keepdims=1)
    chosen = graph.node("GreaterOrEqual", [shares, least])
    gates = graph.node("Mul", [shares, graph.cast(chosen, "float32")])
    hidden = graph.node("Einsum", [x.name, up], equation="...w,ewh->...eh")
    hidden = graph.node("Gelu", [graph.node("Add", [hidden, up_bias])], approximate="tanh")
    outputs = graph.node("Einsum", [hidden, down], equation="...eh,ehw->...ew")
    outputs = graph.node("Add", [outputs, down_bias])
    return Value(graph.node("Einsum", [outputs, gates], equation="...ew,...e->...w"), x.shape)


Matrix = NDArray[np.float64]


def real_modes(size: int, modes: int) -> tuple[Matrix, Matrix]:
    """Return the matrices of a truncated real Fourier transform and its inverse.

    Args:
        size: Number of points on the axis.
        modes: Number of lowest modes to keep.

    Returns:
        The forward matrix (2 * modes, size) with real parts above imaginary parts, and the inverse
        matrix (size, 2 * modes) as in irfft.
    """
    angle = 2 * np.pi / size * (np.outer(np.arange(modes), np.arange(size)) % size)
    forward = np.concatenate((np.cos(angle), -np.sin(angle)))
    # Each mode also represents its conjugate, except for the zero and Nyquist modes.
    single = (np.arange(modes) == 0) | (2 * np.arange(modes) == size)
    inverse = forward.T * np.tile(np.where(single, 1.0, 2.0), 2) / size
    return forward, inverse


def complex_modes(size: int, modes: int) -> tuple[Matrix, Matrix]:
    """Return the forward and inverse matrices of a truncated complex Fourier transform.

    Returns:
        (4 * modes, 2 * size) and (2 * size, 4 * modes); real parts come before imaginary ones.
    """
    kept = np.concatenate((np.arange(modes), np.arange(size - modes, size)))
    angle = 2 * np.pi / size * (np.outer(kept, np.arange(size)) % size)
    cos, sin = np.cos(angle), np.sin(angle)
    forward = np.block([[cos, sin], [-sin, cos]])
    return forward, forward.T / size


def convert_spectral(graph: OnnxGraph, layer: nn.SpectralConv, x: Value) -> Value:
    """Convert a 1D or 2D spectral convolution to matmuls with truncated Fourier matrices."""
    *outer, size, inputs = x.shape
    modes, outputs = layer.modes, layer.channels
    rows = outer[0] if outer else 1
    kept = 2 * modes if outer else 1  # modes of the outer axis
    forward, inverse = real_modes(size, modes)
    value = graph.node("MatMul", [graph.constant(forward), x.name])  # (n, [rows,] 2 modes, c)
    value = graph.reshape(value, -1, rows, 2, modes * inputs)
    value = graph.transpose(value, 0, 2, 1, 3)
    if outer:
        outer_forward, outer_inverse = complex_modes(rows, modes)
        value = graph.reshape(value, -1, 2 * rows, modes * inputs)
        value = graph.node("MatMul", [graph.constant(outer_forward), value])
    value = _mix(graph, layer, value, (kept, modes, inputs, outputs))
    if outer:
        value = graph.reshape(value, -1, 2 * kept, modes * outputs)
        value = graph.node("MatMul", [graph.constant(outer_inverse), value])
    value = graph.reshape(value, -1, 2, rows, modes, outputs)
    value = graph.transpose(value, 0, 2, 1, 3, 4)
    value = graph.reshape(value, -1, *outer, 2 * modes, outputs)
    return Value(graph.node("MatMul", [graph.constant(inverse), value]), (*outer, size, outputs))


def _mix(
    graph: OnnxGraph, layer: nn.SpectralConv, value: str, sizes: tuple[int, int, int, int]
) -> str:
    """Multiply each Fourier mode by its complex weight matrix; `value` is (n, 2, modes..., c)."""
    kept, modes, inputs, outputs = sizes
    real, imaginary = weights(layer, "weight").reshape(2, kept * modes, inputs, outputs)
    matrices = np.block([[real, imaginary], [-imaginary, real]])
    value = graph.reshape(value, -1, 2, kept, modes, inputs)
    value = graph.transpose(value, 2, 3, 0, 1, 4)
    value = graph.reshape(value, kept * modes, -1, 2 * inputs)
    value = graph.node("MatMul", [value, graph.constant(matrices)])
    value = graph.reshape(value, kept, modes, -1, 2, outputs)
    return graph.transpose(value, 2, 3, 0, 1, 4)


Convert = Callable[[OnnxGraph, nn.Layer, Value], Value]


def convert_affine(graph: OnnxGraph, layer: nn.Affine, x: Value) -> Value:
    scaled = graph.apply("Mul", x, graph.constant(np.array(layer.factor, np.float32)))
    return graph.apply("Add", scaled, graph.constant(np.array(layer.shift, np.float32)))


def convert_constant(graph: OnnxGraph, layer: nn.Constant, x: Value) -> Value:
    """Broadcast the layer's constant over the batch."""
    values = weights(layer, "weight") if layer.values is None else np.asarray(layer.values)
    count = graph.node("Gather", [graph.node("Shape", [x.name]), graph.integers(0)], axis=0)
    sizes = graph.node("Concat", [count, graph.integers(*layer.shape)], axis=0)
    whole = graph.constant(values[None].astype(np.float32))
    return Value(graph.node("Expand", [whole, sizes]), layer.shape)


def convert_along(graph: OnnxGraph, layer: nn.AlongAxis, x: Value) -> Value:
    """Convert a fixed linear map along one axis to Gather (for a pure selection) or MatMul."""
    matrix, shape = layer.matrix, layer.output_shape(x.shape)
    if np.isin(matrix, (0, 1)).all() and (matrix.sum(axis=1) == 1).all():
        index = graph.integers(*matrix.argmax(axis=1).tolist())
        return Value(graph.node("Gather", [x.name, index], axis=layer.axis + 1), shape)
    order = list(range(len(shape) + 1))
    order[-1], order[layer.axis + 1] = order[layer.axis + 1], order[-1]
    product = [graph.transpose(x.name, *order), graph.constant(matrix.T.astype(np.float32))]
    return Value(graph.transpose(graph.node("MatMul", product), *order), shape)


def convert_graph(graph: OnnxGraph, layer: nn.LayerGraph, x: Value, convert: Convert) -> Value:
    """Convert each node of a layer graph, using `convert` for the node's layer."""
    results = [x]
    shapes = layer.input_shapes(x.shape)
    for node, (_, part), shape in zip(layer.nodes, layer.children(), shapes, strict=True):
        given = [results[index] for index in node.inputs]
        joined = Value(_join(graph, node.join, given), shape) if node.join else given[0]
        results.append(convert(graph, part, joined))
    return results[-1]


def _join(graph: OnnxGraph, how: str, parts: Sequence[Value]) -> str:
    names = [part.name for part in parts]
    if how == "concat":
        return graph.node("Concat", names, axis=-1)
    if how.endswith("attention"):
        tokens, _, size = parts[0].shape
        return attend(graph, names, tokens, size, causal=how.startswith("causal"))
    rank = max(len(part.shape) for part in parts)  # broadcasting must keep the batch axis first
    result, *others = (
        graph.as_samples(part, (1,) * (rank - len(part.shape)) + part.shape).name for part in parts
    )
    for name in others:
        result = graph.node(
            {"add": "Add", "matmul": "MatMul", "multiply": "Mul"}[how], [result, name]
        )
    return result


# ONNX's gate order, as indices into mpidl's order
LSTM_GATES = (0, 3, 1, 2)  # input, output, forget, cell; ours: input, forget, cell, output
GRU_GATES = (1, 0, 2)  # update, reset, new; ours: reset, update, new


def convert_embedding(graph: OnnxGraph, layer: nn.Embedding, x: Value) -> Value:
    """Convert a table lookup, and add the positional embedding if there is one."""
    table = graph.table(layer, f"{layer.name}.weight")
    ids = graph.cast(x.name, "int64")  # a converted module takes them from rows of floats
    y = Value(graph.node("Gather", [table, ids], axis=0), layer.output_shape(x.shape))
    if layer.positions:
        y = graph.apply("Add", y, graph.constant(weights(layer, "positions")[: x.shape[0]]))
    return y


def convert_positions(graph: OnnxGraph, layer: nn.PositionalEmbedding, x: Value) -> Value:
    return graph.apply("Add", x, graph.constant(weights(layer, "weight")))


def convert_class_token(graph: OnnxGraph, layer: nn.ClassToken, x: Value) -> Value:
    """Prepend the class token to each sequence."""
    first = graph.node("Gather", [x.name, graph.integers(0)], axis=1)
    token = graph.constant(weights(layer, "weight"))
    # x - x gives zeros with the dynamic batch size, over which the token is broadcast.
    rows = graph.node("Add", [graph.node("Sub", [first, first]), token])
    name = graph.node("Concat", [rows, x.name], axis=1)
    return Value(name, layer.output_shape(x.shape))


def convert_coordinates(graph: OnnxGraph, layer: nn.Coordinates, x: Value) -> Value:
    """Append the grid coordinates to the channels of each sample."""
    grid = layer.grid(x.shape[:-1]).astype(np.float32)
    first = graph.node("Gather", [x.name, graph.integers(*[0] * grid.shape[-1])], axis=-1)
    rows = graph.node("Add", [graph.node("Sub", [first, first]), graph.constant(grid)])
    name = graph.node("Concat", [x.name, rows], axis=-1)
    return Value(name, layer.output_shape(x.shape))


def convert_attention(graph: OnnxGraph, layer: nn.SelfAttention, x: Value) -> Value:
    """Convert self-attention to matmuls and a softmax, a pattern that runtimes fuse."""
    tokens, width = x.shape
    dim = width // layer.heads

    def project(name: str, value: str) -> str:
        projected = graph.node("MatMul", [value, graph.constant(weights(layer, f"{name}.weight"))])
        if not layer.bias:
            return projected
        return graph.node("Add", [projected, graph.constant(weights(layer, f"{name}.bias"))])

    packed = graph.reshape(project("qkv", x.name), -1, tokens, 3, layer.heads, dim)
    parts = graph.nodes("Split", [packed], 3, axis=2, num_outputs=3)
    arrays = [graph.node("Squeeze", [part, graph.integers(2)]) for part in parts]
    mixed = attend(graph, arrays, tokens, dim, causal=layer.causal)
    return Value(project("out", graph.reshape(mixed, -1, tokens, width)), x.shape)


def attend(graph: OnnxGraph, arrays: Sequence[str], tokens: int, dim: int, *, causal: bool) -> str:
    """Add scaled dot-product attention. Q, K, V and the result are (n, tokens, heads, dim)."""
    q, k, v = arrays
    q = graph.node("Mul", [q, graph.constant(np.array(dim**-0.5))])
    # (n, heads, t, dim) and (n, heads, dim, t)
    scores = graph.node("MatMul", [graph.transpose(q, 0, 2, 1, 3), graph.transpose(k, 0, 2, 3, 1)])
    if causal:
        mask = np.triu(np.full((tokens, tokens), -np.inf, np.float32), 1)
        scores = graph.node("Add", [scores, graph.constant(mask)])
    shares = graph.node("Softmax", [scores], axis=-1)
    mixed = graph.node("MatMul", [shares, graph.transpose(v, 0, 2, 1, 3)])
    return graph.transpose(mixed, 0, 2, 1, 3)


def convert_lstm(graph: OnnxGraph, layer: nn.LSTM, x: Value) -> Value:
    """Convert to the LSTM operator with zero initial states."""
    return _recurrent(graph, layer, x, LSTM_GATES)


def convert_gru(graph: OnnxGraph, layer: nn.GRU, x: Value) -> Value:
    """Convert to the GRU operator, with the reset gate applied after the recurrent matmul."""
    return _recurrent(graph, layer, x, GRU_GATES, linear_before_reset=1)


def _recurrent(
    graph: OnnxGraph, layer: nn.LSTM | nn.GRU, x: Value, order: tuple[int, ...], **attributes: int
) -> Value:
    """Add a recurrent operator, which maps inputs (t, n, c) to states (t, 1, n, units)."""

    def gates(name: str) -> NDArray[np.float32]:
        """Return a parameter as (gates * units, ...) in ONNX's gate order."""
        parts = np.split(weights(layer, name), len(order), axis=-1)
        joined: NDArray[np.float32] = np.concatenate([parts[i] for i in order], axis=-1).T
        return joined

    constants = [gates("x.weight"), gates("h.weight")]
    if layer.bias:
        constants.append(np.concatenate([gates("x.bias"), gates("h.bias")]))
    inputs = [
        graph.transpose(x.name, 1, 0, 2),
        *(graph.constant(array[None]) for array in constants),
    ]
    operator = type(layer).__name__
    states, last = graph.nodes(operator, inputs, 2, hidden_size=layer.units, **attributes)
    shape = layer.output_shape(x.shape)
    if not layer.sequences:
        return Value(graph.node("Squeeze", [last, graph.integers(0)]), shape)
    return Value(
        graph.transpose(graph.node("Squeeze", [states, graph.integers(1)]), 1, 0, 2), shape
    )
