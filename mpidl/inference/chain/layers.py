"""Builds the graph of a model from its layers. Only exact classes count: a subclass may differ."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import reduce
from typing import Any

import numpy as np

from mpidl import nn
from mpidl.backend.contract.basic import Nonlinearity
from mpidl.inference.chain.graph import (
    DenseGraph,
    Floats,
    Matmul,
    NotDenseError,
    Operand,
    RowSoftmax,
    Standardization,
)


def build_graph(model: nn.Model) -> DenseGraph:
    """Return the graph of a model's inference pass. Weights are views of its parameters."""
    graph = DenseGraph(math.prod(model.input_shape))
    outputs = _convert_all(graph, model.layers, graph.features.reshape(model.input_shape))
    if outputs.size != math.prod(model.output_shape):
        raise NotDenseError("its layers do not give the shape of its outputs")
    graph.outputs = graph.to_ids(outputs).ravel()
    return graph


def has_live_chain(layers: Iterable[nn.Layer]) -> bool:
    """Return whether the steps of these layers follow their parameters, and have their bits."""
    for layer in layers:
        kind = type(layer)
        if kind in (nn.Sequential, nn.Recompute):
            is_live = has_live_chain(part for _, part in layer.children())
        elif type(layer) is nn.Dense:
            is_live = layer.tied is None and not (layer.activation and layer.has_relu)
        elif type(layer) is nn.Affine:
            is_live = {type(layer.factor), type(layer.shift)} <= {int, float}
        else:
            is_live = _is_activation(layer) or _CONVERTERS.get(kind) is _reshape
        if not is_live:
            return False
    return True


def _is_activation(layer: nn.Layer) -> bool:
    kinds = nn.Activation, nn.ReLU, nn.Clip, nn.Residual  # a converted leaky ReLU is a `Residual`
    return type(layer) in kinds and layer.fusable_function is not None


def _convert_all(graph: DenseGraph, layers: Iterable[nn.Layer], x: Operand) -> Operand:
    for layer in layers:
        x = _convert(graph, layer, x)
    return x


def _convert(graph: DenseGraph, layer: nn.Layer, x: Operand) -> Operand:
    if _is_activation(layer) and (function := layer.fusable_function):
        return graph.map(function, x)
    if (converter := _CONVERTERS.get(type(layer))) is None:
        raise NotDenseError(f"it has the layer {layer.name} ({type(layer).__name__})")
    y = converter(graph, layer, x)
    return graph.map(Nonlinearity(), y) if layer.has_relu else y


def _read(layer: nn.Layer, name: str) -> Floats:
    return np.asarray(layer.parameters.value(f"{layer.name}.{name}"))


def _reshape(graph: DenseGraph, layer: nn.Layer, x: Operand) -> Operand:
    return x.reshape(layer.output_shape(x.shape))


def _dense(graph: DenseGraph, layer: nn.Dense, x: Operand) -> Operand:
    if layer.tied is not None:
        raise NotDenseError(f"the layer {layer.name} shares its weights with an embedding")
    weight = _read(layer, "weight")
    if weight.shape != (x.shape[-1], layer.units):
        raise NotDenseError(f"the layer {layer.name} does not fit its input of shape {x.shape}")
    bias = _read(layer, "bias") if layer.bias else None
    y = graph.map_rows(Matmul(weight, bias), x)
    return graph.map(Nonlinearity(layer.activation), y) if layer.activation else y


def _batch_norm(graph: DenseGraph, layer: nn.BatchNorm, x: Operand) -> Operand:
    names = "weight", "bias", "running_mean", "running_var"
    gain, shift, mean, variance = (_read(layer, name).astype(np.float64) for name in names)
    factor = gain / np.sqrt(variance + layer.eps)
    return graph.scale(x, factor, shift - mean * factor)


def _layer_norm(graph: DenseGraph, layer: nn.LayerNorm, x: Operand) -> Operand:
    y = graph.map_rows(Standardization(layer.eps, layer.center), x)
    return graph.scale(y, _read(layer, "weight"), _read(layer, "bias") if layer.center else 0.0)


