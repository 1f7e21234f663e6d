"""Accumulates and weights the gradients of a custom loop's step."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from mpidl.base.log import logger
from mpidl.collectives import Group, all_reduce
from mpidl.errors import ConfigError
from mpidl.nn import Model
from mpidl.optim import Optimizer
from mpidl.step import passes_per_rank
from mpidl.sync import AnyStrategy, Zero
from mpidl.train.step.accumulation import GradientAccumulator
from mpidl.train.step.dynamic_parameters import DynamicParameters
from mpidl.train.step.optimizer_step import OptimizerStep


def _compare_counts(samples: int | None, group: Group) -> tuple[float, bool]:
    """Return this rank's weight, and whether no rank has samples. Collective."""
    counts = np.array([samples or 0, samples is None], np.float64)
    all_reduce(counts, comm=group, name="samples")
    total, unknown = counts.tolist()
    if samples is None or unknown or not total:
        return 1.0, not unknown
    return samples * group.size / total, False


@dataclass
class RankWeight:
    """This rank's samples in the current step, relative to an even split.

    Attributes:
        samples: The count given to `loss_divisor` in this step. Without it, a pass may belong to
            the loop of another network.
        value: The weight, once the step has received a gradient.
    """

    samples: int | None = None
    value: float | None = None

    def find(self, group: Group) -> float:
        """Return the weight during any backward pass. Collective."""
        if self.value is None:
            return _compare_counts(self.samples, group)[0]
        return self.value


class BackwardPasses:
    """Accumulates the gradients of a step's backward passes and sends the sum during the last pass.

    Each rank divides its gradients by its local sample count times the number of ranks, which needs
    no communication. If all ranks have the same count, the sum over ranks is the global mean. To
    correct for uneven counts, the ranks all-reduce their counts once per step, before the first
    gradient is sent, and rescale their gradients.

    Args:
        micro_batches: Number of backward passes per step, summed over all ranks.

    Attributes:
        count: Number of backward passes per step on this rank.
        done: Number of passes completed in the current step.
        samples: The local sample count given to `loss_divisor`; None if the loop scales the loss.
        is_idle: Whether none of the ranks whose gradients are combined has samples in this step.
    """

    def __init__(self, model: Model, strategy: AnyStrategy, micro_batches: int) -> None:
        self.count = passes_per_rank(micro_batches, strategy.context.size)
        if strategy.context.is_root and micro_batches > self.count * strategy.context.size:
            logger.warning(
                f"micro_batches={micro_batches} is not a multiple of the {strategy.context.size} "
                "ranks, so each rank runs one backward pass per step"
            )
        self.model = model
        self.strategy = strategy
        leaves = 1 if strategy.reduces_micro_batches else self.count
        self._accumulator = GradientAccumulator(strategy.parameters, leaves, self._send)
        self.weight = RankWeight()
        self.done = 0
        self.samples: int | None = None
        self.is_idle = False

    def connect_batch_norm(self, group: Group | None) -> None:
        """Give the rank's weight to synchronized batch norm, which sums gradients within a pass."""
        if group is not None and self.model.needs_collective and not self.strategy.averages_locally:
            self.model.runtime._find_rank_weight = partial(self.weight.find, group)

    def on_gradients_ready(self, start: int, stop: int) -> None:
        """Accumulate the flat gradient range [start, stop); in the last backward pass, send it."""
        if self.done == self.count:
            raise self._miscounted(self.done + 1)
        self._weigh(self.samples)
        self._accumulator.on_gradients_ready(start, stop)
        if start == 0:  # the first layer comes last
            self._accumulator.advance()
            self.done += 1
            if self.done == self.count and isinstance(self.strategy, Zero):
                parameters = self.strategy.parameters  # a module may add gradients later
                parameters._are_gradients_sent = not parameters.bindings

    def _send(self, start: int, stop: int) -> None:
        self._scale(start, stop)
        self.strategy.on_gradients_ready(start, stop)

    def finish(self, count: float) -> None:
        """Finish accumulating and scaling the gradients, before the optimizer step.

        Args:
            count: The local sample count. A rank without samples need not have run a pass.
        """
        if not count and not self.done:
            self._send_zeros()
        elif self.done < self.count > 1:
            raise self._miscounted(self.done)
        elif not self.done:  # `backward` had no callback, so nothing has been sent yet
            self._weigh(self.samples)
            self._scale(0, self.strategy.parameters.length)
        self.strategy.parameters._are_gradients_sent = False
        self.done = 0
        self.weight.value = self.weight.samples = None

    def _send_zeros(self) -> None:
        """Send zero gradients if this rank has no samples, so that the other ranks do not hang."""
        if self.model.needs_collective or self.model.parameters.gathers_in_passes:
            raise ConfigError(
                "every rank must run the forward and backward pass if parameters are sharded or "
                "batch statistics are synchronized, but this rank has run none with "
                "on_gradients_ready",
                where="mpidl.fleet",
                remedy="call forward, loss and backward with an empty batch (x[:0], y[:0]), and "
                "pass optimizer.on_gradients_ready to backward on all ranks",
            )
        self._weigh(0)
        for _ in range(self.count):
            self.model.parameters.gradients[...] = 0
            self.on_gradients_ready(0, self.strategy.parameters.length)

    def _weigh(self, samples: int | None) -> None:
        """Compute this rank's gradient weight, once per step. Collective."""
        if self.weight.value is not None:
            return
        self.weight.value, self.is_idle = 1.0, samples == 0
        if not self.strategy.averages_locally and self.strategy.context.size > 1:
            self.weight.value, self.is_idle = _compare_counts(samples, self.strategy.group)

    def _scale(self, start: int, stop: int) -> None:
        """Multiply the gradients [start, stop) by this rank's weight."""
        if self.weight.value == 1:
            return
        for part in self.strategy.parameters.storage.gradient_range(start, stop):
            if self.weight.value:
                part *= part.dtype.type(self.weight.value)
            else:
                part[...] = 0  # a mean over no samples may be NaN

    def _miscounted(self, passes: int) -> ConfigError:
        return ConfigError(
            f"expected {self.count} backward passes per rank before a step, got {passes}",
            where="mpidl.fleet",
            remedy="set micro_batches of DistributedOptimizer to the number of passes per step "
            "over all ranks, and pass on_gradients_ready to each backward call; if a rank runs out "
            "of samples, "
            "use empty batches (x[:0])",
        )


class StepUnlessIdle(OptimizerStep):
    """Skips the update in a step without samples, so that momentum and decay change nothing."""

    def __init__(
        self,
        passes: BackwardPasses,
        optimizer: Optimizer,
        dynamic: DynamicParameters,
        clip_norm: float,
    ) -> None:
        super().__init__(
            passes.strategy, optimizer, clip_norm, dynamic=dynamic if dynamic.active else None
        )
        self._passes = passes

    def _update(self, lr: float) -> None:
        gradients: Any = self.strategy.shard.gradients
        # The strategy may have stored the mean gradient of other ranks here.
        if not self._passes.is_idle or bool(gradients.any()):
            super()._update(lr)
