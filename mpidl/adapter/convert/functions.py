"""Recognition of elementwise functions by their formula, such as x * sigmoid(x) as SiLU.

The operations between a result and its single source are reduced to a normal form: a polynomial in
the variable and in functions of other polynomials. That form is compared with the forms of the
functions that have a kernel.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import torch

from mpidl.adapter.convert.products import is_random
from mpidl.adapter.convert.trace import TracedCall, replay
from mpidl.errors import ConfigError

MAX_TERMS = 32
MAX_POWER = 8
DIGITS = 1e-5  # relative precision with which source code spells constants such as sqrt(2 / pi)


class NoNormalForm(Exception):
    """Raised if an expression cannot be represented as a `Polynomial`."""


class Factor(NamedTuple):
    """A factor of a monomial: the variable itself, or a function applied to a polynomial."""

    function: str
    argument: Polynomial = ()  # type: ignore[assignment]


Monomial = tuple[Factor, ...]  # sorted; a power repeats its factor


class Polynomial(tuple[tuple[Monomial, float], ...]):
    """A polynomial, stored as a sorted sequence of monomials with their nonzero coefficients."""

    __slots__ = ()

    @classmethod
    def collect(cls, terms: Iterable[tuple[Monomial, float]]) -> Polynomial:
        """Sum the coefficients of equal monomials."""
        sums: dict[Monomial, float] = defaultdict(float)
        for monomial, coefficient in terms:
            sums[tuple(sorted(monomial))] += coefficient
        if len(sums) > MAX_TERMS or not all(map(math.isfinite, sums.values())):
            raise NoNormalForm
        return cls(sorted(term for term in sums.items() if term[1]))

    def plus(self, other: Polynomial, weight: float = 1.0) -> Polynomial:
        """Return `self + weight * other`."""
        return self.collect([*self, *other.scaled(weight)])

    def times(self, other: Polynomial) -> Polynomial:
        """Return the product."""
        return self.collect(((*m, *n), a * b) for m, a in self for n, b in other)

    def scaled(self, factor: float, shift: float = 0.0) -> Polynomial:
        """Return `factor * self + shift`."""
        return self.collect([*((monomial, factor * a) for monomial, a in self), ((), shift)])

    def as_affine(self) -> tuple[float, float] | None:
        """Return (a, b) if this is exactly a * x + b."""
        terms = dict(self)
        slope, shift = terms.pop((VARIABLE,), 0.0), terms.pop((), 0.0)
        return None if terms else (slope, shift)

    def matches(self, other: Polynomial) -> bool:
        """Return whether both have the same terms, with constants that agree to `DIGITS`."""
        return len(self) == len(other) and all(
            math.isclose(a, b, rel_tol=DIGITS)
            and [f.function for f in m] == [g.function for g in n]
            and all(Polynomial.matches(f.argument, g.argument) for f, g in zip(m, n, strict=True))
            for (m, a), (n, b) in zip(self, other, strict=True)
        )


VARIABLE = Factor("x")
X = Polynomial([((VARIABLE,), 1.0)])


def number(value: float) -> Polynomial:
    """Return the constant `value` as a `Polynomial`."""
    return Polynomial.collect([((), float(value))])


def apply(function: str, u: Polynomial) -> Polynomial:
    """Return `function(u)` as a `Polynomial`.

    For the odd functions tanh and erf, the sign is moved outside so that the argument has a
    positive leading coefficient.
    """
    sign = -1.0 if function in ("tanh", "erf") and u and u[-1][1] < 0 else 1.0
    return Polynomial([((Factor(function, u.scaled(sign)),), sign)])


def sigmoid(u: Polynomial) -> Polynomial:
    """Return the logistic function of `u`."""
    return apply("tanh", u.scaled(0.5)).scaled(0.5, 0.5)


def gelu(u: Polynomial, approximate: str = "none") -> Polynomial:
    """Return the GELU of `u`, exact or with the "tanh" approximation."""
    if approximate == "tanh":
        gate = apply("tanh", u.plus(power(u, 3), 0.044715).scaled(math.sqrt(2 / math.pi)))
    else:
        gate = apply("erf", u.scaled(math.sqrt(0.5)))
    return u.times(gate.scaled(0.5, 0.5))


def power(u: Polynomial, exponent: float) -> Polynomial:
    """Return `u` to an integer power."""
    if not abs(exponent) <= MAX_POWER or exponent != int(exponent):
        raise NoNormalForm
    base, product = u if exponent >= 0 else reciprocal(u), number(1)
    for _ in range(abs(int(exponent))):
        product = product.times(base)
    return product


def reciprocal(u: Polynomial) -> Polynomial:
    """Return 1 / u, where u is a constant or c * (1 + exp(v)). The latter gives a sigmoid."""
    match u:
        case [((), value)]:
            return number(1 / value)
        case [((), value), ((Factor("exp", argument),), weight)] if value == weight:
            return sigmoid(argument.scaled(-1)).scaled(1 / value)
    raise NoNormalForm


def ramp(u: Polynomial) -> Polynomial:
    """Return max(u, 0) for u = a * x + c, rewritten so that it uses only terms max(x + b, 0)."""
    affine = u.as_affine()
    if affine is None or not affine[0]:
        raise NoNormalForm
    slope, shift = affine
    rising = apply("ramp", X.scaled(1, shift / slope)).scaled(abs(slope))
    return rising if slope > 0 else rising.plus(u)


def clamp(u: Polynomial, low: float, high: float) -> Polynomial:
    """Return min(max(u, low), high); a bound may be infinite."""
    if not low < high:
        raise NoNormalForm
    bounded = u if low == -math.inf else ramp(u.scaled(1, -low)).scaled(1, low)
    return bounded if high == math.inf else bounded.plus(ramp(u.scaled(1, -high)), -1)


def hard_sigmoid(u: Polynomial) -> Polynomial:
    """Return relu6(u + 3) / 6."""
    return clamp(u.scaled(1, 3), 0, 6).scaled(1 / 6)


UNARY: dict[str, Callable[[Polynomial], Polynomial]] = {
    "neg": lambda u: u.scaled(-1),
    "reciprocal": reciprocal,
    "square": lambda u: u.times(u),
    "exp": lambda u: apply("exp", u),
    "erf": lambda u: apply("erf", u),
    "tanh": lambda u: apply("tanh", u),
    "sigmoid": sigmoid,
    "silu": lambda u: u.times(sigmoid(u)),
    "hardsigmoid": hard_sigmoid,
    "hardswish": lambda u: u.times(hard_sigmoid(u)),
}
KERNELS = {
    "relu": ramp(X),
    "gelu": gelu(X),
    "gelu_tanh": gelu(X, "tanh"),
    "hard_sigmoid": UNARY["hardsigmoid"](X),
    "hard_swish": UNARY["hardswish"](X),
    **{name: UNARY[name](X) for name in ("silu", "tanh", "sigmoid")},
}
CLAMPS = ("relu", "relu6", "hardtanh", "clamp", "clip", "clamp_min", "clamp_max")
BINARY = ("add", "sub", "rsub", "mul", "div")
ELEMENTWISE = {*UNARY, *CLAMPS, *BINARY, "gelu", "pow", "sqrt", "to"}
MAX_OPERATIONS = 12  # maximum number of operations in one recognized function


def join_functions(calls: Sequence[TracedCall]) -> None:
    """Find formulas of known functions, and replace the last call of each by that function."""
    position = {call: index for index, call in enumerate(calls)}
    for call in reversed(calls):
        if call.op not in ELEMENTWISE:
            continue
        sources = reversed(_find_sources(call, position))
        if not any(_recognize(call, source) for source in sources) and call.op in CLAMPS:
            _name_clamp(call)


def _find_sources(call: TracedCall, position: dict[TracedCall, int]) -> list[TracedCall]:
    """Return the earlier calls on which a call's result depends elementwise, nearest first."""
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
    """If `call` computes a known elementwise function of `source`, replace it by that function."""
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
    """Rewrite a clamp with constant bounds as `hardtanh`, which can be converted to a layer."""
    try:
        low, high = _bounds(call)
    except NoNormalForm:
        return
    call.op, call.arguments = "hardtanh", {"self": call["self"], "min_val": low, "max_val": high}


