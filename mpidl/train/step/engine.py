"""One step of training, written once: forward, loss, backward, exchange, update.

`mpidl train`, `mpidl.fleet`, the examples and the benchmarks all take their steps here.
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
from mpidl.train.step.accumulation import TreeSum
from mpidl.train.step.dynamic_parameters import DynamicParameters
from mpidl.train.step.full_memory import explain_memory
from mpidl.train.step.passes import TrainingPasses
from mpidl.train.step.shared_state import SharedState

if TYPE_CHECKING:
    from mpidl.parallel.ranks import Division
    from mpidl.privacy.passes import ClippedPasses, PassSums
    from mpidl.privacy.steps import GaussianNoise, PrivateSteps

MicroBatch = tuple[Array, Array]  # inputs (n, ...) and targets (n, ...), on the device
Taken = Callable[[], StepScalars]  # waits for a step; what `TrainingStep.run` returns and raises


@dataclass(frozen=True)
class StepBatch:
    """This rank's part of a global batch.

    Attributes:
        micro_batches: `StepOptions.micro_batches` of them; None for one without samples. Each
            is asked for while the device still computes the one before.
        count: Samples of this rank.
        global_count: Samples of all ranks.
    """

    micro_batches: Iterable[MicroBatch | None]
    count: int
    global_count: int

    @classmethod
    def whole(cls, inputs: Array, targets: Array, ranks: int = 1) -> StepBatch:
        """One micro-batch on each of `ranks` ranks, all of the same size."""
        return cls([(inputs, targets)], len(inputs), len(inputs) * ranks)


@dataclass(frozen=True)
class StepOptions:
    """How steps are taken.

    Attributes:
        micro_batches: How many this rank has in a step, a power of two or 1.
        clip_norm: Largest norm of all gradients together; 0: no limit.
        scale_loss: Scale the loss dynamically, for float16.
        graphs: Capture the passes as a graph of the device; "auto": where no gradients leave
            during backward. Inputs and targets should then stay in the same memory.
        through: What samples pass through, where it is not the model alone.
        private: Clips the gradients of samples, and adds noise to their sum.
        queued: A device may take whole steps without the host; not where ranks may be lost, or
            their speed is measured.
        ahead: It may begin one before anybody has looked at the one before.
        timed: Wraps the function that takes gradients during backward, to measure its time.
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


class OptimizerStep:
    """What follows the backward pass: the exchange of gradients, and the optimizer's step.

    Args:
        optimizer: On `strategy.shard`.
        clip_norm: See `StepOptions`.
        scaler: Scales the loss; None: it is not scaled.
        noise: Added to the sum of the gradients of all ranks.
        dynamic: Handles unused, unfrozen and changed parameters; None: the model has none.
    """

    def __init__(
        self,
        strategy: AnyStrategy,
        optimizer: Optimizer,
        *,
        clip_norm: float = 0.0,
        scaler: LossScaler | None = None,
        noise: GaussianNoise | None = None,
        dynamic: DynamicParameters | None = None,
    ) -> None:
        self.strategy = strategy
        self.optimizer = optimizer
        self.clip_norm = clip_norm
        self.scaler = scaler
        self.noise = noise
        self.dynamic = dynamic
        strategy.optimizer = optimizer

    def run(self, own: StepScalars, lr: float) -> StepScalars:
        """Exchange and update.

        Returns:
            Sums over the ranks, where they meet in this step; else `own`.
        """
        phases.enter("reduce")
        strategy = self.strategy
        if strategy.averages_locally:  # each rank takes the mean over its own targets
            self._correct(strategy.parameters, own)
        if isinstance(strategy, AsynchronousStrategy):
            self._prepare()
            self._clip(strategy.parameters)
            strategy.apply_gradients(lr, (self.dynamic or self.optimizer).step)
            return own
        return strategy.step(own, partial(self._update, lr))

    @staticmethod
    def _correct(gradients: Parameters, scalars: StepScalars) -> None:
        """Samples count by the share of their targets that is there."""
        if (factor := scalars.correction) != 1:
            held = gradients.gradients
            held *= held.dtype.type(factor)

    def _update(self, lr: float) -> None:
        """The optimizer's step, unless 16-bit gradients have overflowed."""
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
        """Prepare dynamic parameters for the update; return the gradients of unfrozen ones."""
        if self.dynamic is None:
            return None
        self.dynamic.prepare(self.scaler.scale if self.scaler else 1.0)
        return self.dynamic.gradients

    def _clip(self, gradients: Parameters, extra: Array | None = None) -> None:
        if self.clip_norm:
            clip_by_global_norm(gradients, self.strategy.parameters.ops, self.clip_norm, extra)


