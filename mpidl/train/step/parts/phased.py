"""The update of a module with `configure_optimizers`: one phase per optimizer, on one batch."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING

from mpidl.assembly.evaluate import TermSums
from mpidl.comm import phases
from mpidl.sync import StepScalars
from mpidl.sync.conflicts import reject_conflicts
from mpidl.train.optimization.module_optimizers import (
    GradientRecorder,
    ModuleOptimizers,
    ReportError,
)
from mpidl.train.optimization.sharded import mirror_groups
from mpidl.train.step.components import PendingResult, StepBatch
from mpidl.train.step.parts.execution import StepExecutor

if TYPE_CHECKING:
    from mpidl.adapter.optim import Evaluated

PhaseResult = Callable[[], tuple[StepScalars, TermSums]]  # waits for the passes of one phase


class PhasedUpdate:
    """Steps a module's own optimizers one by one.

    The gradients are computed, all-reduced and clipped once for each optimizer, and again whenever
    an optimizer calls its closure. The step's optimizer is a `GradientRecorder`, or with ZeRO the
    sharded counterpart of the module's only optimizer.
    """

    def __init__(self, executor: StepExecutor, optimizers: ModuleOptimizers) -> None:
        optimizer = executor.step.optimizer
        self._is_sharded = not isinstance(optimizer, GradientRecorder)
        self.step = executor.step
        self._executor = executor
        self._passes = executor.passes
        self._optimizers = optimizers
        self._gradients = optimizer.gradients if isinstance(optimizer, GradientRecorder) else {}
        self._has_checked_monitors = False
        self._used_rate: float | None = None

    def take(
        self, batches: Iterator[StepBatch], lr: float, step: int, flags: StepScalars | None
    ) -> PendingResult:
        """Take one step with each optimizer. The result has the sum of their losses.

        `lr` is ignored, because each optimizer has its own learning rate.
        """
        bound = self._optimizers.bound
        self._passes.may_skip = len(bound.optimizers) > 1
        self._passes.reuses_batch = bound.may_repeat
        if self._passes.may_skip:
            self._check_feature("several_optimizers")
        needs_results = bound.reads_loss or self._optimizers.monitors_training
        is_late = bool(self.step.lag) and self._has_checked_monitors and not needs_results
        outcomes: list[tuple[Exception | None, str]] = []
        report = self._choose_report(outcomes, is_late=is_late)
        batches = self._replay(batches) if self._passes.reuses_batch else batches
        results: list[PhaseResult] = []
        rates: dict[int, float] = {}  # of the phases that were not skipped
        for phase in range(len(bound.optimizers)):
            self._passes.phase = phase
            rate = bound.learning_rate(phase)
            self.step.dynamic.optimized = tensors = bound.tensors(phase)
            if self._is_sharded:
                self.step.optimizer.groups = mirror_groups(bound.optimizers[phase], tensors)
            results.append(self._evaluate(batches, step, flags if phase == 0 else None))
            loss = math.nan if is_late else results[phase]()[0].mean_loss
            if not self._passes.is_skipped:
                rates[phase] = rate
                if self._is_sharded:  # a step without gradients, which schedulers expect
                    bound.optimizers[phase].zero_grad()
                    bound.optimizers[phase].step()
                elif self._gradients:  # none after an overflow in float16
                    self._update_phase(batches, step, loss, report)
        self._used_rate = next(iter(rates.values()), None)
        combined = cache(lambda: self._combine(results, rates, step))

        def read() -> StepScalars:
            sums, self.step.terms = combined()
            return sums

        if not is_late:
            read()
        self._optimizers.finish_step(step, set(rates), report)
        if outcomes:
            self.step.context.raise_on_all(*min(outcomes, key=lambda each: each[0] is None))
        if len(rates) == len(bound.optimizers) and not self._has_checked_monitors:
            self._has_checked_monitors = True
            self._optimizers.check_monitors(step + 1)
        return read

    def _choose_report(
        self, outcomes: list[tuple[Exception | None, str]], *, is_late: bool
    ) -> ReportError | None:
        """Return what takes the errors of optimizers and schedulers; None raises each at once."""
        if is_late:
            return self._executor.defer_error
        if self._passes.may_skip or self._passes.reuses_batch:  # further passes may follow
            return None
        return lambda error, activity: outcomes.append((error, activity))

    def _combine(
        self, results: list[PhaseResult], rates: Mapping[int, float], step: int
    ) -> tuple[StepScalars, TermSums]:
        """Wait for the phases of a step, and return its scalars and metrics."""
        result = StepScalars()
        loss = 0.0
        terms: dict[str, tuple[float, float]] = {}
        for phase, (sums, named) in enumerate(read() for read in results):
            result = sums if phase == 0 else replace(result, count=result.count or sums.count)
            terms |= named
            if phase in rates:
                loss += sums.mean_loss
                if self._passes.may_skip:
                    terms[f"phase{phase}_loss"] = sums.mean_loss, 1.0
                    terms[f"phase{phase}_lr"] = rates[phase], 1.0
        if math.isfinite(loss):  # a skipped step must not spoil the monitored means
            self._optimizers.record(step, terms | {"loss": (loss, 1.0)})
        if self._passes.may_skip:
            result = replace(result, loss=loss * result.count, present=0.0)
        return result, terms

    def used_rate(self, lr: float) -> float:
        """Return the learning rate of the first optimizer that was not skipped in the last step."""
        return lr if self._used_rate is None else self._used_rate

    def _replay(self, batches: Iterator[StepBatch]) -> Iterator[StepBatch]:
        """Take the next batch, and yield copies of that batch indefinitely."""
        batch = next(batches)
        kept = list(self._passes.copy_micro_batches(batch))
        batch = replace(batch, micro_batches=kept)
        while True:
            yield replace(batch, micro_batches=self._passes.copy_micro_batches(batch))

    def _evaluate(
        self, batches: Iterator[StepBatch], step: int, flags: StepScalars | None = None
    ) -> PhaseResult:
        self._gradients.clear()
        wait = self._executor.take(batches, float(self._is_sharded), step, flags)
        return cache(lambda: (wait(), self.step.terms))

    def _update_phase(
        self, batches: Iterator[StepBatch], step: int, loss: float, report: ReportError | None
    ) -> None:
        """Step the current optimizer, once its loss and gradients have been computed."""
        bound = self._optimizers.bound
        gradients = self._gradients
        phase = self._passes.phase
        name = type(bound.optimizers[phase]).__name__
        activity = f"{name}.step"

        def evaluate() -> Evaluated:
            self.step.context.raise_on_all(None, activity)  # matches `together` on a failed rank
            self._check_feature("closure")
            return self._evaluate(batches, step)()[0].mean_loss, gradients

        if self._optimizers.on_gradients is not None:
            optimized = gradients.keys() & bound.tensors(phase)
            self._optimizers.on_gradients(phase, {name: gradients[name] for name in optimized})
        phases.enter("update")
        with self._optimizers.together(activity, step, phase, report):
            bound.step(phase, (loss, gradients), evaluate)

    def _check_feature(self, name: str) -> None:
        """Reject a feature of the module's optimizers if it conflicts with the step."""
        strategy = self.step.strategy
        is_altered = not strategy.sums_gradients(strategy.options)
        skips = self._passes.failures.skips_nonfinite
        if is_altered or skips or self.step.scaler.dynamic:
            features = {name: True, "altered_sums": is_altered, "float16": self.step.scaler.dynamic}
            features["skip_nonfinite"] = skips
            reject_conflicts(features, where="configure_optimizers", agreed=True)
