"""Collects mergeable statistics over the cells of a table column, and parses formatted numbers."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial, reduce
from typing import Any, Literal, NamedTuple

import msgspec
import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute
from numpy.typing import NDArray

from mpidl.data.schema.missing import are_marks
from mpidl.data.sources.source import MISSING
from mpidl.data.tables.arrays import matches, one, places_in, to_arrow, to_numpy, to_texts
from mpidl.data.tables.columns.dates import find_dates, is_text

# Values of `ColumnPlan.form` for a decimal point and a decimal comma
POINT, COMMA = "1,234.5", "1.234,5"
Mark = Literal["point", "comma", "point?", "comma?"]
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
TIMES = "*"  # marks the unit of 5K, whose letter may be a multiplier; in $5K it must be one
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
        units: Number of cells by unit; "" for no unit. See also `TIMES`.
    """

    is_number: Any
    marks: Mapping[Mark, int]
    units: Mapping[str, int]


def describe_numbers(cells: Any) -> NumberFormats:
    """Find the numbers and their formats in an Arrow array of distinct strings."""
    parts = compute.extract_regex(cells, _NUMBER)
    digits = compute.struct_field(parts, "digits")
    point, comma = (matches(digits, _VALID[form]) for form in (POINT, COMMA))
    is_number = point | comma
    separator = matches(digits, r"[.,]")
    with_comma = matches(digits, ",")
    # A number with an exponent has no thousands separator
    both = point & comma & separator & ~matches(compute.struct_field(parts, "exponent"), ".")
    is_comma = comma & (~point | with_comma)
    marks: dict[Mark, Any] = {
        "point": point & ~is_comma & separator & ~both,
        "comma": is_comma & separator & ~both,
        "comma?": both & with_comma,
        "point?": both & ~with_comma,
    }
    counted = compute.value_counts(_units(parts).filter(to_arrow(is_number)))
    units = {str(entry["values"]): int(entry["counts"]) for entry in counted.to_pylist()}
    return NumberFormats(is_number, {mark: int(mask.sum()) for mark, mask in marks.items()}, units)


