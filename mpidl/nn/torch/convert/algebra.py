"""Symbolic normal form of elementwise functions of one variable.

A function is a polynomial whose factors are the variable, or `tanh`, `erf`, `exp` and `ramp`
(max(u, 0)) of another polynomial. Ways of writing a function that differ by the rules of algebra
have the same normal form. No function is ever evaluated.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

MAX_TERMS = 32
MAX_POWER = 8
DIGITS = 1e-5  # relative precision with which source code spells constants such as sqrt(2 / pi)


class NoNormalForm(Exception):
    """The expression is outside what `Polynomial` represents."""


class Factor(NamedTuple):
    """The variable, or a function of a polynomial."""

    function: str
    argument: Polynomial = ()  # type: ignore[assignment]


Monomial = tuple[Factor, ...]  # sorted; a power repeats its factor


class Polynomial(tuple[tuple[Monomial, float], ...]):
    """Monomials with their nonzero coefficients, sorted."""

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
    """Return a constant."""
    return Polynomial.collect([((), float(value))])


def apply(function: str, u: Polynomial) -> Polynomial:
    """Return `function(u)`. The odd functions tanh and erf get a positive leading coefficient."""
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
    """Return 1 / u for a constant, or for c * (1 + exp(v)), which gives a sigmoid."""
    match u:
        case [((), value)]:
            return number(1 / value)
        case [((), value), ((Factor("exp", argument),), weight)] if value == weight:
            return sigmoid(argument.scaled(-1)).scaled(1 / value)
    raise NoNormalForm


def ramp(u: Polynomial) -> Polynomial:
    """Return max(u, 0) for an affine `u`, in terms of max(x + b, 0)."""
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
