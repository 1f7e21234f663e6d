"""The training step: forward pass, loss, backward pass, gradient synchronization, update.

`TrainingStep` runs the micro-batches of this rank and accumulates their gradients in the flat
buffer (`accumulation.py`). During the last backward pass it hands each finished range of the buffer
to the strategy, so communication overlaps with computation. `OptimizerStep` then completes the
all-reduce and updates the parameters.

A few scalars (loss, sample count, error and stop flags) are summed together with the gradients.
That is how all ranks learn of an error or a signal on one rank without an extra collective.

Subclasses: `DeviceStep` (GPU, no host synchronization), `DividedStep` (model parallelism),
`CustomStep` (a module's `training_step`) and `PhasedStep` (a module's own optimizers). The last two
combine with each other and with `DeviceStep`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Literal

from mpidl.backend import Array
from mpidl.comm import phases
from mpidl.comm.context import Context
from mpidl.errors import NumericsError
from mpidl.nn import Forward, GradientsReady, Loss, LossResult, Model
from mpidl.optim import LossScaler, Optimizer, Parameters, Stateful, clip_by_global_norm
from mpidl.sync import AnyStrategy, AsynchronousStrategy, StepScalars
from mpidl.train.observers.events import Observers
from mpidl.train.step.accumulation import GradientAccumulator
from mpidl.train.step.dynamic_parameters import DynamicParameters
from mpidl.train.step.full_memory import explain_memory
from mpidl.train.step.passes import TrainingPasses
from mpidl.train.step.shared_state import SharedState

if TYPE_CHECKING:
    from mpidl.parallel.ranks import Division
    from mpidl.privacy.passes import ClippedPasses, PassSums
    from mpidl.privacy.steps import GaussianNoise, PrivateSteps

MicroBatch = tuple[Array, Array]  # inputs (n, ...) and targets (n, ...), on the device
PendingResult = Callable[[], StepScalars]  # waits for a step; returns its result or raises


@dataclass(frozen=True)
class StepBatch:
    """This rank's part of a global batch.

    Attributes:
        micro_batches: `StepOptions.micro_batches` pairs (inputs, targets); None for an empty
            micro-batch. The next pair is fetched while the device still computes the previous one.
        count: Number of samples on this rank.
        global_count: Number of samples on all ranks.
    """

    micro_batches: Iterable[MicroBatch | None]
    count: int
    global_count: int

    @classmethod
    def whole(cls, inputs: Array, targets: Array, ranks: int = 1) -> StepBatch:
        """Return a batch with one micro-batch, assuming that each rank has equally many samples."""
        return cls([(inputs, targets)], len(inputs), len(inputs) * ranks)


@dataclass(frozen=True)
class StepOptions:
    """Options of a `TrainingStep`.

    Attributes:
        micro_batches: Gradient accumulation: micro-batches per step on this rank. A power of two.
        clip_norm: Maximum global gradient norm. 0 disables gradient clipping.
        scale_loss: Use dynamic loss scaling, for float16.
        graphs: Capture the forward and backward pass as a CUDA graph. "auto" does so unless
            communication overlaps with the backward pass. Inputs and targets should then reuse the
            same buffers in every step.
        seed: Seed of random layers such as dropout.
        through: A wrapper to call instead of the model, such as a rollout or distillation.
        private: Differential privacy: clips per-sample gradients and adds noise to their sum.
        queued: Allow whole steps to be enqueued on a GPU without host synchronization. Must be
            False with fault tolerance, or if the speed of the ranks is measured.
        ahead: Allow step n + 1 to be enqueued before the results of step n are read on the host.
        timed: Wraps the callback that sends gradients in the backward pass, to measure its time.
    """

    micro_batches: int = 1
    clip_norm: float = 0.0
    scale_loss: bool = False
    graphs: Literal["auto", "on", "off"] = "off"
    seed: int = 0
    through: Forward | None = None
    private: PrivateSteps | None = None
    queued: bool = True
    ahead: bool = True
    timed: Callable[[GradientsReady], GradientsReady] | None = None


@dataclass(eq=False)
class OptimizerStep:
    """The second half of a step: gradient synchronization, clipping and the parameter update.

    Args:
        optimizer: The optimizer, created for `strategy.shard`.
        clip_norm: Maximum global gradient norm. 0 disables gradient clipping.
        scaler: The loss scaler, or None if the loss is not scaled.
        noise: Differential privacy noise, added to the all-reduced gradients.
        dynamic: Handles unused, unfrozen and modified parameters of PyTorch modules, if any.
    """

    strategy: AnyStrategy
    optimizer: Optimizer
    clip_norm: float = 0.0
    scaler: LossScaler | None = None
    noise: GaussianNoise | None = None
    dynamic: DynamicParameters | None = None

    def __post_init__(self) -> None:
        self.strategy.optimizer = self.optimizer

    def run(self, local: StepScalars, lr: float) -> StepScalars:
        """Synchronize the gradients and update the parameters.

        Returns:
            The scalars summed over the ranks, or this rank's if the strategy does not synchronize
            in this step.
        """
        phases.enter("reduce")
        strategy = self.strategy
        if strategy.averages_locally:  # each rank takes the mean over its local targets
            self._correct(strategy.parameters, local)
        if isinstance(strategy, AsynchronousStrategy):
            self._prepare()
            self._clip(strategy.parameters)
            strategy.apply_gradients(lr, (self.dynamic or self.optimizer).step)
            return local
        # The strategy completes the all-reduce, and calls `_update` unless a rank has failed.
        return strategy.step(local, partial(self._update, lr))

    @staticmethod
    def _correct(gradients: Parameters, scalars: StepScalars) -> None:
        """Rescale the gradients so that ignored targets do not count in the mean."""
        if (factor := scalars.correction) != 1:
            values = gradients.gradients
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
        self.dynamic.prepare(self.scaler.scale if self.scaler else 1.0)
        return self.dynamic.gradients

    def _clip(self, gradients: Parameters, extra: Array | None = None) -> None:
        if self.clip_norm:
            clip_by_global_norm(gradients, self.strategy.parameters.ops, self.clip_norm, extra)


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
        probe: Called before the first step to warn if the loss depends on the micro-batch split.
            Collective.
    """

    is_queued = False
    lag = 0
    terms: Mapping[str, tuple[float, float]] = MappingProxyType({})
    stateful: Mapping[str, Stateful] = MappingProxyType({})
    probe: Callable[[Context], None] | None = None
    division: Division | None = None
    _unscales = True  # False if the update divides by the loss scale

    def __init__(
        self,
        model: Model,
        loss: Loss,
        strategy: AnyStrategy,
        optimizer: Optimizer,
        context: Context,
        options: StepOptions | None = None,
        observers: Observers = (),
    ) -> None:
        options = options or StepOptions()
        self.model = model
        self.loss = loss
        self.strategy = strategy
        self.optimizer = optimizer
        self.context = context
        self.observers = observers
        self.micro_batches = options.micro_batches
        self.scaler = LossScaler(model.parameters, dynamic=options.scale_loss)
        self.shared = SharedState(model, context, options.seed)
        private = options.private
        self.dynamic = DynamicParameters(strategy, optimizer, private=private is not None)
        self._finish = OptimizerStep(
            strategy,
            optimizer,
            clip_norm=options.clip_norm,
            scaler=self.scaler,
            noise=private.noise if private else None,
            dynamic=self.dynamic if self.dynamic.active else None,
        )
        self.through = options.through or model
        self._passes = self._make_passes(options)
        # Some strategies (ZeRO-2 and ZeRO-3) reduce every micro-batch, so nothing accumulates here.
        leaves = 1 if strategy.reduces_micro_batches else options.micro_batches
        send = strategy.on_gradients_ready
        self._accumulator = GradientAccumulator(
            model.parameters,
            leaves,
            send if options.timed is None else options.timed(send),
            self.scaler if self._unscales else None,
        )
        self._error: Exception | None = None  # this rank's error, kept until all ranks know of it

    def _make_passes(self, options: StepOptions) -> TrainingPasses | ClippedPasses:
        if options.private:
            return options.private.passes(self.model, self.loss, options.through)
        graphs = options.graphs == "on" or (options.graphs == "auto" and not self.strategy.overlaps)
        return TrainingPasses(self.model, self.loss, graphs=graphs, through=options.through)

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
        try:
            return self._run(batches, lr, step, flags)
        finally:
            if self.dynamic.active:
                self.dynamic.end_step()

    def _run(
        self, batches: Iterator[StepBatch], lr: float, step: int, flags: StepScalars | None
    ) -> StepScalars:
        if isinstance(self.strategy, AsynchronousStrategy):
            return self._finish.run(self._compute(batches, step), lr)
        local = self._compute_or_flag(batches, step)
        if flags is not None:
            local.stop, local.written, local.due = flags.stop, flags.written, flags.due
        local = self._replica_scalars(local)
        sums = self._finish.run(local, lr)
        self._raise_failures(sums, local, step)
        return sums

    def _compute_or_flag(self, batches: Iterator[StepBatch], step: int) -> StepScalars:
        """Run `_compute`. If it fails, return a flag that makes all ranks raise the error."""
        try:
            return self._compute(batches, step)
        except Exception as error:
            self._raise_if_ranks_wait(error)
            self._error = self._error or error
            self._accumulator.reset()
            return StepScalars(failed=1.0)

    def _raise_if_ranks_wait(self, error: Exception) -> None:
        """Raise `error` at once if other ranks may be blocked in a collective inside the model."""
        if self.waits_in_passes:
            explained = explain_memory(error, self.model, len(self.optimizer.state))
            if explained is None or explained is error:
                raise error
            raise explained from error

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
        sums = self.run(batches, lr, step=step, flags=flags)
        return lambda: sums

    def defer_error(self, error: Exception | None, activity: str) -> None:
        """Raise an error on all ranks, at the latest when the step's result is read. Collective."""
        self.context.raise_on_all(error, activity)

    def used_rate(self, lr: float) -> float:
        """Return the learning rate that the last step really used; `lr` is the scheduled rate."""
        return lr

    def read_gradient_factor(self) -> float:
        """Return the factor that the last update applied to gradients, but not to their buffer."""
        return 1.0

    @property
    def waits_in_passes(self) -> bool:
        """Whether the passes contain collectives, as with ZeRO-3 or synchronized batch norm."""
        has_synchronized_layers = self.model.needs_collective and self.context.size > 1
        return self.model.parameters.gathers_in_passes or has_synchronized_layers

    def _replica_scalars(self, local: StepScalars) -> StepScalars:
        """Return the loss, counts and flags that this rank adds to the data-parallel sum."""
        return local

    def synchronize(self, step: int) -> StepScalars:
        """Make parameters and layer state identical on all ranks, after `step` steps. Collective.

        Returns:
            The summed flags, such as stop requests, since the ranks last synchronized.

        Raises:
            MpidlError: A step has failed on some rank since then; on all ranks.
        """
        self.shared.synchronize()
        sums = self.strategy.synchronize()
        self._raise_failures(sums, StepScalars(), step)
        return sums

    def _compute(self, batches: Iterator[StepBatch], step: int) -> StepScalars:
        """Read a batch, accumulate its gradients in the flat buffer, and return its scalars."""
        phases.enter("read", step + 1)
        batch = next(batches)
        for observer in self.observers:
            observer.pass_started()
        local = self._run_passes(batch, step)
        for observer in self.observers:
            observer.pass_finished(local)
        if self.strategy.averages_locally and not math.isfinite(local.loss):
            raise self._not_finite(step)  # no all-reduce would reveal it to the other ranks
        return local

    def _run_passes(self, batch: StepBatch, step: int) -> StepScalars:
        # Each micro-batch is divided by the size of the global batch, so the plain sum over micro-
        # batches and ranks is the mean gradient, even if their sizes differ.
        divisor = batch.count if self.strategy.averages_locally else batch.global_count
        self.loss.gradient_scale = self.scaler.scale
        self.model.runtime.sample_weight = self.scaler.scale / max(divisor, 1)
        leaves: list[StepScalars] = []
        staged = iter(batch.micro_batches)
        current = next(staged)
        for index in range(self.micro_batches):
            self.shared.begin(step, index, self.micro_batches)
            result = self._run_pass(current, divisor, self._accumulator.callback)
            count = len(current[1]) if current is not None else 0
            # Stage the next micro-batch now, because reading `result` waits for the device.
            current = next(staged) if index + 1 < self.micro_batches else None
            scalars = StepScalars(count=count)
            if result is not None:
                scalars.loss, scalars.correct = result.total, float(result.correct)
                scalars.present = result.present
            leaves.append(scalars)
            self._accumulator.end_micro_batch()
        return StepScalars.tree_sum(leaves, self.model.parameters.dtype)

    def _run_pass(
        self, micro_batch: MicroBatch | None, divisor: int, ready: GradientsReady | None
    ) -> LossResult | PassSums | None:
        """Compute the gradients of one micro-batch; zeros if it is empty."""
        if micro_batch is not None:
            return self._passes.run(*micro_batch, divisor, ready)
        self.model.parameters.gradients[...] = 0
        if ready is not None:
            ready(0, self.model.parameters.length)
        return None

    def _raise_failures(self, sums: StepScalars, local: StepScalars, step: int) -> None:
        """Raise on all ranks if any rank has failed in this step or the loss is not finite."""
        if sums.failed:
            error = explain_memory(self._error, self.model, len(self.optimizer.state))
            self.context.raise_on_all(error, f"training step {step + 1}")
        if not math.isfinite(sums.loss) and not self.strategy.averages_locally:
            local_error = None if math.isfinite(local.loss) else self._not_finite(step)
            self.context.raise_on_all(local_error, "training")
            # The local losses are finite, but their sum is not.
            raise self._not_finite(step, agreed=True)

    def _not_finite(self, step: int, *, agreed: bool = False) -> NumericsError:
        """Return the error for a non-finite loss, naming the first non-finite parameter."""
        parameters = self.model.parameters
        name = parameters.first_nonfinite(parameters.values)
        what = f"the loss is not finite at step {step + 1}"
        what += f"; parameter {name} is not finite: the training diverged" if name else ""
        return NumericsError(
            what,
            remedy="lower optim.lr or add optim.warmup_epochs; check the inputs; the last "
            "checkpoint is intact",
            agreed=agreed,
        )
