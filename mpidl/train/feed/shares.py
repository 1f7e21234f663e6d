"""Shares of the global batch for ranks of unlike speed.

A rank owns lanes of the data (mpidl.data.loading.sampler); a slow one gets fewer. Gradients
are sums
over samples, divided by the global batch: the result does not depend on who computes them, but for
rounding.
"""

from __future__ import annotations

import math
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any

import msgspec
import numpy as np

from mpidl.comm.context import Context
from mpidl.data.loading.drawing import apportion
from mpidl.errors import ConfigError
from mpidl.log import logger
from mpidl.nn import GradientsReady
from mpidl.sync import AnyStrategy, StepScalars
from mpidl.train.feed.batches import Feed
from mpidl.train.observers.events import Observer
from mpidl.train.step.engine import StepBatch

FIRST = 16  # steps after which shares are measured for the first time
SKIPPED = 3  # steps that fill caches
KEPT = 64  # steps that are looked at
GAIN = 0.03  # of the step time: less is not worth reading other data
SLOW = 1.5  # times slower than the median: worth a note
LOOK = 100  # steps after which equal shares are looked at
OFTEN = 1000  # steps between later looks


def borders(global_batch: int, speeds: Sequence[float]) -> tuple[int, ...]:
    """Where the lanes of each rank begin, in proportion to its speed; each has one at least.

    Args:
        global_batch: Number of lanes, not less than ranks.
        speeds: The speed of each rank, in any unit.

    Returns:
        One more than ranks: the last is the number of lanes.
    """
    lanes = 1 + apportion(global_batch - len(speeds), _above_one(global_batch, speeds))
    return (0, *np.cumsum(lanes).tolist())


def _above_one(global_batch: int, speeds: Sequence[float]) -> Any:
    """Weights of what is left when each rank has one lane."""
    exact = global_batch * np.asarray(speeds, np.float64) / np.sum(speeds)
    rest = np.maximum(exact - 1, 0)
    return rest if rest.any() else np.ones(len(rest))


class SpeedReport(msgspec.Struct, frozen=True):
    """What a rank says of itself.

    Attributes:
        seconds: Seconds to compute one sample; NaN: not known.
        reason: Why it may be slow.
    """

    seconds: float
    node: str
    reason: str


class Speedometer(Observer):
    """Measures what this rank needs for a sample, without the time in which it waits for others.

    Args:
        strategy: It may exchange gradients during the backward pass.
    """

    def __init__(self, strategy: AnyStrategy) -> None:
        from mpidl.performance.slowness import NodeLoad

        self._samples: deque[float] = deque(maxlen=KEPT)
        self._steps = 0
        self._started = self._waited = 0.0
        self._ops = strategy.parameters.ops
        self._waits = getattr(strategy, "overlap", "") != "thread"  # for the others, in the pass
        self._before = NodeLoad.read()

    def time(self, ready: GradientsReady) -> GradientsReady:
        """What takes gradients during backward, with its time taken off that of the pass."""
        if not self._waits:
            return ready

        def timed(start: int, stop: int) -> None:
            self._ops.synchronize()  # what a GPU still computes is no waiting
            began = time.perf_counter()
            ready(start, stop)
            self._waited += time.perf_counter() - began

        return timed

    def pass_started(self) -> None:
        """Start the clock."""
        self._started, self._waited = time.perf_counter(), 0.0

    def pass_finished(self, own: StepScalars) -> None:
        """Stop it."""
        self._steps += 1
        if own.count and self._steps > SKIPPED:
            taken = time.perf_counter() - self._started - self._waited
            self._samples.append(taken / own.count)

    def report(self) -> SpeedReport:
        """What the steps since the last report have taken."""
        from mpidl.performance.slowness import NodeLoad

        seconds = float(np.median(self._samples)) if self._samples else math.nan
        self._samples.clear()
        signs, before = NodeLoad.read(), self._before
        self._before = signs
        return SpeedReport(seconds, socket.gethostname(), signs.reason(before))


