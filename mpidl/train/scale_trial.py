"""Decides from the held-out predictions of two trials whether a target keeps its logarithm."""

from __future__ import annotations

import numpy as np

from mpidl.data.schema.decades import find_round_off
from mpidl.task.log_scale import Doubles

PRECISE = 0.01  # error in the data's units, relative to the spread, that needs no improvement
MAX_LOSS = 1.5  # factor by which the logarithm may raise that error
MAX_BIAS = 1.15  # of the true total over the predicted one
MAX_NOISE = 0.9  # error in decades, relative to the spread, above which nothing was learned
MAX_TOP_FRACTION = 0.25  # of the values that may be in the top decade
MIN_UPPER_SPAN = 0.4  # of the decades that must lie above the median; evenly filled ones have 0.5


def fills_decades(values: Doubles) -> bool:
    """Return whether each decade matters; it does not if a quantity only has a tail toward 0."""
    sizes = abs(values[abs(values) > find_round_off(values)])
    low, middle, high, top = np.quantile(np.log10(sizes), (0.1, 0.5, 0.9, 0.99))
    is_even = high - middle >= MIN_UPPER_SPAN * (high - low)
    return bool(is_even or np.mean(sizes > 10 ** (top - 1)) < MAX_TOP_FRACTION)


def find_log_fault(true: Doubles, by_log: Doubles, by_linear: Doubles, log_error: float) -> str:
    """Return how the logarithm harms a target, or "" if it does not.

    Args:
        true: The held-out labels.
        by_log: Their predictions with the logarithmic scale, in the data's units.
        by_linear: The same with the linear scale.
        log_error: The RMSE of `by_log` in decades, relative to the spread of the labels.
    """
    if log_error > MAX_NOISE:
        return "its decades cannot be learned"
    # A fit of logarithms predicts the median, which is below the mean of noisy labels. A few rows
    # decide the ratio of the totals, and a few tiny predictions the mean ratio, so both must agree.
    is_large = abs(by_log) > np.median(abs(by_log))
    ratios = abs(true[is_large] / by_log[is_large])
    if len(ratios) and min(ratios.mean(), abs(true).sum() / abs(by_log).sum()) > MAX_BIAS:
        return "its total would be too small"
    error, linear_error = (np.sqrt(np.mean((each - true) ** 2)) for each in (by_log, by_linear))
    if fills_decades(true) or error <= max(MAX_LOSS * linear_error, PRECISE * true.std()):
        return ""
    return "its large values would be less precise"
