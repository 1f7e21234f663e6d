"""Predict the time of a data-parallel step, with an all-reduce or with ZeRO.

The model assumes weak scaling: the batch per rank is constant. The backward pass takes two thirds
of the compute time and produces gradients at a constant rate. A bucket's all-reduce starts when the
slowest rank has its gradients and the previous all-reduce has finished. The next batch is loaded
concurrently.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise
from typing import Any, NamedTuple

from mpidl.errors import ConfigError
from mpidl.report.performance import pricing
from mpidl.report.performance.machine import Machine
from mpidl.step import passes_per_rank
from mpidl.sync.strategy import RunInfo

USUAL = 0.02  # default relative standard deviation of a rank's compute time
FEWEST = 8  # minimum number of logged intervals for estimating the spread
_WIDTH, _POINTS = 10.0, 2000  # integration range in standard deviations, and sample count


@cache
def expected_slowest(ranks: int) -> float:
    """Return how many standard deviations the slowest rank is expected to be above the mean.

    This is the expected maximum of n independent standard normals (David and Nagaraja, 2003): 0 for
    one rank, 1.5 for 10 and 3.2 for 1,000.
    """
    if ranks == 1:
        return 0.0
    normal = statistics.NormalDist()
    step = 2 * _WIDTH / _POINTS
    points = [-_WIDTH + (index + 0.5) * step for index in range(_POINTS)]
    # the integral of x times the density of the largest, by parts
    return _WIDTH - step * sum(normal.cdf(point) ** ranks for point in points)


def measured_spread(records: Iterable[Mapping[str, Any]]) -> float:
    """Estimate the standard deviation of a run's step time, relative to the median.

    Each logged interval averages several steps, so its spread is scaled up by the square root of
    their number. The interquartile range is used, so that isolated pauses have no effect.

    Args:
        records: The records of a metrics.jsonl, in order.

    Raises:
        ConfigError: There are too few step records.
    """
    means, weights = [], []
    for before, after in pairwise(records):
        steps = after["step"] - before["step"]
        if before["kind"] == after["kind"] == "step" and steps > 0 and "seconds" in after:
            means.append((after["seconds"] - before["seconds"]) / steps)
            weights.append(steps)
    if len(means) < FEWEST:
        raise ConfigError(
            f"expected at least {FEWEST} intervals between logged steps, got {len(means)}",
            option="--spread",
            remedy="use a short single-rank run with train.log_every = 1, or give a percentage",
        )
    low, median, high = statistics.quantiles(means, n=4)
    normal = statistics.NormalDist().inv_cdf(0.75) * 2  # the middle half of a normal distribution
    return float((high - low) / normal * math.sqrt(statistics.median(weights)) / median)


BACKWARD = 2 / 3  # fraction of the compute time


@dataclass(frozen=True)
class Work:
    """The inputs for predicting a step: each rank's compute time, gradients and settings.

    Attributes:
        gradient_bytes: Total size of the model's gradients.
        compute: Seconds for forward and backward, averaged over ranks and steps.
        bucket_bytes: Maximum size of a gradient bucket.
        overlap: Whether the all-reduce overlaps with the backward pass.
        spread: Standard deviation of `compute`, as a fraction of it.
        input_bytes: Bytes of input that a rank reads per step.
        storage_gb_s: Aggregate read bandwidth of the storage for all ranks.
        algorithm: The setting `sync.algorithm`.
        zero_stage: ZeRO stage from 1 to 3, or 0 for the all-reduce strategy.
        micro_batches: The setting `train.micro_batches`, counted over all ranks.
        rounds_up: The setting `train.round_micro_batches`.
    """

    gradient_bytes: int
    compute: float
    bucket_bytes: int = 25 << 20
    overlap: bool = True
    spread: float = USUAL
    input_bytes: float = 0.0
    storage_gb_s: float = math.inf
    algorithm: str = "auto"
    zero_stage: int = 0
    micro_batches: int = 4
    rounds_up: bool = False


@dataclass(frozen=True)
class Step:
    """One predicted training step. Times are in seconds.

    Attributes:
        algorithm: The algorithm that the run uses to reduce a bucket.
        bucket_seconds: Time of one bucket's all-reduce, or with ZeRO its reduce-scatter.
        slowest: Expected forward and backward time of the slowest rank.
        communication: Total time of all collectives.
        exposed: Communication time that the backward pass does not hide.
        starved: Time spent waiting for input despite prefetching.
        efficiency: Mean compute time divided by step time.
        algorithms: Time of one bucket's all-reduce with each host algorithm, and with the algorithm
            that is used. Empty with ZeRO.
        sent_bytes: The minimum number of bytes that a rank sends.
        unexplained: Time that the user's measured runs add to the model; may be negative.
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
    sent_bytes: int
    unexplained: float = 0.0


