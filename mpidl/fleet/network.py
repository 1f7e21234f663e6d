"""One network of a custom loop: its model, optimizer and strategy on this rank."""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from mpidl.assembly.build import build_strategy, localize_batch_norm
from mpidl.assembly.handbuilt.metadata import ModelDescriber, check_normalization
from mpidl.assembly.handbuilt.normalization import Normalization
from mpidl.assembly.replicas import (
    checksum_normalization,
    checksum_parameters,
    describe_differences,
)
from mpidl.base.log import logger
from mpidl.checkpoint import Snapshot
from mpidl.collectives import all_reduce, broadcast
from mpidl.comm import mpi, objects, phases
from mpidl.comm.context import Context
from mpidl.comm.resources import RunResources
from mpidl.config.node_costs import find_node_costs
from mpidl.config.recommended import apply_recommended
from mpidl.config.sync import count_warmup_steps, has_relative_warmup
from mpidl.data.loading.loader import batch_listeners
from mpidl.errors import ConfigError, NumericsError
from mpidl.fleet import ranks
from mpidl.fleet.gradients import BackwardPasses, StepUnlessIdle
from mpidl.fleet.nonfinite import LossWatch
from mpidl.fleet.safeguards import LoopSafeguards
from mpidl.fleet.saving import PASSES, STEPS, LoopCheckpoints, configure_loop, name_optimizer
from mpidl.fleet.stopping import stops
from mpidl.nn import Model, WholeStorage
from mpidl.nn.ranks import describe_joined_norms, list_joined_norms, state_arithmetic
from mpidl.optim import Optimizer, RunState, Stateful
from mpidl.sync import AnyStrategy, AsynchronousStrategy, RunInfo, StepScalars, SynchronousStrategy
from mpidl.train.step.dynamic_parameters import DynamicParameters
from mpidl.train.step.guard import EARLY_STEP, LoopReplica, ReplicaGuard
from mpidl.train.step.shared_state import SharedState


def _check_clip_norm(clip_norm: float) -> None:
    if not clip_norm >= 0:
        what = f"clip_norm must be at least 0, got {clip_norm}"
        raise ConfigError(what, option="clip_norm", remedy="pass 0 to disable clipping")


def _require_equal_scalings(normalization: Normalization | None, context: Context) -> None:
    if context.size == 1:
        return
    checksums = checksum_normalization(normalization)
    first = context.bcast_object(checksums, dict[str, int])
    text = describe_differences(checksums or first, context)  # only rank 0 needs to pass it
    if text:
        raise ConfigError(
            f"the ranks must train their model with the same scaling: {text}",
            option="normalization",
            remedy="compute the mean and the standard deviation over the samples of all ranks, as "
            "Normalization.from_dataset does",
            agreed=True,
        )


def _initialize(model: Model, seed: int) -> dict[str, int] | None:
    """Initialize the unset arrays. Return the checksums of a deep model that had only such."""
    parameters = model.parameters
    is_deep = sum(len(slot.spec.shape) > 1 for slot in parameters.slots.values()) > 1
    is_new = is_deep and parameters.slots.keys() <= {*parameters._list_unset(with_defaults=True)}
    parameters._begin_training(seed)
    return checksum_parameters(model) if is_new else None


@dataclass
class LoopPosition:
    """What a loop over `iterate_epochs` shares with the steps of its networks.

    Attributes:
        step: The step that the loop has yielded, or will yield next.
        has_stepped: Whether any network has been updated in that step.
        requests_save: Whether this rank finds a checkpoint due.
        has_save_request: Whether any rank has done so, as summed with the gradients.
        saved_step: The step at which the program itself has last saved to the loop's folder.
    """

    step: int = 0
    has_stepped: bool = False
    requests_save: bool = False
    has_save_request: bool = False
    saved_step: int | None = None

    @property
    def reached(self) -> int:
        """The number of finished steps."""
        return self.step + self.has_stepped


class StopScalars(StepScalars):
    """The sums that a step returns to a loop over `iterate_epochs` if a stop was requested.

    A `break` from an epoch normally skips its remaining steps. If the program breaks because it
    has seen a stop request, a restart must take these steps. The program sees the request either
    in `should_stop()` or in `stop`, so both report that to `stops`.
    """

    @property
    def stop(self) -> float:
        """Return the number of ranks that requested a stop, and record that it was seen."""
        stops.is_announced = True
        count: float = vars(self)["stop"]
        return count

    @stop.setter
    def stop(self, count: float) -> None:
        vars(self)["stop"] = count  # `row` takes all fields from `vars`, in their order


