"""Operations with one input on vectors and sequences of them, and those on any samples."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from mpidl.nn.layer import Layer
from mpidl.nn.layers.activation import Activation, Clip, Dropout, ReLU, Softmax
from mpidl.nn.layers.constant import Affine
from mpidl.nn.layers.containers import Residual
from mpidl.nn.layers.dense import Dense
from mpidl.nn.layers.embedding import Embedding
from mpidl.nn.layers.norm import LayerNorm, RMSNorm
from mpidl.nn.layers.reshape import Reshape
from mpidl.nn.torch.convert.context import (
    Axes,
    Counterpart,
    TracedOperation,
    arrange,
    last,
    plain,
    reshape,
    weighted,
)
from mpidl.nn.torch.convert.weights import source

AXES = 3  # of samples that a dense layer does not take


def linear(x: TracedOperation) -> Counterpart:
    """linear; where a flatten is before it, its inputs have our order."""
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
    made = weighted(layer, sources, plain(after), before)
    if len(shape) >= AXES:
        made.layers.append(Reshape(*after))
    return made


def row_norm(x: TracedOperation) -> Counterpart:
    """layer_norm and rms_norm over the last axis."""
    x.refuse_unless(len(x["normalized_shape"]) == 1, "it normalizes several axes")
    x.refuse_unless(x["weight"] is not None, "elementwise_affine=False has no counterpart")
    eps = x["eps"]
    if x.call.op == "rms_norm":
        layer: Layer = RMSNorm(float(np.finfo(np.float32).eps) if eps is None else eps)
    else:
        x.refuse_unless(x["bias"] is not None, "bias=False has no counterpart")
        layer = LayerNorm(eps)
    parts = ("weight",) if x.call.op == "rms_norm" else ("weight", "bias")
    sources = {name: source(x.call.tensor(name)) for name in parts}
    return weighted(layer, sources, plain(x.call.shape), x.arranged("input", plain))


def activation(x: TracedOperation) -> Counterpart:
    """A function of each element."""
    name = x.call.op
    return Counterpart([ReLU() if name == "relu" else Activation(name)], x.layout("self"))


def affine(x: TracedOperation) -> Counterpart:
    """The same factor and shift for all elements."""
    factor, shift = x["factor"], x["shift"]
    return Counterpart(
        [Affine(factor, shift)] if (factor, shift) != (1, 0) else [], x.layout("self")
    )


def leaky_relu(x: TracedOperation) -> Counterpart:
    """leaky_relu: a share of the input, and the rest where it is positive."""
    slope = x["negative_slope"]
    return Counterpart([Residual([ReLU(), Affine(1 - slope)], Affine(slope))], x.layout("self"))


def clamp(x: TracedOperation) -> Counterpart:
    """hardtanh and relu6."""
    return Counterpart([Clip(x["min_val"], x["max_val"])], x.layout("self"))


def softmax(x: TracedOperation) -> Counterpart:
    """softmax and log_softmax over one axis."""
    shape, axis = x.rows("self"), x.axis(x["dim"])
    layout = Axes((*(other for other in range(len(shape)) if other != axis), axis))
    layers = x.arranged("self", lambda _: layout)
    return Counterpart([*layers, Softmax(log=x.call.op == "log_softmax")], layout)


def dropout(x: TracedOperation) -> Counterpart:
    """dropout."""
    name = "input" if "input" in x.call.arguments else "self"
    if not x["train"] or x["p"] == 0:
        return Counterpart([], x.layout(name))
    if x.call.op == "feature_dropout":
        return Counterpart(
            [*x.arranged(name, last), Dropout(x["p"], whole="channels")], last(x.call.shape)
        )
    return Counterpart([Dropout(x["p"])], x.layout(name))


def same(x: TracedOperation) -> Counterpart:
    """What changes neither values nor shape."""
    return Counterpart([], x.layout("self" if "self" in x.call.arguments else "input"))


def change_shape(x: TracedOperation) -> Counterpart:
    """view, reshape, flatten, squeeze and the like."""
    layers, layout = reshape(x.layout("self"), x.rows("self"), x.call.rows)
    return Counterpart(layers, layout)


def change_order(x: TracedOperation) -> Counterpart:
    """permute and transpose: only the module's axes have other numbers then."""
    shape, count = x.shape("self"), len(x.call.shape) + 1
    if x.call.op == "permute":
        order = [axis % count for axis in x["dims"]]
    else:
        order = list(range(count))
        one, other = x["dim0"] % count, x["dim1"] % count
        order[one], order[other] = order[other], order[one]
    x.refuse_unless(order[0] == 0, "it moves the axis of the samples")
    layout = x.layout("self")
    layers = arrange(layout, shape, plain(shape)) if layout.merged else []
    now = plain(shape) if layout.merged else layout
    return Counterpart(layers, Axes(tuple(order.index(axis + 1) - 1 for axis in now.order)))


def embedding(x: TracedOperation) -> Counterpart:
    """embedding."""
    weight = x.call.tensor("weight")
    x.refuse_unless(not x["scale_grad_by_freq"], "scale_grad_by_freq has no counterpart")
    padding = x["padding_idx"]
    layer = Embedding(*weight.shape, padding=padding if padding >= 0 else None)
    layer.takes_ids = x.value("indices").op != "to"  # else from a row of real numbers
    return weighted(layer, {"weight": source(weight)}, plain(x.call.shape))
