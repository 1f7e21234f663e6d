"""Continues training after rank failures, from the state in the surviving ranks' memory."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

from msgspec.structs import replace

from mpidl.base.log import logger, route_messages
from mpidl.checkpoint import Snapshot
from mpidl.checkpoint.lock.job import RunLock
from mpidl.checkpoint.stores.partner import PartnerStore, SnapshotKey, hand_over
from mpidl.comm import mpi, objects, phases
from mpidl.comm.context import Context, init
from mpidl.comm.fault.limits import start_watchdog
from mpidl.comm.hangs import watchdog
from mpidl.config import Config, SyncConfig
from mpidl.config.features import RunFeatures, describe_encryption
from mpidl.data.storage.locations import StageConfig, is_remote
from mpidl.errors import CheckpointError
from mpidl.optim import RunState
from mpidl.options import Place
from mpidl.sync import AsynchronousStrategy
from mpidl.train.assemble import assemble
from mpidl.train.observers.events import Observer, Recovery, RunResult, StepRecord
from mpidl.train.state.kept_choices import follow_choices, follow_micro_batches
from mpidl.train.state.position import Position
from mpidl.train.trainer import Trainer

if TYPE_CHECKING:
    from mpidl.comm.fault.pool import LostRanks

T = TypeVar("T")


class Recovered(Observer):
    """Notify the other observers when the first step after a rank failure has finished."""

    def __init__(self, trainer: Trainer, recovery: Recovery) -> None:
        self._trainer = trainer
        self._recovery: Recovery | None = recovery

    def step_finished(self, record: StepRecord) -> None:
        if self._recovery is None:
            return
        recovery = self._recovery.finished(record.step, self._trainer.context.size)
        self._recovery = None
        for observer in self._trainer.observers:
            observer.recovered(recovery)


class Make(Protocol):
    """A factory for trainers."""

    def __call__(self, config: Config, context: Context, *, again: bool) -> Trainer:
        """Create a trainer; `again` is True after a rank failure. Collective."""


class TrainingJob(Generic[T]):
    """A training run that survives rank failures. Implements `mpidl.comm.fault.survive.Work`.

    Args:
        config: The run configuration for the initial number of ranks.
        make: Creates the trainer, initially and after each failure. Collective.
        prepare: Starts the run from scratch or from a checkpoint. Collective.
        finish: Computes the return value from the finished run. Collective.
    """

    def __init__(
        self,
        config: Config,
        make: Make,
        prepare: Callable[[Trainer], None],
        finish: Callable[[Trainer, RunResult], T],
    ) -> None:
        self._config = config
        self._make = make
        self._prepare = prepare
        self._finish = finish
        self._memory: dict[SnapshotKey, Snapshot] = {}  # this rank's and its partner's snapshots
        self._local_state: tuple[int, RunState] = -1, RunState()  # step, per-rank state
        self._rescued: list[Snapshot] = []  # this rank's part of the state after a failure
        self._losses = 0
        self._begun = False
        # Outlives the trainers, so that no other job gets in while ranks recover from a failure.
        self._lock = RunLock(Path(config.train.output))

    def run(self, context: Context) -> T | None:
        """Train to the end. Collective.

        Returns:
            The result of `finish`; None on a spare rank that was never needed.

        Raises:
            RunLockError: Another job is training in the output directory.
        """
        try:
            self._lock.acquire(context)  # with the spares: any of them may become rank 0
            return self._run_locked(context)
        finally:
            self._lock.release()

    def _run_locked(self, context: Context) -> T | None:
        if self._config.fault.mode == "off":
            return self.train(context, None)
        fault, parallel = self._config.fault, self._config.parallel
        RunFeatures(self._config).check(describe_encryption(context), agreed=True)
        from mpidl.comm.fault.survive import check_reported, survive

        check_reported(fault, context)
        parallel = parallel.over(context.size - fault.spares)  # as it is divided at first
        self._config = replace(self._config, parallel=parallel)
        return survive(context, fault, self)

    # --- the interface of `survive` ---
    def fits(self, ranks: int) -> int:
        """Return how many of the `ranks` surviving ranks the model-parallel layout can use."""
        from mpidl.parallel.fewer import count_fitting

        return count_fitting(self._config.parallel, ranks)

    def patience(self) -> float:
        """Return how many seconds to wait for other ranks, which is the watchdog's timeout."""
        return watchdog.patience() if self._config.sync.watchdog else math.inf

    def rescue(self, everyone: Context, training: list[int]) -> None:
        """Find the newest complete snapshot, and move it to the ranks that continue training."""
        # A rank may have missed the last failure, so take the largest count.
        self._losses = 1 + max(everyone.allgather_object(self._losses, int))
        try:
            snapshots = PartnerStore(everyone, self._memory).load()
        except CheckpointError as error:
            if everyone.is_root:
                logger.notice(f"{error.what}; resuming from the newest checkpoint, if there is one")
            snapshots = []
        self._rescued = hand_over(snapshots, everyone, training)

    def wait(self) -> None:
        """Warm up a spare rank: import the modules and open the files that the run needs."""
        config = replace(self._config, data=replace(self._config.data, verify=False))  # no training
        places = *config.data.folders, *config.data.held_out.values()
        if config.data.custom_splits:
            return  # opening one may take a scan of all samples
        if config.parallel.divides_model or any(map(is_remote, places)):
            return  # the whole model may not fit into its memory; copies are made when needed
        alone = init(mpi.load().COMM_SELF)
        config = replace(
            config,
            stage=StageConfig(),
            sync=SyncConfig.read({}, Place()),
            parallel=replace(config.parallel, data=-1),
            train=replace(config.train, shares="even"),
        )
        # Warming up only saves time. The training ranks report a real error of the run.
        with route_messages(None), suppress(Exception):
            assemble(config, alone, []).data.close()

    def train(self, context: Context, loss: LostRanks | None) -> T:
        """Start training, or continue after the rank failure that `loss` describes."""
        if loss is not None:
            from mpidl.data.staging.stage import close_stagings

            close_stagings()
            self._lock.acquire(context)
        config = self._config if loss is None else self._config_after(loss)
        if loss is not None and self._rescued:
            config = follow_micro_batches(config, context, in_memory=True)
            config = follow_choices(config, context, in_memory=True)
        phases.enter("setup", 0)
        start_watchdog(config.sync.watchdog, Path(config.train.output), context)
        trainer = self._make(config, context, again=loss is not None)
        if loss is None:
            self._prepare(trainer)
        else:
            self._recover(trainer, loss)
        self._begun = True
        if config.fault.mode == "off":
            return self._finish(trainer, trainer.run())
        return self._run_with_snapshots(trainer)

    def _config_after(self, loss: LostRanks) -> Config:
        """Return the configuration adapted to the surviving ranks."""
        config, ranks = self._config, len(loss.places)
        from mpidl.parallel.fewer import divide_anew

        train, parallel = config.train, divide_anew(config.parallel, ranks)
        if not isinstance(train.shares, str):
            train = replace(train, shares=tuple(train.shares[place] for place in loss.places))
        return replace(config, train=train, parallel=parallel or config.parallel)

    # --- snapshots and recovery ---
    def _run_with_snapshots(self, trainer: Trainer) -> T:
        """Train while keeping the in-memory snapshots that a recovery needs."""
        self._rescued = []
        store = PartnerStore(trainer.context, self._memory, self._losses)
        from mpidl.train.recovery.snapshots import LayerState, PartnerSnapshots

        layers = LayerState(trainer.parts.model.parameters.state, trainer.parts.step.shared.varying)
        whole = trainer.parts.strategy.replicated and trainer.parts.step.division is None
        if whole:  # each rank has all of the state between steps, and keeps it when others are lost
            self._memory.clear()
            trainer.observers.append(layers)
        else:
            is_asynchronous = isinstance(trainer.parts.strategy, AsynchronousStrategy)
            every = 0 if is_asynchronous else trainer.config.fault.copy_steps
            trainer.observers.append(PartnerSnapshots(store, every, trainer.take_snapshot))
        try:
            return self._finish(trainer, trainer.run())
        except Exception:
            trainer.saver.files.abandon()
            if whole:
                layers.restore()
                snapshot, state = trainer.saver.select_replica(
                    trainer.position, trainer.parts.steps
                )
                self._local_state = trainer.position.step, state
                store.save_replica(snapshot)
            raise

    def _recover(self, trainer: Trainer, loss: LostRanks) -> None:
        """Restore the run from in-memory snapshots, or else from the newest checkpoint."""
        context, now = trainer.context, time.monotonic()
        waited = objects.largest(context.comm, now - (loss.since or now))
        trainer.observers.append(Recovered(trainer, Recovery(str(loss), now - waited)))
        begun = any(context.allgather_object(self._begun, bool))
        if self._rescued:
            trainer._follow_conventions()

            def restore() -> tuple[Position, RunState]:
                return trainer.saver.restore_snapshots(self._rescued)

            trainer.position, state = trainer.with_fallback(restore, restore)
            step, local = self._local_state
            if step == trainer.position.step:
                state.own = dict(local.own)
            trainer.start(state)
            remove = trainer.saver.files.remove_unfinished
            context.on_root(remove, "removing an unfinished checkpoint")
        elif begun:
            trainer.prepare(auto_resume=True)
        else:
            self._prepare(trainer)
