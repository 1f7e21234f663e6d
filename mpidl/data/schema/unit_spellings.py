"""Decides whether two strings name the same physical unit. Pint is loaded only if they differ."""

from __future__ import annotations

import math
import re
from collections import Counter
from functools import cache, lru_cache
from typing import Any, NamedTuple
from unicodedata import normalize

MAX_LENGTH = 100
_TEMPERATURE = re.compile(r"(?:(?i:deg(?:rees?)?)|°)[ _]*((?i:[CFK]|celsius|fahrenheit|kelvin))\b")
_BEARING = re.compile(r"(?:(?i:deg(?:rees?)?)|°)[ _]*((?i:[NE]|north|east))\b")
_NAME = r"(?:[^\W\d]|°)+|%"
# As in UDUNITS and the CF conventions, an exponent needs no operator: m2, s-1.
_FACTOR = re.compile(rf"({_NAME})(?:(?:\*\*|\^)?([+-]?\d))?(?!\w)")
_NUMBER = re.compile(r"10(?:\*\*|\^|(?=-))([+-]?\d\d?)|\d*\.?\d+(?:[eE][+-]?\d\d?)?")
# Pint evaluates numbers, so a file must not pass it 9**9**9.
_OPERATORS = re.compile(r"(?:[ /()]|[.·*](?!\*))*")
# Names of UDUNITS that Pint lacks.
_DEFINITIONS = (
    "degree_N = [latitude]",
    "degree_E = [longitude]",
    "ppmv = 1e-6",
    "ppb = 1e-9 = _ = ppbv",
    "pptv = 1e-12",
)


class _Meaning(NamedTuple):
    """A unit in terms of base units, among which are the radian and all unknown names.

    Attributes:
        canceled: The powers that occur above and below the line, such as the mass in g/kg.
    """

    scale: float
    offset: float
    powers: Counter[str]
    canceled: Counter[str]


def is_same_unit(unit: str, other: str) -> bool:
    """Return whether two strings mean the same unit, as "m/s" and "m s-1" do, or one is empty."""
    is_garbled = "\ufffd" in unit + other  # a stored plan may have lost the sign of "°C"
    if unit == other or not (unit and other) or is_garbled:
        return True
    return _are_equal(_clean(unit), _clean(other))


def _clean(unit: str) -> str:
    text = normalize("NFKC", unit.replace("º", "°")).replace("−", "-")
    return " ".join(text.split())


@lru_cache(256)
def _are_equal(unit: str, other: str) -> bool:
    if unit == other:
        return True
    try:
        ours, theirs = _parse(unit), _parse(other)
    except Exception:  # Pint's parser also raises TypeError, AssertionError and TokenError
        return False
    if (ours.powers, ours.canceled) != (theirs.powers, theirs.canceled):
        return False
    return math.isclose(ours.scale, theirs.scale) and math.isclose(ours.offset, theirs.offset)


def _parse(unit: str) -> _Meaning:
    scale, factors = _split_factors(unit)
    offset = 0.0
    powers: Counter[str] = Counter()
    above: Counter[str] = Counter()
    below: Counter[str] = Counter()
    for name, exponent in factors:
        zero, one, bases = _look_up(name)
        scale *= (one - zero) ** exponent
        if factors == [(name, 1)]:  # in a product, a temperature is a difference
            offset = zero
        powers.update({base: power * exponent for base, power in bases.items()})
        # A liter cancels three meters, but a joule only cancels another energy.
        degree = abs(next(iter(bases.values()), 1))
        kind = repr({base: power / degree for base, power in bases.items()})
        if bases:
            (above if exponent > 0 else below)[kind] += abs(exponent) * degree
    return _Meaning(scale, offset, powers, above & below)


def _split_factors(unit: str) -> tuple[float, list[tuple[str, int]]]:
    """Return the leading number of a unit, and each name with its exponent, without canceling."""
    from pint.util import ParserHelper

    text = _TEMPERATURE.sub(lambda match: f"deg{match[1][0].upper()}", unit)
    text = _BEARING.sub(lambda match: f"degree_{match[1][0].upper()}", text).replace(" per ", "/")
    scale = 1.0
    if number := _NUMBER.match(text):
        scale = float(f"1e{number[1]}" if number[1] else number[0])
        text = text[number.end() :]
    if len(unit) > MAX_LENGTH or not _OPERATORS.fullmatch(_FACTOR.sub(" ", text)):
        raise ValueError(unit)
    # Pint gets a distinct symbol for each factor, so that it only resolves the operators.
    factors = {f"f{match.start()}_": match for match in _FACTOR.finditer(text)}
    symbols = _FACTOR.sub(lambda match: f"f{match.start()}_", text).replace(".", " ")
    signs = ParserHelper.from_string(f"1 {symbols}".strip())
    return scale, [(m[1], int(m[2] or 1) * int(signs[symbol])) for symbol, m in factors.items()]


def _look_up(name: str) -> tuple[float, float, dict[str, int]]:
    """Return 0 and 1 of a named unit in base units, and the powers of these."""
    registry = _registry()
    name = {"%": "percent", "°": "degree"}.get(name, name)
    if len(name) > 4 and name.istitle() and name not in registry:  # Kelvin, but not Mbar
        name = name.lower()
    if name not in registry:
        return 0.0, 1.0, {f"?{name.casefold()}": 1}  # psu and PSU
    zero, one = (registry.Quantity(number, name).to_root_units() for number in (0.0, 1.0))
    bases = dict(sorted(one.unit_items()))
    if registry.get_name(name).endswith(("sievert", "rem")):  # a weighted dose, unlike the gray
        bases["weighted"] = 1
    return zero.magnitude, one.magnitude, bases


@cache
def _registry() -> Any:
    import pint

    registry = pint.UnitRegistry()
    for definition in _DEFINITIONS:
        registry.define(definition)
    return registry
