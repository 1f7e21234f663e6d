"""Operations on several results, or on a result and a constant."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from mpidl.nn.layer import Layer, Shape
from mpidl.nn.layers.activation import Dropout
from mpidl.nn.layers.constant import Constant
from mpidl.nn.layers.embedding import ClassToken, PositionalEmbedding
from mpidl.nn.layers.reshape import AlongAxis, Permute, Reshape
from mpidl.nn.torch.convert.context import (
    Axes,
    Branch,
    Counterpart,
    TracedOperation,
    arrange,
    plain,
    weighted,
)
from mpidl.nn.torch.convert.images import scale
from mpidl.nn.torch.convert.matmul import constant, is_random
from mpidl.nn.torch.convert.replay import MOVES
from mpidl.nn.torch.convert.trace import BATCH, Tensor, TracedCall, flat
from mpidl.nn.torch.convert.weights import Weighted, WeightOrigin

LOOKUPS = {"embedding", "index", "index_select", "repeat"}
MOST_AXES = 3  # besides that of the channels, over which a convolution goes


def _same_sizes(one: Shape, other: Shape) -> bool:
    return tuple(s for s in one if s != 1) == tuple(s for s in other if s != 1)


def _is_whole(table: Tensor | None, found: Any, shape: Shape) -> bool:
    """Whether a constant is a whole parameter of the shape of a sample."""
    if table is None or math.prod(table.shape) != math.prod(shape):
        return False
    return _same_sizes(_size_of(found), shape)


def add(x: TracedOperation) -> Counterpart:
    """The sum of two results, or of one and a constant."""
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
    """The product of two results, or of one and a constant; also stochastic depth."""
    if x.depends("self") and x.depends("other"):
        return _elementwise(x, "multiply")
    name, other = ("self", "other") if x.depends("self") else ("other", "self")
    found = x[other]
    if is_random(found):
        return _stochastic_depth(x, name, found)
    shape = x.call.rows
    if _parameter(found) is not None and x.rows(name) == shape and 2 <= len(shape) <= 1 + MOST_AXES:
        size = _size_of(found)
        sizes = (*(1,) * (len(shape) - len(size)), *size)[-len(shape) :]
        wide = [axis for axis, one in enumerate(sizes) if one != 1]
        if len(wide) == 1 and isinstance(found, Tensor):
            axis = wide[0]
            layout = Axes((*(other for other in range(len(shape)) if other != axis), axis))
            layer, sources = scale(found, shape[axis], len(shape) - 1)
            return weighted(layer, sources, layout, x.arranged(name, lambda _: layout))
    return _elementwise(x, "multiply")


def _parameter(found: Any) -> Tensor | None:
    """The parameter whose elements something has, in whatever order; None: something else."""
    if isinstance(found, Tensor):
        return found if found.value is None else None
    if not isinstance(found, TracedCall) or found.op not in MOVES | LOOKUPS:
        return None
    held = [one for one in flat(found.arguments.values()) if isinstance(one, (TracedCall, Tensor))]
    return next(filter(None, map(_parameter, held)), None)


def _size_of(found: Any) -> Shape:
    """Shape of a constant, without an axis for the samples."""
    size: Shape = found.size if isinstance(found, TracedCall) else tuple(found.shape)
    return size[1:] if len(size) > 1 and size[0] == BATCH else size


def _stochastic_depth(x: TracedOperation, name: str, noise: Any) -> Counterpart:
    """Whole samples are dropped, and the others multiplied by what makes up for them."""
    drawn = noise
    while drawn.op != "bernoulli":
        x.refuse_unless(drawn.op in ("div", "mul", "affine"), "it takes random numbers")
        drawn = drawn["self"]
    x.refuse_unless(set(drawn.size[1:]) <= {1}, "random numbers for parts of samples")
    return Counterpart([Dropout(1 - drawn["p"], whole="samples")], x.layout(name))


def _elementwise(x: TracedOperation, join: str) -> Counterpart:
    """Repeats axes of size 1 as PyTorch does."""
    shape = x.call.rows
    whole = next((n for n in ("self", "other") if x.depends(n) and x.rows(n) == shape), "self")
    layout = x.layout(whole) if x.depends(whole) else plain(shape)
    if layout.merged or len(layout.order) != len(shape):
        layout = plain(shape)
    branches, held = [], []
    for name in ("self", "other"):
        if x.depends(name):
            own = x.rows(name)
            x.refuse_unless(len(own) == len(shape), "samples with different numbers of axes")
            layers = arrange(x.layout(name), own, layout)
            branches.append(Branch(x.value(name), layers))
        else:
            layers, more = _constant(x, x[name], layout, shape)
            branches.append(Branch(None, layers))
            held += more
    return Counterpart([], layout, branches, join, held)


def _constant(
    x: TracedOperation, found: Any, layout: Axes, shape: Shape
) -> tuple[list[Layer], list[Weighted]]:
    """Layers that give a constant in our order, with its weight if it is a parameter."""
    if isinstance(found, (int, float)) or hasattr(found, "numpy"):
        values = np.asarray(found, np.float64)
    elif _parameter(found) is not None:
        return _table(x, found, layout, shape)
    else:
        known = constant(found)
        if known is None:
            x.call.refuse("it takes a value that is computed from parameters, or at random")
        values = known.double().numpy()
    if values.ndim > len(shape):
        x.refuse_unless(bool((values == values[:1]).all()), "a constant that differs by sample")
        values = values[0]
    values = values.reshape((1,) * (len(shape) - values.ndim) + values.shape)
    values = values.transpose(layout.order)
    return [Constant(values.shape, values=values)], []


def _table(
    x: TracedOperation, found: Any, layout: Axes, shape: Shape
) -> tuple[list[Layer], list[Weighted]]:
    """A parameter, or some of its rows."""
    tensor, numbers = x.numbers(found, len(shape))
    numbers = numbers.reshape((1,) * (len(shape) - numbers.ndim) + numbers.shape)
    index = numbers.transpose(layout.order)
    count = math.prod(tensor.shape)
    if np.array_equal(np.sort(index, axis=None), np.arange(count)):
        layer = Constant(index.shape)
        origin = WeightOrigin((tensor,), lambda values: values.reshape(-1)[index])
        return [layer], [Weighted(layer, {"weight": origin})]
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
        return layers, [Weighted(layer, {"weight": origin})]
    x.call.refuse(f"it takes a part of {tensor.name} {tensor.shape} for samples of {shape}")


def concatenate(x: TracedOperation) -> Counterpart:
    """cat along an axis of the samples."""
    calls, shape = x["tensors"], x.call.shape
    axis = x["dim"] % (len(shape) + 1) - 1
    x.refuse_unless(axis >= 0, "along the samples of a batch")
    if len(calls) == 2 and not x.has(calls[0]) and axis == 0 and len(shape) == 2:
        made = _class_token(x, calls)
        if made is not None:
            return made
    layout = Axes((*(other for other in range(len(shape)) if other != axis), axis))
    if len(calls) == 1:
        return Counterpart(arrange(x.made(calls[0]).layout, shape, layout), layout)
    branches, held = [], []
    for one in calls:
        if x.has(one):
            branches.append(Branch(one, arrange(x.made(one).layout, one.shape, layout)))
            continue
        layers, more = _constant(x, one, layout, _size_of(one))
        branches.append(Branch(None, layers))
        held += more
    return Counterpart([], layout, branches, "concat", held)


def _class_token(x: TracedOperation, calls: Any) -> Counterpart | None:
    """A parameter before the tokens of each sample; None: there are several."""
    shape = x.call.shape
    if calls[1].shape[0] != shape[0] - 1 or _parameter(calls[0]) is None:
        return None
    sources = {"weight": x.constant(calls[0], shape[1:])}
    before = arrange(x.made(calls[1]).layout, calls[1].shape, plain(shape))
    return weighted(ClassToken(), sources, plain(shape), before)


def product(x: TracedOperation) -> Counterpart:
    """The product of two results, matrix by matrix."""
    names = list(x.call.arguments)
    both = all(x.depends(name) for name in names)
    x.refuse_unless(both, "a product with a constant matrix")
    shape = x.call.rows
    one, other = (x.rows(name) for name in names)
    x.refuse_unless(len(shape) == len(one) == len(other) >= 2, "matrices of different stacks")
    x.refuse_unless(one[:-2] == other[:-2], "matrices of different stacks")
    branches = [Branch(x.value(name), x.arranged(name, plain)) for name in names]
    return Counterpart([], plain(shape), branches, "matmul")


def attention(x: TracedOperation) -> Counterpart:
    """Queries, keys and values of any origin."""
    layout = Axes((1, 0, 2))  # ours are (tokens, heads, size)
    names = "query", "key", "value"
    x.refuse_unless(len(x.call.shape) == 3, "its axes are not samples, heads, tokens")
    branches = [Branch(x.value(name), x.arranged(name, lambda _: layout)) for name in names]
    return Counterpart([], layout, branches, "causal_attention" if x["is_causal"] else "attention")
