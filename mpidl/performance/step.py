"""Predicts a training step on a described machine, in which buckets leave during backward.

Weak scaling: every rank keeps its batch. Backward takes two thirds of a rank's compute time and
makes gradients evenly; a bucket's exchange begins when the slowest rank has its gradients and the
exchange before it is over. The next batch is read meanwhile.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise
from typing import Any, NamedTuple

from mpidl.collectives.algorithms import ALL_REDUCE
from mpidl.collectives.schedule import Algorithm
from mpidl.errors import ConfigError
from mpidl.performance.cost import predict
from mpidl.performance.machine import Machine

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


BACKWARD = 2 / 3  # of forward and backward together


@dataclass(frozen=True)
class Work:
    """What each rank does in a step.

    Attributes:
        gradient_bytes: Bytes of all gradients of the model.
        compute: Seconds of forward and backward, on average over ranks and steps.
        bucket_bytes: Upper bound of a bucket.
        overlap: Whether buckets leave during backward.
        spread: Standard deviation of `compute`, as a share of it.
        input_bytes: What a rank reads.
        storage_gb_s: What the storage gives all ranks together.
    """

    gradient_bytes: int
    compute: float
    bucket_bytes: int = 25 << 20
    overlap: bool = True
    spread: float = USUAL
    input_bytes: float = 0.0
    storage_gb_s: float = math.inf


@dataclass(frozen=True)
class Step:
    """One predicted training step. Times are in seconds.

    Attributes:
        algorithm: The fastest all-reduce.
        bucket_seconds: One bucket's all-reduce.
        slowest: Forward and backward of the slowest rank, on average over steps.
        communication: The all-reduces of all buckets.
        exposed: The communication that backward does not hide.
        starved: Waiting for input that the step before does not hide.
        efficiency: Compute time of an average rank by step time.
        algorithms: One bucket's all-reduce by algorithm.
    """

    ranks: int
    nodes: int
    algorithm: str
    buckets: int
    bucket_bytes: int
    bucket_seconds: float
    slowest: float
    communication: float
    exposed: float
    starved: float
    seconds: float
    efficiency: float
    algorithms: dict[str, float]


def candidates(machine: Machine, size: int) -> dict[str, Algorithm]:
    """The algorithms that can run with `size` ranks on this machine."""
    placement = machine.nodes(size)
    return {
        name: entry.make(placement)
        for name, entry in ALL_REDUCE.items()
        # the model gives "direct" the time of the ring, though its messages go to P - 1 peers
        if name != "direct"
        and not entry.on_devices
        and (machine.ranks_per_node > 1 or not entry.shared_memory)
    }


def plan_step(machine: Machine, size: int, work: Work) -> Step:
    """The step of `size` ranks with the fastest algorithm."""
    count = max(1, -(-work.gradient_bytes // work.bucket_bytes))
    bucket = -(-work.gradient_bytes // count)
    times = {
        name: predict(algorithm, bucket // 4, size, machine)
        for name, algorithm in candidates(machine, size).items()
    }
    best = min(times, key=lambda name: times[name])
    slowest = work.compute * (1 + work.spread * expected_slowest(size))
    end = 0.0
    for index in range(count):
        ready = 1 - BACKWARD + BACKWARD * (index + 1) / count if work.overlap else 1.0
        end = max(end, ready * slowest) + times[best]
    reading = work.input_bytes * size / (work.storage_gb_s * 1e9)
    seconds = max(end, reading)
    return Step(
        ranks=size,
        nodes=max(machine.nodes(size)) + 1,
        algorithm=best,
        buckets=count,
        bucket_bytes=bucket,
        bucket_seconds=times[best],
        slowest=slowest,
        communication=times[best] * count,
        exposed=end - slowest,
        starved=seconds - end,
        seconds=seconds,
        efficiency=work.compute / seconds,
        algorithms=times,
    )


class UnequalStep(NamedTuple):
    """A step of ranks of unlike speed.

    Attributes:
        even: The step with equal shares of the batch: all wait for the slowest rank.
        shared: The step with shares by speed (`train.shares`).
        shares: Share of the batch for one rank of each kind, in percent of an equal share.
    """

    even: Step
    shared: Step
    shares: tuple[float, ...]


def plan_unequal_step(
    machine: Machine, kinds: Sequence[tuple[int, float]], work: Work
) -> UnequalStep:
    """The step of ranks of unlike speed, with the fastest algorithm.

    Args:
        kinds: Number of ranks, and seconds that one needs for an equal share; of each kind.
        work: What each rank does; `compute` is taken from `kinds`.
    """
    size = sum(count for count, _ in kinds)
    mean = size / sum(count / seconds for count, seconds in kinds)
    even, shared = (
        plan_step(machine, size, replace(work, compute=compute))
        for compute in (max(seconds for _, seconds in kinds), mean)
    )
    return UnequalStep(even, shared, tuple(100 * mean / seconds for _, seconds in kinds))


def rank_counts(first: int, last: int) -> list[int]:
    """`first`, its doublings below `last`, and `last`."""
    counts = []
    while first < last:
        counts.append(first)
        first *= 2
    return [*counts, last]
