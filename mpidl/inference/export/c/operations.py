"""Translates PyTorch's ATen operations to steps of a graph.

Each function takes the graph, and then the arguments of the operation with operands in place of
tensors. Modules, functions and methods all reach these operations, as do `matmul` and `einsum`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeAlias

import numpy as np

from mpidl.backend.contract.basic import Nonlinearity
from mpidl.inference.chain.graph import (
    Binary,
    DenseGraph,
    Elementary,
    Matmul,
    Operand,
    RowSoftmax,
    Standardization,
    is_constant,
)
from mpidl.inference.export.c.convolution import convolve
from mpidl.inference.export.c.network import SCALAR_FUNCTIONS

Axes: TypeAlias = Sequence[int] | int | None
Number: TypeAlias = Operand | float


class UnsupportedFormError(Exception):
    """An operation has a translation, but not for these arguments. The message describes them."""


def _to_operand(value: Number) -> Operand:
    return value if isinstance(value, np.ndarray) else np.array(float(value))


def _to_float(value: Number) -> float:
    operand = _to_operand(value)
    if not is_constant(operand) or (operand != operand.flat[0]).any():
        raise UnsupportedFormError("with a tensor in place of a number")
    return float(operand.flat[0])


# --- elementwise operations ---
def _apply(function: Nonlinearity | Elementary, graph: DenseGraph, x: Operand) -> Operand:
    return graph.map(function, x)


def _add(graph: DenseGraph, a: Number, b: Number, alpha: float = 1) -> Operand:
    return graph.add(_to_operand(a), graph.scale(_to_operand(b), alpha))


def _multiply(graph: DenseGraph, a: Number, b: Number) -> Operand:
    return graph.multiply(_to_operand(a), _to_operand(b))


def _divide(graph: DenseGraph, a: Number, b: Number, rounding_mode: str | None = None) -> Operand:
    if rounding_mode:
        raise UnsupportedFormError("with a rounding mode")
    b = _to_operand(b)
    inverse = np.asarray(1 / b) if is_constant(b) else graph.map(Elementary("reciprocal"), b)
    return _multiply(graph, a, inverse)


def _power(graph: DenseGraph, x: Number, exponent: Number) -> Operand:
    x = _to_operand(x)
    if is_constant(x) and (x > 0).all():
        return graph.map(Elementary("exp"), _multiply(graph, exponent, np.asarray(np.log(x))))
    power = _to_float(exponent)
    if power == 0:
        return np.ones(x.shape)
    if power in (1, 2, 3, 4):
        return x if power == 1 else graph.multiply(_power(graph, x, power - 1), x)
    return graph.map(Elementary("sqrt") if power == 0.5 else Elementary("pow", power), x)


def _clamp(
    graph: DenseGraph, x: Operand, low: Number | None = None, high: Number | None = None
) -> Operand:
    low = -math.inf if low is None else _to_float(low)
    high = math.inf if high is None else _to_float(high)
    return graph.map(Nonlinearity(low=low, high=high), x)


def _elu(
    graph: DenseGraph, x: Operand, alpha: float = 1, scale: float = 1, input_scale: float = 1
) -> Operand:
    y = graph.map(Elementary("elu", float(alpha * input_scale)), graph.scale(x, input_scale))
    return graph.scale(y, scale / input_scale)


def _softplus(graph: DenseGraph, x: Operand, beta: float = 1, threshold: float = 20) -> Operand:
    y = graph.map(Elementary("softplus", float(threshold)), graph.scale(x, beta))
    return graph.scale(y, 1 / beta)


def _mish(graph: DenseGraph, x: Operand) -> Operand:
    return graph.multiply(x, graph.map(Nonlinearity("tanh"), _softplus(graph, x)))


def _prelu(graph: DenseGraph, x: Operand, weight: Operand) -> Operand:
    return graph.add(_clamp(graph, x, low=0), graph.multiply(_clamp(graph, x, high=0), weight))


def _glu(graph: DenseGraph, x: Operand, axis: int = -1) -> Operand:
    value, gate = np.split(x, 2, axis)
    return graph.multiply(value, graph.map(Nonlinearity("sigmoid"), gate))


def _gelu(graph: DenseGraph, x: Operand, approximate: str = "none") -> Operand:
    return graph.map(Nonlinearity("gelu" if approximate == "none" else "gelu_tanh"), x)


# --- conditions, which are 0 or 1 ---
def _is_greater(graph: DenseGraph, a: Number, b: Number) -> Operand:
    return graph.map(Binary("gate"), _add(graph, a, b, -1), np.ones(()))


def _negate(graph: DenseGraph, condition: Operand) -> Operand:
    return graph.scale(condition, -1, 1)


def _where(graph: DenseGraph, condition: Operand, a: Number, b: Number) -> Operand:
    chosen = graph.map(Binary("gate"), condition, _to_operand(a))
    return graph.add(chosen, graph.map(Binary("gate"), _negate(graph, condition), _to_operand(b)))


def _choose_extreme(is_maximum: bool, graph: DenseGraph, a: Operand, b: Operand) -> Operand:
    if is_constant(a):  # a comparison with NaN is false, so NaN must be the default
        a, b = b, a
    return _where(graph, _is_greater(graph, *((b, a) if is_maximum else (a, b))), b, a)


# --- products and reductions ---
def _add_product(
    graph: DenseGraph, bias: Operand, a: Operand, b: Operand, beta: float = 1, alpha: float = 1
) -> Operand:
    if is_constant(b) and is_constant(bias) and b.ndim == 2 and bias.shape == b.shape[1:]:
        return graph.map_rows(Matmul(alpha * b, beta * bias), a)
    product = graph.contract(a, b) if b.ndim == 1 else graph.matmul(a, b)
    return _add(graph, graph.scale(product, alpha), bias, beta)


def _join_axes(x: Operand, axes: Axes) -> Operand:
    """Move the axes of a reduction to the end, and flatten them. No axes stand for all."""
    chosen = [axes] if isinstance(axes, int) else list(axes or range(x.ndim))
    if x.ndim == 0:
        return x[None]
    moved = np.moveaxis(x, chosen, range(-len(chosen), 0))
    return moved.reshape(*moved.shape[: -len(chosen)], -1)


def _sum(
    graph: DenseGraph, x: Operand, axes: Axes = None, keepdim: bool = False, dtype: object = None
) -> Operand:
    """Sum over axes. As in all reductions, the caller restores the axes of `keepdim`."""
    return graph.sum(_join_axes(x, axes))


def _mean(
    graph: DenseGraph, x: Operand, axes: Axes = None, keepdim: bool = False, dtype: object = None
) -> Operand:
    total = _sum(graph, x, axes)
    return graph.scale(total, total.size / x.size)


def _variance(
    graph: DenseGraph,
    x: Operand,
    axes: Axes = None,
    *,
    correction: float = 1,
    keepdim: bool = False,
) -> Operand:
    rows = _join_axes(x, axes)
    centered = _add(graph, rows, _mean(graph, rows, -1)[..., None], -1)
    return graph.scale(graph.contract(centered, centered), 1 / (rows.shape[-1] - correction))


def _deviation(
    graph: DenseGraph,
    x: Operand,
    axes: Axes = None,
    *,
    correction: float = 1,
    keepdim: bool = False,
) -> Operand:
    return _power(graph, _variance(graph, x, axes, correction=correction), 0.5)


def _norm(
    graph: DenseGraph,
    x: Operand,
    order: float = 2,
    axes: Axes = None,
    keepdim: bool = False,
    dtype: object = None,
) -> Operand:
    if order != 2:
        raise UnsupportedFormError(f"with the order {order}")
    rows = _join_axes(x, axes)
    return graph.map(Elementary("length"), graph.contract(rows, rows))


def _cumulative_sum(graph: DenseGraph, x: Operand, axis: int, dtype: object = None) -> Operand:
    triangle = np.triu(np.ones((x.shape[axis], x.shape[axis])))
    return graph.map_rows(Matmul(triangle), x.swapaxes(axis, -1)).swapaxes(axis, -1)


def _cross(graph: DenseGraph, a: Operand, b: Operand, dim: int = -1) -> Operand:
    first, second = (graph.multiply(np.roll(a, n, dim), np.roll(b, -n, dim)) for n in (-1, 1))
    return _add(graph, first, second, -1)


def _bilinear(graph: DenseGraph, a: Operand, weight: Operand, b: Operand, *axes: object) -> Operand:
    if axes[:4] != ([1, 3], [0], [1, 2], [2, 3]):
        raise UnsupportedFormError("outside a bilinear layer")
    return graph.contract(graph.contract(a[:, None, None], weight.swapaxes(1, 2)), b[:, None])


def _convolution(
    graph: DenseGraph, x: Operand, weight: Operand, bias: Operand | None, *settings: list[int]
) -> Operand:
    stride, padding, dilation, is_transposed = settings[:4]
    if is_transposed or max(stride) > 1:
        raise UnsupportedFormError("in transposed form" if is_transposed else "with a stride")
    if not is_constant(weight) or (bias is not None and not is_constant(bias)):
        raise UnsupportedFormError("with weights that depend on the inputs")
    zeros, steps = (np.resize(each, x.ndim - 2).tolist() for each in (padding, dilation))
    weight = np.moveaxis(weight, (0, 1), (-1, -2))
    results = [convolve(graph, each, weight, bias, zeros, steps) for each in np.moveaxis(x, 1, -1)]
    return np.moveaxis(np.stack(results), -1, 1)


# --- normalization ---
def _scale_and_shift(
    graph: DenseGraph, x: Operand, weight: Operand | None, bias: Operand | None
) -> Operand:
    weight = np.ones(()) if weight is None else weight
    bias = np.zeros(()) if bias is None else bias
    if is_constant(weight) and is_constant(bias):
        return graph.scale(x, weight, bias)
    return graph.add(graph.multiply(x, weight), bias)


def _layer_norm(
    graph: DenseGraph,
    x: Operand,
    shape: Sequence[int],
    weight: Operand | None,
    bias: Operand | None,
    eps: float,
) -> Operand:
    y = graph.map_rows(Standardization(eps), x.reshape(-1, math.prod(shape)))
    return _scale_and_shift(graph, y.reshape(x.shape), weight, bias)


def _group_norm(
    graph: DenseGraph, x: Operand, weight: Operand | None, bias: Operand | None, *settings: float
) -> Operand:
    samples, _, _, groups, eps = settings
    y = graph.standardize_groups(x, int(samples * groups), eps)
    return _scale_and_shift(graph, y.swapaxes(1, -1), weight, bias).swapaxes(1, -1)


def _batch_norm(
    graph: DenseGraph,
    x: Operand,
    weight: Operand | None,
    bias: Operand | None,
    mean: Operand,
    variance: Operand,
    is_training: bool,
    *settings: float,
) -> Operand:
    if is_training:
        raise UnsupportedFormError("with the statistics of its input")
    factor = (1 if weight is None else weight) / np.sqrt(variance + settings[-1])
    shift = (0 if bias is None else bias) - mean * factor
    return graph.scale(x.swapaxes(1, -1), factor, shift).swapaxes(1, -1)


def _softmax(
    is_log: bool, graph: DenseGraph, x: Operand, axis: int, widens: bool = False
) -> Operand:
    return graph.map_rows(RowSoftmax(is_log), x.swapaxes(axis, -1)).swapaxes(axis, -1)


# By the name of the operation, without underscores at its ends. A function gives the first result.
OPERATIONS: dict[str, Callable[..., Operand]] = {
    **{name: partial(_apply, Elementary(name)) for name in (*SCALAR_FUNCTIONS, "erf")},
    **{name: partial(_apply, Nonlinearity(name)) for name in ("relu", "sigmoid", "silu", "tanh")},
    **dict.fromkeys(("addmm", "addmv", "baddbmm"), _add_product),
    **dict.fromkeys(("bmm", "mm"), DenseGraph.matmul),
    **dict.fromkeys(("dot", "mv"), DenseGraph.contract),
    "add": _add,
    "addcmul": lambda graph, x, a, b, value=1: _add(graph, x, graph.multiply(a, b), value),
    "bitwise_and": _multiply,
    "bitwise_not": _negate,
    "celu": lambda graph, x, alpha=1: _elu(graph, x, alpha, 1, 1 / alpha),
    "clamp": _clamp,
    "clamp_max": lambda graph, x, high: _clamp(graph, x, high=high),
    "clamp_min": _clamp,
    "convolution": _convolution,
    "cumsum": _cumulative_sum,
    "div": _divide,
    "elu": _elu,
    "ge": lambda graph, a, b: _negate(graph, _is_greater(graph, b, a)),
    "gelu": _gelu,
    "glu": _glu,
    "gt": _is_greater,
    "hardsigmoid": partial(_apply, Nonlinearity("hard_sigmoid")),
    "hardswish": partial(_apply, Nonlinearity("hard_swish")),
    "hardtanh": lambda graph, x, low=-1, high=1: _clamp(graph, x, low, high),
    "le": lambda graph, a, b: _negate(graph, _is_greater(graph, a, b)),
    "leaky_relu": lambda graph, x, leak=0.01: graph.map(Nonlinearity(leak=leak), x),
    "lerp": lambda graph, a, b, t: _add(graph, a, _multiply(graph, _add(graph, b, a, -1), t)),
    "linalg_cross": _cross,
    "linalg_vector_norm": _norm,
    "log_sigmoid_forward": lambda graph, x: _softplus(graph, x, -1, 40),
    "log_softmax": partial(_softmax, True),
    "lt": lambda graph, a, b: _is_greater(graph, b, a),
    "masked_fill": lambda graph, x, mask, value: _where(graph, mask, value, x),
    "maximum": partial(_choose_extreme, True),
    "mean": _mean,
    "minimum": partial(_choose_extreme, False),
    "mish": _mish,
    "mul": _multiply,
    "native_batch_norm": _batch_norm,
    "native_group_norm": _group_norm,
    "native_layer_norm": _layer_norm,
    "neg": lambda graph, x: graph.scale(x, -1),
    "pow": _power,
    "prelu_kernel": _prelu,
    "rsub": lambda graph, a, b, alpha=1: _add(graph, b, a, -alpha),
    "softmax": partial(_softmax, False),
    "softplus": _softplus,
    "std": _deviation,
    "sub": lambda graph, a, b, alpha=1: _add(graph, a, b, -alpha),
    "sum": _sum,
    "trace": lambda graph, x: graph.sum(np.diagonal(x)),
    "trilinear": _bilinear,
    "var": _variance,
    "where": _where,
}
