"""Recognizes dates and times in common formats, and converts them to seconds."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute
from numpy.typing import NDArray

from mpidl.base.durations import DAY
from mpidl.data.schema.plan_options import SERIAL
from mpidl.importers.tables.arrays import matches, one, to_arrow, to_numpy, to_texts

CLEAR = 3.0  # a day/month order is wrong if it makes the intervals this many times more uneven


def swap(times: NDArray[np.float64]) -> NDArray[np.float64]:
    """Exchange day and month of dates in seconds since 1970. Days must be at most 12."""
    known = np.isfinite(times)
    days = np.floor(np.where(known, times, 0) / DAY).astype("datetime64[D]")
    months = days.astype("datetime64[M]")
    years = days.astype("datetime64[Y]")
    month, day = (months - years).astype(np.int64), (days - months).astype(np.int64)
    swapped = (years.astype("datetime64[M]") + day).astype("datetime64[D]") + month
    moved = (swapped - days).astype(np.int64) * DAY
    return np.where(known, times + moved, np.nan)


def prefer_swapped(times: NDArray[np.float64]) -> bool | None:
    """Return whether the day and month of ambiguous dates should be swapped.

    The interpretation under which the rows are sorted wins. If that does not decide, the
    interpretation with more even intervals wins. Returns None if neither rule decides and the two
    interpretations order the rows differently.
    """
    other = swap(times)
    sorted_now, sorted_then = _is_sorted(times), _is_sorted(other)
    if sorted_now != sorted_then:
        return sorted_then
    (step, now), (other_step, then) = _spacing(times), _spacing(other)
    if max(now, then) >= CLEAR * min(now, then):
        return then < now
    if not np.array_equal(np.argsort(times, kind="stable"), np.argsort(other, kind="stable")):
        return None
    # Dates that repeat, as with hourly rows, are more likely days than months
    return len(np.unique(times)) < len(times) and other_step < step


def prefer_year_first(cells: Any, form: str) -> str | None:
    """Return the year-first format for dates like 24-01-31 if far fewer are then out of order."""
    if not (match := re.match(r"%[dm]([-/.])%[dm]\1%y", form)):
        return None
    forms = [match[1].join(f"%{code}" for code in codes) for codes in ("ymd", "dmy", "mdy")]
    forms = [start + form[match.end() :] for start in forms]
    first, *others = (dates_to_seconds(cells, candidate) for candidate in forms)
    others = [times for times in others if np.isnan(times).sum() <= np.isnan(first).sum()]
    is_complete = np.isnan(first).sum() <= np.isnan(dates_to_seconds(cells, form)).sum()
    is_better = all(2 * _count_reversals(first) < _count_reversals(times) for times in others)
    return forms[0] if is_complete and is_better else None


def _count_reversals(times: NDArray[Any]) -> int:
    """Return the number of steps against the prevailing direction."""
    steps = np.diff(times)
    return int(min((steps < 0).sum(), (steps > 0).sum()))


def _is_sorted(times: NDArray[Any]) -> bool:
    steps = np.diff(times)
    return bool((steps >= 0).all() or (steps <= 0).all())


def _spacing(times: NDArray[np.float64]) -> tuple[float, float]:
    """Return the median interval, and the ratio of the longest interval to it."""
    steps = np.diff(np.unique(times[np.isfinite(times)]))
    median = float(np.median(steps)) if len(steps) else 0.0
    return median, float(steps.max()) / median if median else 1.0


# English, German, French and Spanish names, which may be cut to three or four letters
_NAMES = (
    "january januar janvier enero,february februar février febrero,march märz mrz mars marzo,"
    "april avril abril,may mai mayo,june juni juin junio,july juli juillet julio,"
    "august août agosto,september septembre septiembre,october oktober octobre octubre,"
    "november novembre noviembre,december dezember décembre diciembre"
)
_MONTHS = {
    name[:length]: month
    for month, names in enumerate(_NAMES.split(","), 1)
    for name in names.split()
    for length in (3, 4, None)
    if name[:length] != "jui"
}
_MONTH = rf"(?P<b>(?i:{'|'.join(_MONTHS)}))\.?"
# Hours ahead of UTC
_ZONES = {"Z": 0, "UTC": 0, "GMT": 0, "BST": 1, "CET": 1, "CEST": 2, "EET": 2, "EEST": 3, "JST": 9}
_ZONES |= {"EST": -5, "EDT": -4, "CST": -6, "CDT": -5, "MST": -7, "MDT": -6, "PST": -8, "PDT": -7}
_OFFSET = rf"(?P<z>{'|'.join(_ZONES)}|[+-]\d\d(?::?\d\d)?)"
_DAY = r"(?P<d>\d{1,2})(?:st|nd|rd|th)?\.?"
_YEAR = r"(?P<y>\d{4}|\d{2})"
_WEEKDAY = r"(?:(?P<a>(?i:mon|tue|wed|thu|fri|sat|sun)[a-z]*)\.?,? )?"
_CLOCK = (
    r"(?P<H>\d{1,2}):(?P<M>\d{2})(?::(?P<S>\d{2}(?:[.,]\d+)?))?"
    r"(?: ?(?P<p>[AaPp])\.?[Mm]\.?)?"
)
_ZONE = rf"(?: ?{_OFFSET})?"
# Patterns of the date before the time of day; "e" and "f" are day and month, or month and day
_DAYS = {
    "year first": r"(?P<y>\d{4})[-/.](?P<m>\d{1,2})(?:[-/.](?P<d>\d{1,2}))?",
    "year last": rf"(?P<e>\d{{1,2}})[-/.](?P<f>\d{{1,2}})[-/.]{_YEAR}",
    "day and month": rf"{_WEEKDAY}{_DAY}[-/. ]+{_MONTH},?[-/. ]+{_YEAR}",
    "month and day": rf"{_WEEKDAY}{_MONTH}[- ]+{_DAY},?[- ]+(?P<y>\d{{4}})",
    "month": rf"{_MONTH}[-/. ]+{_YEAR}",
    "month in digits": r"(?P<m>\d{1,2})[-/](?P<y>\d{4})",
    "year first, apart": r"(?P<y>\d{4}) +(?P<m>\d{1,2}) +(?P<d>\d{1,2})",
    "week": r"(?P<y>\d{4})[- ]?W(?P<w>\d{1,2})(?:-(?P<d>[1-7]))?",
    "quarter": r"(?P<y>\d{4})[- ]?Q(?P<q>[1-4])",
    "digits": r"(?P<y>\d{4})(?P<m>\d{2})(?P<d>\d{2})",
}
_PATTERNS = {
    "whole hour": r"^(?P<H>\d{1,2})\.(?P<M>00)\.(?P<S>00)$",  # 18.00.00 cannot be a date
    **{name: rf"^{day}(?:(?:T|:|,? +){_CLOCK}{_ZONE})?$" for name, day in _DAYS.items()},
    "digits": rf"^{_DAYS['digits']}(?:[T :](?P<H>\d\d):?(?P<M>\d\d):?(?P<S>\d\d)?{_ZONE})?$",
    "interval": rf"^{_DAYS['year first']}(?:T{_CLOCK}{_ZONE})?(?P<end>/(?:\d{{4}}-|P)\S+)$",
    "clock": rf"^{_CLOCK}{_ZONE}$",
    "year behind": rf"^{_WEEKDAY}{_MONTH} +{_DAY} +{_CLOCK} (?P<y>\d{{4}})$",
}
_WORDS = {"w": "%V", "m": "%m", "d": "%d", "M": "%M", "S": "%S", "p": "%p", "z": "%z", "end": ""}
# The `strptime` directives, and %q for a quarter
_DIRECTIVES = {code: rf"(?P<{code}>\d{{1,2}})" for code in "mdHM"}
_DIRECTIVES |= {"Y": r"(?P<y>\d{4})", "y": r"(?P<y>\d\d)", "I": _DIRECTIVES["H"], "%": "%"}
_DIRECTIVES |= {"S": r"(?P<S>\d{1,2}(?:[.,]\d+)?)", "j": r"(?P<j>\d{1,3})", "q": "(?P<q>[1-4])"}
_DIRECTIVES |= {"b": _MONTH, "B": _MONTH, "a": r"\pL+", "A": r"\pL+", "V": r"(?P<w>\d{1,2})"}
_DIRECTIVES |= {"z": _OFFSET, "Z": _OFFSET, "f": r"(?P<F>\d+)", "p": r"(?P<p>[AaPp])\.?[Mm]\.?"}


_TEXT_TYPES = {kind.id for kind in (arrow.string(), arrow.large_string(), arrow.string_view())}


def is_text(kind: Any) -> bool:
    """Return whether an Arrow type holds strings, possibly dictionary-encoded."""
    if arrow.types.is_dictionary(kind):
        kind = kind.value_type
    return kind.id in _TEXT_TYPES


class Dates(NamedTuple):
    """The result of `find_dates`.

    Attributes:
        is_date: Mask of the cells that hold a date, a time, or both.
        day_first: Number of cells like 31/1/2024, whose first number cannot be a month.
        month_first: Number of cells like 1/31/2024.
    """

    is_date: NDArray[np.bool_]
    day_first: int = 0
    month_first: int = 0


def find_dates(cells: Any) -> Dates:
    """Find the dates in an Arrow array of distinct strings."""
    is_date = np.zeros(len(cells), np.bool_)
    day_first = month_first = 0
    while (rest := np.flatnonzero(~is_date)).size:
        left = cells.take(to_arrow(rest))
        name = _pattern_of(left[0].as_py())
        if name is None:  # the first cell is not a date, but others may be
            name = next((key for key in _PATTERNS if matches(left, _PATTERNS[key]).any()), None)
        if name is None:
            break
        here = matches(left, _PATTERNS[name]).copy()
        if name == "year last":
            parts = compute.extract_regex(left.filter(to_arrow(here)), _PATTERNS[name])
            first, second = _number(parts, "e", 0), _number(parts, "f", 0)
            wrong = (np.maximum(first, second) > 31) | (np.minimum(first, second) > 12)
            here[np.flatnonzero(here)[wrong]] = False
            day_first += int((first > 12)[~wrong].sum())
            month_first += int((second > 12)[~wrong].sum())
        if not here.any():
            break
        is_date[rest[here]] = True
    return Dates(is_date, day_first, month_first)


# Numeric time formats -> (seconds per unit, value at the start of 1970)
COUNTED = {
    SERIAL: (86400.0, 25569.0),
    "seconds since 1970-01-01": (1.0, 0.0),
    "milliseconds since 1970-01-01": (1e-3, 0.0),
    "microseconds since 1970-01-01": (1e-6, 0.0),
}
# Formats of dates that are written as integers, by their number of digits
STAMPS = {8: "%Y%m%d", 10: "%Y%m%d%H", 12: "%Y%m%d%H%M", 14: "%Y%m%d%H%M%S"}
STAMPS |= {6: "%Y%m", 7: "%Y%j"}


def form_of(cell: str, *, day_first: bool = False) -> str:
    """Return the `strptime` format of a date string, or ""."""
    name = _pattern_of(cell)
    match = re.match(_PATTERNS[name], cell) if name else None
    if match is None:
        return ""
    groups = {key: text for key, text in match.groupdict().items() if text is not None}
    words = _WORDS | {"e": "%d" if day_first else "%m", "f": "%m" if day_first else "%d"}
    words["y"] = "%y" if len(groups.get("y", "")) == 2 else "%Y"
    words["H"] = "%I" if "p" in groups else "%H"
    for key, short in (("a", "%a"), ("b", "%b")):
        words[key] = short if len(groups.get(key, "")) <= 3 else short.upper()
    text, end = "", 0
    for key in sorted(groups, key=match.start):
        text += cell[end : match.start(key)] + words.get(key, groups[key])
        end = match.end(key) + (key == "p")  # "PM" is %p
    return text + cell[end:]


def dates_to_seconds(cells: Any, form: str | None = None) -> NDArray[np.float64]:
    """Convert dates to seconds since 1970, times to seconds since midnight, and others to NaN.

    Args:
        cells: An Arrow array of strings, numbers or temporal values.
        form: A `strptime` format, or a key of `COUNTED`. Cells in another common format are
            converted too, with the same order of day and month.
    """
    if arrow.types.is_temporal(cells.type):
        return _typed_seconds(cells)
    if form in COUNTED:
        seconds, first = COUNTED[form]
        if is_text(cells.type):
            cells = compute.replace_substring(cells.cast(arrow.string()), ",", ".")
            is_number = to_arrow(matches(cells, r"^-?\d+\.?\d*([eE][+-]?\d+)?$"))
            cells = compute.if_else(is_number, cells, one(None))
        numbers = to_numpy(cells.cast(arrow.float64(), safe=False))
        return np.asarray((numbers - first) * seconds)
    if not is_text(cells.type):  # integers such as 20240131
        cells = cells.cast(arrow.int64(), safe=False)
    cells = compute.utf8_trim_whitespace(compute.fill_null(cells.cast(arrow.string()), one("")))
    form = form or ""
    patterns = [_translate(form)] if "%" in form else []
    if not form.startswith("%y"):  # the common formats would take that year for a day or month
        patterns += _PATTERNS.values()
    times, rest = np.full(len(cells), np.nan), np.arange(len(cells))
    for pattern in patterns:
        parts = compute.extract_regex(cells, pattern)
        if (here := to_numpy(parts.is_valid())).any():
            day_first = 0 <= form.find("%d") < form.find("%m")
            times[rest[here]] = _seconds(parts.drop_null(), day_first=day_first)
            cells, rest = cells.filter(to_arrow(~here)), rest[~here]
        if not len(rest):
            break
    return times


def fits(form: str, cells: Sequence[str]) -> bool:
    """Return whether any of the cells is written in a `strptime` format."""
    return bool(matches(to_texts(cells), _translate(form)).any())


def _translate(form: str) -> str:
    """Return the regex of a `strptime` format. Adjacent numbers must have their full width."""
    pattern = ""
    form = re.sub(r"Q[1-4]", "Q%q", form)  # `form_of` keeps the first cell's quarter
    for match in re.finditer(r"%(.)|.", form):
        part = _DIRECTIVES.get(match[1]) or re.escape(match[0]).replace("\\ ", r"\s+")
        after, before = form[match.end() :], form[: match.start()]
        if re.match("%[YymdHIMSj]", after) or re.search("%[YymdHIMSj]$", before):
            part = part.replace("{1,", "{")
        if match[1] == "S" and "%f" in form:
            part = part.replace(r"(?:[.,]\d+)?", "")
        pattern += part
    return f"^{pattern}$"


def _typed_seconds(cells: Any) -> NDArray[np.float64]:
    if arrow.types.is_time(cells.type):
        cells = cells.cast(arrow.time64("us"), safe=False).cast(arrow.int64())
    elif arrow.types.is_duration(cells.type):
        cells = cells.cast(arrow.duration("us"), safe=False).cast(arrow.int64())
    else:
        cells = cells.cast(arrow.timestamp("us"), safe=False).cast(arrow.int64())
    return np.asarray(to_numpy(cells.cast(arrow.float64(), safe=False)) / 1e6)


def _seconds(parts: Any, *, day_first: bool) -> NDArray[np.float64]:
    """Convert the regex groups of a `_PATTERNS` match to seconds."""
    names = [field.name for field in parts.type]
    day, month = ("e", "f") if day_first else ("f", "e")
    months = _number(parts, month if "e" in names else "m", 1)
    if "b" in names:
        months = _look_up(parts, "b", lambda name: _MONTHS.get(name.lower(), 0)).astype(np.int64)
    if "q" in names:
        months = 3 * _number(parts, "q", 1) - 2
    days = _number(parts, day if "e" in names else "d", 1)
    years = _number(parts, "y", 1970)
    years = np.where(years < 69, 2000 + years, np.where(years < 100, 1900 + years, years))
    days = _number(parts, "j", 1) if "j" in names else days
    first = ((years - 1970) * 12 + months - 1).astype("datetime64[M]")
    start, stop = (
        (first + count).astype("datetime64[D]").astype(np.int64)
        for count in (0, 12 if "j" in names else 1)
    )
    stamps = start + days - 1
    bad = (months < 1) | (months > 12) | (days < 1) | (stamps >= stop)
    if "w" in names:  # ISO week 1 contains January 4
        fourth = (years - 1970).astype("datetime64[Y]").astype("datetime64[D]").astype(np.int64) + 3
        stamps = fourth - (fourth + 3) % 7 + 7 * (_number(parts, "w", 1) - 1) + days - 1
    hours = _number(parts, "H", 0)
    if "p" in names:
        half = compute.utf8_lower(compute.struct_field(parts, "p"))
        morning, night = (to_numpy(compute.equal(half, one(letter))) for letter in "ap")
        hours = np.where(morning | night, hours % 12 + 12 * night, hours)
    minutes, seconds = _number(parts, "M", 0), _number(parts, "S", 0, arrow.float64())
    bad |= (minutes > 59) | (seconds >= 61) | ((hours > 24) & ("y" in names))
    if "F" in names:
        digits = to_numpy(compute.utf8_length(compute.struct_field(parts, "F")))
        seconds = seconds + _number(parts, "F", 0, arrow.float64()) / 10.0**digits
    ahead = _look_up(parts, "z", _ahead) if "z" in names else 0.0
    return np.where(bad, np.nan, stamps * DAY + hours * 3600 + minutes * 60 + seconds - ahead)


def _number(parts: Any, name: str, default: int, kind: Any = "int64") -> NDArray[Any]:
    """Return a regex group as numbers of the Arrow type `kind`, with `default` if it is absent."""
    if name not in [field.name for field in parts.type]:
        return np.full(len(parts), default)
    strings = compute.struct_field(parts, name)
    strings = compute.replace_substring(strings, ",", ".") if name == "S" else strings
    filled = compute.if_else(compute.equal(strings, one("")), one(str(default)), strings)
    return to_numpy(filled.cast(kind))


def _look_up(parts: Any, name: str, convert: Callable[[str], float]) -> NDArray[Any]:
    """Convert each distinct string of a regex group once."""
    coded = compute.struct_field(parts, name).dictionary_encode()
    values = np.array([*map(convert, coded.dictionary.to_pylist())])
    return np.asarray(values[to_numpy(coded.indices)])


def _ahead(zone: str) -> float:
    """Return a time zone's UTC offset in seconds."""
    digits = zone[1:].replace(":", "")
    if not digits.isdigit():
        return 3600.0 * _ZONES.get(zone, 0)
    return (-1 if zone[0] == "-" else 1) * (int(digits[:2]) * 3600.0 + int(digits[2:] or 0) * 60)


def _pattern_of(cell: str) -> str | None:
    """Return the name of the first of `_PATTERNS` that matches a string, or None."""
    return next((name for name, pattern in _PATTERNS.items() if re.match(pattern, cell)), None)