class TrainingStep:
    """Takes the steps of a model with a loss, an optimizer and a strategy.

    Args:
        strategy: How the ranks combine their work; `strategy.start()` has been or will be called.
        optimizer: On `strategy.shard`.

    Attributes:
        scaler: Scales the loss, for float16.
        shared: What layers share across ranks besides gradients.
        dynamic: Handles the parameters that PyTorch modules leave unused, unfreeze or change.
        lag: Steps that may be taken before the scalars of one are asked for.
        division: This rank's place among those that divide the model; None: it has all of it.
        terms: The sum and the count of each further term of the last step; of a custom step only.
        stateful: Further parts of the step that checkpoints hold, by name.
        probe: Warns of an inexact loss before the first step of a run. Collective.
    """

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
        self._passes = self._make_passes(options)
        leaves = 1 if strategy.reduces_micro_batches else options.micro_batches
        self._tree = TreeSum(model.parameters, leaves)
        self._error: Exception | None = None  # of this rank, until the ranks meet
        send = strategy.on_gradients_ready
        self._send = send if options.timed is None else options.timed(send)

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
        """Take one step: with the other ranks together, or alone if the strategy is asynchronous.

        Args:
            batches: The next one is taken. An error in making it counts as one of the step.
            step: Number of the step in the run, from 0: random layers depend on it.
            flags: What this rank tells the others besides the scalars of its passes: `stop`,
                `written`, `due`.

        Returns:
            Sums over the ranks that have met in this step; an asynchronous rank's own scalars.

        Raises:
            MpidlError: Something went wrong on any rank; on all ranks together, but for
                asynchronous strategies.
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
        try:
            own = self._compute(batches, step)
        except Exception as error:
            if self.waits_in_passes:
                raise  # the other ranks wait in the middle of a pass, and not for our scalars
            self._error = self._error or error  # the first is the cause
            self._tree.reset()
            own = StepScalars(failed=1.0)
        if flags is not None:
            own.stop, own.written, own.due = flags.stop, flags.written, flags.due
        own = self._own_scalars(own)
        sums = self._finish.run(own, lr)
        self._raise_failures(sums, own, step)
        return sums

    def take(
        self,
        batches: Iterator[StepBatch],
        lr: float,
        *,
        step: int = 0,
        flags: StepScalars | None = None,
    ) -> Taken:
        """As `run`, but what it returns and raises comes when the result is called.

        That must be done for each step, in their order, and before anything else looks at the
        model or the optimizer.
        """
        sums = self.run(batches, lr, step=step, flags=flags)
        return lambda: sums

    def used_rate(self, lr: float) -> float:
        """Return the learning rate to log for the last step, which was given `lr`."""
        return lr

    @property
    def waits_in_passes(self) -> bool:
        """Whether ranks wait for each other in the middle of a pass."""
        return self.model.parameters.gathers_in_passes

    def _own_scalars(self, own: StepScalars) -> StepScalars:
        """The scalars that this rank brings to the exchange with the others."""
        return own

    def synchronize(self, step: int) -> StepScalars:
        """Give all ranks the same parameters and state, after `step` steps. Collective.

        Returns:
            What has failed or asked to stop since the ranks last met.

        Raises:
            MpidlError: What has failed, on all ranks together.
        """
        self.shared.synchronize()
        sums = self.strategy.synchronize()
        self._raise_failures(sums, StepScalars(), step)
        return sums

    def _compute(self, batches: Iterator[StepBatch], step: int) -> StepScalars:
        """Leave the sum of this rank's gradients in the flat buffer; returns its scalars."""
        phases.enter("read", step + 1)
        batch = next(batches)
        for observer in self.observers:
            observer.pass_started()
        own = self._run_passes(batch, step)
        for observer in self.observers:
            observer.pass_finished(own)
        if self.strategy.averages_locally and not math.isfinite(own.loss):
            raise self._not_finite(step)  # no sum over the ranks would show it to all of them
        return own

    def _run_passes(self, batch: StepBatch, step: int) -> StepScalars:
        parameters = self.model.parameters
        divisor = batch.count if self.strategy.averages_locally else batch.global_count
        self.loss.gradient_scale = self.scaler.scale
        self.model.runtime.sample_weight = self.scaler.scale / max(divisor, 1)
        leaves: list[StepScalars] = []
        staged = iter(batch.micro_batches)
        current = next(staged)
        for index in range(self.micro_batches):
            self.shared.begin(step, index, self.micro_batches)
            last = self._tree.at_last  # only then are gradients final
            result = self._run_pass(current, divisor, self._on_final if last else None)
            if not last:
                self._unscale(0, parameters.length)
            count = len(current[1]) if current is not None else 0
            # before the result is read, which waits for the device
            current = next(staged) if index + 1 < self.micro_batches else None
            own = StepScalars(count=count)
            if result is not None:
                own.loss, own.correct = result.total, float(result.correct)
                own.present = result.present
            leaves.append(own)
            if not last:
                self._tree.add_part(0, parameters.length)
            self._tree.advance()
        return StepScalars.tree_sum(leaves, parameters.dtype)

    def _run_pass(
        self, micro_batch: MicroBatch | None, divisor: int, ready: GradientsReady | None
    ) -> LossResult | PassSums | None:
        """Gradients of one micro-batch; zeros where it has no samples."""
        if micro_batch is not None:
            return self._passes.run(*micro_batch, divisor, ready)
        self.model.parameters.gradients[...] = 0
        if ready is not None:
            ready(0, self.model.parameters.length)
        return None

    def _on_final(self, start: int, stop: int) -> None:
        """Gradients [start, stop) of the last micro-batch are computed."""
        self._unscale(start, stop)
        if self.micro_batches > 1:
            self._add_leaf(start, stop)
        self._complete(start, stop)
        self._send(start, stop)

    def _add_leaf(self, start: int, stop: int) -> None:
        self._tree.add_part(start, stop)

    def _complete(self, start: int, stop: int) -> None:
        """Add what other ranks have computed for the same samples, if there are any."""

    def _unscale(self, start: int, stop: int) -> None:
        if self.scaler.scale != 1:
            self.scaler.unscale(*self.model.parameters.storage.gradient_range(start, stop))

    def _raise_failures(self, sums: StepScalars, own: StepScalars, step: int) -> None:
        """Where the ranks have met: raise on all of them what went wrong on any."""
        if sums.failed:
            error = explain_memory(self._error, self.model, len(self.optimizer.state))
            self.context.raise_on_all(error, f"training step {step + 1}")
        if not math.isfinite(sums.loss) and not self.strategy.averages_locally:
            broken = None if math.isfinite(own.loss) else self._not_finite(step)
            self.context.raise_on_all(broken, "training")
            raise self._not_finite(step, agreed=True)  # finite losses whose sum is not

    def _not_finite(self, step: int, *, agreed: bool = False) -> NumericsError:
        """Names what can be known: the first parameter that is not finite."""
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
