"""Several Hogwild! steps of a small PyTorch module for one round of bookkeeping.

A step on sparse tables takes about a millisecond, which is less than the seeding, staging and
reporting around it. After each ordinary step, a rank therefore claims a burst of further steps,
stages their batches together, and runs only the module, the loss and the update for each.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from itertools import accumulate, islice
from typing import TYPE_CHECKING

import numpy as np

from mpidl.backend import Array
from mpidl.comm import phases
from mpidl.data import Batch
from mpidl.data.storage.gc_control import COLLECTOR
from mpidl.optim import SGD
from mpidl.sync import StepScalars
from mpidl.sync.asynchronous.hogwild import Hogwild
from mpidl.sync.asynchronous.rounds import StepRound
from mpidl.train.assemble import Parts
from mpidl.train.feed.batches import Feed
from mpidl.train.observers.events import Observer
from mpidl.train.step.bursts import BurstReport, FinishedStep, allows_bursts, handles_event
from mpidl.train.step.components import enter_read
from mpidl.train.step.engine import passes_of
from mpidl.train.step.optimizer_step import OptimizerStep

if TYPE_CHECKING:
    from mpidl.adapter.lean import ModuleInputs

CPU_SECONDS = 0.1  # of a burst
MAX_SECONDS = 1.0  # by the clock, if a rank waits for its core or for files
MAX_STEPS = 128
MAX_BYTES = 8 << 20  # of the staged samples
# A burst is at most this part of the steps so far. The ranks' learning rates then stay close, even
# in a warmup.
MAX_FRACTION = 1 / 2


def can_burst(parts: Parts, observers: Sequence[Observer]) -> bool:
    """Return whether this rank of an asynchronous run can take bursts."""
    strategy, feed = parts.strategy, parts.feed
    if type(strategy) is not Hogwild or not allows_bursts(parts, observers):
        return False
    # One worker is deterministic, whereas the length of a burst depends on the clock.
    if strategy.workers == 1 or strategy.group.node_count > 1 or not parts.model.parameters.tables:
        return False
    if type(feed) is not Feed or not feed.loader.reader.manifest.shards:
        return False
    if feed.augmented or parts.task.draws or parts.teacher or parts.step.micro_batches > 1:
        return False
    from mpidl.adapter.lean import find_lean_module

    return find_lean_module(parts.model) is not None


class HogwildBursts:
    """Runs the bursts of one round, in a run for which `can_burst` holds.

    Args:
        batches: The batches from which the ordinary steps draw too.

    Attributes:
        read_error: The error of a read, which has ended a burst early.
    """

    def __init__(
        self,
        parts: Parts,
        batches: Iterator[Batch],
        current: StepRound,
        observers: Sequence[Observer],
    ) -> None:
        from mpidl.adapter.lean import BurstPasses, find_lean_module

        step, optim = parts.step, parts.plan.config.optim
        layer = find_lean_module(parts.model)
        assert layer is not None and isinstance(step.strategy, Hogwild)
        self._parts = parts
        self._batches = batches
        self._round = current
        self._strategy = step.strategy
        self._passes = BurstPasses(layer, step.loss)
        self._stoppers = [each for each in observers if handles_event(each, "stop_requested")]
        self._update = OptimizerStep(
            step.strategy, step.optimizer, optim.clip_norm, dynamic=step.dynamic
        )
        is_sgd = type(step.optimizer) is SGD and SGD.is_sparse(step.optimizer.options)
        has_extras = step.optimizer.groups or optim.clip_norm or optim.changes_momentum
        self._is_plain_sgd = is_sgd and not (has_extras or step.strategy.options.sparse)
        fields = parts.feed.loader.reader.fields.values()
        sample = sum(math.prod(field.shape) * np.dtype(field.dtype).itemsize for field in fields)
        batch = sample * parts.plan.config.train.global_batch / step.strategy.workers
        self._max_length = min(MAX_STEPS, int(MAX_BYTES / batch))
        self._length = 1
        self.read_error: Exception | None = None

    def run(self, ticket: int, report: BurstReport, sums: StepScalars) -> int:
        """Take a burst after the ordinary step `ticket`, add to `sums`, and return its length."""
        begun = time.monotonic()
        cpu_begun = time.thread_time()
        workers = self._strategy.workers
        so_far = int(self._round.step_of(ticket) * MAX_FRACTION)
        left = (self._round.budget - ticket) // (2 * workers)  # so that all ranks end together
        length = min(self._length, self._max_length, so_far, left)
        if not length:
            return 0
        tickets = self._strategy._begin_burst(length)
        staged = self._stage(len(tickets))
        phases.enter("forward")
        records = []
        with self._passes.running(tickets.start, length):
            for number, (inputs, targets) in zip(tickets, staged, strict=False):
                if self._is_stopping():
                    break
                step = self._round.step_of(number)
                if time.monotonic() - begun > MAX_SECONDS:  # the watchdog limits single steps
                    enter_read(step)
                    phases.enter("forward")
                lr = self._parts.rate.at(step)
                scalars = self._take(inputs, targets, lr, step)
                sums.add(scalars)
                totals = len(targets) * workers, time.monotonic(), self._strategy.report_sent()
                records.append(FinishedStep(step + 1, scalars, lr, *totals))
        self._strategy._end_burst(len(records))
        report(records)
        cpu_fraction = (time.thread_time() - cpu_begun) / CPU_SECONDS
        fraction = max(cpu_fraction, (time.monotonic() - begun) / MAX_SECONDS)
        self._length = max(1, int(len(records) / fraction))
        return len(records)

    def _is_stopping(self) -> bool:
        return any(observer.stop_requested for observer in self._stoppers)

    def _stage(self, count: int) -> list[tuple[ModuleInputs, Array]]:
        """Read batches, and normalize and convert them all at once."""
        phases.enter("read")
        copies = []
        sizes = []
        try:
            for batch in islice(self._batches, count):
                COLLECTOR.step()
                copies.append({name: array.copy() for name, array in batch.arrays.items()})
                sizes.append(batch.count)
        except Exception as error:
            self.read_error = error
        if not copies:
            return []
        arrays = {name: np.concatenate([each[name] for each in copies]) for name in copies[0]}
        inputs = self._passes.split(self._parts.feed.inputs.features(arrays), sizes)
        targets = self._parts.feed.inputs.targets(arrays)
        batches = zip(inputs, sizes, accumulate(sizes), strict=True)
        return [(x, targets[stop - size : stop]) for x, size, stop in batches]

    def _take(self, inputs: ModuleInputs, targets: Array, lr: float, step: int) -> StepScalars:
        engine = self._parts.step
        total, correct, present = self._passes.differentiate(inputs, targets)
        if not math.isfinite(total):
            raise passes_of(engine).failures.not_finite(step)
        scalars = StepScalars(total, correct, count=len(targets), present=present)
        rate = lr * scalars.correction / self._strategy.workers
        if self._is_plain_sgd and self._passes.descend(rate):
            engine.optimizer.count += 1
        else:
            self._passes.collect()
            self._update.run(scalars, lr)
            engine.dynamic.end_step()
        return scalars