def to_numbers(cells: Any, form: str | None = None, unit: str | None = None) -> Any:
    """Parse an Arrow array of strings as float64, with null for cells that do not parse.

    Args:
        form: `POINT`, `COMMA`, or None for plain numbers.
        unit: The column's unit. If it is K, then 77K is 77 instead of 77,000.
    """
    if form != COMMA:
        with suppress(arrow.ArrowInvalid):
            return cells.cast(arrow.float64())
    form = form or POINT
    parts = compute.extract_regex(cells, _NUMBER)
    digits = compute.struct_field(parts, "digits")
    valid = to_arrow(matches(digits, _VALID[form]))
    plain = compute.replace_substring_regex(digits, _GROUPS[form], "")
    exponent = compute.replace_substring_regex(compute.struct_field(parts, "exponent"), "[dD]", "e")
    plain = compute.replace_substring(plain, ",", ".")
    text = compute.binary_join_element_wise(plain, exponent, one(""))
    numbers = compute.if_else(valid, text, one(None)).cast(arrow.float64())
    times = np.array([*(1.0 if letter == unit else n for letter, n in _TIMES.items()), 1.0])
    place = places_in(compute.struct_field(parts, "times"), list(_TIMES))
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
Place = Callable[[int], str]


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
        pointed: Number of numeric strings whose point must be a decimal point, and of floats.
        marks: Count of each common sentinel value, if one is at an end of the range.
        values: The distinct numbers, if `counted`.
        strings: Count of each string. Holds at most the `limit` + 1 that sort last, so that
            neither strings nor counts depend on how the rows were partitioned.
        written: Number of cells with formatted numbers, such as $1,200.
        points: Number of formatted numbers by decimal mark, see `NumberFormats.marks`.
        units: Number of formatted numbers by unit.
        dates: Number of cells with dates or times.
        day_first: Number of cells like 31/1/2024, whose first number cannot be a month.
        month_first: Number of cells like 1/31/2024.
        words: Number of cells with other strings.
        length: Total length of these strings.
        first: Location and text of the first cell of each type: "gap", "plain", "infinite",
            "grouped", "written", "date" or "word"; "gap NA" for each spelling.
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
    values: list[float] = []
    strings: dict[str, int] = {}
    written: int = 0
    points: dict[str, int] = {}
    units: dict[str, int] = {}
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
    def unique(self) -> bool:
        """Return whether every string occurred only once."""
        return max(self.strings.values(), default=0) == 1

    def add(self, column: Any, place: Place, gaps: Sequence[str] = ()) -> None:
        """Count the cells of an Arrow array.

        Args:
            column: Strings, numbers, booleans or dates.
            place: Returns the location of a row, for messages.
            gaps: Additional cell values that count as missing.
        """
        kind = column.type
        if arrow.types.is_boolean(kind):
            column = compute.if_else(column, one("True"), one("False"))
            kind = column.type
        if is_text(kind):
            self._add_texts(column, place, gaps)
            return
        if column.null_count:
            self._miss("", column.null_count)
            missing = to_numpy(column.is_null())
            self._see("gap", missing, column, place)
            place = partial(_at, place, np.flatnonzero(~missing))
            column = column.drop_null()
        if arrow.types.is_temporal(kind):
            self.dates += len(column)
            if len(column) and "date" not in self.first:
                self.first["date"] = place(0), str(column[0])
        elif len(column):
            self.first.setdefault("plain", (place(0), str(column[0])))
            self.whole = self.whole and not arrow.types.is_decimal(kind)  # amounts, as of money
            self.pointed += len(column) * arrow.types.is_floating(kind)
            if not arrow.types.is_floating(kind) or arrow.types.is_float16(kind):
                column = column.cast(arrow.float64(), safe=False)
            numbers = to_numpy(column)
            self._see("gap", is_missing_number(numbers, gaps), column, place)
            self._see("infinite", np.isinf(numbers), column, place)
            self._add_numbers(numbers, gaps)

    def _miss(self, text: str, cells: int) -> None:
        self.gaps[text] = self.gaps.get(text, 0) + cells

    def _add_numbers(self, numbers: NDArray[np.floating[Any]], gaps: Sequence[str] = ()) -> None:
        missing = is_missing_number(numbers, gaps)
        if missing.any():
            self._miss("", int(missing.sum()))
            numbers = numbers[~missing]
        self.plain += len(numbers)
        if not len(numbers):
            return
        if self.counted and len(self.values) <= self.limit:
            distinct = np.union1d(self.values, np.unique(numbers))
            self.values = distinct[: self.limit + 1].tolist()
        self.whole = self.whole and bool((numbers == np.rint(numbers)).all())
        low, high = float(numbers.min()), float(numbers.max())
        self.stamps = self.stamps and self.whole and are_stamps(numbers, low, high)
        marked = are_marks(np.array([low, high]))
        if marked.any():
            marked = are_marks(numbers)
        if marked.any():
            sentinels, counts = np.unique(numbers[marked], return_counts=True)
            for sentinel, count in zip(sentinels.tolist(), counts.tolist(), strict=True):
                self.marks[sentinel] = self.marks.get(sentinel, 0) + count
            numbers = numbers[~marked]
            low, high = numbers.min(initial=np.inf), numbers.max(initial=-np.inf)
        self.low, self.high = min(self.low, float(low)), max(self.high, float(high))

    def _add_texts(self, column: Any, place: Place, gaps: Sequence[str]) -> None:
        counted = compute.value_counts(column)
        strings, counts = counted.field("values"), to_numpy(counted.field("counts"))
        if arrow.types.is_dictionary(strings.type):
            strings = strings.dictionary_decode()
        strings = compute.fill_null(plain_texts(strings), one(""))
        missing = is_gap(strings, gaps)
        for index in np.flatnonzero(missing).tolist():
            text = strings[index].as_py()
            self._miss("" if text in gaps else text, int(counts[index]))
            self._see_text(f"gap {text}", np.arange(len(strings)) == index, strings, column, place)
        self._see_text("gap", missing, strings, column, place)
        strings, counts = strings.filter(to_arrow(~missing)), counts[~missing]
        known = self.words == self.cells > 0 and len(strings) <= len(self.strings) <= self.limit
        known = known and all(text in self.strings for text in strings.to_pylist())
        self._count_texts(strings, counts)
        rest = (
            np.ones(len(strings), np.bool_)
            if known
            else self._count(strings, counts, column, place)
        )
        self.words += int(counts[rest].sum())
        lengths = to_numpy(compute.utf8_length(strings))
        self.length += int((lengths * counts)[rest].sum())
        self._see_text("word", rest, strings, column, place)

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

    def _count(
        self, strings: Any, counts: NDArray[np.int64], column: Any, place: Place
    ) -> NDArray[np.bool_]:
        """Count the numbers and dates among distinct strings; return a mask of the rest."""
        plain = matches(strings, PLAIN)
        if plain.any():
            self._see_text("plain", plain, strings, column, place)
            numbers = to_numpy(strings.filter(to_arrow(plain)).cast(arrow.float64()))
            before = self.plain
            infinite = spread(np.isinf(numbers), plain)
            self._see_text("infinite", infinite, strings, column, place)
            self._add_numbers(numbers)
            self.plain = before + int(counts[plain].sum())
            grouped = matches(strings, GROUPED)
            self.grouped += int(counts[grouped].sum())
            self._see_text("grouped", grouped, strings, column, place)
            self.pointed += int(counts[plain & ~grouped & matches(strings, r"\.")].sum())
        rest = ~plain
        if rest.any():
            dates = find_dates(strings.filter(to_arrow(rest)))
            mask = spread(dates.is_date, rest)
            self.dates += int(counts[mask].sum())
            self.day_first += dates.day_first
            self.month_first += dates.month_first
            self._see_text("date", mask, strings, column, place)
            rest &= ~mask
        if rest.any():
            written = describe_numbers(strings.filter(to_arrow(rest)))
            mask = spread(written.is_number, rest)
            self.written += int(counts[mask].sum())
            self.points = dict(Counter(self.points) + Counter(written.marks))
            self.units = dict(Counter(self.units) + Counter(written.units))
            self._see_text("written", mask, strings, column, place)
            rest &= ~mask
        return rest

    def _see_text(
        self, what: str, which: NDArray[np.bool_], strings: Any, column: Any, place: Place
    ) -> None:
        """Record the first cell that has one of the strings selected by `which`."""
        if what not in self.first and which.any():
            text = strings[int(which.argmax())].as_py()
            plain = plain_texts(column)
            row = compute.index(compute.fill_null(plain, one("")), one(text)).as_py()
            self.first[what] = place(row), text

    def _see(self, what: str, which: NDArray[np.bool_], column: Any, place: Place) -> None:
        """Record the first of the cells selected by `which`."""
        if what not in self.first and which.any():
            row = int(which.argmax())
            text = column[row].as_py()
            self.first[what] = place(row), "" if text is None else str(text)


