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


def summarized(
    label: str, numbers: NDArray[Any], sums: NDArray[Any], counts: NDArray[Any]
) -> NDArray[np.bool_]:
    """Return a mask of the columns in which a row holds the sum or mean that its label announces.

    Args:
        numbers: The row's value in each column; NaN if it has none.
        sums: The sum of each column over the rows that may be summarized.
        counts: The number of values in each sum.
    """
    filled = ~np.isnan(numbers) & (counts > 0) & ((numbers != 0) | (sums != 0))  # 0 proves nothing
    if re.search(rf"(?i)\b{_MEAN}", label):  # most columns must fit: a year is near the mean year
        fits = filled & np.isclose(numbers * counts, sums, 2e-2, 0)
        return np.asarray(fits & (2 * fits.sum() > filled.sum()))
    fits = filled & np.isclose(numbers, sums, 1e-3, 0)
    if SUMMARY.fullmatch(label):
        return np.asarray(fits & bool(re.match(f"(?i){_SUM}", label)))
    return np.asarray(fits & (fits == filled).all())  # "Total phosphorus" needs stronger evidence


def find_subtotal(labels: dict[int, str], numbers: NDArray[Any]) -> int | None:
    """Return the first subtotal row, if most candidates summarize their neighbors in one column.

    The neighbors are all rows up to the previous candidate, or all rows up to the next candidate.

    Args:
        labels: The label of each candidate row, by row index in ascending order.
        numbers: The numeric cells of the table, of shape (rows, columns).
    """
    groups = [part[bool(n) :] for n, part in enumerate(np.split(numbers, list(labels)))]
    for side in (groups[:-1], groups[1:]):
        masks = {}
        for (row, label), group in zip(labels.items(), side, strict=True):
            if len(group) > 1:
                sums, counts = np.nansum(group, axis=0), np.isfinite(group).sum(axis=0)
                is_sum = (np.abs(group) > 0).sum(axis=0) > 1  # 0 + 1 = 1 is often a coincidence
                masks[row] = summarized(label, numbers[row], sums, counts) & is_sum
        if masks and 2 * np.sum([*masks.values()], axis=0).max() > len(masks):
            return next(row for row, mask in masks.items() if mask.any())
    return None
