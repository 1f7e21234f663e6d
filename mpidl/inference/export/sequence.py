"""Attention, embeddings, coordinates and recurrent layers as ONNX operations."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from mpidl.inference.export.graph import OnnxGraph, Value, weights
from mpidl.nn import (
    GRU,
    LSTM,
    ClassToken,
    Coordinates,
    Embedding,
    PositionalEmbedding,
    SelfAttention,
)

# Order of the gates in ONNX, as numbers of ours
LSTM_GATES = (0, 3, 1, 2)  # input, output, forget, cell; ours: input, forget, cell, output
GRU_GATES = (1, 0, 2)  # update, reset, new; ours: reset, update, new


def convert_embedding(graph: OnnxGraph, layer: Embedding, x: Value) -> Value:
    """Rows of a table, and the embedding of their positions."""
    table = graph.table(layer, f"{layer.name}.weight")
    ids = graph.cast(x.name, "int64")  # a converted module takes them from rows of floats
    y = Value(graph.node("Gather", [table, ids], axis=0), layer.output_shape(x.shape))
    if layer.positions:
        y = graph.apply("Add", y, graph.constant(weights(layer, "positions")[: x.shape[0]]))
    return y


def convert_positions(graph: OnnxGraph, layer: PositionalEmbedding, x: Value) -> Value:
    """The sum of samples and the embedding of their positions."""
    return graph.apply("Add", x, graph.constant(weights(layer, "weight")))


def convert_class_token(graph: OnnxGraph, layer: ClassToken, x: Value) -> Value:
    """The token, as often as there are samples, before each sequence."""
    first = graph.node("Gather", [x.name, graph.integers(0)], axis=1)
    token = graph.constant(weights(layer, "weight"))
    rows = graph.node("Add", [graph.node("Sub", [first, first]), token])
    name = graph.node("Concat", [rows, x.name], axis=1)
    return Value(name, layer.output_shape(x.shape))


def convert_coordinates(graph: OnnxGraph, layer: Coordinates, x: Value) -> Value:
    """The coordinates, as often as there are samples, behind the other channels."""
    grid = layer.grid(x.shape[:-1]).astype(np.float32)
    first = graph.node("Gather", [x.name, graph.integers(*[0] * grid.shape[-1])], axis=-1)
    rows = graph.node("Add", [graph.node("Sub", [first, first]), graph.constant(grid)])
    name = graph.node("Concat", [x.name, rows], axis=-1)
    return Value(name, layer.output_shape(x.shape))


def convert_attention(graph: OnnxGraph, layer: SelfAttention, x: Value) -> Value:
    """Attention by matrix products and a softmax, which runtimes fuse."""
    tokens, width = x.shape
    dim = width // layer.heads

    def project(name: str, value: str) -> str:
        found = graph.node("MatMul", [value, graph.constant(weights(layer, f"{name}.weight"))])
        if not layer.bias:
            return found
        return graph.node("Add", [found, graph.constant(weights(layer, f"{name}.bias"))])

    packed = graph.reshape(project("qkv", x.name), -1, tokens, 3, layer.heads, dim)
    parts = graph.nodes("Split", [packed], 3, axis=2, num_outputs=3)
    arrays = [graph.node("Squeeze", [part, graph.integers(2)]) for part in parts]
    mixed = attend(graph, arrays, tokens, dim, causal=layer.causal)
    return Value(project("out", graph.reshape(mixed, -1, tokens, width)), x.shape)


def attend(graph: OnnxGraph, arrays: Sequence[str], tokens: int, dim: int, *, causal: bool) -> str:
    """Queries meet keys and values, all (n, tokens, heads, dim), as is the result."""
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


def convert_lstm(graph: OnnxGraph, layer: LSTM, x: Value) -> Value:
    """The operator LSTM, from states of zero."""
    return _recurrent(graph, layer, x, LSTM_GATES)


def convert_gru(graph: OnnxGraph, layer: GRU, x: Value) -> Value:
    """The operator GRU, which applies the reset gate after the recurrent product as we do."""
    return _recurrent(graph, layer, x, GRU_GATES, linear_before_reset=1)


def _recurrent(
    graph: OnnxGraph, layer: LSTM | GRU, x: Value, order: tuple[int, ...], **attributes: int
) -> Value:
    """A recurrent operator; it takes inputs (t, n, c) and gives states (t, 1, n, units)."""

    def gates(name: str) -> NDArray[np.float32]:
        """(gates * units, ...) in the order of ONNX."""
        found = np.split(weights(layer, name), len(order), axis=-1)
        joined: NDArray[np.float32] = np.concatenate([found[i] for i in order], axis=-1).T
        return joined

    constants = [gates("x.weight"), gates("h.weight")]
    if layer.bias:
        constants.append(np.concatenate([gates("x.bias"), gates("h.bias")]))
    inputs = [graph.transpose(x.name, 1, 0, 2), *(graph.constant(one[None]) for one in constants)]
    operator = type(layer).__name__
    states, last = graph.nodes(operator, inputs, 2, hidden_size=layer.units, **attributes)
    shape = layer.output_shape(x.shape)
    if not layer.sequences:
        return Value(graph.node("Squeeze", [last, graph.integers(0)]), shape)
    return Value(
        graph.transpose(graph.node("Squeeze", [states, graph.integers(1)]), 1, 0, 2), shape
    )
