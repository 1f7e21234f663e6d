"""Recognizes dates and times in common formats, and converts them to seconds."""

from __future__ import annotations

import re
from functools import cache
from typing import Any, NamedTuple

import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute
from numpy.typing import NDArray

from mpidl.data.tables.arrays import one, places_in, to_arrow, to_numpy

DAY = 86400.0
CLEAR = 3.0  # ratio of unevenness that is evidence of a wrong day/month order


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
    now, then = _unevenness(times), _unevenness(other)
    if max(now, then) >= CLEAR * min(now, then):
        return then < now
    if not np.array_equal(np.argsort(times, kind="stable"), np.argsort(other, kind="stable")):
        return None
    # Dates that repeat, as with hourly rows, are more likely days than months
    repeated = len(np.unique(times)) < len(times)
    return repeated and _usual_step(other) < _usual_step(times)


def _is_sorted(times: NDArray[Any]) -> bool:
    steps = np.diff(times)
    return bool((steps >= 0).all() or (steps <= 0).all())


def _unevenness(times: NDArray[np.float64]) -> float:
    """Return the ratio of the longest interval to the median; 1 if there are fewer than two."""
    steps = np.diff(np.unique(times[np.isfinite(times)]))
    return float(steps.max() / np.median(steps)) if len(steps) > 1 else 1.0


def _usual_step(times: NDArray[np.float64]) -> float:
    steps = np.diff(np.unique(times[np.isfinite(times)]))
    return float(np.median(steps)) if len(steps) else 0.0


_MONTHS = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"]
_OTHER = {"mär": 3, "mrz": 3, "mai": 5, "okt": 10, "dez": 12}  # German
_MONTH = rf"(?P<b>(?i:{'|'.join([*_MONTHS, *_OTHER])})[a-zä]*)\.?"
_DAY = r"(?P<d>\d{1,2})(?:st|nd|rd|th)?\.?"
_YEAR = r"(?P<y>\d{4}|\d{2})"
_WEEKDAY = r"(?:(?P<a>(?i:mon|tue|wed|thu|fri|sat|sun)[a-z]*)\.?,? )?"
_CLOCK = (
    r"(?P<H>\d{1,2}):(?P<M>\d{2})(?::(?P<S>\d{2}(?:[.,]\d+)?))?"
    r"(?: ?(?P<p>[AaPp])\.?[Mm]\.?)?"
)
_ZONE = r"(?: ?(?P<z>Z|UTC|GMT|[+-]\d{2}:?\d{2}))?"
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
    "whole hour": r"^(?P<H>\d{1,2})\.(?P<M>00)\.(?P<S>00)$",  # 18.00.00 is no day of a month
    **{name: rf"^{day}(?:(?:T|:|,? +){_CLOCK}{_ZONE})?$" for name, day in _DAYS.items()},
    "digits": rf"^{_DAYS['digits']}(?:[T ](?P<H>\d\d):?(?P<M>\d\d):?(?P<S>\d\d)?{_ZONE})?$",
    "clock": rf"^{_CLOCK}{_ZONE}$",
    "year behind": rf"^{_WEEKDAY}{_MONTH} +{_DAY} +{_CLOCK} (?P<y>\d{{4}})$",
}
_WORDS = {"w": "%V", "m": "%m", "d": "%d", "M": "%M", "S": "%S", "p": "%p", "z": "%z"}


def is_text(kind: Any) -> bool:
    """Return whether an Arrow type holds strings, possibly dictionary-encoded."""
    if arrow.types.is_dictionary(kind):
        kind = kind.value_type
    return kind in (arrow.string(), arrow.large_string(), arrow.string_view())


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
            name = next((pattern for pattern in _PATTERNS if _matches(left, pattern).any()), None)
        if name is None:
            break
        here = _matches(left, name)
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


