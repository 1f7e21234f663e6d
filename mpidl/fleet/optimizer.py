"""The optimizer of a loop of one's own, with a strategy around it."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from mpidl.assembly.build import build_strategy
from mpidl.backend import Array
from mpidl.collectives import all_reduce, broadcast
from mpidl.comm import objects
from mpidl.errors import ConfigError
from mpidl.fleet import ranks
from mpidl.fleet.saving import LoopCheckpoints, Resumed
from mpidl.fleet.stopping import stops
from mpidl.former import with_former_arguments, with_former_names
from mpidl.log import logger
from mpidl.nn import Loss, Model
from mpidl.optim import Optimizer, Stateful
from mpidl.sync import AnyStrategy, AsynchronousStrategy, RunInfo, StepScalars, SynchronousStrategy
from mpidl.train.step.accumulation import TreeSum
from mpidl.train.step.dynamic_parameters import DynamicParameters
from mpidl.train.step.engine import OptimizerStep
from mpidl.train.step.shared_state import SharedState


class BackwardPasses:
    """Adds up the gradients of the backward passes before a step; the last one sends their sum.

    A rank divides its gradients by its own samples times the ranks, which it knows without asking.
    Where all have as many, their sum is the mean over all samples. Else each rank multiplies by
    its share first: the ranks tell each other their samples once a step, before the first gradient
    leaves.

    Args:
        micro_batches: Passes of all ranks.

    Attributes:
        count: Passes of this rank before a step.
        done: How many of these have run.
        samples: Samples of this rank in the step that it has divided by; None: it did so by itself.
        is_idle: No rank that this one is combined with has samples in this step.
    """

    def __init__(self, model: Model, strategy: AnyStrategy, micro_batches: int) -> None:
        each, rest = divmod(micro_batches, strategy.context.size)
        self.count = 1 if rest else each
        self.model = model
        self.strategy = strategy
        leaves = 1 if strategy.reduces_micro_batches else self.count
        if leaves & (leaves - 1):
            raise ConfigError(
                f"micro_batches is {micro_batches}: {leaves} backward passes of each rank",
                where="mpidl.fleet",
                remedy="choose a power of two for each rank, or the strategy zero",
            )
        self._tree = TreeSum(strategy.parameters, leaves)
        self._share: float | None = None  # of this rank in the step, times the ranks
        self.done = 0
        self.samples: int | None = None
        self.is_idle = False

    def on_gradients_ready(self, start: int, stop: int) -> None:
        """The gradients [start, stop) of a pass are computed."""
        if self.done == self.count:
            raise self._miscounted(self.done + 1)
        self._weigh(self.samples)
        self._tree.add_part(start, stop)
        if self._tree.at_last:
            self._scale(start, stop)
            self.strategy.on_gradients_ready(start, stop)
        if start == 0:  # the first layer comes last
            self._tree.advance()
            self.done += 1

    def finish(self, count: int) -> None:
        """A step follows.

        Args:
            count: Samples of this rank in it. Without any it need not have run a pass.
        """
        if not count and not self.done:
            self._stand_in()
        elif self.done < self.count > 1:
            raise self._miscounted(self.done)
        elif not self.done:  # `backward` was not told whom to tell: nothing has left yet
            self._weigh(self.samples)
            self._scale(0, self.strategy.parameters.length)
        self.done = 0
        self._share = None

    def _stand_in(self) -> None:
        """Send gradients of no samples, which the others wait for."""
        if self.model.needs_collective or self.model.parameters.gathers_in_passes:
            raise ConfigError(
                "this rank has run no pass, but the others wait for it in the middle of theirs: "
                "the ranks share parameters or batch statistics",
                where="mpidl.fleet",
                remedy="give forward, loss and backward the empty batch (x[:0], y[:0])",
            )
        self._weigh(0)
        for _ in range(self.count):
            self.model.parameters.gradients[...] = 0
            self.on_gradients_ready(0, self.strategy.parameters.length)

    def _weigh(self, samples: int | None) -> None:
        """Once a step: learn what part of all samples this rank has. Collective."""
        if self._share is not None:
            return
        self._share, self.is_idle = 1.0, samples == 0
        size = self.strategy.context.size
        if self.strategy.averages_locally or size == 1:
            return
        told = np.array([samples or 0, samples is None], np.float64)
        all_reduce(told, comm=self.strategy.group, name="samples")
        total, unknown = told.tolist()
        self.is_idle = not total and not unknown
        if samples is not None and total and not unknown:
            self._share = samples * size / total

    def _scale(self, start: int, stop: int) -> None:
        """Give gradients the weight of this rank."""
        if self._share == 1:
            return
        for part in self.strategy.parameters.storage.gradient_range(start, stop):
            if self._share:
                part *= part.dtype.type(self._share)
            else:
                part[...] = 0  # whatever a mean over no samples is

    def _miscounted(self, passes: int) -> ConfigError:
        return ConfigError(
            f"backward passes of a rank before a step: {passes} instead of {self.count}",
            where="mpidl.fleet",
            remedy="set micro_batches of DistributedOptimizer to the passes of all ranks before a "
            "step, and give on_gradients_ready to each; a rank with fewer samples gives the rest "
            "empty batches (x[:0])",
        )


class _UnlessIdle(OptimizerStep):
    """Changes nothing in a step without samples: momentum and decay would.

    Args:
        passes: Know whether there are any.
        strategy: See `OptimizerStep`.
        optimizer: See `OptimizerStep`.
        dynamic: See `OptimizerStep`.
    """

    def __init__(
        self, passes: BackwardPasses, optimizer: Optimizer, dynamic: DynamicParameters
    ) -> None:
        super().__init__(passes.strategy, optimizer, dynamic=dynamic if dynamic.active else None)
        self._passes = passes

    def _update(self, lr: float) -> None:
        gradients: Any = self.strategy.shard.gradients
        # the strategy may have put the mean of other ranks there
        if not self._passes.is_idle or bool(gradients.any()):
            super()._update(lr)


@with_former_names
class DistributedOptimizer:
    """An optimizer whose steps the ranks take as their strategy says; Horovod's name for it.

    Args:
        optimizer: Bound anew to the shard of the parameters that the strategy leaves to this rank.
        model: Rank 0's parameters and running statistics reach all ranks. One that nobody has
            initialized is, from `seed`.
        loss: What the model is trained with. With it and a ready-made model (`build_layers`)
            `mpidl evaluate`, `mpidl predict` and `Predictor` can use what `save` writes.
        epoch_steps: Steps of an epoch, for strategies that count epochs.
        micro_batches: Backward passes before each `step`, over all ranks: a power of two for each
            rank. Their gradients are added up.
        seed: The seed of random choices of the strategy and of random layers.

    Raises:
        ConfigError: There is no strategy, or it cannot work with this model, optimizer or number
            of ranks; on all ranks.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        model: Model,
        *,
        loss: Loss | None = None,
        epoch_steps: int = 1,
        micro_batches: int = 1,
        seed: int = 0,
    ) -> None:
        self._settings = ranks.chosen()
        self.context = ranks.members()
        run = RunInfo(
            ranks=self.context.size,
            epoch_steps=epoch_steps,
            micro_batches=micro_batches,
            seed=seed,
            optimizer=type(optimizer).__name__,
            per_tensor=optimizer.per_tensor,
            sparse_updates=optimizer.is_sparse(optimizer.options),
            needs_collective=model.needs_collective,
            host_memory=model.ops.name == "numpy",
        )
        with self.context.fail_together("setting up the strategy"):
            self._settings.chosen.check(self._settings.options, run)
        self.model = model
        self.optimizer = optimizer
        self._loss = loss
        model.parameters.initialize_if_untouched(seed)
        values = model.parameters.values.copy()  # the strategy may move the parameters
        self.strategy = build_strategy(self._settings, model.parameters, self.context, run)
        if self.strategy.shard is not model.parameters:
            optimizer.bind(self.strategy.shard)
        self._passes = BackwardPasses(model, self.strategy, micro_batches)
        self._dynamic = DynamicParameters(self.strategy, optimizer, extra=False)
        self._finish = _UnlessIdle(self._passes, optimizer, self._dynamic)
        self._shared = SharedState(model, self.context, seed)
        self._begin(0)
        for array in (values, model.parameters.state):
            broadcast(array, comm=self.strategy.group, name="parameters")
        self.strategy.load_values(values)
        self.strategy.start()

    def _begin(self, step: int) -> None:
        """Random layers draw anew in each pass of each step."""
        self._step = step
        self._shared.begin(step, self._passes.done, self._passes.count)

    @property
    def state(self) -> dict[str, Array]:
        """The state of this rank's optimizer."""
        return self.optimizer.state

    def loss_divisor(self, own: int) -> int:
        """What the loss divides its gradient by, so that each sample of all ranks counts alike.

        Args:
            own: Samples of this rank in the step, of all its passes; other ranks may have more or
                fewer, or none.

        Returns:
            For the loss; the ranks make up for what is unlike between them when they exchange.
        """
        self._passes.samples = own
        divisor = own if self.strategy.averages_locally else own * self.context.size
        self.model.runtime.sample_weight = 1 / max(divisor, 1)
        return divisor

    def on_gradients_ready(self, start: int, stop: int) -> None:
        """For `backward`: the gradients [start, stop) of this pass are computed.

        Raises:
            ConfigError: The step has had all its `micro_batches`.
        """
        self._passes.on_gradients_ready(start, stop)
        if start == 0 and self._passes.done < self._passes.count:
            self._begin(self._step)

    def step(
        self, lr: float, *, count: int, loss: float = 0.0, correct: float = 0.0
    ) -> StepScalars:
        """Exchange, and update.

        Args:
            count: Number of samples of this rank: its weight, where the strategy averages. A rank
                without any need not run forward and backward first.
            loss: Sum over this rank's samples.
            correct: Number of correct samples of this rank.

        Returns:
            Sums over the ranks, where they meet in this step; else this rank's own. Divided by
            their `count`, loss and correct are means over all samples.

        Raises:
            ConfigError: Some of the `micro_batches` are missing.
        """
        if "_checkpoints" in vars(self):  # created by `resume`
            self._checkpoints.lock.before_step()
        self._passes.finish(count)
        if not self._step and self.context.is_root:
            self._say_uncounted()
        own = StepScalars(loss, correct, count=count, stop=float(stops.requested))
        sums = self._finish.run(own, lr)
        self._dynamic.end_step()
        if isinstance(self.strategy, SynchronousStrategy):
            stops.record(sums.stop)
        self._begin(self._step + 1)
        return sums

    def _say_uncounted(self) -> None:
        """Before the first step: moments that somebody has filled need their steps too."""
        optimizer = self.optimizer
        fresh = optimizer.count or not any(optimizer.decay_rates)
        if not fresh and any(bool(self.model.ops.xp.any(one)) for one in optimizer.state.values()):
            logger.notice(
                "the optimizer has moments of earlier steps, but counts from 0, and corrects them "
                "as if they were new: set optimizer.optimizer.count, or use its save and resume"
            )

    def iterate_steps(self, steps: int) -> Iterator[int]:
        """Number the steps until the ranks together have done `steps` each. Collective.

        Where ranks train asynchronously a fast one gets more of them; servers serve meanwhile and
        get none. A loop may be left by `break`.
        """
        if not isinstance(self.strategy, AsynchronousStrategy):
            yield from range(steps)
            return
        self.strategy.begin_epoch(steps * self.strategy.workers)
        self.strategy.serve()
        stops.apart = True
        try:
            while (ticket := self.strategy.next_step()) is not None:
                yield ticket
        finally:
            stops.apart = False
            self.strategy.end_epoch()

    def synchronize(self) -> None:
        """Give all ranks the same parameters: before evaluating. Collective.

        Ranks that train asynchronously also learn here whether one of them is asked to stop.
        """
        self._shared.synchronize()
        sums = self.strategy.synchronize()
        asked = sums.stop
        if isinstance(self.strategy, AsynchronousStrategy):
            asked = objects.largest(self.context.comm, stops.requested)
        stops.agreed |= bool(asked)

    def values(self) -> Array:
        """The parameters of the whole model. Collective."""
        return self.strategy.values()

    def report(self) -> dict[str, Any]:
        """Bytes, staleness, memory. Collective."""
        return self.strategy.report()

    # --- checkpoints ---
    @cached_property
    def _checkpoints(self) -> LoopCheckpoints:
        stateful: dict[str, Stateful] = {"statistics": self._shared, "dynamic": self._dynamic}
        return LoopCheckpoints(
            self.model, self._loss, self.optimizer, self.strategy, stateful, self._settings
        )

    def save(
        self, path: str | Path, step: int | None = None, *, keep: int = 0, **values: Any
    ) -> Path:
        """Write all that the loop needs to go on to the bit, in the format of `mpidl train`.

        Collective. The file is there whole, with checksums, or not at all; what was there before
        stays until then. The training goes on as if nothing had been saved.

        Args:
            path: A folder, which gets a file for each step; or one file, "NAME.h5", which is
                replaced.
            step: Where the loop is, for `resume`; None: steps that rank 0 has taken so far.
            keep: How many of the newest files stay in the folder; 0: all.
            values: What else the loop needs, of each rank: numbers, texts, arrays, lists and
                dictionaries of them.

        Returns:
            The file.

        Raises:
            CheckpointError: It could not be written; on all ranks, as the next.
            NumericsError: A parameter is not finite.
            ConfigError: One of the values is of no such kind; or ranks are in the middle of steps
                that they do not take together.
        """
        self._refuse_apart("save")
        made, strategy = self._checkpoints, self.strategy
        differ = self._shared.replicas_differ
        differ |= isinstance(strategy, SynchronousStrategy) and strategy.replicas_differ
        state = made.state()
        self.synchronize()
        at = self.context.bcast_object(self._step if step is None else step, int)
        file = made.write(Path(path), at, state, self._step, values, keep)
        if differ:
            made.load_state(state)
        return file

    def resume(self, path: str | Path) -> Resumed | None:
        """Go on from what `save` has written, also on another number of ranks. Collective.

        Args:
            path: What `save` was given; of a folder the newest intact file is taken.

        Returns:
            Step and values as they were saved; None: there is nothing yet, as in a first job.

        Raises:
            CheckpointError: It is damaged, or belongs to another model or optimizer; on all ranks.
        """
        self._refuse_apart("resume")
        found = self._checkpoints.read(Path(path))
        if found is None:
            return None
        resumed, taken = found
        self._begin(taken)
        return resumed

    def _refuse_apart(self, what: str) -> None:
        if stops.apart:
            raise ConfigError(
                f"{what} needs all ranks, which take their steps without waiting for each other",
                where="mpidl.fleet",
                remedy="call it after the loop over iterate_steps; let that have fewer steps",
            )


@with_former_arguments
def distributed_optimizer(
    optimizer: Optimizer, model: Model, *, loss: Loss | None = None
) -> DistributedOptimizer:
    """The optimizer with the chosen strategy around it; Fleet's name for it. Collective.

    Args:
        optimizer: See `DistributedOptimizer`.
        model: See `DistributedOptimizer`.
        loss: See `DistributedOptimizer`.
    """
    return DistributedOptimizer(optimizer, model, loss=loss)
