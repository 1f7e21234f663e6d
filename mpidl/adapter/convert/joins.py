"""Conversion of operations with several inputs, any of which may be a constant or a parameter."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from mpidl.adapter.convert.context import (
    Axes,
    Branch,
    Counterpart,
    TracedOperation,
    arrange,
    plain,
    weighted,
)
from mpidl.adapter.convert.images import scale
from mpidl.adapter.convert.products import constant, is_random
from mpidl.adapter.convert.trace import BATCH, MOVES, Tensor, TracedCall, flat
from mpidl.adapter.convert.weights import LayerInitializer, WeightOrigin
from mpidl.nn.layer import Layer, Shape
from mpidl.nn.layers.activation import Dropout
from mpidl.nn.layers.constant import Constant
from mpidl.nn.layers.embedding import ClassToken, PositionalEmbedding
from mpidl.nn.layers.reshape import AlongAxis, Permute, Reshape

LOOKUPS = {"embedding", "index", "index_select", "repeat"}
MAX_AXES = 3  # maximum number of spatial axes of a convolution


def _same_sizes(first: Shape, second: Shape) -> bool:
    return tuple(s for s in first if s != 1) == tuple(s for s in second if s != 1)


def _is_whole(table: Tensor | None, value: Any, shape: Shape) -> bool:
    """Return whether a value is a whole parameter with the shape of a sample."""
    if table is None or math.prod(table.shape) != math.prod(shape):
        return False
    return _same_sizes(_size_of(value), shape)


def add(x: TracedOperation) -> Counterpart:
    """Convert the sum of two activations, or of an activation and a constant."""
    x.refuse_unless(x["alpha"] == 1, "alpha has no counterpart")
    if x.depends("self") != x.depends("other"):
        name, other = ("self", "other") if x.depends("self") else ("other", "self")
        if _is_whole(_parameter(x[other]), x[other], x.call.rows) and x.rows(name) == x.call.rows:
            shape = x.call.rows
            sources = {"weight": x.table(other, shape)}
            layers = x.arranged(name, plain)
            return weighted(PositionalEmbedding(), sources, plain(shape), layers)
    return _elementwise(x, "add")


def multiply(x: TracedOperation) -> Counterpart:
    """Convert stochastic depth, or an activation times another activation or a constant."""
    if x.depends("self") and x.depends("other"):
        return _elementwise(x, "multiply")
    name, other = ("self", "other") if x.depends("self") else ("other", "self")
    factor = x[other]
    if is_random(factor):
        return _stochastic_depth(x, name, factor)
    shape = x.call.rows
    if _parameter(factor) is not None and x.rows(name) == shape and 2 <= len(shape) <= 1 + MAX_AXES:
        size = _size_of(factor)
        sizes = (*(1,) * (len(shape) - len(size)), *size)[-len(shape) :]
        wide = [axis for axis, length in enumerate(sizes) if length != 1]
        if len(wide) == 1 and isinstance(factor, Tensor):
            axis = wide[0]
            layout = Axes((*(other for other in range(len(shape)) if other != axis), axis))
            layer, sources = scale(factor, shape[axis], len(shape) - 1)
            return weighted(layer, sources, layout, x.arranged(name, lambda _: layout))
    return _elementwise(x, "multiply")


def _parameter(value: Any) -> Tensor | None:
    """Return the parameter if `value` is just a rearranged or indexed parameter, else None."""
    if isinstance(value, Tensor):
        return value if value.value is None else None
    if not isinstance(value, TracedCall) or value.op not in MOVES | LOOKUPS:
        return None
    operands = [
        item for item in flat(value.arguments.values()) if isinstance(item, (TracedCall, Tensor))
    ]
    return next(filter(None, map(_parameter, operands)), None)


def _size_of(value: Any) -> Shape:
    """Return the shape of a constant without the batch axis."""
    size: Shape = value.size if isinstance(value, TracedCall) else tuple(value.shape)
    return size[1:] if len(size) > 1 and size[0] == BATCH else size


def _stochastic_depth(x: TracedOperation, name: str, noise: Any) -> Counterpart:
    """Convert multiplication by a per-sample Bernoulli mask to dropout of whole samples."""
    drawn = noise
    while drawn.op != "bernoulli":
        x.refuse_unless(
            drawn.op in ("div", "mul", "affine"),
            "random numbers are supported only for stochastic depth",
        )
        drawn = drawn["self"]
    x.refuse_unless(set(drawn.size[1:]) <= {1}, "random masks must drop whole samples")
    return Counterpart([Dropout(1 - drawn["p"], whole="samples")], x.layout(name))


def _elementwise(x: TracedOperation, join: str) -> Counterpart:
    """Convert an elementwise join, with PyTorch's broadcasting."""
    shape = x.call.rows
    whole = next((n for n in ("self", "other") if x.depends(n) and x.rows(n) == shape), "self")
    layout = x.layout(whole) if x.depends(whole) else plain(shape)
    if layout.merged or len(layout.order) != len(shape):
        layout = plain(shape)
    branches, weights = [], []
    for name in ("self", "other"):
        if x.depends(name):
            operand_shape = x.rows(name)
            x.refuse_unless(
                len(operand_shape) == len(shape), "the operands must have the same number of axes"
            )
            layers = arrange(x.layout(name), operand_shape, layout)
            branches.append(Branch(x.value(name), layers))
        else:
            layers, more = _constant(x, x[name], layout, shape)
            branches.append(Branch(None, layers))
            weights += more
    return Counterpart([], layout, branches, join, weights)


