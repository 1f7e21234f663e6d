"""The training step: forward pass, loss, backward pass, gradient synchronization, update.

On a CPU, `TrainingStep.run` makes these calls. Each level works on a smaller unit:

1. `SingleUpdate.take` (parts/execution.py) handles a batch, with one update.
2. `ImmediateExecutor.take` runs that update: first 3, and then 5.
3. `ModelPasses.run_passes` (parts/batch_passes.py) adds the gradients of this rank's micro-batches.
4. `MicroBatchRunner.run` (passes.py) calls `Model.forward`, the loss and the backward pass for one
   micro-batch, or replays their recorded kernel calls.
5. `OptimizerStep.run` (optimizer_step.py) lets the strategy sum the gradients over the ranks, and
   calls the optimizer.

`StepParts` selects the classes of levels 1 to 3. A new variant is a new part, not a subclass.

* Update: `PhasedUpdate` makes one update for each of a module's own optimizers.
* Executor: `QueuedModelExecutor` and `QueuedCustomExecutor` enqueue the step on a GPU, and the host
  reads its results one step later.
* Passes: `CustomPasses` calls a module's `training_step`, and `PipelinePasses` runs a
  model-parallel schedule.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import TYPE_CHECKING

from mpidl.comm.context import Context
from mpidl.nn import Loss, Model
from mpidl.optim import LossScaler, Optimizer, Stateful
from mpidl.sync import AnyStrategy, StepScalars
from mpidl.train.observers.events import Observers
from mpidl.train.step.components import MicroBatch as MicroBatch
from mpidl.train.step.components import PendingResult, StepComponents
from mpidl.train.step.components import StepBatch as StepBatch
from mpidl.train.step.components import StepOptions as StepOptions
from mpidl.train.step.dynamic_parameters import DynamicParameters
from mpidl.train.step.parts.batch_passes import BatchPasses, ModelPasses
from mpidl.train.step.parts.execution import (
    ImmediateExecutor,
    SingleUpdate,
    StepExecutor,
    StepUpdate,
)
from mpidl.train.step.shared_state import SharedState

if TYPE_CHECKING:
    from mpidl.parallel.ranks import Division


@dataclass(frozen=True)
class StepParts:
    """The constructors of the three parts of a `TrainingStep`."""

    passes: Callable[[StepComponents, StepOptions], BatchPasses] = ModelPasses
    update: Callable[[StepExecutor], StepUpdate] = SingleUpdate
    executor: type[StepExecutor] = ImmediateExecutor


class TrainingStep:
    """Run training steps for a model, a loss, an optimizer and a synchronization strategy.

    Args:
        model: The model. Its gradients are written to its flat buffer.
        loss: The loss function.
        strategy: Synchronizes the gradients. Call `strategy.start()` before the first step.
        optimizer: The optimizer, created for `strategy.shard`.
        context: The data-parallel ranks.
        options: Gradient accumulation, clipping, loss scaling and other options.
        observers: Notified before and after the forward and backward passes of each step.

    Attributes:
        through: The model, or the wrapper that training passes call instead of it.
        scaler: The loss scaler, for float16.
        shared: Batch norm statistics and other layer state that is synchronized across ranks.
        dynamic: Handles the parameters that PyTorch modules leave unused, unfreeze or modify.
        is_queued: Whether `take` only enqueues a step on a GPU.
        lag: Number of further steps that may be enqueued before the result of a step is read.
        division: The model-parallel layout, or None if this rank has the whole model.
        terms: The (sum, count) of each named metric of the last step. Only a module's
            `training_step` produces such metrics.
        stateful: Additional components to save in checkpoints, by name.
        probe: Called before the first step to reject a loss that depends on the micro-batch split.
            Collective.
    """

    is_queued = False
    lag = 0
    terms: Mapping[str, tuple[float, float]] = MappingProxyType({})
    stateful: Mapping[str, Stateful] = MappingProxyType({})
    probe: Callable[[Context], None] | None = None
    division: Division | None = None

    def __init__(
        self,
        model: Model,
        loss: Loss,
        strategy: AnyStrategy,
        optimizer: Optimizer,
        context: Context,
        options: StepOptions | None = None,
        observers: Observers = (),
        *,
        _parts: StepParts | None = None,
    ) -> None:
        options = options or StepOptions()
        parts = _parts or StepParts()
        self.model = model
        self.loss = loss
        self.strategy = strategy
        self.optimizer = optimizer
        self.context = context
        self.observers = observers
        self.micro_batches = options.micro_batches
        self.scaler = LossScaler(model.parameters, dynamic=options.scale_loss)
        self.scaler.always_checks = options.skip_nonfinite
        self.shared = SharedState(model, context, options.seed, strategy, passes_match=True)
        model.runtime._disable_checks()
        self.dynamic = DynamicParameters(strategy, optimizer, private=options.private is not None)
        self.through = options.through or model
        strategy.optimizer = optimizer
        if parts.executor.is_queued:
            self.is_queued = True
            # With dynamic loss scaling, the next step needs the new scale.
            self.lag = int(options.ahead and not self.scaler.dynamic)
        # A reference cycle would keep the model's memory until the next garbage collection.
        self._passes = parts.passes(weakref.proxy(self), options)
        self._executor_part = parts.executor(self._passes, options)
        self._update_part = parts.update(self._executor_part)

    def run(
        self,
        batches: Iterator[StepBatch],
        lr: float,
        *,
        step: int = 0,
        flags: StepScalars | None = None,
    ) -> StepScalars:
        """Run one step. Collective, unless the strategy is asynchronous.

        Args:
            batches: Iterator from which one batch is taken. An error in it fails the step.
            lr: The learning rate.
            step: Zero-based index of the step in the run. It seeds random layers.
            flags: This rank's `stop`, `written` and `due` flags, to be summed over the ranks.

        Returns:
            The scalars summed over the ranks; this rank's own with an asynchronous strategy.

        Raises:
            MpidlError: The step failed on some rank. Raised on all ranks, unless the strategy is
                asynchronous or the other ranks are blocked in a pass (`waits_in_passes`).
            NumericsError: The loss is not finite.
        """
        return self._update_part.take(batches, lr, step, flags)()

    def take(
        self,
        batches: Iterator[StepBatch],
        lr: float,
        *,
        step: int = 0,
        flags: StepScalars | None = None,
    ) -> PendingResult:
        """Start a step like `run`, and return a function that waits for the step's result.

        Call each returned function exactly once, in step order, and before reading the model or
        the optimizer. It raises the step's error, if any.
        """
        if self.is_queued:
            return self._update_part.take(batches, lr, step, flags)
        sums = self.run(batches, lr, step=step, flags=flags)  # a subclass may override `run`
        return lambda: sums

    def defer_error(self, error: Exception | None, activity: str) -> None:
        """Raise an error on all ranks, at the latest when the step's result is read. Collective."""
        self._executor_part.defer_error(error, activity)

    def used_rate(self, lr: float) -> float:
        """Return the learning rate that the last step really used; `lr` is the scheduled rate."""
        return self._update_part.used_rate(lr)

    def read_gradient_factor(self) -> float:
        """Return the factor that the last update applied to gradients, but not to their buffer."""
        return self._executor_part.read_gradient_factor()

    @property
    def waits_in_passes(self) -> bool:
        """Whether the passes contain collectives, as with ZeRO-3 or synchronized batch norm."""
        return self._passes.has_collectives

    def synchronize(self, step: int) -> StepScalars:
        """Make parameters and layer state identical on all ranks, after `step` steps. Collective.

        Returns:
            The summed flags, such as stop requests, since the ranks last synchronized.

        Raises:
            MpidlError: A step has failed on some rank since then; on all ranks.
        """
        self.shared.synchronize()
        sums = self.strategy.synchronize()
        self._passes.failures.check(sums, StepScalars(), step)
        return sums


def passes_of(step: TrainingStep) -> BatchPasses:
    """Return the part of a step that runs its passes, which is not a public member."""
    return step._passes


def executor_of(step: TrainingStep) -> StepExecutor:
    """Return the part of a step that executes it, which is not a public member."""
    return step._executor_part


def make_room(step: TrainingStep) -> None:
    """Return the memory of a step's CUDA graphs before other work on the GPU. Collective."""
    if step._passes.graphs is not None:
        step._passes.graphs.make_room()
