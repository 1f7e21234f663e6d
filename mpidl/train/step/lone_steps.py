"""The steps of a narrow dense network on a single CPU rank.

Such a step has nothing to exchange, and its kernels take no longer than the Python calls of a
general step. Its bits are those of `TrainingStep.run`.
"""

from __future__ import annotations

import math

from mpidl.comm import phases
from mpidl.sync import StepScalars
from mpidl.sync.synchronous.allreduce.strategy import AllReduce
from mpidl.train.assemble import Parts
from mpidl.train.step.components import enter_read
from mpidl.train.step.dense_passes import DensePasses
from mpidl.train.step.engine import passes_of
from mpidl.train.step.parts.batch_passes import ModelPasses
from mpidl.train.step.passes import MicroBatchRunner


class LoneSteps:
    """Gathers a batch, runs its dense passes and updates the weights, without the strategy."""

    def __init__(self, parts: Parts, passes: DensePasses) -> None:
        assert parts.feed.resident is not None
        self._parts = parts
        self._samples = parts.feed.resident
        self._passes = passes
        self._round = parts.model.parameters.spare.dtype.type  # as in an all-reduce

    def begin(self, step: int) -> None:
        """Tell the watchdog that a burst begins with a zero-based step."""
        enter_read(step)
        phases.enter("forward")

    def run(self, step: int, lr: float) -> StepScalars:
        """Take a zero-based step, and return its scalars."""
        parts = self._parts
        epoch, index = divmod(step, parts.steps)
        rows = self._samples.draw(epoch).rows[index]
        if len(rows) >= self._passes.min_rows:
            result = self._passes.run(*self._samples.gather(rows), len(rows))
            loss = float(self._round(result.total))
            if math.isfinite(loss):
                parts.step.optimizer.step(lr)
                return StepScalars(loss, float(result.correct), count=len(rows), present=len(rows))
        # The general step takes small batches, and reports a loss that is not finite.
        return parts.step.run(parts.feed.epoch(epoch, index), lr, step=step)


def find_lone_steps(parts: Parts) -> LoneSteps | None:
    """Return the short form of the steps of a run that takes bursts on the host, if it has one."""
    step, strategy, passes = parts.step, parts.strategy, passes_of(parts.step)
    if parts.data.context.size > 1 or step.micro_batches > 1 or type(strategy) is not AllReduce:
        return None
    changes_gradients = parts.plan.config.optim.clip_norm or strategy.compressor is not None
    if changes_gradients or strategy.meter or strategy.tuner or step.dynamic.active:
        return None
    assert isinstance(passes, ModelPasses)
    dense = passes.runner.dense if isinstance(passes.runner, MicroBatchRunner) else None
    return None if dense is None else LoneSteps(parts, dense)
