"""The training loop: epochs of steps, with evaluations, checkpoints and a coordinated stop.

`_run_epochs` repeats: one epoch of steps (`step/engine.py`), an evaluation, a checkpoint.

Every rank runs the same loop and must make the same collective calls in the same order. Decisions
that depend on one rank (a signal, a timer, a finished background write) are therefore never acted
on locally. They are sent as flags with the gradient all-reduce, and all ranks act on the sums.
Metrics, progress output and signal handling are in observers (`observers/`).
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from mpidl.checkpoint import Snapshot
from mpidl.checkpoint.lock.job import RunLock
from mpidl.comm import phases
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.config.plan import RunPlan
from mpidl.log import logger
from mpidl.modeling.evaluate import EpochAverage, step_metrics
from mpidl.optim import RunState
from mpidl.step import EPOCH_MEAN
from mpidl.sync import AsynchronousStrategy, StepScalars, SynchronousStrategy
from mpidl.train.assemble import Parts
from mpidl.train.observers.defaults import NoCallbacks
from mpidl.train.observers.events import (
    EvaluationRecord,
    Observer,
    RunTotals,
    StepRecord,
)
from mpidl.train.state.position import Position
from mpidl.train.state.saver import Saver
from mpidl.train.step.asynchronous import AsynchronousEpoch
from mpidl.train.step.engine import make_room
from mpidl.train.step.guard import EARLY_STEP, ReplicaGuard
from mpidl.train.step.parts.results import PendingSteps

if TYPE_CHECKING:
    from mpidl.train.callbacks.runner import CallbackRunner

TRUSTED_AFTER_STEPS = 10  # successful steps after which the checkpoint of a resume is trusted


class TrainingLoop:
    """The loop of a `Trainer`, which builds and restores all these attributes before it runs."""

    config: Config
    context: Context
    parts: Parts
    position: Position
    saver: Saver
    observers: list[Observer]
    callbacks: CallbackRunner | NoCallbacks
    _average: EpochAverage
    _guard: ReplicaGuard
    _lock: RunLock
    _first: int  # finished steps when this job began
    _started: float  # when this job began, by `time.monotonic`

    @property
    def _steps(self) -> int:
        """Number of steps per epoch."""
        return self.parts.steps

    @property
    def planned_steps(self) -> int:
        """Total number of steps of the run, unless it stops early."""
        return self.__plan.last_step

    @property
    def __plan(self) -> RunPlan:
        """The plan for `config`, which a program may have replaced."""
        plan = self.parts.plan
        return plan if plan.config is self.config else dataclasses.replace(plan, config=self.config)

    @property
    def _total(self) -> int:
        """The step at which the run ends. After early stopping, this is the current step."""
        ended = self.position.has_stalled(self.config.train.patience) or self.callbacks.has_stopped
        return self.position.step if ended else self.planned_steps

    def _run_epochs(self) -> bool:
        """Train, evaluate and save epoch by epoch. Return True if a signal stopped the run."""
        callbacks = self.callbacks
        if self.parts.starts_linear and self.position.evaluated < 0 == self.position.step:
            self._evaluate()
            self._save()
        # The previous job may have ended between the last step of an epoch and its evaluation.
        self._validate_mid_epoch()
        if self.position.step and (self._is_due() or self._is_unsaved()):
            state = self._state_of_replicas()
            if self._is_due():
                self._evaluate(state)
            self._save(state)
        stopped = False
        while self.position.step < self._total and not (stopped or callbacks.has_failed):
            end = min(self.__plan.next_validation(self.position.step), self._total)
            if isinstance(self.parts.strategy, AsynchronousStrategy):
                epoch = AsynchronousEpoch(self.parts, self.position, self.observers, callbacks)
                stopped = epoch.run(end, self._report, self.saver.files, self.__save_mid_epoch)
            else:
                stopped = self._run_epoch(end)
            if not (stopped or callbacks.has_failed) and self._validate_mid_epoch():
                continue
            state = self._state_of_replicas()
            stopped = bool(self._synchronize().stop) or stopped
            if self._is_due() and not (stopped or callbacks.has_failed):
                self._evaluate(state)
            if not self.saver.is_current(self.position):
                self._save(state)
        if callbacks.has_stopped and self.position.step < self.planned_steps:
            logger.info(f"a callback has ended the run at step {self.position.step}")
        return stopped

    def _run_epoch(self, end: int) -> bool:
        """Run the current epoch's steps up to `end`. Return True if the ranks agreed to stop."""
        parts, every = self.parts, self.config.checkpoint.every_steps
        epoch, first = divmod(self.position.step, self._steps)
        for observer in self.observers:
            observer.epoch_started()
        batches = (parts.shares or parts.feed).epoch(epoch, first)
        steps = PendingSteps(self._report, parts.step.lag)
        stopped = False
        for index in range(first, first + end - self.position.step):
            step = self.position.step
            lr = parts.rate.at(step)
            # On a GPU this only enqueues the step. `steps.add` reads the results `lag` steps later,
            # so the flags below may belong to an earlier step.
            result = parts.step.take(batches, lr, step=step, flags=self._flags())
            lr = parts.step.used_rate(lr)
            self.position.step += 1
            if parts.ema is not None:
                parts.ema.update(self.position.step)
            flags = steps.add(self.position.step, result, lr, parts.feed.sampler.count(index))
            stopped = bool(flags.stop)
            if stopped:
                for observer in self.observers:
                    observer.stopping(self.position.step)
                break
            if self.position.step == self._first + EARLY_STEP:
                self._guard.check(self.position.step)
            # All ranks have finished their current task of the background checkpoint.
            if flags.written >= self.context.size:
                self.saver.files.advance()
            due = flags.due or (every and self.position.step % every == 0)
            # A mid-epoch checkpoint. If an evaluation is due, the checkpoint follows it.
            if due and not self._is_scheduled():
                steps.read()
                self.__save_mid_epoch()
            if self.callbacks.is_ending:
                break
        stopped |= bool(steps.read().stop)
        for observer in self.observers:
            observer.epoch_finished()
        return stopped

    def _flags(self) -> StepScalars:
        """Return this rank's stop and checkpoint flags, to be all-reduced with the gradients."""
        files = self.saver.files
        due = float(self.context.is_root and files.is_due)
        return StepScalars(stop=float(self._stop_requested), written=files.written, due=due)

    @property
    def _stop_requested(self) -> bool:
        return any(observer.stop_requested for observer in self.observers)

    def _report(self, step: int, sums: StepScalars, lr: float, samples: int) -> None:
        """Update the epoch averages and notify the observers of a finished step.

        Args:
            sums: The step's scalars, summed over the ranks that took part in it.
            samples: Size of the global batch; an estimate with asynchronous strategies.
        """
        self._lock.verify()
        count, loss = max(sums.count, 1), sums.mean_loss
        terms = self.parts.step.terms
        if sums.count:
            first = (step - 1) % self._steps == 0
            self._average.add(loss * count, sums.correct, int(count), first=first, terms=terms)
        terms = {name: terms[name] for name in terms if not name.startswith(EPOCH_MEAN)}
        record = StepRecord(
            step=step,
            epoch=(step - 1) // self._steps,
            epochs=self.__plan.epochs,
            loss=loss,
            metrics=step_metrics(self.parts.task, sums.correct / count, terms),
            lr=lr,
            samples=samples,
            totals=self._totals(step),
        )
        for observer in self.observers:
            observer.step_finished(record)
        if step % self._steps == 0 and (means := self._average.epoch_means()):
            for observer in self.observers:
                observer.metrics_added(step, record.epoch, means)
        if step >= self._first + TRUSTED_AFTER_STEPS:
            self.saver.proven()

    def _totals(self, step: int) -> RunTotals:
        seconds = time.monotonic() - self._started
        return RunTotals(
            seconds, self.parts.feed.sampler.seen(step), self.parts.strategy.report_sent()
        )

    # --- evaluation and checkpoints ---
    def _validate_mid_epoch(self) -> bool:
        """Evaluate and save if `train.validate_every` is due. Return True if training continues."""
        step = self.position.step
        if not (step % self._steps and self._is_scheduled()):
            return False
        if self._is_due():
            with self.replicas_kept() as state:
                self._evaluate(state)
        if not self.saver.is_current(self.position):
            self.__save_mid_epoch()  # with the attributes that the evaluation changed
        return step < self._total and not self.callbacks.has_failed

    def _is_scheduled(self) -> bool:
        """Return whether the current step ends an epoch or a `train.validate_every` interval."""
        return self.__plan.validates_at(self.position.step)

    def _is_due(self) -> bool:
        """Return whether an evaluation (without validation data: `on_epoch_end`) is pending."""
        if self.parts.evaluator is None:
            return self.callbacks.is_epoch_due(self.position.step)
        due = self._is_scheduled() or self.position.step == self._total
        return due and self.position.evaluated != self.position.step

    def _is_unsaved(self) -> bool:
        """Return whether this step needs a checkpoint that has not been written."""
        due = self.position.step % self._steps == 0 or self.position.step == self._total
        return due and not self.saver.is_current(self.position)

    def _evaluate(self, state: RunState | None = None) -> None:
        """Evaluate the model. `state` is the run state from before the ranks synchronized."""
        parts, step = self.parts, self.position.step
        phases.enter("evaluate")
        make_room(parts.step)
        self._synchronize()
        if parts.evaluator is None:
            self.callbacks.end_epoch(step, self._average.seen)
            return
        with self.saver.saving_if_failed(self.position, lambda: self._save(state)):
            measured = parts.evaluator.run(step)
        if (result := self.callbacks.extend(measured, step)) is None:
            return
        self.position.add(
            result, step, warming=self._is_warming(step), mid_epoch=not self._is_scheduled()
        )
        if self._is_scheduled():
            parts.rate.observe(result, step)
        self._lock.verify()
        epoch, epochs = math.ceil(step / self._steps), self.__plan.epochs
        split = self.config.data.selection_split
        mid_epoch = step % self._steps > 0 and self._is_scheduled()
        record = EvaluationRecord(step, epoch, epochs, result, self._totals(step), split, mid_epoch)
        for observer in self.observers:
            observer.evaluated(record)
        if self.position.has_stalled(self.config.train.patience):
            logger.info(
                f"early stopping: {parts.task.best} has not improved for {self.position.stalled} "
                "evaluations (train.patience)"
            )

    def _is_warming(self, step: int) -> bool:
        """Return whether a step is part of the learning rate warm-up."""
        return 0 < step <= self.parts.rate.warmup and step < self._total

    def _synchronize(self) -> StepScalars:
        """Make parameters and state identical on all ranks before they are used. Collective."""
        return self.parts.step.synchronize(self.position.step)

    def _state_of_replicas(self) -> RunState | None:
        """Capture each rank's own state for a mid-epoch checkpoint; None at the end of an epoch.

        With local SGD or gossip the replicas differ in mid-epoch. A resumed run must continue from
        the individual replicas, so they are captured before `_synchronize` averages them.
        """
        return self.saver.state() if self.position.step % self._steps else None

    def _save(self, state: RunState | None = None) -> None:
        """Write a checkpoint. `state` is the run state from before the ranks synchronized."""
        phases.enter("checkpoint")
        make_room(self.parts.step)
        state = state or self.saver.state()
        self.parts.data.wait_checked()  # never save weights that were trained on corrupt data
        self._synchronize()
        self._guard.check(self.position.step, synchronized=True)
        self.saver.save(self.position, self._steps, state)

    def __save_mid_epoch(self) -> None:
        with self.replicas_kept() as state:
            self._save(state)

    def take_snapshot(self) -> Snapshot:
        """Return a host copy of this rank's part of the training state. Collective."""
        with self.replicas_kept() as state:
            self._synchronize()
            selected = self.saver.select(self.position, self._steps, state)
            return selected.copy(self.parts.model.ops.to_host)

    @contextmanager
    def replicas_kept(self) -> Iterator[RunState]:
        """Yield the run state, and undo any averaging of the replicas that the block performs.

        This makes the result of a run independent of when checkpoints are written.
        """
        strategy = self.parts.strategy
        differ = isinstance(strategy, SynchronousStrategy) and strategy.replicas_differ
        differ = differ or self.parts.step.shared.replicas_differ
        state = self.saver.state()
        yield state
        if differ:  # the schedule must keep what it has learned from an evaluation
            self.saver.load_state(state, kept="rate")
