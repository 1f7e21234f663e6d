"""Straggler detection, and load balancing of the global batch over heterogeneous ranks.

Each rank reads a range of lanes (positions in the global batch, see `mpidl.data.loading.sampler`),
and a slow rank gets fewer. Gradients are summed over samples and divided by the global batch size,
so the result does not depend on the assignment, apart from rounding.
"""

from __future__ import annotations

import math
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import islice

import msgspec
import numpy as np

from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.config.plan import RunPlan
from mpidl.data.loading.drawing import apportion
from mpidl.errors import ConfigError
from mpidl.nn import GradientsReady
from mpidl.sync import AnyStrategy, StepScalars
from mpidl.train.feed.batches import Feed
from mpidl.train.observers.events import Observer
from mpidl.train.step.engine import StepBatch

FIRST = 16  # steps after which shares are measured for the first time
SKIPPED = 3  # warm-up steps that are not measured
KEPT = 64  # steps in the measurement window
GAIN = 0.03  # minimum relative gain in step time that justifies rebalancing
SLOW = 1.5  # a rank this many times slower than the median is reported
LOOK = 100  # step of the first straggler check
OFTEN = 1000  # steps between later checks


def borders(global_batch: int, speeds: Sequence[float], limit: float = math.inf) -> tuple[int, ...]:
    """Divide the global batch among the ranks in proportion to their speed.

    Args:
        global_batch: Number of lanes (positions in the global batch). Must be at least the number
            of ranks, because each rank gets at least one lane.
        speeds: The speed of each rank, in any unit.
        limit: The most lanes of a rank. The next fastest ranks get the excess.

    Returns:
        The first lane of each rank, followed by the number of lanes.
    """
    exact = global_batch * np.asarray(speeds, np.float64) / np.sum(speeds)
    rest = np.maximum(exact - 1, 0)  # each rank gets one lane first
    lanes = 1 + apportion(global_batch - len(speeds), rest if rest.any() else np.ones(len(rest)))
    while lanes.max() > limit:
        lanes[np.argmax(lanes)] -= 1
        lanes[np.argmin(np.where(lanes < limit, (lanes + 1) / exact, math.inf))] += 1
    return (0, *np.cumsum(lanes).tolist())


class SpeedReport(msgspec.Struct, frozen=True):
    """The measured speed of one rank.

    Attributes:
        seconds: Compute time per sample; NaN if unknown.
        reason: A possible cause if the rank is slow.
    """

    seconds: float
    node: str
    reason: str


class Speedometer(Observer):
    """Measure this rank's compute time per sample, excluding time spent waiting for other ranks."""

    def __init__(self, strategy: AnyStrategy) -> None:
        from mpidl.report.performance.slowness import NodeLoad

        self._samples: deque[float] = deque(maxlen=KEPT)
        self._steps = 0
        self._started = self._waited = 0.0
        self._ops = strategy.parameters.ops
        self._waits = getattr(strategy, "overlap", "") != "thread"  # for the others, in the pass
        self._before = NodeLoad.read()

    def time(self, ready: GradientsReady) -> GradientsReady:
        """Wrap the callback that sends gradients, so that sending is not counted as compute."""
        if not self._waits:
            return ready

        def timed(start: int, stop: int) -> None:
            self._ops.synchronize()  # pending GPU work counts as compute time
            began = time.perf_counter()
            ready(start, stop)
            self._waited += time.perf_counter() - began

        return timed

    def pass_started(self) -> None:
        self._started, self._waited = time.perf_counter(), 0.0

    def pass_finished(self, own: StepScalars) -> None:
        self._steps += 1
        if own.count and self._steps > SKIPPED:
            taken = time.perf_counter() - self._started - self._waited
            self._samples.append(taken / own.count)

    def report(self) -> SpeedReport:
        """Return the median time per sample since the previous report."""
        from mpidl.report.performance.slowness import NodeLoad

        seconds = float(np.median(self._samples)) if self._samples else math.nan
        self._samples.clear()
        signs, before = NodeLoad.read(), self._before
        self._before = signs
        return SpeedReport(seconds, socket.gethostname(), signs.reason(before))


