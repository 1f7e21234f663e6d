"""How long the slowest of many ranks takes: synchronous steps wait for it."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping
from functools import cache
from itertools import pairwise
from typing import Any

from mpidl.errors import ConfigError

USUAL = 0.02  # standard deviation of a rank's compute time, as a share of its mean
FEWEST = 8  # intervals between records that tell a spread
_WIDTH, _POINTS = 10.0, 2000  # of the integral, in standard deviations


@cache
def expected_slowest(ranks: int) -> float:
    """How many standard deviations the slowest of so many ranks is above the mean, on average.

    The mean of the largest of n independent normal numbers (David and Nagaraja, 2003): 0 for one
    rank, 1.5 for 10, 3.2 for 1,000.
    """
    if ranks == 1:
        return 0.0
    normal = statistics.NormalDist()
    step = 2 * _WIDTH / _POINTS
    points = [-_WIDTH + (index + 0.5) * step for index in range(_POINTS)]
    # the integral of x times the density of the largest, by parts
    return _WIDTH - step * sum(normal.cdf(point) ** ranks for point in points)


def measured_spread(records: Iterable[Mapping[str, Any]]) -> float:
    """Spread of the step times of a run, as a share of their median.

    Times between records are means over some steps, whose spread is smaller by the square root of
    their number. Half of the spread of the middle half counts, so that single pauses do not.

    Args:
        records: The records of a metrics.jsonl, in order.

    Raises:
        ConfigError: There are too few.
    """
    means, weights = [], []
    for before, after in pairwise(records):
        steps = after["step"] - before["step"]
        if before["kind"] == after["kind"] == "step" and steps > 0 and "seconds" in after:
            means.append((after["seconds"] - before["seconds"]) / steps)
            weights.append(steps)
    if len(means) < FEWEST:
        raise ConfigError(
            f"the run has {len(means)} interval(s) between records of steps, fewer than {FEWEST}",
            option="--spread",
            remedy="set train.log_every = 1 in a run of some steps on one rank, or give a "
            "percentage",
        )
    low, median, high = statistics.quantiles(means, n=4)
    normal = statistics.NormalDist().inv_cdf(0.75) * 2  # the middle half of a normal distribution
    return float((high - low) / normal * math.sqrt(statistics.median(weights)) / median)
