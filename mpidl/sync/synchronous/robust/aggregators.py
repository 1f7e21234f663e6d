"""Byzantine-robust gradient aggregators.

The gradients form a matrix with one row per rank, and each rank holds a slice of its columns.
Distances between full gradients are computed per slice and summed over the ranks.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.base.registry import Registry
from mpidl.comm.transport import array_module

COLUMNS = 1 << 14  # of a block that stays in the cache
ROUNDS, CLOSE = 12, 1e-4  # of Weiszfeld's algorithm; relative change at which it ends
Sums = NDArray[np.float64]


@dataclass(frozen=True)
class RankGradients:
    """The same slice of the gradient vector from each of k ranks, as a matrix.

    Attributes:
        rows: (k, n), one row per rank.
        weights: (k,), the number of samples of each rank.
        bad: Number of rows that may be faulty.
        total: Sums a small array over all ranks. Collective.
    """

    rows: Array
    weights: Sums
    bad: int
    total: Callable[[Sums], Sums]

    @property
    def count(self) -> int:
        return len(self.rows)

    def mean(self, weights: Sums) -> Array:
        """Return the weighted mean of the rows."""
        shares = (weights / weights.sum()).astype(self.rows.dtype)
        xp: Any = array_module(self.rows)
        mean: Array = xp.asarray(shares) @ self.rows
        return mean


def to_host(values: Any) -> Sums:
    """Copy a small array to the host as float64."""
    host = values if isinstance(values, np.ndarray) else values.get()
    return np.asarray(host, np.float64)


class Aggregator(ABC):
    """Combines the gradients of several ranks into one."""

    @classmethod
    def most_bad(cls, ranks: int) -> int:
        """Return how many of `ranks` gradients may be faulty; by default fewer than half."""
        return max(0, (ranks - 1) // 2)

    @classmethod
    @abstractmethod
    def combine(cls, gradients: RankGradients) -> Array:
        """Return this rank's slice (n,) of the aggregate. Collective."""


class Mean(Aggregator):
    """The mean over all samples; tolerates no faulty rank."""

    @classmethod
    def most_bad(cls, ranks: int) -> int:
        return 0

    @classmethod
    def combine(cls, gradients: RankGradients) -> Array:
        return gradients.mean(gradients.weights)


class TrimmedMean(Aggregator):
    """The coordinate-wise trimmed mean (Yin et al., 2018)."""

    @classmethod
    def combine(cls, gradients: RankGradients) -> Array:
        return _mean_of_sorted(gradients, gradients.bad)


class Median(Aggregator):
    """The coordinate-wise median (Yin et al., 2018)."""

    @classmethod
    def combine(cls, gradients: RankGradients) -> Array:
        return _mean_of_sorted(gradients, (gradients.count - 1) // 2)


class Krum(Aggregator):
    """The mean of the gradients nearest to their neighbors (Multi-Krum: Blanchard et al., 2017)."""

    @classmethod
    def most_bad(cls, ranks: int) -> int:
        return max(0, (ranks - 3) // 2)

    @classmethod
    def combine(cls, gradients: RankGradients) -> Array:
        count, bad = gradients.count, gradients.bad
        distances = pairwise_distances(gradients)
        np.fill_diagonal(distances, 0.0)
        nearest = np.sort(distances, axis=1)[:, 1 : max(2, count - bad - 1)]
        order = np.argsort(nearest.sum(axis=1), kind="stable")
        chosen = np.zeros(count)
        chosen[order[: count - bad]] = 1
        return gradients.mean(gradients.weights * chosen)


class GeometricMedian(Aggregator):
    """The point of least distance to all gradients (Weiszfeld; RFA: Pillutla et al., 2022)."""

    @classmethod
    def combine(cls, gradients: RankGradients) -> Array:
        weights = gradients.weights / gradients.weights.sum()
        estimate = Median.combine(gradients)  # the mean may be far away
        for _ in range(ROUNDS):
            squares = gradients.total(squared_norms(gradients.rows - estimate))
            distances = np.sqrt(squares)
            inverse = weights / np.maximum(distances, 1e-6 * np.median(distances) + 1e-30)
            moved = gradients.mean(inverse)
            step = gradients.total(squared_norms((moved - estimate)[None]))[0]
            estimate = moved
            if step <= CLOSE**2 * np.median(squares):
                break
        return estimate


AGGREGATORS: Registry[type[Aggregator]] = Registry(
    "aggregator",
    "sync.aggregate",
    {
        "mean": f"{__name__}:Mean",
        "median": f"{__name__}:Median",
        "trimmed_mean": f"{__name__}:TrimmedMean",
        "krum": f"{__name__}:Krum",
        "geometric_median": f"{__name__}:GeometricMedian",
    },
)


def squared_norms(rows: Any) -> Sums:
    """Return the squared norm of each row."""
    return np.array([float(row @ row) for row in rows])


def pairwise_distances(gradients: RankGradients) -> Sums:
    """Return the (k, k) squared distances between the full gradients. Collective."""
    centered = gradients.rows - gradients.rows.mean(axis=0)  # small numbers cancel less
    products = gradients.total(to_host(centered @ centered.T))
    squares = np.diag(products)
    return np.maximum(squares[:, None] + squares[None] - 2 * products, 0.0)


def comparisons(count: int) -> Iterator[tuple[int, int]]:
    """Yield the index pairs of a sorting network for `count` values (Batcher; Knuth 5.2.2M)."""
    power = 1 << max(0, (count - 1).bit_length() - 1)
    first = power
    while first:
        other, rest, distance = power, 0, first
        while True:
            for i in range(count - distance):
                if i & first == rest:
                    yield i, i + distance
            if other == first:
                break
            distance, rest = other - first, first
            other >>= 1
        first >>= 1


def sort_columns(rows: Array) -> None:
    """Sort each column of (k, n), in place."""
    xp: Any = array_module(rows)
    low = xp.empty_like(rows[0])
    for i, j in comparisons(len(rows)):
        xp.minimum(rows[i], rows[j], out=low)
        xp.maximum(rows[i], rows[j], out=rows[j])
        rows[i] = low


def _mean_of_sorted(gradients: RankGradients, cut: int) -> Array:
    """Return the mean of each column without its `cut` smallest and largest values."""
    rows = gradients.rows
    means = rows[0].copy()
    step = COLUMNS if isinstance(rows, np.ndarray) else max(1, rows.shape[1])
    for low in range(0, rows.shape[1], step):
        part = rows[:, low : low + step].copy()
        sort_columns(part)
        means[low : low + step] = part[cut : gradients.count - cut].mean(axis=0)
    return means