def _at(place: Place, rows: NDArray[np.int64], row: int) -> str:
    return place(int(rows[row]))


def _keep_last(counts: dict[str, int], limit: int) -> dict[str, int]:
    """Return the `limit` entries whose strings sort last."""
    return counts if len(counts) <= limit else dict(sorted(counts.items())[-limit:])


def merge(profiles: Sequence[Profile]) -> Profile:
    """Merge the statistics (profiles) of one or more consecutive row ranges of a column."""
    return reduce(_merge, profiles)


def _merge(earlier: Profile, other: Profile) -> Profile:
    sums = ("plain", "written", "dates", "day_first", "month_first", "words", "length")
    merged = {
        name: getattr(earlier, name) + getattr(other, name)
        for name in (*sums, "grouped", "pointed")
    }
    counts = ("gaps", "marks", "strings", "points", "units")
    merged |= {
        name: dict(Counter(getattr(earlier, name)) + Counter(getattr(other, name)))
        for name in counts
    }
    merged["strings"] = _keep_last(merged["strings"], earlier.limit + 1)
    return Profile(
        limit=earlier.limit,
        counted=earlier.counted,
        low=min(earlier.low, other.low),
        high=max(earlier.high, other.high),
        whole=earlier.whole and other.whole,
        stamps=earlier.stamps and other.stamps,
        values=sorted({*earlier.values, *other.values})[: earlier.limit + 1],
        first={**other.first, **earlier.first},
        **merged,
    )


def are_stamps(numbers: NDArray[Any], low: float, high: float) -> bool:
    """Return whether all integers are plausible dates like 20240131, or times like 2024013123."""
    scale = next(
        (n for n in (1, 100, 10**4, 10**6) if 19000101 * n <= low <= high < 21010000 * n), 0
    )
    if not scale:
        return False
    days, hours = np.divmod(numbers.astype(np.int64) * 100 // scale, 100)
    months, days = days // 100 % 100, days % 100
    return bool(((months >= 1) & (months <= 12) & (days >= 1) & (days <= 31) & (hours <= 24)).all())


def plain_texts(column: Any) -> Any:
    """Return the strings stripped and in Unicode NFC form."""
    if arrow.types.is_dictionary(column.type):
        column = column.dictionary_decode()
    if column.type != arrow.string():
        column = column.cast(arrow.string())
    return compute.utf8_normalize(compute.utf8_trim_whitespace(column), "NFC")


def is_gap(strings: Any, gaps: Sequence[str] = ()) -> NDArray[np.bool_]:
    """Return a mask of the strings that spell a missing value, including `gaps`."""
    mask = to_numpy(compute.is_in(compute.utf8_lower(strings), to_texts(sorted(MISSING))))
    for gap in gaps:
        pattern = rf"^{re.escape(gap)}$"
        if re.fullmatch(r"-?\d+", gap):  # -999 is also written as -999.0
            pattern = rf"^{gap}([.,]0+)?$"
        mask = mask | matches(strings, pattern)
    return mask


def is_missing_number(numbers: NDArray[Any], gaps: Sequence[str] = ()) -> NDArray[np.bool_]:
    """Return a mask of the numbers that are NaN or listed in `gaps`."""
    mask: NDArray[np.bool_] = np.isnan(numbers)
    if marks := [float(gap) for gap in gaps if re.fullmatch(PLAIN, gap)]:
        mask = mask | np.isin(numbers.astype(np.float32), np.array(marks, np.float32))
    return mask


def spread(mask: NDArray[np.bool_], among: NDArray[np.bool_]) -> NDArray[np.bool_]:
    """Expand a mask over the elements selected by `among` to a mask over all elements."""
    whole = np.zeros(len(among), np.bool_)
    whole[among] = mask
    return whole