SERIAL = "days since 1899-12-30"  # as Excel counts them
# Numeric time formats -> (seconds per unit, value at the start of 1970)
COUNTED = {
    SERIAL: (86400.0, 25569.0),
    "seconds since 1970-01-01": (1.0, 0.0),
    "milliseconds since 1970-01-01": (1e-3, 0.0),
}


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
        form: A format from `form_of` or `COUNTED`. It decides whether 1/2/2024 is in January.
    """
    if arrow.types.is_temporal(cells.type):
        return _typed_seconds(cells)
    if form in COUNTED:
        seconds, first = COUNTED[form]
        numbers = to_numpy(cells.cast(arrow.float64(), safe=False).fill_null(float("nan")))
        return np.asarray((numbers - first) * seconds)
    if not is_text(cells.type):  # days as 20240131
        cells = cells.cast(arrow.int64(), safe=False)
    cells = cells.cast(arrow.string())
    times = np.full(len(cells), np.nan)
    day_first = form is not None and "%d" in form and form.find("%d") < form.find("%m")
    cells = compute.fill_null(cells, one(""))
    for name, pattern in _PATTERNS.items():
        places = np.flatnonzero(np.isnan(times) & _matches(cells, name))
        if places.size:
            parts = compute.extract_regex(cells.take(to_arrow(places)), pattern)
            times[places] = _seconds(parts, day_first=day_first)
    return times


def _typed_seconds(cells: Any) -> NDArray[np.float64]:
    if arrow.types.is_time(cells.type):
        cells = cells.cast(arrow.time64("us")).cast(arrow.int64())
    elif arrow.types.is_duration(cells.type):
        cells = cells.cast(arrow.duration("us")).cast(arrow.int64())
    else:
        cells = cells.cast(arrow.timestamp("us"), safe=False).cast(arrow.int64())
    return np.asarray(to_numpy(cells.cast(arrow.float64(), safe=False)) / 1e6)


def _seconds(parts: Any, *, day_first: bool) -> NDArray[np.float64]:
    """Convert the regex groups of a `_PATTERNS` match to seconds."""
    names = [field.name for field in parts.type]
    day, month = ("e", "f") if day_first else ("f", "e")
    months = _number(parts, month if "e" in names else "m", 1)
    if "b" in names:
        months = _months(compute.struct_field(parts, "b"))
    if "q" in names:
        months = 3 * _number(parts, "q", 1) - 2
    days = _number(parts, day if "e" in names else "d", 1)
    years = _number(parts, "y", 1970)
    years = np.where(years < 69, 2000 + years, np.where(years < 100, 1900 + years, years))
    bad = (months < 1) | (months > 12) | (days < 1) | (days > 31)
    since = (years - 1970) * 12 + np.clip(months, 1, 12) - 1
    stamps = since.astype("datetime64[M]").astype("datetime64[D]").astype(np.int64) + days - 1
    if "w" in names:  # the first week has the fourth of January
        fourth = (years - 1970).astype("datetime64[Y]").astype("datetime64[D]").astype(np.int64) + 3
        stamps = fourth - (fourth + 3) % 7 + 7 * (_number(parts, "w", 1) - 1) + days - 1
    hours = _number(parts, "H", 0)
    if "p" in names:
        half = compute.utf8_lower(compute.struct_field(parts, "p"))
        morning, night = (to_numpy(compute.equal(half, one(letter))) for letter in "ap")
        hours = np.where(morning | night, hours % 12 + 12 * night, hours)
    seconds = stamps * 86400.0 + hours * 3600 + _number(parts, "M", 0) * 60 + _real(parts, "S")
    return np.where(bad, np.nan, seconds - _offsets(parts))


def _number(parts: Any, name: str, default: int) -> NDArray[np.int64]:
    """Return a regex group as integers, with `default` if it is absent."""
    if name not in [field.name for field in parts.type]:
        return np.full(len(parts), default)
    strings = compute.struct_field(parts, name)
    filled = compute.if_else(compute.equal(strings, one("")), one(str(default)), strings)
    return to_numpy(filled.cast(arrow.int64()))


def _real(parts: Any, name: str) -> Any:
    if name not in [field.name for field in parts.type]:
        return 0.0
    strings = compute.replace_substring(compute.struct_field(parts, name), ",", ".")
    filled = compute.if_else(compute.equal(strings, one("")), one("0"), strings)
    return to_numpy(filled.cast(arrow.float64()))


def _months(names: Any) -> NDArray[np.int64]:
    keys = [*_MONTHS, *_OTHER]
    numbers = np.array([*range(1, 13), *_OTHER.values(), 0])
    short = compute.utf8_slice_codeunits(compute.utf8_lower(names), 0, 3)
    return np.asarray(numbers[places_in(short, keys)])


def _offsets(parts: Any) -> Any:
    """Return the UTC offsets in seconds."""
    if "z" not in [field.name for field in parts.type]:
        return 0.0
    zones = compute.struct_field(parts, "z").dictionary_encode()
    ahead = [_ahead(zone) for zone in zones.dictionary.to_pylist()]
    return np.array([*ahead, 0.0])[to_numpy(zones.indices)]


def _ahead(zone: str) -> float:
    digits = zone[1:].replace(":", "")
    if not digits.isdigit():
        return 0.0
    return (-1 if zone[0] == "-" else 1) * (int(digits[:2]) * 3600.0 + int(digits[2:]) * 60)


@cache
def _pattern_of(cell: str) -> str | None:
    """Return the name of the first of `_PATTERNS` that matches a string, or None."""
    return next((name for name, pattern in _PATTERNS.items() if re.match(pattern, cell)), None)


def _matches(cells: Any, name: str) -> NDArray[np.bool_]:
    return to_numpy(compute.match_substring_regex(cells, _PATTERNS[name])).copy()