def _normalize(value: Any, source: TracedCall) -> Polynomial:
    """Return an operand as a `Polynomial` whose variable is the result of `source`."""
    if value is source:
        return X
    if not isinstance(value, TracedCall) or not value.varies:
        return number(_constant(value))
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
        return gelu(u, value["approximate"])
    if value.op == "pow":
        return power(u, _constant(value["exponent"]))
    if value.op == "to" and value.arguments.get("dtype") in (torch.float32, torch.float64):
        return u
    raise NoNormalForm


def _normalize_binary(call: TracedCall, u: Polynomial, v: Polynomial) -> Polynomial:
    if call.op == "mul":
        return u.times(v)
    if call.op == "div":
        if call.arguments.get("rounding_mode") is not None:
            raise NoNormalForm
        return u.times(reciprocal(v))
    alpha = call["alpha"] if call.op == "add" else -call["alpha"]
    return v.plus(u, alpha) if call.op == "rsub" else u.plus(v, alpha)


def _normalize_clamp(call: TracedCall, source: TracedCall) -> Polynomial:
    """Merge consecutive clamps, such as `relu(x).clamp(max=6)`, into one."""
    low, high, operand = -math.inf, math.inf, call
    while operand is not source and isinstance(operand, TracedCall) and operand.op in CLAMPS:
        inner_low, inner_high = _bounds(operand)
        low, high, operand = max(low, inner_low), min(high, inner_high), operand["self"]
    return clamp(_normalize(operand, source), low, high)


def _bounds(call: TracedCall) -> tuple[float, float]:
    if call.op in ("relu", "relu6"):
        return 0.0, 6.0 if call.op == "relu6" else math.inf
    low, high = (call.arguments.get(n, call.arguments.get(f"{n}_val")) for n in ("min", "max"))
    return (
        -math.inf if low is None else _constant(low),
        math.inf if high is None else _constant(high),
    )


def _constant(value: Any) -> float:
    """Evaluate a scalar that does not depend on the input, module tensors or random numbers."""
    if isinstance(value, TracedCall) and not value.varies and not is_random(value):
        try:
            value = replay(value, lambda operand: None) if math.prod(value.size) == 1 else None
        except (ConfigError, RuntimeError, TypeError) as error:
            raise NoNormalForm from error
    is_scalar = isinstance(value, torch.Tensor) and value.numel() == 1
    if not is_scalar and not isinstance(value, int | float):
        raise NoNormalForm
    return float(value)
