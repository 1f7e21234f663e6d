"""The metrics of targets on a logarithmic scale."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import TypeVar

import numpy as np

from mpidl.task.log_scale import LogScale
from mpidl.task.metrics import LOG_PREFIX, MEDIAN_ERROR, NRMSE, Metric, Scored, Sums, to_host

Result = TypeVar("Result")
DECADES = 8  # of the histogram, on each side of an error of 100 %
BINS_PER_DECADE = 100


class MedianRelativeError(Metric):
    """The median of |predicted / true - 1| over the logarithmic targets that are not 0.

    A histogram makes it a sum over ranks. Its bins are 2.3 % wide.
    """

    size = 2 * DECADES * BINS_PER_DECADE
    _takes_log_scale = True

    def __init__(self, scale: LogScale) -> None:
        self._scale = scale

    @np.errstate(all="ignore")
    def add(self, sums: Sums, scored: Scored) -> None:
        for block in scored._blocks():
            true = self._scale.invert(to_host(block.targets))
            predicted = self._scale.invert(to_host(block.outputs))
            weights = 1.0 * (self._scale.is_log & (abs(true) > 0))  # NaN has no weight either
            if self.weights is not None:
                weights *= to_host(block.select_weights(self.weights))
            bins = (np.log10(abs(predicted / true - 1)) + DECADES) * BINS_PER_DECADE
            bins = np.nan_to_num(bins, nan=self.size).clip(0, self.size - 1)
            sums += np.bincount(bins.astype(np.int64).ravel(), weights.ravel(), self.size)

    def values(self, sums: Sums) -> dict[str, float]:
        totals = np.cumsum(sums)
        half = totals[-1] / 2
        if not half:
            return {MEDIAN_ERROR: math.nan}
        middle = np.searchsorted(totals, half)
        position = middle + 1 - (totals[middle] - half) / sums[middle]
        return {MEDIAN_ERROR: float(10 ** (position / BINS_PER_DECADE - DECADES))}


def mark_as_log(results: Mapping[str, Result], linear: Collection[str]) -> dict[str, Result]:
    """Rename "rmse" to "log_rmse", and "rmse[NAME]" too unless NAME is in `linear`."""
    renamed = {}
    for key, value in results.items():
        keeps_name = key in (MEDIAN_ERROR, NRMSE) or key.partition("[")[2][:-1] in linear
        renamed[key if keeps_name else LOG_PREFIX + key] = value
    return renamed
