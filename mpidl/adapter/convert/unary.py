"""Conversion of operations with one input: linear layers, norms, activations and reshapes."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from mpidl.adapter.convert.context import (
    Axes,
    Counterpart,
    TracedOperation,
    arrange,
    last,
    plain,
    reshape,
    weighted,
)
from mpidl.adapter.convert.weights import source
from mpidl.backend.contract.basic import Nonlinearity
from mpidl.nn.layer import Layer
from mpidl.nn.layers.activation import Activation, Clip, Dropout, ReLU, Softmax
from mpidl.nn.layers.constant import Affine
from mpidl.nn.layers.containers import Residual
from mpidl.nn.layers.dense import Dense
from mpidl.nn.layers.embedding import Embedding
from mpidl.nn.layers.norm import LayerNorm, RMSNorm
from mpidl.nn.layers.reshape import Reshape

AXES = 3  # samples with this many axes or more must be reshaped for `Dense`


def linear(x: TracedOperation) -> Counterpart:
    """Convert linear. After a channels-last flatten, the weight's columns are permuted to match."""
    weight, shape, layout = x.call.tensor("weight"), x.rows("input"), x.layout("input")
    before = [] if layout.merged else x.arranged("input", plain)
    merged = layout.merged

    def turn(values: Any) -> Any:
        if merged:
            values = np.moveaxis(values.reshape(-1, *merged), 1, -1).reshape(len(values), -1)
        return values.T

    tied = x.embedding(weight)
    layer = Dense(weight.shape[0], bias=x["bias"] is not None, tied=tied)
    sources = {} if tied else {"weight": source(weight, turn)}
    if x["bias"] is not None:
        sources["bias"] = source(x.call.tensor("bias"))
    after = x.call.rows
    if len(shape) >= AXES:
        before.append(Reshape(math.prod(shape[:-1]), shape[-1]))
    counterpart = weighted(layer, sources, plain(after), before)
    if len(shape) >= AXES:
        counterpart.layers.append(Reshape(*after))
    return counterpart


def row_norm(x: TracedOperation) -> Counterpart:
    """Convert layer_norm and rms_norm over the last axis."""
    x.refuse_unless(len(x["normalized_shape"]) == 1, "normalizing several axes is not supported")
    x.refuse_unless(x["weight"] is not None, "elementwise_affine=False has no counterpart")
    eps = x["eps"]
    if x.call.op == "rms_norm":
        default = np.finfo(np.float64 if x.call.is_float64 else np.float32).eps
        layer: Layer = RMSNorm(float(default) if eps is None else eps)
    else:
        x.refuse_unless(x["bias"] is not None, "bias=False has no counterpart")
        layer = LayerNorm(eps)
    parts = ("weight",) if x.call.op == "rms_norm" else ("weight", "bias")
    sources = {name: source(x.call.tensor(name)) for name in parts}
    return weighted(layer, sources, plain(x.call.shape), x.arranged("input", plain))


def activation(x: TracedOperation) -> Counterpart:
    """Convert an elementwise activation function."""
    name = x.call.op
    return Counterpart([ReLU() if name == "relu" else Activation(name)], x.layout("self"))


def affine(x: TracedOperation) -> Counterpart:
    """Convert factor * x + shift with scalar constants."""
    factor, shift = x["factor"], x["shift"]
    return Counterpart(
        [Affine(factor, shift)] if (factor, shift) != (1, 0) else [], x.layout("self")
    )


def leaky_relu(x: TracedOperation) -> Counterpart:
    """Convert leaky_relu as slope * x + (1 - slope) * relu(x).

    The parameter names in checkpoints depend on the number of `Residual` layers, so it stays one.
    """
    slope = x["negative_slope"]
    layer = Residual([ReLU(), Affine(1 - slope)], Affine(slope))
    layer.ramp = Nonlinearity(leak=slope)
    return Counterpart([layer], x.layout("self"))


def clamp(x: TracedOperation) -> Counterpart:
    """Convert hardtanh and relu6."""
    return Counterpart([Clip(x["min_val"], x["max_val"])], x.layout("self"))


def softmax(x: TracedOperation) -> Counterpart:
    """Convert softmax and log_softmax over one axis."""
    shape, axis = x.rows("self"), x.axis(x["dim"])
    layout = Axes((*(other for other in range(len(shape)) if other != axis), axis))
    layers = x.arranged("self", lambda _: layout)
    return Counterpart([*layers, Softmax(log=x.call.op == "log_softmax")], layout)


def dropout(x: TracedOperation) -> Counterpart:
    """Convert dropout and feature_dropout."""
    name = "input" if "input" in x.call.arguments else "self"
    if not x["train"] or x["p"] == 0:
        return Counterpart([], x.layout(name))
    if x.call.op == "feature_dropout":
        return Counterpart(
            [*x.arranged(name, last), Dropout(x["p"], whole="channels")], last(x.call.shape)
        )
    return Counterpart([Dropout(x["p"])], x.layout(name))


def same(x: TracedOperation) -> Counterpart:
    """Convert an operation that changes neither values nor shape."""
    return Counterpart([], x.layout("self" if "self" in x.call.arguments else "input"))


def change_shape(x: TracedOperation) -> Counterpart:
    """Convert view, reshape, flatten, squeeze and similar operations."""
    layers, layout = reshape(x.layout("self"), x.rows("self"), x.call.rows)
    return Counterpart(layers, layout)


def change_order(x: TracedOperation) -> Counterpart:
    """Convert permute and transpose, which only update the tracked layout."""
    shape, count = x.shape("self"), len(x.call.shape) + 1
    if x.call.op == "permute":
        order = [axis % count for axis in x["dims"]]
    else:
        order = list(range(count))
        first, second = x["dim0"] % count, x["dim1"] % count
        order[first], order[second] = order[second], order[first]
    x.refuse_unless(order[0] == 0, "moving the batch axis is not supported")
    layout = x.layout("self")
    layers = arrange(layout, shape, plain(shape)) if layout.merged else []
    now = plain(shape) if layout.merged else layout
    return Counterpart(layers, Axes(tuple(order.index(axis + 1) - 1 for axis in now.order)))


def embedding(x: TracedOperation) -> Counterpart:
    """Convert embedding."""
    weight = x.call.tensor("weight")
    x.refuse_unless(not x["scale_grad_by_freq"], "scale_grad_by_freq has no counterpart")
    padding = x["padding_idx"]
    layer = Embedding(*weight.shape, padding=padding if padding >= 0 else None)
    layer.takes_ids = x.value("indices").op != "to"  # otherwise cast from a float row
    return weighted(layer, {"weight": source(weight)}, plain(x.call.shape))
