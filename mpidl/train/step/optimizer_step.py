"""Completes the all-reduce and updates the parameters, with all decisions made on the host."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, TypeGuard

from mpidl.backend import Array
from mpidl.comm import phases
from mpidl.optim import LossScaler, Optimizer, Parameters, clip_by_global_norm
from mpidl.sync import AnyStrategy, AsynchronousStrategy, StepScalars
from mpidl.train.step.dynamic_parameters import DynamicParameters

if TYPE_CHECKING:
    from mpidl.sync.asynchronous.parameter_server import ParameterServer
    from mpidl.train.privacy.steps import GaussianNoise


def sums_on_servers(strategy: AnyStrategy) -> TypeGuard[ParameterServer]:
    """Return whether servers weight, sum and clip the gradients of all workers in each step."""
    return getattr(strategy, "is_bulk_synchronous", False)


@dataclass(eq=False)
class OptimizerStep:
    """The second half of a step: gradient synchronization, clipping and the parameter update.

    Args:
        optimizer: The optimizer, created for `strategy.shard`.
        clip_norm: Maximum global gradient norm. 0 disables gradient clipping.
        scaler: The loss scaler, or None if the loss is not scaled.
        noise: Differential privacy noise, added to the all-reduced gradients.
        dynamic: Handles unused, unfrozen and modified parameters of PyTorch modules, if any.
        counts_correct: If False, `StepScalars.correct` is free to count the ranks that repeat their
            use of the parameters, which saves a collective.
    """

    strategy: AnyStrategy
    optimizer: Optimizer
    clip_norm: float = 0.0
    scaler: LossScaler | None = None
    noise: GaussianNoise | None = None
    dynamic: DynamicParameters | None = None
    counts_correct: bool = True

    def __post_init__(self) -> None:
        self.strategy.optimizer = self.optimizer
        if sums_on_servers(self.strategy) and self.strategy.server is not None:
            self.strategy.server.clip_norm = self.clip_norm

    def run(self, local: StepScalars, lr: float) -> StepScalars:
        """Synchronize the gradients and update the parameters.

        Returns:
            The scalars summed over the ranks, or this rank's if the strategy does not synchronize
            in this step.
        """
        phases.enter("reduce")
        strategy = self.strategy
        if sums_on_servers(strategy):
            self._prepare()
            strategy.sums = local
            strategy.apply_gradients(lr, self.optimizer.step)
            return local
        if strategy.averages_locally:  # each rank takes the mean over its local targets
            self._correct(strategy.parameters, local)
        if isinstance(strategy, AsynchronousStrategy):
            self._prepare()
            self._clip(strategy.parameters)
            strategy.apply_gradients(lr, (self.dynamic or self.optimizer).step)
            return local
        # The strategy completes the all-reduce, and calls `_update` unless a rank has failed.
        update = partial(self._update, lr)
        if self.counts_correct or self.dynamic is None or strategy.averages_locally:
            return strategy.step(local, update)
        sums = strategy.step(replace(local, correct=float(self.dynamic.repeats_usage)), update)
        sums.correct = 0.0
        return sums

    @staticmethod
    def _correct(gradients: Parameters, scalars: StepScalars) -> None:
        """Rescale the gradients so that ignored targets do not count in the mean."""
        if (factor := scalars.correction) != 1:
            for values in gradients.tables.gradient_parts(gradients.gradients):
                values *= values.dtype.type(factor)

    def _update(self, lr: float) -> None:
        """Clip the gradients and run the optimizer. Skip both after a float16 overflow."""
        phases.enter("update")
        shard, extra = self.strategy.shard, self._prepare()
        if not self.strategy.averages_locally:
            self._correct(shard, self.strategy.sums)
            if extra is not None:
                extra *= extra.dtype.type(self.strategy.sums.correction)
        if self.noise is not None:
            self.noise.add(self.strategy)
        if self.scaler is None or self.scaler.accept(shard, extra):
            self._clip(shard, extra)
            (self.dynamic or self.optimizer).step(lr)
        phases.enter("reduce")  # some strategies send the new parameters

    def _prepare(self) -> Array | None:
        """Handle unused and modified parameters; return the gradients of unfrozen parameters."""
        if self.dynamic is None:
            return None
        strategy = self.strategy
        is_repeated = not self.counts_correct and strategy.sums.correct == strategy.group.size
        self.dynamic.prepare(self.scaler.scale if self.scaler else 1.0, is_repeated=is_repeated)
        return self.dynamic.gradients

    def _clip(self, gradients: Parameters, extra: Array | None = None) -> None:
        if self.clip_norm:
            clip_by_global_norm(gradients, self.strategy.parameters.ops, self.clip_norm, extra)