def _group_norm(graph: DenseGraph, layer: nn.GroupNorm, x: Operand) -> Operand:
    y = graph.standardize_groups(np.moveaxis(x, -1, 0), layer.groups, layer.eps)
    return graph.scale(np.moveaxis(y, 0, -1), _read(layer, "weight"), _read(layer, "bias"))


def _along_axis(graph: DenseGraph, layer: nn.AlongAxis, x: Operand) -> Operand:
    matrix = np.asarray(layer.matrix, np.float64)
    if np.isin(matrix, (0, 1)).all() and (matrix.sum(axis=1) == 1).all():
        return np.asarray(x.take(matrix.argmax(axis=1), layer.axis))
    y = graph.map_rows(Matmul(matrix.T), x.swapaxes(layer.axis, -1))
    return y.swapaxes(layer.axis, -1)


def _average(graph: DenseGraph, layer: nn.GlobalAvgPool, x: Operand) -> Operand:
    columns = x.reshape(-1, x.shape[-1]).T
    return graph.contract(columns, np.full(columns.shape[1], 1 / columns.shape[1]))


def _constant(graph: DenseGraph, layer: nn.Constant, x: Operand) -> Operand:
    values = _read(layer, "weight") if layer.values is None else layer.values
    return np.broadcast_to(np.asarray(values, np.float64), layer.shape)


def _sequence(graph: DenseGraph, layer: nn.Layer, x: Operand) -> Operand:
    return _convert_all(graph, (part for _, part in layer.children()), x)


def _residual(graph: DenseGraph, layer: nn.Residual, x: Operand) -> Operand:
    body, *shortcut = (_convert(graph, part, x) for _, part in layer.children())
    return graph.add(body, shortcut[0] if shortcut else x)


def _concat(graph: DenseGraph, layer: nn.Concat, x: Operand) -> Operand:
    return graph.concatenate([_convert(graph, part, x) for _, part in layer.children()])


def _per_field(graph: DenseGraph, layer: nn.PerField, x: Operand) -> Operand:
    shapes = layer.input_shapes(x.shape)
    fields = np.split(x, np.cumsum(list(map(math.prod, shapes)))[:-1])
    triples = zip(layer.children(), fields, shapes, strict=True)
    return graph.concatenate(
        [_convert(graph, part, field.reshape(shape)) for (_, part), field, shape in triples]
    )


def _layer_graph(graph: DenseGraph, layer: nn.LayerGraph, x: Operand) -> Operand:
    joins = {"add": graph.add, "multiply": graph.multiply, "matmul": graph.matmul}
    results = [x]
    for node, (_, part) in zip(layer.nodes, layer.children(), strict=True):
        given = [results[index] for index in node.inputs]
        if not node.join:
            joined = given[0]
        elif node.join == "concat":
            joined = graph.concatenate(given)
        elif node.join in joins:
            joined = reduce(joins[node.join], given)
        else:
            raise NotDenseError(f"it has the operation {node.join} in the layer {layer.name}")
        results.append(_convert(graph, part, joined))
    return results[-1]


_CONVERTERS: dict[type[nn.Layer], Callable[[DenseGraph, Any, Operand], Operand]] = {
    **dict.fromkeys((nn.Dropout, nn.Flatten, nn.Identity, nn.Reshape), _reshape),
    nn.Affine: lambda graph, layer, x: graph.scale(x, layer.factor, layer.shift),
    nn.AlongAxis: _along_axis,
    nn.BatchNorm: _batch_norm,
    nn.Concat: _concat,
    nn.Constant: _constant,
    nn.Dense: _dense,
    nn.GlobalAvgPool: _average,
    nn.GroupNorm: _group_norm,
    nn.LayerGraph: _layer_graph,
    nn.LayerNorm: _layer_norm,
    nn.PerField: _per_field,
    nn.Permute: lambda graph, layer, x: x.transpose(layer.order),
    nn.Pick: lambda graph, layer, x: x[layer.index],
    nn.PositionalEmbedding: lambda graph, layer, x: graph.add(x, _read(layer, "weight")),
    nn.RMSNorm: _layer_norm,
    nn.Recompute: _sequence,
    nn.Residual: _residual,
    nn.Sequential: _sequence,
    nn.Softmax: lambda graph, layer, x: graph.map_rows(RowSoftmax(layer.log), x),
}
