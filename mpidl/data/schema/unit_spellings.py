"""Decides whether two strings name the same physical unit. Pint is loaded only if they differ."""

from __future__ import annotations

import math
import re
from functools import cache, lru_cache
from typing import Any
from unicodedata import normalize

MAX_LENGTH = 100
_TEMPERATURE = re.compile(r"(?:(?i:deg(?:rees?)?)|°)[ _]*((?i:[CFK]|celsius|fahrenheit|kelvin))\b")
_NAME = r"(?:[^\W\d]|°)+|%"
# As in UDUNITS and the CF conventions, an exponent needs no operator: m2, s-1.
_FACTOR = re.compile(rf"({_NAME})(?:(?:\*\*|\^)?([+-]?\d))?(?!\w)")
# Pint evaluates numbers, so a file must not pass it 9**9**9.
_OPERATORS = re.compile(r"(?:1(?= ?/|$))?(?:[ /()]|[.·*](?!\*))*")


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
        zero, one = (_registry().Quantity(number, ours).m_as(theirs) for number in (0.0, 1.0))
    except Exception:  # Pint's parser also raises TypeError, AssertionError and TokenError
        return False
    return math.isclose(zero, 0, abs_tol=1e-9) and math.isclose(one, 1)


def _parse(unit: str) -> Any:
    if len(unit) > MAX_LENGTH:
        raise ValueError(unit)
    text = _TEMPERATURE.sub(lambda match: f"deg{match[1][0].upper()}", unit)
    if not _OPERATORS.fullmatch(_FACTOR.sub(" ", text).rstrip()):
        raise ValueError(unit)
    return _registry().parse_units(_FACTOR.sub(_write_factor, text.replace(".", " ")))


def _write_factor(match: re.Match[str]) -> str:
    name = "percent" if match[1] == "%" else match[1]
    if len(name) > 4 and name.istitle() and name not in _registry():  # Kelvin, but not Mbar
        name = name.lower()
    return f"{name}**{match[2]}" if match[2] else name


@cache
def _registry() -> Any:
    import pint

    return pint.UnitRegistry()
