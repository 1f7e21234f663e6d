"""Recognizes values that spread over many orders of magnitude."""

from __future__ import annotations

import numpy as np

MANY_DECADES = 3.0
MAX_GRID_DECADES = 15
MIN_VALUES = 30
MAX_ROUND_OFF = 1e-6  # relative to the largest magnitude
TINY = 1e-9  # larger round-off must be that small beside the median
NEGLIGIBLE = 1e-15
ROUND_OFF_MARGIN = 100


def find_common_sign(values: np.ndarray) -> int:
    """Return 1 or -1 if the values that are not 0 all have that sign; otherwise 0."""
    return int((values > 0).any()) - int((values < 0).any())


def find_round_off(values: np.ndarray) -> float:
    """Return the magnitude up to which values are a solver's round-off, or 0 if nothing shows it.

    A quantity of one sign shows its round-off in the tiny values that have the other sign.
    """
    known = values[np.isfinite(values)]
    small, large = sorted((float(known.max(initial=0)), -float(known.min(initial=0))))
    if small > TINY:  # beside a diverged run, ordinary values would look like round-off
        large = float(np.median(abs(known)))
    return ROUND_OFF_MARGIN * small if small < MAX_ROUND_OFF * large else 0.0


def is_only_round_off(values: np.ndarray) -> bool:
    """Return whether a quantity is 0 except for round-off, as an absent species is.

    Its tiny values then have both signs, and more decades than a float64 difference can resolve.
    """
    known = values[np.isfinite(values) & (values != 0)].astype(np.float64)
    if len(known) < MIN_VALUES or abs(known).max() > NEGLIGIBLE or find_common_sign(known):
        return False
    return bool(np.quantile(abs(known), 0.1) < NEGLIGIBLE * abs(known).max())


def count_decades(values: np.ndarray, *, is_grid: bool) -> float:
    """Return the decades between the 10th and the 90th percentile of the magnitudes.

    Zeros and round-off do not count. The values on both sides of the median must spread too, or the
    result is reduced. Ordinary values with a tail of huge or tiny ones, as from a diverged run,
    thus span few decades.

    Args:
        is_grid: Whether the values are points of a field. Around a pulse or a wave, a solver leaves
            tiny values without meaning. So a field with both signs or an extreme range gives 0.
    """
    sizes = abs(values[np.isfinite(values)].astype(np.float64))
    sizes = sizes[sizes > find_round_off(values)]
    if len(sizes) < MIN_VALUES or is_only_round_off(values):
        return 0.0
    steps = np.diff(np.log10(np.quantile(sizes, (0.1, 0.3, 0.5, 0.7, 0.9), method="nearest")))
    if is_grid and (steps.sum() > MAX_GRID_DECADES or not find_common_sign(values)):
        return 0.0
    # In log-uniform data each middle step is a quarter of the span, and in log-normal data a fifth.
    return float(min(steps.sum(), 6 * steps[1], 6 * steps[2]))
