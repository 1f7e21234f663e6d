"""Parses formatted numbers: 1,234.5 or 1.234,5, 8.7%, $12, 5 km, (300), 1.5M."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal, NamedTuple

import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute

from mpidl.data.tables.arrays import matches, one, places_in, to_arrow

# Values of `ColumnPlan.form` for a decimal point and a decimal comma
POINT, COMMA = "1,234.5", "1.234,5"
Mark = Literal["point", "comma", "point?", "comma?", "none"]
# Includes the non-breaking spaces that separate thousands, since \s matches only ASCII
SPACE = "\\s\u00a0\u2007\u2009\u202f"
_CODES = "USD EUR GBP JPY CHF CNY INR AUD CAD SEK NOK DKK PLN CZK BRL KRW TRY ZAR MXN SGD NZD HKD"
_CURRENCY = rf"(?:[A-Z]{{0,2}}[$€£¥₹₩₽₪₫₺฿₴]|{_CODES.replace(' ', '|')}|Rs\.?|kr\.?|zł)"
_NUMBER = (
    rf"^(?P<open>\()?(?P<minus>[-−–+])?[{SPACE}]?(?P<before>{_CURRENCY})?[{SPACE}]?"
    rf"(?P<inner>[-−–])?(?P<digits>\d(?:[\d.,'’{SPACE}]*\d)?[.,]?|[.,]\d+)"
    rf"(?P<exponent>[eE][+-]?\d+)?(?P<after>[-−])?(?P<times>[kKMB]\b)?[{SPACE}]?"
    r"(?P<unit>[^\d\s.,:;/()+-][^\d,:;()]*)?\)?$"
)
_TIMES = {"": 1.0, "k": 1e3, "K": 1e3, "M": 1e6, "B": 1e9}
_VALID = {
    POINT: (rf"^(?:[1-9]\d{{0,2}}(?:[,'’{SPACE}]\d{{2,3}})*[,'’{SPACE}]\d{{3}}|\d*)(?:\.\d*)?$"),
    COMMA: rf"^(?:[1-9]\d{{0,2}}(?:[.'’{SPACE}]\d{{3}})+|\d*)(?:,\d*)?$",
}
_GROUPS = {POINT: rf"[,'’{SPACE}]", COMMA: rf"[.'’{SPACE}]"}


class NumberFormats(NamedTuple):
    """The result of `describe_numbers`.

    Attributes:
        is_number: Mask of the cells that hold a number.
        marks: Number of cells by decimal mark. "comma?" (1,234) and "point?" (1.234) are ambiguous.
        units: Number of cells by unit; "" for no unit.
    """

    is_number: Any
    marks: Mapping[Mark, int]
    units: Mapping[str, int]


def describe_numbers(cells: Any) -> NumberFormats:
    """Find the numbers and their formats in an Arrow array of distinct strings."""
    parts = compute.extract_regex(cells, _NUMBER)
    digits = compute.struct_field(parts, "digits")
    point, comma = (matches(digits, _VALID[form]) for form in (POINT, COMMA))
    with_comma, with_point = (matches(digits, mark) for mark in (",", r"\."))
    is_number = point | comma
    both = point & comma
    marks: dict[Mark, Any] = {
        "point": point & ~comma,
        "comma": comma & ~point,
        "comma?": both & with_comma,
        "point?": both & with_point,
        "none": both & ~with_comma & ~with_point,
    }
    counted = compute.value_counts(_units(parts).filter(to_arrow(is_number)))
    units = {str(entry["values"]): int(entry["counts"]) for entry in counted.to_pylist()}
    return NumberFormats(is_number, {mark: int(mask.sum()) for mark, mask in marks.items()}, units)


def to_numbers(cells: Any, form: str | None = None) -> Any:
    """Parse an Arrow array of strings as float64, with null for cells that do not parse.

    Args:
        form: `POINT`, `COMMA`, or None for plain numbers.
    """
    if form != COMMA:
        with suppress(arrow.ArrowInvalid):
            return cells.cast(arrow.float64())
    form = form or POINT
    parts = compute.extract_regex(cells, _NUMBER)
    digits = compute.struct_field(parts, "digits")
    valid = to_arrow(matches(digits, _VALID[form]))
    plain = compute.replace_substring_regex(digits, _GROUPS[form], "")
    text = compute.binary_join_element_wise(
        compute.replace_substring(plain, ",", "."), compute.struct_field(parts, "exponent"), one("")
    )
    numbers = compute.if_else(valid, text, one(None)).cast(arrow.float64())
    times = np.array([*_TIMES.values(), 1.0])
    place = places_in(compute.struct_field(parts, "times"), list(_TIMES))
    signs = [compute.struct_field(parts, name) for name in ("open", "minus", "inner", "after")]
    below = np.logical_or.reduce([matches(sign, r"^[-−–(]$") for sign in signs])
    return compute.multiply(numbers, to_arrow(np.where(below, -1.0, 1.0) * times[place]))


def _units(parts: Any) -> Any:
    before, after = (compute.struct_field(parts, name) for name in ("before", "unit"))
    return compute.utf8_trim_whitespace(compute.binary_join_element_wise(before, after, one("")))