class RankSpeeds:
    """Periodically log which ranks are stragglers. The division of the batch is not changed."""

    def __init__(self, feed: Feed, context: Context, speedometer: Speedometer) -> None:
        self.feed = feed
        self.context = context
        self.speedometer = speedometer
        self._steps = 0
        self._reported: set[int] = set()

    def epoch(self, epoch: int, first_step: int = 0) -> Iterator[StepBatch]:
        """Yield the batches of `Feed.epoch`, comparing speeds periodically. Collective."""
        batches = self.feed.epoch(epoch, first_step)
        for _ in range(first_step, self.feed.sampler.steps):
            # Before the read, since a rank whose read fails would miss the collective.
            if self._steps == LOOK or (self._steps and self._steps % OFTEN == 0):
                self._report_stragglers()
            self._steps += 1
            yield next(batches)

    def _report_stragglers(self) -> None:
        """Log the stragglers that have not been reported yet. Collective."""
        for rank, text in self._slow_ranks(self._gather()).items():
            if rank not in self._reported:
                self._reported.add(rank)
                logger.info(f'{text}; train.shares = "measured" gives slow ranks fewer samples')

    def _gather(self) -> list[SpeedReport]:
        """Return the speed reports of all ranks; empty if a rank has no measurement. Collective."""
        reports = self.context.allgather_object(self.speedometer.report(), SpeedReport)
        return reports if all(math.isfinite(report.seconds) for report in reports) else []

    def _slow_ranks(
        self, reports: Sequence[SpeedReport], and_gets: Callable[[int], str] = lambda rank: ""
    ) -> dict[int, str]:
        """Return a message for each straggler, by rank."""
        times = sorted(report.seconds for report in reports) or [0.0]
        usual = times[(len(times) - 1) // 2]
        return {
            rank: f"rank {rank} on {report.node} computes {report.seconds / usual:.1f} times "
            f"slower than the median{and_gets(rank)}: {report.reason}"
            for rank, report in enumerate(reports)
            if report.seconds > SLOW * usual
        }


class MeasuredShares(RankSpeeds):
    """Give faster ranks more of the global batch, after the first steps and between epochs.

    The sample order does not depend on the shares, so they can change at any step.

    Attributes:
        limit: The most samples that a rank may get.
    """

    limit: float = math.inf

    def epoch(self, epoch: int, first_step: int = 0) -> Iterator[StepBatch]:
        """Yield the batches of `Feed.epoch`, rebalancing first. Collective."""
        self.rebalance()
        first_steps = self.feed.epoch(epoch, first_step)
        if self.feed.sampler.borders is None:  # not measured yet
            yield from islice(first_steps, FIRST)
            first_steps.close()
            self.rebalance()
            first_steps = self.feed.epoch(epoch, first_step + FIRST)
        yield from first_steps

    def rebalance(self) -> None:
        """Redivide the global batch if that shortens the step noticeably. Collective."""
        if not (reports := self._gather()):
            return
        seconds = np.array([report.seconds for report in reports])
        batch = self.feed.sampler.global_batch
        new = borders(batch, (1 / seconds).tolist(), self.limit)
        lanes = [np.diff(each) for each in (self._borders, new)]
        before, after = ((counts * seconds).max() for counts in lanes)
        if after > (1 - GAIN) * before:
            return
        self.feed.divide(new)
        stragglers = self._slow_ranks(
            reports, lambda rank: f", and gets {lanes[1][rank]} of {batch} samples of a batch"
        )
        for text in stragglers.values():
            logger.info(text)

    @property
    def _borders(self) -> tuple[int, ...]:
        size = self.feed.sampler.size
        even = tuple(rank * self.feed.sampler.global_batch // size for rank in range(size + 1))
        return self.feed.sampler.borders or even


def choose_shares(
    plan: RunPlan, feed: Feed, strategy: AnyStrategy, context: Context
) -> RankSpeeds | None:
    """Partition the global batch according to `train.shares`.

    Returns:
        The object that compares the speeds of the ranks. None if the shares are fixed, the passes
        contain collectives, or measuring would force GPUs to synchronize.

    Raises:
        ConfigError: The list has the wrong length.
    """
    setting = plan.config.train.shares
    if setting == "even":
        apart = strategy.admits_unequal_shares and not feed.stages_empty
        if context.size == 1 or not apart:
            return None
        if set(context.allgather_object(strategy.parameters.ops.name, str)) != {"numpy"}:
            return None
        return RankSpeeds(feed, context, Speedometer(strategy))
    if isinstance(setting, str):
        measured = MeasuredShares(feed, context, Speedometer(strategy))
        measured.limit = plan.passes * plan.pass_limit
        return measured
    if len(setting) != context.size:
        raise ConfigError(
            f"train.shares has {len(setting)} entries for {context.size} rank(s)",
            setting="train.shares",
            remedy='give one number for each rank, or "measured"',
        )
    feed.divide(borders(feed.sampler.global_batch, setting))
    return None
