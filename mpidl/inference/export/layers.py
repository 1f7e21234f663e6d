"""ONNX converters for layers, registered by layer class.

Tensors between layers are channels-last, as in mpidl. Channels-first operators are wrapped in two
transposes, which runtimes cancel out.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from mpidl import nn
from mpidl.errors import ConfigError
from mpidl.inference.export import composite
from mpidl.inference.export.graph import OnnxGraph, Value, weights

# A converter adds a layer's operators to a graph, and returns the output for the given input.
Converter = Callable[[OnnxGraph, Any, Value], Value]


def convert(graph: OnnxGraph, layer: nn.Layer, x: Value) -> Value:
    """Add a layer's operators, including a fused ReLU, to the graph and return the output.

    Raises:
        ConfigError: The layer's class has no converter.
    """
    converter = _convert_module if layer.kind == "torch" else CONVERTERS.get(type(layer))
    if converter is None:
        name = type(layer).__name__
        raise ConfigError(
            f"layers of the class {name} cannot be exported to ONNX",
            where=f"layer {layer.name}",
            remedy=f"add a converter for it: mpidl.inference.export.layers.CONVERTERS[{name}] = "
            "function; or export the parameters to a .safetensors file",
        )
    outer, graph.scope = graph.scope, layer.name
    y = converter(graph, layer, x)
    if layer.has_relu:
        y = graph.apply("Relu", y)
    graph.scope = outer
    return y


def _convert_module(graph: OnnxGraph, layer: Any, x: Value) -> Value:
    from mpidl.inference.export.torch_module import convert_module  # PyTorch takes seconds

    return convert_module(graph, layer, x)


def activate(graph: OnnxGraph, x: Value, name: str) -> Value:
    """Apply the activation function `name`."""
    if name == "silu":
        return graph.apply("Mul", x, graph.apply("Sigmoid", x).name)
    operator, attributes = ACTIVATIONS[name]
    return graph.apply(operator, x, **attributes)


ACTIVATIONS: dict[str, tuple[str, dict[str, Any]]] = {
    "relu": ("Relu", {}),
    "gelu": ("Gelu", {"approximate": "none"}),
    "gelu_tanh": ("Gelu", {"approximate": "tanh"}),
    "tanh": ("Tanh", {}),
    "sigmoid": ("Sigmoid", {}),
    "hard_sigmoid": ("HardSigmoid", {"alpha": 1 / 6, "beta": 0.5}),
    "hard_swish": ("HardSwish", {}),
}


def _channels_first(graph: OnnxGraph, x: Value) -> str:
    last = len(x.shape)
    return graph.transpose(x.name, 0, last, *range(1, last))


def _channels_last(graph: OnnxGraph, name: str, shape: tuple[int, ...]) -> Value:
    """Transpose a tensor (n, c, *positions) to samples of shape (*positions, c)."""
    return Value(graph.transpose(name, 0, *range(2, len(shape) + 1), 1), shape)


def _identity(graph: OnnxGraph, layer: nn.Layer, x: Value) -> Value:
    return x


def _activation(graph: OnnxGraph, layer: nn.Activation, x: Value) -> Value:
    return activate(graph, x, layer.function)


def _clip(graph: OnnxGraph, layer: nn.Clip, x: Value) -> Value:
    ends = (graph.constant(np.array(end, np.float32)) for end in (layer.low, layer.high))
    return graph.apply("Clip", x, *ends)


def _softmax(graph: OnnxGraph, layer: nn.Softmax, x: Value) -> Value:
    return graph.apply("LogSoftmax" if layer.log else "Softmax", x, axis=-1)


def _dense(graph: OnnxGraph, layer: nn.Dense, x: Value) -> Value:
    if layer.tied is None:
        weight = graph.constant(weights(layer, "weight"))
    else:
        weight = graph.transpose(graph.table(layer, layer.table), 1, 0)
    y = Value(graph.node("MatMul", [x.name, weight]), layer.output_shape(x.shape))
    if layer.bias:
        y = graph.apply("Add", y, graph.constant(weights(layer, "bias")))
    return activate(graph, y, layer.activation) if layer.activation else y


def _conv(graph: OnnxGraph, layer: nn.Conv1D | nn.Conv2D | nn.Conv3D, x: Value) -> Value:
    weight = np.moveaxis(weights(layer, "weight"), (-1, -2), (0, 1))
    padded = _channels_first(graph, x)
    zeros = list(layer.pads)
    for axis, (width, mode) in enumerate(zip(*layer._ghosts or (), strict=True)):
        if width:
            points = np.arange(x.shape[axis])
            sources = np.pad(points, width, "wrap" if mode == "circular" else "reflect")
            padded = graph.node("Gather", [padded, graph.constant(sources)], axis=axis + 2)
            zeros[axis] = 0
    inputs = [padded, graph.constant(weight)]
    if layer.bias:
        inputs.append(graph.constant(weights(layer, "bias")))
    name = graph.node(
        "Conv",
        inputs,
        kernel_shape=layer.kernel_size,
        strides=layer.strides,
        pads=(*zeros, *zeros),
        dilations=layer.dilation,
        group=layer.groups,
    )
    return _channels_last(graph, name, layer.output_shape(x.shape))


def _conv_transpose(graph: OnnxGraph, layer: nn.ConvTranspose2D, x: Value) -> Value:
    weight = graph.constant(weights(layer, "weight").transpose(3, 2, 0, 1))
    bias = [graph.constant(weights(layer, "bias"))] if layer.bias else []
    name = graph.node(
        "ConvTranspose",
        [_channels_first(graph, x), weight, *bias],
        kernel_shape=(layer.kernel,) * 2,
        strides=(layer.stride,) * 2,
        pads=(layer.pad,) * 4,
        output_padding=(layer.output_pad,) * 2,
    )
    return _channels_last(graph, name, layer.output_shape(x.shape))


def _pool(graph: OnnxGraph, layer: nn.MaxPool2D | nn.AvgPool2D, x: Value) -> Value:
    average = {"count_include_pad": 0} if isinstance(layer, nn.AvgPool2D) else {}
    name = graph.node(
        "AveragePool" if average else "MaxPool",
        [_channels_first(graph, x)],
        kernel_shape=(layer.kernel,) * 2,
        strides=(layer.stride,) * 2,
        pads=(layer.pad,) * 4,
        **average,
    )
    return _channels_last(graph, name, layer.output_shape(x.shape))


def _max_pool(graph: OnnxGraph, layer: nn.MaxPoolND, x: Value) -> Value:
    window = {"kernel_shape": layer.kernel, "strides": layer.stride, "pads": layer.pad * 2}
    name = graph.node("MaxPool", [_channels_first(graph, x)], **window)
    return _channels_last(graph, name, layer.output_shape(x.shape))


def _global_average(graph: OnnxGraph, layer: nn.GlobalAvgPool, x: Value) -> Value:
    axes = graph.integers(*range(1, len(x.shape)))
    return Value(graph.node("ReduceMean", [x.name, axes], keepdims=0), x.shape[-1:])


def _reshape(graph: OnnxGraph, layer: nn.Reshape, x: Value) -> Value:
    return graph.as_samples(x, layer.output_shape(x.shape))


def _permute(graph: OnnxGraph, layer: nn.Permute, x: Value) -> Value:
    order = (0, *(axis + 1 for axis in layer.order))
    return Value(graph.transpose(x.name, *order), layer.output_shape(x.shape))


def _pick(graph: OnnxGraph, layer: nn.Pick, x: Value) -> Value:
    index = graph.constant(np.array(layer.index, np.int64))
    return Value(graph.node("Gather", [x.name, index], axis=1), layer.output_shape(x.shape))


def _batch_norm(graph: OnnxGraph, layer: nn.BatchNorm, x: Value) -> Value:
    parts = ("weight", "bias", "running_mean", "running_var")
    constants = [graph.constant(weights(layer, part)) for part in parts]
    first = _channels_first(graph, x)
    name = graph.node("BatchNormalization", [first, *constants], epsilon=layer.eps)
    return _channels_last(graph, name, x.shape)


def _layer_norm(graph: OnnxGraph, layer: nn.LayerNorm, x: Value) -> Value:
    scale, bias = (graph.constant(weights(layer, part)) for part in ("weight", "bias"))
    return graph.apply("LayerNormalization", x, scale, bias, axis=-1, epsilon=layer.eps)


def _rms_norm(graph: OnnxGraph, layer: nn.RMSNorm, x: Value) -> Value:
    scale = graph.constant(weights(layer, "weight"))
    return graph.apply("Mul", _divide_by_rms(graph, x, layer.eps, -1), scale)


def _divide_by_rms(graph: OnnxGraph, x: Value, eps: float, *axes: int) -> Value:
    """Compute x / sqrt(mean(x^2) + eps), with the mean taken over `axes`."""
    square = graph.apply("Mul", x, x.name)
    mean = graph.node("ReduceMean", [square.name, graph.integers(*axes)])
    root = graph.node("Sqrt", [graph.node("Add", [mean, graph.constant(np.array(eps))])])
    return graph.apply("Div", x, root)


def _group_norm(graph: OnnxGraph, layer: nn.GroupNorm, x: Value) -> Value:
    channels = x.shape[-1]
    grouped = (math.prod(x.shape[:-1]), layer.groups, channels // layer.groups)
    wide = graph.as_samples(x, grouped)
    mean = graph.node("ReduceMean", [wide.name, graph.integers(1, 3)])
    wide = _divide_by_rms(graph, graph.apply("Sub", wide, mean), layer.eps, 1, 3)
    y = graph.as_samples(wide, x.shape)
    y = graph.apply("Mul", y, graph.constant(weights(layer, "weight")))
    return graph.apply("Add", y, graph.constant(weights(layer, "bias")))


def _sequence(graph: OnnxGraph, layer: nn.Sequential | nn.Recompute, x: Value) -> Value:
    for _, part in layer.children():
        x = convert(graph, part, x)
    return x


def _residual(graph: OnnxGraph, layer: nn.Residual, x: Value) -> Value:
    parts = [convert(graph, part, x) for _, part in layer.children()]
    return graph.apply("Add", parts[0], parts[1].name if len(parts) > 1 else x.name)


def _concat(graph: OnnxGraph, layer: nn.Concat, x: Value) -> Value:
    parts = [convert(graph, part, x).name for _, part in layer.children()]
    return Value(graph.node("Concat", parts, axis=-1), layer.output_shape(x.shape))


def _layer_graph(graph: OnnxGraph, layer: nn.LayerGraph, x: Value) -> Value:
    return composite.convert_graph(graph, layer, x, convert)


def _per_field(graph: OnnxGraph, layer: nn.PerField, x: Value) -> Value:
    sizes = [math.prod(shape) for shape in layer.input_shapes(x.shape)]
    rows = graph.nodes("Split", [x.name, graph.integers(*sizes)], len(sizes), axis=1)
    parts = []
    for (_, part), row, shape, ids in zip(
        layer.children(), rows, layer.input_shapes(x.shape), layer.branches_take_ids, strict=True
    ):
        branch_input = graph.as_samples(Value(graph.cast(row, np.int64) if ids else row, ()), shape)
        parts.append(convert(graph, part, branch_input).name)
    return Value(graph.node("Concat", parts, axis=-1), layer.output_shape(x.shape))


CONVERTERS: dict[type[nn.Layer], Converter] = {
    nn.Activation: _activation,
    nn.Affine: composite.convert_affine,
    nn.AlongAxis: composite.convert_along,
    nn.AvgPool2D: _pool,
    nn.BatchNorm: _batch_norm,
    nn.ClassToken: composite.convert_class_token,
    nn.Clip: _clip,
    nn.Concat: _concat,
    nn.Constant: composite.convert_constant,
    nn.Conv1D: _conv,
    nn.Conv2D: _conv,
    nn.Conv3D: _conv,
    nn.ConvTranspose2D: _conv_transpose,
    nn.Coordinates: composite.convert_coordinates,
    nn.Dense: _dense,
    nn.Dropout: _identity,  # drops nothing outside training
    nn.Embedding: composite.convert_embedding,
    nn.Flatten: _reshape,
    nn.GRU: composite.convert_gru,
    nn.GlobalAvgPool: _global_average,
    nn.GroupNorm: _group_norm,
    nn.Identity: _identity,
    nn.LSTM: composite.convert_lstm,
    nn.LayerGraph: _layer_graph,
    nn.LayerNorm: _layer_norm,
    nn.MixtureOfExperts: composite.convert_experts,
    nn.MaxPool2D: _pool,
    nn.MaxPoolND: _max_pool,
    nn.PerField: _per_field,
    nn.Permute: _permute,
    nn.Pick: _pick,
    nn.PositionalEmbedding: composite.convert_positions,
    nn.RMSNorm: _rms_norm,
    nn.ReLU: _activation,
    nn.Recompute: _sequence,
    nn.Reshape: _reshape,
    nn.Residual: _residual,
    nn.SelfAttention: composite.convert_attention,
    nn.Sequential: _sequence,
    nn.Softmax: _softmax,
    nn.SpectralConv: composite.convert_spectral,
}


# The public name
ONNX_CONVERTERS = CONVERTERS