def plan_step(machine: Machine, size: int, work: Work) -> Step:
    """Predict a step on `size` ranks with the algorithms that a run would use."""
    nodes = machine.count_nodes(size)
    local_batches = passes_per_rank(work.micro_batches, size, round_up=work.rounds_up)
    overlaps = _overlaps(machine, nodes, work)
    count = max(1, -(-work.gradient_bytes // work.bucket_bytes))
    if not overlaps and not work.zero_stage:  # all gradients share one message
        count = 1
    bucket = -(-work.gradient_bytes // count)
    if work.zero_stage:
        price, times = pricing.price_reduce_scatter(machine, size, bucket), {}
        reductions = local_batches
        # Stage 3 gathers in both passes, but keeps the bucket at which a pass turns around.
        gathers = 2 * local_batches * (count - 1) + 1 if work.zero_stage == 3 else count
        gathering = gathers * pricing.price_all_gather(machine, size, bucket).seconds
        transfers = reductions * count + gathers
    else:
        passes = local_batches * size if local_batches > 1 else work.micro_batches
        exact = RunInfo(ranks=size, micro_batches=passes).exact
        price = pricing.price_all_reduce(machine, size, bucket, work.algorithm, exact=exact)
        times = pricing.compare_all_reduces(machine, size, bucket) | dict([price])
        reductions, gathering, transfers = 1, 0.0, 2 * count
    delay = work.spread * expected_slowest(size) + machine.node_spread * expected_slowest(nodes)
    slowest = work.compute * (1 + delay)
    # The all-reduce overlaps with the last micro-batch; ZeRO reduces in every micro-batch.
    backward = BACKWARD * slowest / local_batches if overlaps else 0.0
    exposed = reductions * _exposed(count, price.seconds, backward) + gathering
    reading = work.input_bytes * size / (work.storage_gb_s * 1e9)
    seconds = max(slowest + exposed, reading)
    return Step(
        ranks=size,
        nodes=nodes,
        algorithm=price.algorithm,
        buckets=count,
        bucket_bytes=bucket,
        bucket_seconds=price.seconds,
        slowest=slowest,
        communication=reductions * count * price.seconds + gathering,
        exposed=exposed,
        starved=max(0.0, reading - slowest - exposed),
        seconds=seconds,
        efficiency=work.compute / seconds,
        algorithms=times,
        sent_bytes=transfers * bucket * (size - 1) // size,
    )


def _overlaps(machine: Machine, nodes: int, work: Work) -> bool:
    """Return whether a run reduces gradients concurrently with the backward pass."""
    has_gpus = machine.gpu_link_gb_s > 0
    if work.zero_stage:  # it needs a second CUDA stream, which stage 3 does not use
        return work.overlap and has_gpus and work.zero_stage < 3
    return work.overlap and (has_gpus or nodes > 1)


def _exposed(buckets: int, bucket_seconds: float, backward: float) -> float:
    """Return the all-reduce time that a backward pass of `backward` seconds does not hide.

    On a fast network only the last bucket is exposed. On a slow network the buckets queue up.
    """
    return max(bucket_seconds, buckets * bucket_seconds - backward * (buckets - 1) / buckets)


class UnequalStep(NamedTuple):
    """The predicted step on heterogeneous ranks, with and without load balancing.

    Attributes:
        even: The step with equal batch sizes, in which all ranks wait for the slowest.
        shared: The step with batch sizes proportional to speed (`train.shares`).
        shares: Batch size of each kind of rank, in percent of an equal split.
    """

    even: Step
    shared: Step
    shares: tuple[float, ...]


def plan_unequal_step(
    machine: Machine, kinds: Sequence[tuple[int, float]], work: Work
) -> UnequalStep:
    """Predict a step on heterogeneous ranks.

    Args:
        kinds: For each kind of rank, the number of ranks and their compute time in seconds with an
            equal split.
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
    """Return the rank counts `first`, 2 * `first`, 4 * `first`, ..., ending with `last`."""
    counts = []
    while first < last:
        counts.append(first)
        first *= 2
    return [*counts, last]
