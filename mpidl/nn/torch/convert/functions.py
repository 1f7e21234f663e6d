"""Recognizes elementwise functions by their formula: x * sigmoid(x) is a SiLU.

The operations between a result and the one value that it depends on are brought into the normal
form of `algebra`, which is compared with the forms of the functions that have a kernel.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch

from mpidl.errors import ConfigError
from mpidl.nn.torch.convert import algebra
from mpidl.nn.torch.convert.algebra import NoNormalForm, Polynomial, X
from mpidl.nn.torch.convert.products import is_random
from mpidl.nn.torch.convert.replay import replay
from mpidl.nn.torch.convert.trace import TracedCall

UNARY: dict[str, Callable[[Polynomial], Polynomial]] = {
    "neg": lambda u: u.scaled(-1),
    "reciprocal": algebra.reciprocal,
    "square": lambda u: u.times(u),
    "exp": lambda u: algebra.apply("exp", u),
    "erf": lambda u: algebra.apply("erf", u),
    "tanh": lambda u: algebra.apply("tanh", u),
    "sigmoid": algebra.sigmoid,
    "silu": lambda u: u.times(algebra.sigmoid(u)),
    "hardsigmoid": algebra.hard_sigmoid,
    "hardswish": lambda u: u.times(algebra.hard_sigmoid(u)),
}
KERNELS = {
    "relu": algebra.ramp(X),
    "gelu": algebra.gelu(X),
    "gelu_tanh": algebra.gelu(X, "tanh"),
    "hard_sigmoid": UNARY["hardsigmoid"](X),
    "hard_swish": UNARY["hardswish"](X),
    **{name: UNARY[name](X) for name in ("silu", "tanh", "sigmoid")},
}
CLAMPS = ("relu", "relu6", "hardtanh", "clamp", "clip", "clamp_min", "clamp_max")
BINARY = ("add", "sub", "rsub", "mul", "div")
ELEMENTWISE = {*UNARY, *CLAMPS, *BINARY, "gelu", "pow", "sqrt", "to"}
MAX_OPERATIONS = 12  # that one function is written with


def join_functions(calls: Sequence[TracedCall]) -> None:
    """Replace the last operation of each known function by one call of that function."""
    position = {call: index for index, call in enumerate(calls)}
    for call in reversed(calls):
        if call.op not in ELEMENTWISE:
            continue
        sources = reversed(_find_sources(call, position))
        if not any(_recognize(call, source) for source in sources) and call.op in CLAMPS:
            _name_clamp(call)


def _find_sources(call: TracedCall, position: dict[TracedCall, int]) -> list[TracedCall]:
    """Return the calls of which the result is an elementwise function, nearest first."""
    sources: list[TracedCall] = []
    frontier = {call}
    for _ in range(MAX_OPERATIONS):
        last = max(frontier, key=position.__getitem__)
        if last.op not in ELEMENTWISE or not last.varies:
            break
        frontier.remove(last)
        frontier |= {operand for operand in last.inputs if operand in position}
        if len(frontier) == 1:
            sources.append(next(iter(frontier)))
    return [source for source in sources if source.size == call.size]


def _recognize(call: TracedCall, source: TracedCall) -> bool:
    """If the call is a known function of the source, turn it into that function."""
    try:
        form = _normalize(call, source)
    except NoNormalForm:
        return False
    if (affine := form.as_affine()) is not None:
        factor, shift = affine
        call.op, call.arguments = "affine", {"self": source, "factor": factor, "shift": shift}
        return True
    for name, kernel in KERNELS.items():
        if form.matches(kernel):
            call.op, call.arguments = name, {"self": source}
            return True
    return False


def _name_clamp(call: TracedCall) -> None:
    """Turn a clamp with constant bounds into `hardtanh`, which has a counterpart."""
    try:
        low, high = _bounds(call)
    except NoNormalForm:
        return
    call.op, call.arguments = "hardtanh", {"self": call["self"], "min_val": low, "max_val": high}


def _normalize(value: Any, source: TracedCall) -> Polynomial:
    """Return an operand as a function of the source."""
    if value is source:
        return X
    if not isinstance(value, TracedCall) or not value.varies:
        return algebra.number(_constant(value))
    if value.op in CLAMPS:
        return _normalize_clamp(value, source)
    if value.op not in ELEMENTWISE:
        raise NoNormalForm
    u = _normalize(value["self"], source)
    if value.op in UNARY:
        return UNARY[value.op](u)
    if value.op in BINARY:
        return _normalize_binary(value, u, _normalize(value["other"], source))
    if value.op == "gelu":
        return algebra.gelu(u, value["approximate"])
    if value.op == "pow":
        return algebra.power(u, _constant(value["exponent"]))
    if value.op == "to" and value.arguments.get("dtype") in (torch.float32, torch.float64):
        return u
    raise NoNormalForm


def _normalize_binary(call: TracedCall, u: Polynomial, v: Polynomial) -> Polynomial:
    if call.op == "mul":
        return u.times(v)
    if call.op == "div":
        if call.arguments.get("rounding_mode") is not None:
            raise NoNormalForm
        return u.times(algebra.reciprocal(v))
    alpha = call["alpha"] if call.op == "add" else -call["alpha"]
    return v.plus(u, alpha) if call.op == "rsub" else u.plus(v, alpha)


def _normalize_clamp(call: TracedCall, source: TracedCall) -> Polynomial:
    """Merge consecutive clamps, such as `relu(x).clamp(max=6)`, into one."""
    low, high, operand = -math.inf, math.inf, call
    while operand is not source and isinstance(operand, TracedCall) and operand.op in CLAMPS:
        inner_low, inner_high = _bounds(operand)
        low, high, operand = max(low, inner_low), min(high, inner_high), operand["self"]
    return algebra.clamp(_normalize(operand, source), low, high)


def _bounds(call: TracedCall) -> tuple[float, float]:
    if call.op in ("relu", "relu6"):
        return 0.0, 6.0 if call.op == "relu6" else math.inf
    low, high = (call.arguments.get(n, call.arguments.get(f"{n}_val")) for n in ("min", "max"))
    return (
        -math.inf if low is None else _constant(low),
        math.inf if high is None else _constant(high),
    )


def _constant(value: Any) -> float:
    """Return a number that depends on neither the input, the module's tensors nor chance."""
    if isinstance(value, TracedCall) and not value.varies and not is_random(value):
        try:
            value = replay(value, lambda operand: None) if math.prod(value.size) == 1 else None
        except (ConfigError, RuntimeError, TypeError) as error:
            raise NoNormalForm from error
    is_scalar = isinstance(value, torch.Tensor) and value.numel() == 1
    if not is_scalar and not isinstance(value, int | float):
        raise NoNormalForm
    return float(value)
