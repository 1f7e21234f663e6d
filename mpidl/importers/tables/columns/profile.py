"""Collects mergeable statistics over the cells of a table column, and parses formatted numbers."""

from __future__ import annotations

import operator
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute
from numpy.typing import NDArray

from mpidl.data.schema.missing import are_marks, find_mark, may_be_mark
from mpidl.data.sources.source import MISSING
from mpidl.importers.tables.arrays import (
    commas_to_points,
    matches,
    one,
    to_arrow,
    to_numpy,
    to_texts,
)
from mpidl.importers.tables.columns.dates import STAMPS, find_dates
from mpidl.importers.tables.columns.summaries import SUBTOTAL

# Values of `ColumnPlan.form` for a decimal point and a decimal comma
POINT, COMMA = "1,234.5", "1.234,5"
MARKS = ("point", "comma", "point?", "comma?")  # the last two are ambiguous, as in 1,234
# Includes the non-breaking spaces that separate thousands, since \s matches only ASCII
SPACE = "\\s\u00a0\u2007\u2009\u202f"
_CODES = "USD EUR GBP JPY CHF CNY INR AUD CAD SEK NOK DKK PLN CZK BRL KRW TRY ZAR MXN SGD NZD HKD"
_CURRENCY = rf"(?:[A-Z]{{0,2}}[$€£¥₹₩₽₪₫₺฿₴]|{_CODES.replace(' ', '|')}|Rs\.?|kr\.?|zł)"
_NUMBER = (
    rf"^(?P<open>\()?(?P<minus>[-−–+])?[{SPACE}]?(?P<before>{_CURRENCY})?[{SPACE}]?"
    rf"(?P<inner>[-−–])?(?P<digits>\d(?:[\d.,'’{SPACE}]*\d)?[.,]?|[.,]\d+)"
    rf"(?P<exponent>[eE][+-]?\d+|[dD](?:[+-]\d+|0+))?"
    rf"(?P<after>[-−])?(?P<times>[kKMB]\b)?[{SPACE}]?"
    r"(?P<unit>[^\d\s.,:;/()+-][^\d,:;()]*)?\)?$"
)
TIMES = "*"  # prefix of a unit whose first letter may be a multiplier, as in 5K but not in $5K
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
        marks: Each cell's decimal mark as an index into `MARKS`; -1 for none.
        units: Each cell's unit as an Arrow string; "" for none. See also `TIMES`.
    """

    is_number: Any
    marks: NDArray[np.int64]
    units: Any


def describe_numbers(cells: Any) -> NumberFormats:
    """Find the numbers and their formats in an Arrow array of distinct strings."""
    parts = compute.extract_regex(cells, _NUMBER)
    digits = compute.struct_field(parts, "digits")
    point, comma = (matches(digits, _VALID[form]) for form in (POINT, COMMA))
    has_point, has_comma = (matches(digits, mark) for mark in (r"\.", ","))
    # A number with an exponent has no thousands separator
    both = point & comma & ~matches(compute.struct_field(parts, "exponent"), ".")
    is_comma = comma & (has_comma | ~point)
    marks = np.where(both, 2 + has_comma, is_comma)
    return NumberFormats(point | comma, np.where(has_point | has_comma, marks, -1), _units(parts))


def to_numbers(cells: Any, form: str | None = None, unit: str | None = None) -> Any:
    """Parse an Arrow array of strings as float64, with null for cells that do not parse.

    Args:
        form: `POINT`, `COMMA`, or None for plain numbers.
        unit: The column's unit. If it is K, then 77K is 77 instead of 77,000.
    """
    with suppress(arrow.ArrowInvalid):
        return (commas_to_points(cells) if form == COMMA else cells).cast(arrow.float64())
    form = form or POINT
    parts = compute.extract_regex(cells, _NUMBER)
    digits = compute.struct_field(parts, "digits")
    valid = to_arrow(matches(digits, _VALID[form]))
    plain = compute.replace_substring_regex(digits, _GROUPS[form], "")
    exponent = compute.replace_substring_regex(compute.struct_field(parts, "exponent"), "[dD]", "e")
    plain = compute.replace_substring(plain, ",", ".")
    text = compute.binary_join_element_wise(plain, exponent, one(""))
    numbers = compute.if_else(valid, text, one(None)).cast(arrow.float64())
    times = np.array([1.0 if letter == unit else n for letter, n in _TIMES.items()])
    place = to_numpy(compute.index_in(compute.struct_field(parts, "times"), to_texts([*_TIMES])))
    signs = [compute.struct_field(parts, name) for name in ("open", "minus", "inner", "after")]
    below = np.logical_or.reduce([matches(sign, r"^[-−–(]$") for sign in signs])
    return compute.multiply(numbers, to_arrow(np.where(below, -1.0, 1.0) * times[place]))


def _units(parts: Any) -> Any:
    names = ("before", "times", "unit")
    before, times, after = (compute.struct_field(parts, name) for name in names)
    units = compute.utf8_trim_whitespace(compute.binary_join_element_wise(before, after, one("")))
    letters = compute.binary_join_element_wise(one(TIMES), times, units, one(""))
    is_open = matches(times, ".") & ~matches(units, f"^{_CURRENCY}$")
    return compute.if_else(to_arrow(is_open), letters, units)


PLAIN = r"^[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?$|^[+-]?(?i:inf|infinity)$"
GROUPED = r"^[+-]?[1-9]\d{0,2}\.\d{3}$"
MIN_LEVELS = 2000
LEVELS = 12  # distinct numbers up to which a column may be a parameter of a sweep
COUNTED = 10_000  # distinct integers of a label up to which the rows of each are counted
Place = Callable[[int], str]
_GAP, _PLAIN, _DATE, _WRITTEN, _WORD = range(5)
_TYPES = ("gap", "plain", "date", "written", "word")


class DistinctCells(NamedTuple):
    """The distinct strings of a column, in order of appearance, and what each of them holds.

    Attributes:
        counts: Number of cells with each string.
        types: Index into `_TYPES`.
        numbers: Value of a number; if its decimal mark is ambiguous, the smaller one.
        points: 1 for a plain number with a decimal point, 2 if it matches `GROUPED`, otherwise 0.
        marks: `NumberFormats.marks` of a formatted number.
        units: `NumberFormats.units` of a formatted number.
        totals: Whether the string may be the label of a subtotal.
    """

    strings: Any
    counts: NDArray[np.int64]
    lengths: NDArray[np.int64]
    types: NDArray[np.int64]
    numbers: NDArray[np.float64]
    points: NDArray[np.int64]
    marks: NDArray[np.int64]
    units: NDArray[np.object_]
    totals: NDArray[np.bool_]


def describe_cells(columns: Sequence[Any], profiles: Sequence[Profile]) -> Iterator[DistinctCells]:
    """Classify the strings of several columns at once, since Arrow compiles a regex per call."""
    counted = [compute.value_counts(column).flatten() for column in columns]
    distinct = [values.cast(arrow.string()) for values, _ in counted]
    strings = compute.fill_null(plain_texts(arrow.concat_arrays(distinct)), one(""))
    counts = to_numpy(arrow.concat_arrays([cells for _, cells in counted]))
    types, numbers = np.where(is_gap(strings), _GAP, _WORD), np.zeros(len(strings))
    points, marks = np.zeros_like(types), np.zeros_like(types)
    units = np.empty(len(strings), object)
    are_new = [not p.has_words(cells) for p, cells in zip(profiles, distinct, strict=True)]
    is_new = np.repeat(are_new, [len(cells) for cells in distinct])
    for kind in (_PLAIN, _DATE, _WRITTEN):
        rest = np.flatnonzero(is_new & (types == _WORD))
        cells = strings.take(to_arrow(rest))
        if not rest.size:
            break
        if kind == _PLAIN:
            mask = matches(cells, PLAIN)
            cells = cells.filter(to_arrow(mask))
            numbers[rest[mask]] = to_numpy(cells.cast(arrow.float64()))
            points[rest[mask]] = matches(cells, r"\.").astype(int) + matches(cells, GROUPED)
        elif kind == _DATE:
            mask = find_dates(cells).is_date
        else:
            mask, marks[rest], names = describe_numbers(cells)
            units[rest[mask]] = names.filter(to_arrow(mask)).to_pylist()
            is_comma = np.isin(marks[rest], (1, 3))
            for form, part in ((POINT, mask & ~is_comma), (COMMA, mask & is_comma)):
                numbers[rest[part]] = to_numpy(to_numbers(cells.filter(to_arrow(part)), form))
        types[rest[mask]] = kind
    lengths = to_numpy(compute.utf8_length(strings))
    totals = is_new & (types == _WORD)
    totals[totals] = matches(strings.filter(to_arrow(totals)), SUBTOTAL)
    arrays: Any = (strings, counts, lengths, types, numbers, points, marks, units, totals)
    for low, high in pairwise(accumulate(map(len, distinct), initial=0)):
        yield DistinctCells(*(array[low:high] for array in arrays))


def needs_float64(low: float, high: float) -> bool:
    """Return whether float32 has fewer than `MIN_LEVELS` values in a range, such as 1e7 ± 3."""
    return high - low < MIN_LEVELS * 2.0**-24 * max(-low, high)


class Profile(msgspec.Struct):
    """Statistics over the cells of one column.

    Attributes:
        limit: Number of distinct strings or numbers to keep.
        counted: Whether distinct numbers are collected in `values`.
        gaps: Number of missing cells by spelling; "" includes nulls and the user's own values.
        plain: Number of cells with plain numbers, such as -1.5e3.
        low: Minimum of the plain numbers, without `marks`.
        high: Maximum of the plain numbers, without `marks`.
        whole: Whether all plain numbers are integers.
        stamps: Whether all plain numbers are dates like 20240131.
        grouped: Number of strings like 411.000, whose point may separate thousands.
        pointed: Number of cells that prove a decimal point: floats, and strings such as 1.5.
        marks: Count of each common sentinel value, such as -999, if the minimum or maximum is one.
        bounds: Minimum and maximum of the formatted numbers, without `marks`.
        values: The distinct numbers, if `counted`.
        counts: Number of cells with each of `values`, if they are at most `COUNTED` integers.
        levels: The distinct plain numbers; only some of them if there are more than `LEVELS`.
        strings: Count of each string. Only the `limit` + 1 strings that sort last are kept, so
            that the result does not depend on how the rows are split among batches and ranks.
        written: Number of cells with formatted numbers, such as $1,200.
        points: The decimal marks of formatted numbers, see `MARKS`.
        units: The units of formatted numbers.
        dates: Number of cells with dates or times.
        day_first: Number of cells like 31/1/2024, whose first number cannot be a month.
        month_first: Number of cells like 1/31/2024.
        words: Number of cells with other strings.
        length: Total length of these strings.
        first: Location and text of the first cell of each type: "gap", "plain", "infinite",
            "grouped", "written", "date", "word" or "total"; "gap NA" for each spelling.
    """

    limit: int = 1000
    counted: bool = False
    gaps: dict[str, int] = {}
    plain: int = 0
    low: float = np.inf
    high: float = -np.inf
    whole: bool = True
    stamps: bool = True
    grouped: int = 0
    pointed: int = 0
    marks: dict[float, int] = {}
    bounds: tuple[float, float] = (np.inf, -np.inf)
    values: list[float] = []
    counts: dict[float, int] = {}
    levels: set[float] = set()
    strings: dict[str, int] = {}
    written: int = 0
    points: set[str] = set()
    units: set[str] = set()
    dates: int = 0
    day_first: int = 0
    month_first: int = 0
    words: int = 0
    length: int = 0
    first: dict[str, tuple[str, str]] = {}

    @property
    def cells(self) -> int:
        """Return the number of cells that have a value."""
        return self.plain + self.written + self.dates + self.words

    @property
    def missing(self) -> int:
        return sum(self.gaps.values())

    @property
    def extent(self) -> tuple[float, float]:
        """Return the minimum and maximum, sentinels included; (0, 0) if there are no numbers."""
        ends = (self.low, self.high, *self.marks)
        bounds = [end for end in ends if abs(end) < np.inf or "infinite" in self.first]
        return min(bounds, default=0.0), max(bounds, default=0.0)

    @property
    def sentinel(self) -> tuple[float, bool] | None:
        """Return the result of `find_mark` for all numbers of the column."""
        low, high = min(self.low, self.bounds[0]), max(self.high, self.bounds[1])
        levels = self.levels - self.marks.keys() if len(self.levels) <= LEVELS else ()
        return find_mark(self.marks, low, high, levels)

    @property
    def is_narrow(self) -> bool:
        """Return whether rounding to float32 would blur the differences between the numbers."""
        low, high = min(self.low, self.bounds[0]), max(self.high, self.bounds[1])
        is_exact = self.whole and not self.written and max(-low, high) <= 2**24
        return low < high and not is_exact and needs_float64(low, high)

    @property
    def unique(self) -> bool:
        """Return whether every string occurred only once."""
        return max(self.strings.values(), default=0) == 1

    def has_words(self, strings: Any) -> bool:
        """Return whether all of `strings` were seen before, in a column of nothing but words."""
        is_complete = self.words == self.cells > 0 and len(strings) <= len(self.strings)
        return is_complete and all(text in self.strings for text in strings.to_pylist())

    def add_typed(self, column: Any, place: Place, gaps: Sequence[str], *, comma: bool) -> None:
        """Count the cells of an Arrow array of numbers or dates.

        Args:
            place: Returns the location of a row, for messages.
            gaps: Additional cell values that count as missing.
            comma: Whether floats were parsed from text with decimal commas.
        """
        kind, is_float = column.type, arrow.types.is_floating(column.type)
        numbers: NDArray[Any] | None = None
        if not (arrow.types.is_temporal(kind) or arrow.types.is_null(kind)):
            is_native = is_float and not arrow.types.is_float16(kind)
            numbers = to_numpy(column if is_native else column.cast(arrow.float64(), safe=False))
            missing = is_missing_number(numbers, gaps)
        else:
            missing = to_numpy(column.is_null())
        if count := int(np.count_nonzero(missing)):
            self._miss("", count)
            self._see("gap", missing, column, place)
        if count == len(column):
            return
        what = "date" if numbers is None else "written" if comma and is_float else "plain"
        self._see(what, ~missing, column, place)
        if numbers is None:
            self.dates += len(column) - count
            return
        self._see("infinite", np.isinf(numbers) & ~missing, column, place)
        numbers = numbers[~missing] if count else numbers
        if what == "written":
            self.written += len(numbers)
            self._add_written(numbers, {"comma"}, {""})
        else:
            self.whole = self.whole and not arrow.types.is_decimal(kind)  # such as prices
            self.plain += len(numbers)
            self.pointed += len(numbers) * is_float
            self._add_numbers(numbers)

    def _add_written(self, numbers: NDArray[Any], points: set[str], units: set[str]) -> None:
        """Record the range, the decimal marks and the units of formatted numbers."""
        low, high = self._count_marks(numbers, float(numbers.min()), float(numbers.max()))
        self.bounds = min(self.bounds[0], low), max(self.bounds[1], high)
        self.points, self.units = self.points | points, self.units | units

    def _miss(self, text: str, cells: int) -> None:
        self.gaps[text] = self.gaps.get(text, 0) + cells

    def _add_numbers(self, numbers: NDArray[Any], cells: NDArray[np.int64] | None = None) -> None:
        """Record plain numbers. `cells` says how often each occurs; by default once."""
        if self.counted and len(self.values) <= self.limit:
            distinct = np.union1d(self.values, np.unique(numbers))
            self.values = distinct[: self.limit + 1].tolist()
        for part in numbers[:100], numbers:  # the first part spares most columns the sort
            if len(self.levels) <= LEVELS:
                self.levels = self.levels | {*np.unique(part)[: LEVELS + 1].tolist()}
        self.whole = self.whole and bool((numbers == np.rint(numbers)).all())
        if self.counted and self.whole and len(self.values) <= COUNTED:
            distinct, places = np.unique(numbers, return_inverse=True)
            for value, count in zip(distinct.tolist(), np.bincount(places, cells), strict=True):
                self.counts[value] = self.counts.get(value, 0) + int(count)
        low, high = float(numbers.min()), float(numbers.max())
        self.stamps = self.stamps and self.whole and are_stamps(numbers, low, high)
        low, high = self._count_marks(numbers, low, high)
        self.low, self.high = min(self.low, low), max(self.high, high)

    def _count_marks(self, numbers: NDArray[Any], low: float, high: float) -> tuple[float, float]:
        """Count the sentinels if one is at an end of the range; return the range without them."""
        if may_be_mark(low, high) and (marked := are_marks(numbers)).any():
            sentinels, counts = np.unique(numbers[marked], return_counts=True)
            for sentinel, count in zip(sentinels.tolist(), counts.tolist(), strict=True):
                self.marks[sentinel] = self.marks.get(sentinel, 0) + count
            numbers = numbers[~marked]
            low, high = numbers.min(initial=np.inf), numbers.max(initial=-np.inf)
        return float(low), float(high)

    def add_texts(
        self, column: Any, cells: DistinctCells, place: Place, gaps: Sequence[str] = ()
    ) -> None:
        """Count the cells of an Arrow array of strings; see `add_typed`."""
        strings, counts, types = cells.strings, cells.counts, cells.types
        types = np.where(is_gap(strings, gaps), _GAP, types) if gaps else types
        see = partial(self._see_text, strings=strings, column=column, place=place)
        totals = np.bincount(types, counts, len(_TYPES)).astype(np.int64).tolist()
        for kind in (kind for kind, total in enumerate(totals) if total):
            mask = types == kind
            see(_TYPES[kind], int(mask.argmax()))
            if kind == _GAP:
                for index in np.flatnonzero(mask).tolist():
                    text = strings[index].as_py()
                    self._miss("" if text in gaps else text, int(counts[index]))
                    see(f"gap {text}", index)
            elif kind == _PLAIN:
                self._add_numbers(cells.numbers[mask], counts[mask])
                self.pointed += int(counts[mask & (cells.points == 1)].sum())
                grouped = mask & (cells.points == 2)
                self.grouped += int(counts[grouped].sum())
                for what, which in (("grouped", grouped), ("infinite", np.isinf(cells.numbers))):
                    if which.any():
                        see(what, int(which.argmax()))
            elif kind == _DATE:
                dates = find_dates(strings.filter(to_arrow(mask)))
                self.day_first += dates.day_first
                self.month_first += dates.month_first
            elif kind == _WRITTEN:
                points = {MARKS[mark] for mark in set(cells.marks[mask].tolist()) if mark >= 0}
                self._add_written(cells.numbers[mask], points, set(cells.units[mask].tolist()))
            else:
                self.length += int(cells.lengths[mask] @ counts[mask])
                if cells.totals.any():
                    see("total", int(cells.totals.argmax()))
        self.plain, self.dates = self.plain + totals[_PLAIN], self.dates + totals[_DATE]
        self.written, self.words = self.written + totals[_WRITTEN], self.words + totals[_WORD]
        if totals[_GAP]:
            strings, counts = strings.filter(to_arrow(types != _GAP)), counts[types != _GAP]
        self._count_texts(strings, counts)

    def _count_texts(self, strings: Any, counts: NDArray[np.int64]) -> None:
        """Add strings and their counts to `strings`."""
        if len(strings) > self.limit + 1:
            distinct = compute.unique(strings)  # trimming may have made some strings equal
            last = distinct.take(compute.top_k_unstable(distinct, self.limit + 1))
            selected = compute.is_in(strings, last)
            strings, counts = strings.filter(selected), counts[to_numpy(selected)]
        for text, count in zip(strings.to_pylist(), counts.tolist(), strict=True):
            self.strings[text] = self.strings.get(text, 0) + count
        self.strings = _keep_last(self.strings, self.limit + 1)

    def _see_text(self, what: str, index: int, strings: Any, column: Any, place: Place) -> None:
        """Record the first cell that has the distinct string `index`."""
        if what not in self.first:
            text, row = strings[index].as_py(), 0
            if index:
                cells = compute.fill_null(plain_texts(column), one(""))
                row = compute.index(cells, one(text)).as_py()
            self.first[what] = place(row), text

    def _see(self, what: str, which: NDArray[np.bool_], column: Any, place: Place) -> None:
        """Record the first of the cells selected by `which`."""
        if what not in self.first and which.any():
            row = int(which.argmax())
            self.first[what] = place(row), str(column[row]) if column[row].is_valid else ""


def _keep_last(counts: dict[str, int], limit: int) -> dict[str, int]:
    """Return the `limit` entries whose strings sort last."""
    return counts if len(counts) <= limit else dict(sorted(counts.items())[-limit:])


def merge(earlier: Profile, later: Profile) -> Profile:
    """Return the statistics of two consecutive row ranges of a column together."""
    rules: dict[Any, Callable[[Any, Any], Any]] = {  # by attribute, or else by type
        "limit": min,
        "low": min,
        "high": max,
        "bounds": lambda a, b: (min(a[0], b[0]), max(a[1], b[1])),
        "values": lambda a, b: sorted({*a, *b})[: earlier.limit + 1],
        "first": lambda a, b: b | a,
        bool: operator.and_,
        int: operator.add,
        set: operator.or_,
        dict: lambda a, b: dict(Counter(a) + Counter(b)),
    }
    pairs = {
        name: (getattr(earlier, name), getattr(later, name)) for name in Profile.__struct_fields__
    }
    merged = Profile(*((rules.get(n) or rules[type(a)])(a, b) for n, (a, b) in pairs.items()))
    merged.strings = _keep_last(merged.strings, earlier.limit + 1)
    return merged


def are_stamps(numbers: NDArray[Any], low: float, high: float) -> bool:
    """Return whether all integers are plausible dates in one of the formats `STAMPS`."""
    digits = len(f"{low:.0f}")
    year = 10 ** (digits - 4)
    if digits not in STAMPS or not 1900 * year <= low <= high < 2101 * year:
        return False
    rest = numbers.astype(np.int64) % year
    if digits == 7:
        return bool(((rest >= 1) & (rest <= 366)).all())
    months, days, hours = (rest * 100**n // year % 100 for n in (1, 2, 3))
    are_days = (days >= (digits > 6)) & (days <= 31) & (hours <= 24)
    return bool(((months >= 1) & (months <= 12) & are_days).all())


def plain_texts(column: Any) -> Any:
    """Return the strings stripped and in Unicode NFC form."""
    if arrow.types.is_dictionary(column.type):
        column = column.dictionary_decode()
    if column.type != arrow.string():
        column = column.cast(arrow.string())
    return compute.utf8_normalize(compute.utf8_trim_whitespace(column), "NFC")


@cache
def _missing_words() -> Any:
    return to_texts(sorted(MISSING))


def is_gap(strings: Any, gaps: Sequence[str] = ()) -> NDArray[np.bool_]:
    """Return a mask of the strings that spell a missing value, including `gaps`."""
    mask = to_numpy(compute.is_in(compute.utf8_lower(strings), _missing_words()))
    for gap in gaps:
        pattern = rf"^{re.escape(gap)}$"
        if re.fullmatch(r"-?\d+", gap):  # -999 is also written as -999.0
            pattern = rf"^{gap}([.,]0+)?$"
        mask = mask | matches(strings, pattern)
    return mask


@np.errstate(over="ignore")  # a number beyond float32 may be listed
def is_missing_number(numbers: NDArray[Any], gaps: Sequence[str] = ()) -> NDArray[np.bool_]:
    """Return a mask of the numbers that are NaN or listed in `gaps`."""
    mask: NDArray[np.bool_] = np.isnan(numbers)
    if marks := [float(gap) for gap in gaps if re.fullmatch(PLAIN, gap)]:
        mask = mask | np.isin(numbers.astype(np.float32), np.array(marks, np.float32))
    return mask