class RankSpeeds:
    """Says which ranks are slow, now and then. Batches stay as they are."""

    def __init__(self, feed: Feed, context: Context, speedometer: Speedometer) -> None:
        self.feed = feed
        self.context = context
        self.speedometer = speedometer
        self._steps = 0
        self._told: set[int] = set()

    def epoch(self, epoch: int, first_step: int = 0) -> Iterator[StepBatch]:
        """As `Feed.epoch`. Collective: at some steps the ranks compare their speed."""
        for batch in self.feed.epoch(epoch, first_step):
            if self._steps == LOOK or (self._steps and self._steps % OFTEN == 0):
                self._look()
            self._steps += 1
            yield batch

    def _look(self) -> None:
        """Name slow ranks that were not named before. Collective."""
        for rank, text in self._slow_ranks(self._gather()).items():
            if rank not in self._told:
                self._told.add(rank)
                logger.info(f'{text}; train.shares = "measured" gives slow ranks fewer samples')

    def _gather(self) -> list[SpeedReport]:
        """The reports of all ranks; none if one cannot say. Collective."""
        reports = self.context.allgather_object(self.speedometer.report(), SpeedReport)
        return reports if all(math.isfinite(report.seconds) for report in reports) else []

    def _slow_ranks(
        self, reports: Sequence[SpeedReport], and_gets: Callable[[int], str] = lambda rank: ""
    ) -> dict[int, str]:
        """Slow ranks, and a note about each of them."""
        times = sorted(report.seconds for report in reports) or [0.0]
        usual = times[(len(times) - 1) // 2]
        return {
            rank: f"rank {rank} on {report.node} computes {report.seconds / usual:.1f} times "
            f"slower than the median{and_gets(rank)}: {report.reason}"
            for rank, report in enumerate(reports)
            if report.seconds > SLOW * usual
        }


class MeasuredShares(RankSpeeds):
    """Divides the batches anew, after the first steps and between epochs.

    The order of the samples does not depend on their shares, so that this is possible at any step.
    """

    def epoch(self, epoch: int, first_step: int = 0) -> Iterator[StepBatch]:
        """As `Feed.epoch`. Collective: at some steps the ranks compare their speed."""
        self.rebalance()
        first_steps = self.feed.epoch(epoch, first_step)
        if self.feed.sampler.borders is None:  # not measured yet
            yield from islice(first_steps, FIRST)
            first_steps.close()
            self.rebalance()
            first_steps = self.feed.epoch(epoch, first_step + FIRST)
        yield from first_steps

    def rebalance(self) -> None:
        """Divide the batches by the speed of the ranks. Collective."""
        if not (reports := self._gather()):
            return
        seconds = np.array([report.seconds for report in reports])
        batch = self.feed.sampler.global_batch
        new = borders(batch, (1 / seconds).tolist())
        lanes = [np.diff(each) for each in (self._borders, new)]
        before, after = ((own * seconds).max() for own in lanes)
        if after > (1 - GAIN) * before:
            return
        self.feed.divide(new)
        found = self._slow_ranks(
            reports, lambda rank: f", and gets {lanes[1][rank]} of {batch} samples of a batch"
        )
        for text in found.values():
            logger.info(text)

    @property
    def _borders(self) -> tuple[int, ...]:
        size = self.feed.sampler.size
        even = tuple(rank * self.feed.sampler.global_batch // size for rank in range(size + 1))
        return self.feed.sampler.borders or even


def choose_shares(
    setting: str | Sequence[float], feed: Feed, strategy: AnyStrategy, context: Context
) -> RankSpeeds | None:
    """Divide the batches as `train.shares` says.

    Returns:
        What compares the speed of the ranks; None: nothing does, as they need each other in a pass,
        or work on GPUs, whose speed can only be measured by waiting for them.

    Raises:
        ConfigError: The list does not fit, or the speed of ranks cannot be measured.
    """
    if setting == "even":
        apart = strategy.admits_unequal_shares and not feed.stages_empty
        if context.size == 1 or not apart:
            return None
        if set(context.allgather_object(strategy.parameters.ops.name, str)) != {"numpy"}:
            return None
        return RankSpeeds(feed, context, Speedometer(strategy))
    if isinstance(setting, str):
        if feed.stages_empty:
            raise ConfigError(
                "the ranks wait for each other within passes (batch norm over all ranks, zero of "
                "stage 3), so that their own speed cannot be measured",
                setting="train.shares",
                remedy="give a list of one number for each rank",
            )
        return MeasuredShares(feed, context, Speedometer(strategy))
    if len(setting) != context.size:
        raise ConfigError(
            f"train.shares has {len(setting)} entries for {context.size} rank(s)",
            setting="train.shares",
            remedy='give one number for each rank, or "measured"',
        )
    feed.divide(borders(feed.sampler.global_batch, setting))
    return None