def _constant(
    x: TracedOperation, value: Any, layout: Axes, shape: Shape
) -> tuple[list[Layer], list[LayerInitializer]]:
    """Return layers that output `value`, an operand independent of the input, in `layout`.

    The second result is a list that links the layers' weight to the PyTorch parameter. It is empty
    if `value` is not a parameter.
    """
    if isinstance(value, (int, float)) or hasattr(value, "numpy"):
        values = np.asarray(value, np.float64)
    elif _parameter(value) is not None:
        return _table(x, value, layout, shape)
    else:
        known = constant(value)
        if known is None:
            x.call.refuse("an operand that is random or computed from parameters is not supported")
        values = known.double().numpy()
    if values.ndim > len(shape):
        x.refuse_unless(
            bool((values == values[:1]).all()), "a constant must be the same for all samples"
        )
        values = values[0]
    values = values.reshape((1,) * (len(shape) - values.ndim) + values.shape)
    values = values.transpose(layout.order)
    return [Constant(values.shape, values=values)], []


def _table(
    x: TracedOperation, value: Any, layout: Axes, shape: Shape
) -> tuple[list[Layer], list[LayerInitializer]]:
    """Return layers that output `value`, which is a PyTorch parameter or a selection of its rows.

    The first layer stores the whole parameter as its weight. The second result is a list that links
    this weight to the PyTorch parameter.
    """
    tensor, numbers = x.numbers(value, len(shape))
    numbers = numbers.reshape((1,) * (len(shape) - numbers.ndim) + numbers.shape)
    index = numbers.transpose(layout.order)
    count = math.prod(tensor.shape)
    if np.array_equal(np.sort(index, axis=None), np.arange(count)):
        layer = Constant(index.shape)
        origin = WeightOrigin((tensor,), lambda values: values.reshape(-1)[index])
        return [layer], [LayerInitializer(layer, {"weight": origin})]
    width = tensor.shape[-1]
    for axis, size in enumerate(index.shape):
        rows = np.moveaxis(index, axis, -1)
        if size != width or (rows - rows[..., :1] != np.arange(width)).any():
            continue
        layer = Constant((count // width, width))
        chosen = np.eye(count // width)[rows[..., 0].reshape(-1) // width]
        back = list(range(len(shape) - 1))
        back.insert(axis, len(shape) - 1)
        layers = [layer, AlongAxis(0, chosen), Reshape(*rows.shape)]
        layers += [Permute(*back)] if axis != len(shape) - 1 else []
        origin = WeightOrigin((tensor,), lambda values: values.reshape(-1, width))
        return layers, [LayerInitializer(layer, {"weight": origin})]
    x.call.refuse(
        f"using only a part of {tensor.name} {tensor.shape} for samples of shape {shape} is not "
        "supported"
    )


def concatenate(x: TracedOperation) -> Counterpart:
    """Convert cat along any axis but the batch axis."""
    calls, shape = x["tensors"], x.call.shape
    axis = x["dim"] % (len(shape) + 1) - 1
    x.refuse_unless(axis >= 0, "concatenating along the batch axis is not supported")
    if len(calls) == 2 and not x.has(calls[0]) and axis == 0 and len(shape) == 2:
        class_token = _class_token(x, calls)
        if class_token is not None:
            return class_token
    layout = Axes((*(other for other in range(len(shape)) if other != axis), axis))
    if len(calls) == 1:
        return Counterpart(arrange(x.made(calls[0]).layout, shape, layout), layout)
    branches, weights = [], []
    for operand in calls:
        if x.has(operand):
            branches.append(Branch(operand, arrange(x.made(operand).layout, operand.shape, layout)))
            continue
        layers, more = _constant(x, operand, layout, _size_of(operand))
        branches.append(Branch(None, layers))
        weights += more
    return Counterpart([], layout, branches, "concat", weights)


def _class_token(x: TracedOperation, calls: Any) -> Counterpart | None:
    """Convert a `cat` that prepends one learned token to a sequence; otherwise return None."""
    shape = x.call.shape
    if calls[1].shape[0] != shape[0] - 1 or _parameter(calls[0]) is None:
        return None
    sources = {"weight": x.constant(calls[0], shape[1:])}
    before = arrange(x.made(calls[1]).layout, calls[1].shape, plain(shape))
    return weighted(ClassToken(), sources, plain(shape), before)


def product(x: TracedOperation) -> Counterpart:
    """Convert a batched matmul of two activations."""
    names = list(x.call.arguments)
    both = all(x.depends(name) for name in names)
    x.refuse_unless(both, "a matmul with a constant matrix is not supported")
    shape = x.call.rows
    left, right = (x.rows(name) for name in names)
    is_batched = len(shape) == len(left) == len(right) >= 2 and left[:-2] == right[:-2]
    x.refuse_unless(is_batched, "the operands must be matrices with the same batch dimensions")
    branches = [Branch(x.value(name), x.arranged(name, plain)) for name in names]
    return Counterpart([], plain(shape), branches, "matmul")


def attention(x: TracedOperation) -> Counterpart:
    """Convert attention whose queries, keys and values come from arbitrary operations."""
    layout = Axes((1, 0, 2))  # ours are (tokens, heads, size)
    names = "query", "key", "value"
    x.refuse_unless(len(x.call.shape) == 3, "the axes must be (samples, heads, tokens, size)")
    branches = [Branch(x.value(name), x.arranged(name, lambda _: layout)) for name in names]
    return Counterpart([], layout, branches, "causal_attention" if x["is_causal"] else "attention")
