"""Decodes CF times, such as "hours since 2000-01-01", in their calendars."""

from __future__ import annotations

import re
import warnings
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.plan import OPEN, ReadingPlan
from mpidl.extras import load_extra

# Length in days, as UDUNITS defines it, of the time units that cftime rejects in most calendars
_OTHER_UNITS = {"week": 7, "common_year": 365, "month": 365.242198781 / 12, "year": 365.242198781}
_OTHER_UNITS["nanosecond"] = 1e-9 / 86400
_UNITS_OF_360_DAYS = _OTHER_UNITS | {"month": 30, "year": 360}
_SINCE = re.compile(
    r"(\w+)\s+since\s+(-?\d{1,4})-(\d{1,2})-(\d{1,2})"
    r"(?:[T\s]+(\d{1,2})(?::(\d{1,2})(?::(\d+\.?\d*))?)?)?\s*([+-][\d:]+)?"
)


def to_seconds(
    numbers: NDArray[Any], units: str, calendar: str, plan: ReadingPlan = OPEN
) -> NDArray[Any]:
    """Convert CF times to seconds since 1970-01-01 UTC in their own calendar.

    Values whose `units` are not of the form "hours since 2000-01-01" are returned unchanged.
    """
    values = numbers.astype(np.float64)
    if not (match := _SINCE.match(units.strip())):
        return numbers
    cftime = load_extra("cftime", "reading time coordinates")
    lengths = _OTHER_UNITS
    if calendar.lower() == "360_day" and not plan.undecoded:
        lengths = _UNITS_OF_360_DAYS
    days = lengths.get(match[1].lower().removesuffix("s"))
    # cftime rejects month 0, day 0 and 24:00, which files do contain, so the clock is added here.
    year, month, day = (int(part) for part in match.group(2, 3, 4))
    hours, minutes, seconds = (float(part or 0) for part in match.group(5, 6, 7))
    origin = f"{year}-{min(max(month, 1), 12)}-{max(day, 1)} 00:00:00 {match[8] or ''}"
    # The fallback covers unknown calendar names, and year 0, which the standard calendar lacks.
    for name in (calendar.lower() or "standard", "proleptic_gregorian"):
        with suppress(ValueError), warnings.catch_warnings(action="ignore"):
            zero, later = cftime.num2date(
                [0, 1], f"{'day' if days else match[1]} since {origin}", name
            )
            start = float(cftime.date2num(zero, "seconds since 1970-01-01", name))
            unit: float = (later - zero).total_seconds() * (days or 1)
            return start + hours * 3600 + minutes * 60 + seconds + values * unit
    return values


def counts_360_day_months(attributes: Mapping[str, Any]) -> bool:
    """Return whether a coordinate counts months or years in the calendar 360_day."""
    units = str(attributes.get("units", "")).strip().lower()
    return calendar_of(attributes) == "360_day" and units.startswith(("month", "year"))


def calendar_of(attributes: Mapping[str, Any]) -> str:
    """Return the CF calendar of a coordinate; "" if it does not hold dates."""
    is_dated = _SINCE.match(str(attributes.get("units", "")).strip())
    calendar = str(attributes.get("calendar") or "standard").lower() if is_dated else ""
    return "standard" if calendar == "utc" else calendar  # leap seconds are ignored
