"""Recognizes row counters and integer ids among the numeric features, by their values."""

from __future__ import annotations

import re
from typing import Any

import numpy as np
from numpy.typing import NDArray

FEWEST = 5  # rows, or distinct values, below which any pattern may be a coincidence
MANY = 20  # distinct values from which a pattern counts without further evidence
_COUNTER = re.compile(
    r"(?i)row[ ._-]?(names?|no|num|number|id)?|obs|observation|index|idx|n[or]\.?|#"
)
_IDENTIFIER = re.compile(
    r"(?i)(.*[ ._-])?(id|subject|subj|patient|participant|person|individual|case|serial|obj|event)"
    r"([ ._-]?(id|no|nr|num|number|code|\d+))?|id[ ._-].*|[a-z]id|.*(num|code)|(fips|zip|tract).*"
)


def is_counter(name: str, values: NDArray[Any]) -> bool:
    """Return whether the name of a column suggests a row counter, and its values agree."""
    if not _COUNTER.fullmatch(name) or not 1 < len(values) == len(np.unique(values)):
        return False
    is_dense = np.ptp(values) < 2 * len(values) or _counts_up(values)
    return is_row_names(name) or bool(is_dense and len(values) >= FEWEST)


def is_row_names(name: str) -> bool:
    """Return whether a column has the name under which R writes row names, such as 7 or 7.1."""
    return name.lower() in ("rownames", "row.names", "row_names")


def is_row_number(values: NDArray[Any]) -> bool:
    """Return whether many values count the rows from 0 or 1, without exception."""
    return len(values) > MANY and values[0] in (0, 1) and bool((np.diff(values) == 1).all())


def is_grouped(values: NDArray[Any]) -> bool:
    """Return whether there are several values, and equal values are in adjacent rows."""
    return 1 < len(np.unique(values)) == np.count_nonzero(np.diff(values)) + 1


def why_identifier(name: str, values: NDArray[Any]) -> str:
    """Return the reason that an integer column may hold ids or row numbers, or ""."""
    distinct = len(np.unique(values))
    if distinct < FEWEST and not is_row_names(name):
        return ""
    if _counts_up(values) and (distinct >= MANY or distinct == len(values)):  # not weeks 1 to 12
        return "its values mostly rise by 1 from row to row"
    # Ids are sorted, or lie close together compared with their size; amounts seldom do.
    is_close = np.ptp(values) < max(2 * distinct, values.min())
    is_sorted = bool((np.diff(values) >= 0).all())
    has_pattern = (is_close or is_sorted or 2 * distinct <= len(values)) and is_grouped(values)
    if has_pattern and (distinct >= MANY or np.ptp(values) < distinct):
        return "no value repeats" if distinct == len(values) else "equal values are adjacent"
    is_named = _IDENTIFIER.fullmatch(name) or _COUNTER.fullmatch(name)
    return "its name suggests one" if is_named else ""


def _counts_up(values: NDArray[Any]) -> bool:
    return bool(len(values) > 1 and np.mean(np.diff(values) == 1) >= 0.8)
