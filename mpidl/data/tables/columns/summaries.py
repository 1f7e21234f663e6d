"""Recognizes summary rows, such as totals, by their label and by the numbers of the other rows."""

from __future__ import annotations

import re
from typing import Any

import numpy as np
from numpy.typing import NDArray

_SUM = "(?:(?:grand|sub)[ -]?)?(?:totals?|totale|sums?|summe|gesamt|insgesamt)"
_MEAN = "(?:mean|average|avg|mittelwert|moyenne|promedio)"
# Labels that denote a summary only next to another summary row, since "Max" is also a name
EXTREME = re.compile(r"(?i:min|max|minimum|maximum|count)[:.]?")
SUMMARY = re.compile(
    rf"(?i)(?:{_SUM}|{_MEAN}|median|sd|std|stdev|std\.? dev\.?|{EXTREME.pattern})[:.]?"
)
SUBTOTAL = rf"(?i)^(?:{_SUM}|{_MEAN})(?:\W|$)|\s(?:{_SUM}|{_MEAN})$"  # "Total 2020", "East Total"


def is_summary(label: str, numbers: NDArray[Any], sums: NDArray[Any], counts: NDArray[Any]) -> bool:
    """Return whether a row holds the sums or the means that its label announces.

    Args:
        numbers: The row's value in each column; NaN if it has none.
        sums: The sum of each column over the rows that may be summarized.
        counts: The number of values in each sum.
    """
    filled = ~np.isnan(numbers) & (counts > 0) & ((numbers != 0) | (sums != 0))  # 0 proves nothing
    if re.search(rf"(?i)\b{_MEAN}", label):  # most columns must fit: a year is near the mean year
        return bool(2 * np.isclose(numbers * counts, sums, 2e-2, 0)[filled].sum() > filled.sum())
    is_sum = np.isclose(numbers, sums, 1e-3, 0)[filled]
    if SUMMARY.fullmatch(label):
        return bool(is_sum.any() and re.match(f"(?i){_SUM}", label))
    return bool(is_sum.any() and is_sum.all())  # "Total phosphorus" needs stronger evidence


def find_subtotal(labels: dict[int, str], numbers: NDArray[Any]) -> int | None:
    """Return the first subtotal row, if most candidates summarize the rows above or below them.

    Args:
        labels: The label of each candidate row, by row index in ascending order.
        numbers: The numeric cells of the table, of shape (rows, columns).
    """
    rows = list(labels)
    groups = [part[bool(n) :] for n, part in enumerate(np.split(numbers, rows))]
    for side in (groups[:-1], groups[1:]):
        verdicts = {
            row: is_summary(labels[row], numbers[row], np.nansum(group, 0), (group == group).sum(0))
            for row, group in zip(rows, side, strict=True)
            if len(group) > 1
        }
        if 2 * sum(verdicts.values()) > len(verdicts):
            return next(row for row, verdict in verdicts.items() if verdict)
    return None