class LoopNetwork:
    """Implements a `DistributedOptimizer`, which describes the arguments, for one model.

    Attributes:
        step: The step that seeds the next pass.
        automatic_start: The checksums of the initial weights, unless the program has set them.
        position: The position of the loop over `iterate_epochs` that it belongs to, if any.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        describer: ModelDescriber,
        epoch_steps: int,
        micro_batches: int,
        seed: int,
        clip_norm: float,
        skip_nonfinite: int,
    ) -> None:
        model = describer.model
        model.ops._use_device()
        stops.has_optimizer = True
        self.settings = apply_recommended(configure_loop(optimizer, ranks.chosen())).sync
        self.context = ranks.members()
        localize_batch_norm(model, self.settings, self.context.size)
        on_host = self.context.allgather_object(model.ops.name == "numpy", bool)
        run = RunInfo(
            ranks=self.context.size,
            epoch_steps=epoch_steps,
            micro_batches=micro_batches,
            seed=seed,
            optimizer=type(optimizer).__name__,
            per_tensor=optimizer.per_tensor,
            sparse_updates=optimizer.is_sparse(optimizer.options),
            needs_collective=model.needs_collective,
            host_memory=all(on_host),
            mixed=len(set(on_host)) > 1,
        )
        with self.context.fail_together("setting up the strategy"):
            self.settings.chosen.check(self.settings.options, run)
            check_normalization(describer.normalization, model)
            _check_clip_norm(clip_norm)
        _require_equal_scalings(describer.normalization, self.context)
        self.model = model
        self.optimizer = optimizer
        self._has_stated_arithmetic = False
        self._describer = describer
        self.position: LoopPosition | None = None
        self._served_steps = 0
        self._updates = 0  # of this job
        # Later, an asynchronous rank that has taken no step may hold the moments of other ranks.
        self._is_new = True
        self.automatic_start = _initialize(model, seed)
        values = model.parameters.values.copy()  # the strategy may move the parameters
        self._resources = RunResources()
        self.strategy = self._build_strategy(run)
        if self.strategy.shard is not model.parameters:
            optimizer.bind(self.strategy.shard)
        self.passes = BackwardPasses(model, self.strategy, micro_batches)
        self._dynamic = DynamicParameters(self.strategy, optimizer, extra=False)
        self._finish = StepUnlessIdle(self.passes, optimizer, self._dynamic, clip_norm)
        self._guard = ReplicaGuard(LoopReplica(model, self.strategy, self._dynamic))
        with self._resources.collect():
            self._shared = SharedState(model, self.context, seed, self.strategy)
        self.passes.connect_batch_norm(self._shared.group)
        self._losses = LossWatch(model, self.strategy, skip_nonfinite)
        self.begin(0)
        for array in (values, model.parameters.state):
            broadcast(array, comm=self.strategy.group, name="parameters")
        self.strategy.load_values(values)
        self.strategy.start()
        self.safeguards = LoopSafeguards(self.strategy, self.settings.strategy)
        self.safeguards.record_weights()

    def _build_strategy(self, run: RunInfo) -> AnyStrategy:
        settings = self.settings
        self._derives_warmup = has_relative_warmup(settings)
        self._lacks_length = self._derives_warmup and self.context.is_root and run.ranks > 1
        if self._derives_warmup:  # until `set_length`
            settings = replace(settings, warmup_steps=0)
        with self._resources.collect():
            return build_strategy(settings, self.model.parameters, self.context, run)

    def log_advice(self) -> None:
        """Log the notes that `mpidl train` has for these settings."""
        notes = list(find_node_costs(self.strategy, by_node=self.settings.by_node))
        for text in notes if self.context.is_root else ():
            logger.notice(text)

    def _state_arithmetic(self) -> None:
        """Log what a step does beyond averaging the gradients, unless that has been logged."""
        if self._has_stated_arithmetic or not self.context.is_root:
            return
        self._has_stated_arithmetic = True
        if clauses := self.strategy._describe_arithmetic():
            state_arithmetic(f"{self.settings.strategy}: {'; '.join(clauses)}")
        if self.context.size > 1 and (names := list_joined_norms(self.model)):
            state_arithmetic(describe_joined_norms(names, self.context.size))

    def set_length(self, total_steps: int) -> None:
        """Give `sync.recipe` its warmup, which is a fraction of the loop."""
        if self._derives_warmup:
            self._lacks_length = False
            name = name_optimizer(self.optimizer)
            steps = count_warmup_steps(self.settings, 1, max(total_steps, 1), name)
            self.strategy._set_warmup_steps(steps)

    def set_epoch_steps(self, steps: int) -> None:
        """Give a warmup that counts epochs their length."""
        if self.settings._start_epoch or self.settings.warmup_epochs:
            self.strategy._set_warmup_steps(count_warmup_steps(self.settings, steps, steps))

    @property
    def is_closed(self) -> bool:
        return self.strategy.group.is_freed

    def close(self) -> None:
        """Give the synchronized model its own buffers, and free the rest. Collective."""
        parameters = self.model.parameters
        if not parameters.on_demand:  # the strategy may have sharded or shared the buffers
            length = parameters.length + parameters.spare.size
            message = parameters.ops.xp.zeros(length, parameters.dtype)
            parameters.use(WholeStorage(self.strategy.values().copy(), message))
        self.free()

    def free(self) -> None:
        self.model.runtime._leave_loop(self.model)
        self._resources.free()

    def require_open(self) -> None:
        mpi.require_running()
        self.model.ops._use_device()
        if self.is_closed:
            raise ConfigError(
                "the optimizer is closed", where="mpidl.fleet", remedy="create a new optimizer"
            )

    def require_synchronous(self, what: str) -> None:
        self.require_open()
        if stops.apart:
            raise ConfigError(
                f"{what} needs all ranks and cannot be called while they train asynchronously",
                where="mpidl.fleet",
                remedy="call it after the loop over iterate_steps or over an epoch; to save more "
                "often, give iterate_epochs a folder",
            )

    def begin(self, step: int) -> None:
        """Reseed random layers such as dropout for the next micro-batch of `step`."""
        self.step = step
        self._shared.begin(step, self.passes.done, self.passes.count)
        self.model.runtime._count_passes()
        if not self.passes.done:
            self._losses.begin_step()

    def update(self, local: StepScalars, lr: float) -> StepScalars:
        """Take a step; see `DistributedOptimizer.step`."""
        if "checkpoints" in vars(self):  # created by `resume`
            self.checkpoints.lock.before_step()
        self._state_arithmetic()
        self.safeguards.before_step(lr)
        self._losses.check_local(local, self.step)
        if self._is_new:
            self._require_count()
            self._is_new = False
        self.passes.finish(local.count)
        if self._lacks_length:
            self._lacks_length = False
            logger.notice(
                "the recipe has no warmup, because only iterate_epochs gives it the "
                "loop's length: pass warmup_steps to fleet.init, about "
                f"{self.settings._recipe_warmup:.0%} of all steps"
            )
        position = self.position
        local.stop = float(stops.requested)
        local.due = float(position is not None and position.requests_save)
        with phases.inner_updates:
            sums = self._finish.run(local, lr)
        if position is not None:
            position.has_stepped = True
            position.has_save_request |= bool(sums.due)
        self._dynamic.end_step()
        self._losses.check_sums(sums, local, self.step)
        self._updates += 1
        if self._updates == EARLY_STEP:
            self._guard.check(self.step + 1)
        self.safeguards.sample_weights()
        if isinstance(self.strategy, SynchronousStrategy):
            stops.record(sums.stop)
        self.begin(self.step + 1)
        phases.note_step(self.optimizer, lr, None if position is None else position.reached)
        if sums.stop and position is not None:
            return StopScalars(**vars(sums))
        return sums

    def _require_count(self) -> None:
        """Raise ConfigError if optimizer moments were loaded without their step count."""
        optimizer = self.optimizer
        fresh = optimizer.count or not any(optimizer.decay_rates)
        if not fresh and any(
            bool(self.model.ops.xp.any(moment)) for moment in optimizer.state.values()
        ):
            raise ConfigError(
                "the optimizer has nonzero moments but a step count of 0, so its bias correction "
                "would be wrong",
                remedy="set optimizer.optimizer.count, or use the optimizer's save and resume",
            )

    def claim_steps(
        self, budget: int, must_cancel: Callable[[], bool] = bool
    ) -> Generator[int, None, None]:
        """Yield this rank's part of the numbers below `budget`, or serve. Collective."""
        strategy = self.strategy
        assert isinstance(strategy, AsynchronousStrategy)
        self._state_arithmetic()  # rank 0 may get no step
        safeguards = self.safeguards
        safeguards.check_weights()
        self._share_listening()
        if self.context.rank >= strategy.workers:
            stops.defer_signals()  # a server never reaches `should_stop` in the loop's body
        strategy._must_cancel = must_cancel
        strategy.begin_epoch(budget)
        self._serve(strategy)
        stops.apart = True
        if strategy.workers < self.context.size:
            batch_listeners.add(safeguards.check_sampler)
        try:
            while (ticket := strategy.next_step()) is not None:
                safeguards.sample_weights()
                yield ticket
                safeguards.check_weights()
        finally:
            stops.apart = False
            safeguards.compare_weights()  # after a `break`, where Python would ignore an error
            batch_listeners.discard(safeguards.check_sampler)
            strategy.end_epoch()
            strategy._must_cancel = bool
            safeguards.record_weights()

    def _share_listening(self) -> None:
        """Catch the stop signals on all ranks if any rank calls `should_stop`. Collective."""
        listeners = np.array([stops.is_listening], np.int64)
        all_reduce(listeners, comm=self.strategy.group, name="checks of the loop")
        if listeners[0]:
            stops.defer_signals()
        else:
            stops.release_signals()

    def _serve(self, strategy: AsynchronousStrategy) -> None:
        first = self._served_steps if self.position is None else self.position.step

        def report(gradients: int) -> None:
            self._served_steps = first + gradients // strategy.workers
            phases.note_step(None, None, self._served_steps)

        strategy._on_served_gradient = report
        try:
            with phases.inner_updates:
                strategy.serve()
        finally:
            strategy._on_served_gradient = None

    def synchronize(self) -> None:
        """Make the parameters identical on all ranks, and pass on stop requests. Collective."""
        self.require_open()
        if isinstance(self.strategy, AsynchronousStrategy):
            self.safeguards.check_weights()
        with self._resources.collect():
            self._shared.synchronize()
        self._is_new = False
        sums = self.strategy.synchronize()
        self.safeguards.record_weights()
        asked = sums.stop
        if isinstance(self.strategy, AsynchronousStrategy):
            self._share_listening()
            asked = objects.largest(self.context.comm, stops.requested)
        stops.agreed |= bool(asked)

    # --- checkpoints ---
    @cached_property
    def checkpoints(self) -> LoopCheckpoints:
        stateful: dict[str, Stateful] = {"statistics": self._shared, "dynamic": self._dynamic}
        return LoopCheckpoints(
            self._describer, self.optimizer, self.strategy, stateful, self.settings
        )

    @property
    def replicas_differ(self) -> bool:
        """Whether `synchronize` changes state that a save must restore afterwards."""
        has_replicas = (
            isinstance(self.strategy, SynchronousStrategy) and self.strategy.replicas_differ
        )
        return has_replicas or self._shared.replicas_differ

    def write(
        self,
        path: Path,
        step: int,
        state: RunState,
        finish: Callable[[], None] = lambda: None,
    ) -> NumericsError | None:
        """Write the synchronized network; see `LoopCheckpoints.write`. Collective.

        Returns:
            The error to raise after the save, if the replicas differed. All now equal rank 0's.
        """
        state.set_numbers(own=True, **{STEPS: self.step})
        if passes := self.model.runtime._pass_count:
            state.set_numbers(own=True, **{PASSES: passes})
        difference = None
        try:
            self._guard.check(step, synchronized=True)
        except NumericsError as error:
            difference = error
            for array in (self.model.parameters.values, self.model.parameters.state):
                broadcast(array, comm=self.strategy.group, name="parameters")  # each writes a part
        self.checkpoints.write(path, step, self._shared.complete(state), finish)
        return difference

    def restore(self, path: Path, snapshot: Snapshot) -> RunState:
        """Load the network, and return the rest of the run state. Collective."""
        state, steps = self.checkpoints.restore(path, snapshot)
        self._is_new = False
        self.begin(steps)
        self.model.runtime._count_passes(int(state.take_number(PASSES, 0)))
        self._served_steps = snapshot.meta.step
        self.safeguards.record_weights()
        return state
