"""Recognizes values that spread over many orders of magnitude."""

from __future__ import annotations

import numpy as np

MANY_DECADES = 3.0
MIN_VALUES = 30


def count_decades(values: np.ndarray) -> float:
    """Return the decades between the 10th and the 90th percentile of the nonzero magnitudes.

    The values on both sides of the median must spread too, or the result is reduced. Ordinary
    values with a tail of huge or tiny ones, as from a diverged run, thus span few decades.
    """
    sizes = abs(values[np.isfinite(values) & (values != 0)].astype(np.float64))
    if len(sizes) < MIN_VALUES:
        return 0.0
    steps = np.diff(np.log10(np.quantile(sizes, (0.1, 0.3, 0.5, 0.7, 0.9), method="nearest")))
    # In log-uniform data each middle step is a quarter of the span, and in log-normal data a fifth.
    return float(min(steps.sum(), 6 * steps[1], 6 * steps[2]))
