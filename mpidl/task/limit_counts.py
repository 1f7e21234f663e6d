"""Counts the labels that lie beyond the limits of `task.limits`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

import numpy as np

from mpidl.comm.transport import array_module
from mpidl.data.schema.decades import NEGLIGIBLE
from mpidl.errors import DataError
from mpidl.task.limits import LIMITS, TargetLimits
from mpidl.task.log_scale import Doubles
from mpidl.task.metrics import Metric, Scored, Sums, to_host

BEYOND_LIMITS = "labels_beyond_limits"  # in the details of an evaluation
MAX_FRACTION = 0.1
ROUND_OFF = 1e-5  # of a target's standard deviation, and a tenth of that of the bound itself
SUM_TOLERANCE = 0.01  # of the terms' magnitudes; no noisy row has exactly the total
MAX_NAMED = 8
Counts = Mapping[str, Mapping[str, int]]  # "beyond" and "labels", by the description of a limit


def count_beyond(limits: TargetLimits, rows: np.ndarray, spreads: Doubles) -> Doubles:
    """Return how many labels are beyond each limit, and how many are known.

    Args:
        rows: (points, channels) on the host or a device. NaN is missing.
        spreads: The standard deviation of each channel.

    Returns:
        (2, len(limits.lower) + len(limits.sums)).
    """
    xp = array_module(rows)
    lower, upper = limits.bounds
    slack = np.where(lower == upper, NEGLIGIBLE, 0) + ROUND_OFF * spreads
    lower = lower - slack - ROUND_OFF * abs(lower) / 10
    upper = upper + slack + ROUND_OFF * abs(upper) / 10
    is_beyond = (rows < xp.asarray(lower)) | (rows > xp.asarray(upper))
    masks = [[mask.reshape(-1, len(limits.lower)) for mask in (is_beyond, ~xp.isnan(rows))]]
    for group in limits.sums:
        terms = rows[:, list(group.channels)]
        deviation = abs(terms.sum(axis=1, keepdims=True) - group.total)
        allowed = SUM_TOLERANCE * abs(terms).sum(axis=1, keepdims=True)
        allowed += ROUND_OFF * spreads[list(group.channels)].sum()
        masks.append([deviation > allowed, ~xp.isnan(deviation)])
    counts = [[to_host(mask.sum(axis=0)) for mask in pair] for pair in masks]
    return np.concatenate(counts, axis=1, dtype=np.float64)


class LabelsBeyondLimits(Metric):
    """The labels beyond each limit, as a detail of an evaluation."""

    def __init__(self, limits: TargetLimits, spreads: Doubles) -> None:
        self._limits = limits
        self._spreads = spreads
        self.size = 2 * (len(limits.lower) + len(limits.sums))

    def add(self, sums: Sums, scored: Scored) -> None:
        for block in scored._blocks():
            rows = cast(np.ndarray, block.targets).reshape(-1, len(self._spreads))
            sums += count_beyond(self._limits, rows, self._spreads).ravel()

    def values(self, sums: Sums) -> dict[str, float]:
        return {}

    def details(self, sums: Sums) -> dict[str, Counts]:
        return {BEYOND_LIMITS: self._limits.describe_counts(sums.reshape(2, -1))}


def list_counts(counts: Counts) -> str:
    """Return a line such as "T >= 0: 3 of 200 (1.5 %)", with the largest fractions first."""
    ranked = sorted(counts.items(), key=lambda item: -item[1]["beyond"] / item[1]["labels"])
    parts = [
        f"{limit}: {n['beyond']:,} of {n['labels']:,} ({100 * n['beyond'] / n['labels']:.3g} %)"
        for limit, n in ranked[:MAX_NAMED]
    ]
    if len(ranked) > MAX_NAMED:
        parts.append(f"and {len(ranked) - MAX_NAMED:,} more")
    return "; ".join(parts)


def refuse_many_beyond(counts: Counts, labels: str) -> None:
    """Raise `DataError` if noise cannot explain the labels beyond a limit."""
    many = {limit: n for limit, n in counts.items() if n["beyond"] > MAX_FRACTION * n["labels"]}
    if many:
        raise DataError(
            f"over a tenth of {labels} lie beyond a limit, where the model cannot predict them: "
            f"{list_counts(many)}",
            setting=LIMITS,
            remedy=f"check the labels and their units, or train with other {LIMITS}",
        )
