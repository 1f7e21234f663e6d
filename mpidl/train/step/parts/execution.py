"""Executes a training step: its passes, the all-reduce and the optimizer's update.

A few scalars (loss, sample count, error and stop flags) are summed together with the gradients.
That is how an error or a signal on one rank reaches all ranks without an extra collective. The
update depends on these sums, so it is controlled by the host if the host reads them at once
(`ImmediateExecutor`), and otherwise by the GPU (`device_step.py`).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from typing import Protocol

from mpidl.sync import AsynchronousStrategy, StepScalars
from mpidl.train.step.components import PendingResult, StepBatch, StepOptions
from mpidl.train.step.optimizer_step import OptimizerStep
from mpidl.train.step.parts.batch_passes import BatchPasses, SkippedStep

Report = Callable[[int, StepScalars, float, int], None]


class StepExecutor(ABC):
    """Runs the passes, the all-reduce and the step's optimizer once, and delivers the scalars."""

    is_queued = False

    def __init__(self, passes: BatchPasses, options: StepOptions) -> None:
        self.passes = passes
        self.step = passes.step
        # A step waits for the all-reduce itself, and times its passes without that wait.
        self.step.model.parameters._await_gradients = None

    @abstractmethod
    def take(
        self, batches: Iterator[StepBatch], lr: float, step: int, flags: StepScalars | None
    ) -> PendingResult:
        """Start the work on the next batch, and return a function that waits for its result."""

    def defer_error(self, error: Exception | None, activity: str) -> None:
        """Raise an error on all ranks, at the latest when the step's result is read. Collective."""
        self.step.context.raise_on_all(error, activity)

    def read_gradient_factor(self) -> float:
        """Return the factor that the last update applied to gradients, but not to their buffer."""
        return 1.0


class ImmediateExecutor(StepExecutor):
    """Waits for the all-reduce, and returns when the parameters are updated."""

    def __init__(self, passes: BatchPasses, options: StepOptions) -> None:
        super().__init__(passes, options)
        step = self.step
        self._optimizer_step = OptimizerStep(
            step.strategy,
            step.optimizer,
            clip_norm=options.clip_norm,
            scaler=step.scaler,
            noise=options.private.noise if options.private else None,
            dynamic=step.dynamic if step.dynamic.active else None,
            counts_correct=passes.counts_correct,
        )

    def take(
        self, batches: Iterator[StepBatch], lr: float, step: int, flags: StepScalars | None
    ) -> PendingResult:
        self.passes.begin_step(needs_all_reduce=flags is not None)
        try:
            sums = self._run(batches, lr, step, flags)
        except SkippedStep:
            sums = StepScalars()
        finally:
            if self.step.dynamic.active:
                self.step.dynamic.end_step()
        self.passes.end_step()
        return lambda: sums

    def _run(
        self, batches: Iterator[StepBatch], lr: float, step: int, flags: StepScalars | None
    ) -> StepScalars:
        """Compute the gradients, sum them and update, and then raise any rank's error."""
        if isinstance(self.step.strategy, AsynchronousStrategy):
            return self._optimizer_step.run(self.passes.compute(batches, step), lr)
        local = self.passes.compute_or_flag(batches, step)
        copy_flags(flags, local)
        local = self.passes.replica_scalars(local)
        sums = self._optimizer_step.run(local, lr)
        self.passes.failures.check(sums, local, step)
        return sums


class StepUpdate(Protocol):
    """Turns one batch into one or more optimizer updates."""

    def take(
        self, batches: Iterator[StepBatch], lr: float, step: int, flags: StepScalars | None
    ) -> PendingResult:
        """Train on the next batch, and return a function that waits for the result."""

    def used_rate(self, lr: float) -> float:
        """Return the learning rate that the last step used; `lr` is the scheduled rate."""


class SingleUpdate:
    """Updates the flat buffer once per batch, with the step's optimizer."""

    def __init__(self, executor: StepExecutor) -> None:
        self._executor = executor

    def take(
        self, batches: Iterator[StepBatch], lr: float, step: int, flags: StepScalars | None
    ) -> PendingResult:
        return self._executor.take(batches, lr, step, flags)

    def used_rate(self, lr: float) -> float:
        return lr


def copy_flags(flags: StepScalars | None, local: StepScalars) -> None:
    """Copy this rank's stop and checkpoint flags into the scalars that it sends."""
    if flags is not None:
        local.stop = flags.stop
        local.written = flags.written
        local.due = flags.due


class PendingSteps:
    """A queue of training steps whose results the host has not yet read from the GPU.

    Args:
        report: Called for each step read, with (step number, scalars, learning rate, samples).
        lag: Number of steps that may stay unread.
    """

    def __init__(self, report: Report, lag: int) -> None:
        self._report = report
        self._lag = lag
        self._waiting: deque[PendingResult] = deque()

    def add(self, step: int, result: PendingResult, lr: float, samples: int) -> StepScalars:
        """Append a step, and read all but the last `lag` steps.

        Args:
            step: One-based number of the step.
            samples: Size of its global batch.

        Returns:
            The sum of the scalars of the steps that were read.
        """

        def finish() -> StepScalars:
            sums = result()
            self._report(step, sums, lr, samples)
            return sums

        return self.add_reader(finish)

    def add_reader(self, finish: PendingResult) -> StepScalars:
        """Append a function that waits for a step or a burst and reports it; otherwise as `add`."""
        self._waiting.append(finish)
        return self.read(self._lag)

    def read(self, left: int = 0) -> StepScalars:
        """Wait for all but the last `left` steps, and return the sum of their scalars."""
        total = StepScalars()
        while len(self._waiting) > left:
            total.add(self._waiting.popleft()())
        return total
