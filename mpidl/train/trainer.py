"""The training loop: epochs, evaluation, checkpoints, and a coordinated stop.

`Trainer.__init__` builds the components (`Assembler`), `prepare` initializes or restores them, and
`run` repeats: one epoch of steps (`step/engine.py`), an evaluation, a checkpoint.

Every rank runs the same loop and must make the same collective calls in the same order. Decisions
that depend on one rank (a signal, a timer, a finished background write) are therefore never acted
on locally. They are sent as flags with the gradient all-reduce, and all ranks act on the sums.
Metrics, progress output and signal handling are in observers (`observers/`).
"""

from __future__ import annotations

import dataclasses
import gc
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec.structs import replace

from mpidl.checkpoint import Snapshot
from mpidl.checkpoint.lock.job import RunLock
from mpidl.comm import phases
from mpidl.comm.context import Context, init
from mpidl.comm.nodes.handshake import confirm_inputs
from mpidl.compat import provide_former_names, with_former_names
from mpidl.config import Config
from mpidl.config.plan import RunPlan
from mpidl.errors import MpidlError
from mpidl.fault.limits import start_watchdog
from mpidl.log import Writer, logger, route_messages
from mpidl.modeling.build import fill_model
from mpidl.modeling.evaluate import EpochAverage, step_metrics
from mpidl.optim import RunState
from mpidl.step import EPOCH_MEAN
from mpidl.storage import Operation, check_open, site_security
from mpidl.sync import AsynchronousStrategy, StepScalars, SynchronousStrategy
from mpidl.train.assembler import Assembler
from mpidl.train.final_test import run_final_test, summarize_run
from mpidl.train.observers.audit import security_observers
from mpidl.train.observers.defaults import NoCallbacks
from mpidl.train.observers.defaults import default_observers as default_observers
from mpidl.train.observers.events import (
    EvaluationRecord,
    Observer,
    RunResult,
    RunStart,
    RunTotals,
    StepRecord,
)
from mpidl.train.state.position import Position, choose_best_metric
from mpidl.train.state.saver import Saver
from mpidl.train.step.asynchronous import AsynchronousEpoch
from mpidl.train.step.engine import make_room
from mpidl.train.step.guard import EARLY_STEP, ReplicaGuard
from mpidl.train.step.parts.results import PendingSteps
from mpidl.train.torch_flags import torch_flags
from mpidl.train.trial_batches import try_last_batches

if TYPE_CHECKING:
    from mpidl.train.callbacks.runner import CallbackRunner

T = TypeVar("T")
TRUSTED_AFTER_STEPS = 10  # successful steps after which the checkpoint of a resume is trusted


@with_former_names
class Trainer:
    """Train a model as described by a configuration.

    Every rank constructs a trainer and calls `prepare`, `run` and `close`, in this order.

    Args:
        config: The run configuration.
        context: The ranks that train. If None, all ranks of the job.
        say: Called on every rank with each note and status line of the run.
        observers: Receive the events of the run. If None, `default_observers` are used.
        callbacks: Callback objects, in addition to those listed in `train.callbacks`.

    Attributes:
        config: The configuration, with the values of `defaults` and of `train.micro_batches`.
        parts: The datasets, model, strategy and other components of the run.
        position: The current step and the evaluation results so far.

    Example:
        >>> import numpy as np, pathlib, mpidl
        >>> from mpidl.config import build_config
        >>> from mpidl.data.prepare.writer import WriteOptions, write_dataset
        >>> from mpidl.data.sources.source import source_from_arrays
        >>> arrays = {"x": np.arange(64.0).reshape(32, 2), "y": np.arange(32) % 2}
        >>> source, folder = source_from_arrays(arrays, "demo"), pathlib.Path("data")
        >>> _ = write_dataset(source, folder, WriteOptions(shards=1), mpidl.init(), lambda n: None)
        >>> train = {"epochs": 2, "global_batch": 16, "output": "run"}
        >>> settings = {"data": {"train": "data"}, "model": {"name": "mlp"}, "train": train}
        >>> trainer = mpidl.Trainer(build_config(settings, "example"), observers=[])
        >>> trainer.prepare()
        >>> trainer.run().steps
        4
        >>> trainer.close()
    """

    def __init__(
        self,
        config: Config,
        context: Context | None = None,
        *,
        say: Writer = lambda text: None,
        observers: list[Observer] | None = None,
        callbacks: Sequence[Any] = (),
        _may_resume: bool = True,
    ) -> None:
        self.context = context = context or init()
        phases.enter("setup", 0)
        start_watchdog(config.sync.watchdog, Path(config.train.output), context)
        site = site_security(context)
        with context.fail_together("applying the site's security settings"):
            config = config.within(site)
        check_open(context, config.security.channel)
        config = replace(config, parallel=config.parallel.over(context.size))
        self.config = config
        self._operation = Operation(config.security, managed=True)
        self._say = say
        self.output = Path(config.train.output)
        confirm_inputs(context, [config.model.weights or ""], "model.weights")
        self._lock = RunLock(self.output)
        self._lock.acquire(context)
        self.observers: list[Observer] = []
        with self._closing_if_failed():
            chosen = default_observers(config, context) if observers is None else observers
            self.observers += chosen
            self.observers += security_observers(config, context)
            self.callbacks: CallbackRunner | NoCallbacks = NoCallbacks(context)
            if callbacks or config.train.callbacks:
                from mpidl.train.callbacks.runner import CallbackRunner

                self.callbacks = CallbackRunner(self, callbacks)
            self.observers += [self.callbacks, *self.callbacks.trackers]
            self._assembler = Assembler(config, context, may_resume=_may_resume)
            self._assemble()
        if config.checkpoint.memory_steps:
            from mpidl.train.recovery.snapshots import NodeSnapshots

            nodes = NodeSnapshots(config, context, self.take_snapshot, lambda: self.position.step)
            self.observers.append(nodes)
        self._started = time.monotonic()
        self._first = 0  # finished steps when this job began

    def _assemble(self) -> None:
        """Build the components of the run. Collective."""
        self.config, parts = self._assembler.build(self.config, self.observers)
        self.parts = parts
        self.position = Position()
        is_open = self.callbacks.adds_metrics
        choose_best_metric(self.config.task.best, parts, self.context, is_open=is_open)
        self._average = EpochAverage(parts.task)
        self.saver = Saver(self.config, self.context, parts, self._average, self.observers)
        self.saver.add_callbacks = self.callbacks.add_state
        self._guard = ReplicaGuard(parts.step)

    def _reassemble(self) -> None:
        """Replace the components after the assembler has revised its choices. Collective."""
        self.parts.feed.loader.close()
        self._release_parts()
        del self.parts, self.saver, self._guard, self._average
        gc.collect()  # free the old model before the new one is allocated
        self._assemble()

    def with_fallback(self, first: Callable[[], T], second: Callable[[], T]) -> T:
        """Call `first`. If other components can avoid its error, build them and call `second`."""
        try:
            return first()
        except MpidlError as error:
            with route_messages(self._say):
                if not self._assembler.revise_for_error(self.parts, error):
                    raise
        with self._closing_if_failed():  # after the handler, whose traceback holds the old model
            self._reassemble()
        return second()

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

    # --- start and end ---
    def prepare(
        self,
        *,
        resume: bool = False,
        auto_resume: bool = False,
        resume_from: Path | None = None,
        overwrite: bool = False,
    ) -> None:
        """Initialize the parameters, or restore the run from a checkpoint. Collective.

        Args:
            resume: Resume from the newest intact checkpoint in the output directory.
            auto_resume: Resume if the output directory has a checkpoint, else start a new run.
            overwrite: Delete an earlier run in the output directory.
        """
        prepare = partial(self._prepare, resume, auto_resume, resume_from, overwrite)
        with self._closing_if_failed():
            self.with_fallback(prepare, prepare)
            self._assembler.log_notes(self.parts)

    def _prepare(
        self, resume: bool, auto_resume: bool, resume_from: Path | None, overwrite: bool
    ) -> None:
        state: RunState | None = None
        self._lock.acquire(self.context)
        if resume or resume_from is not None or (auto_resume and self.saver.restorer.exists()):
            if self._assembler.revise_for_resume(self.parts, resume_from):
                self._reassemble()
            with self.saver.refusing():
                self.position, state = self.saver.restore(resume_from)
            self.saver.check_protection()
        else:
            if self._assembler.revise_for_new_run(self.parts):
                self._reassemble()
            self._initialize()
            self.saver.check_protection()
            self.saver.prepare_folder(overwrite)  # last: it may delete an earlier run
        with self.saver.refusing():
            self.start(state)
        if self.parts.evaluator is not None:
            self.parts.evaluator.try_out(self.position.step)
        if self.parts.step.probe is not None and not self.position.step:
            self.parts.step.probe(self.context)

    def _initialize(self) -> None:
        """Set the initial weights, and try the largest and the smallest batches. Collective."""
        self.parts.strategy.initialize(self.config.train.seed)
        fill_model(
            self.parts.model, self.config.model.weights, self.parts.data.access, self.context
        )
        if self._assembler.revise_for_memory(self.parts):
            self._reassemble()
            self._initialize()
        else:
            try_last_batches(self.parts, self.planned_steps)

    def start(self, state: RunState | None) -> None:
        """Start gradient synchronization at `self.position`, once the weights are set. Collective.

        Args:
            state: The run state from a checkpoint or snapshot; None for a new run.
        """
        self.position.warming = self._is_warming(self.position.evaluated)
        if self._is_warming(self.position.step):  # train.max_steps may have ended the run here
            self.position.forget_best()
        self.parts.step.optimizer.count = self.position.step
        self.parts.strategy.start()
        if state is not None:
            with route_messages(self._say):
                self.saver.load_state(state)
                self.callbacks.load_state(state)
        if self.parts.ema is not None and not self.position.step:
            self.parts.ema.update(0)

    @contextmanager
    def _closing_if_failed(self) -> Iterator[None]:
        """Close the observers and release the lock if setup code in the `with` block raises."""
        try:
            with self._operation, route_messages(self._say):
                yield
        except BaseException:
            self._close_observers()
            raise

    def _close_observers(self) -> None:
        """Close the observers, which may still write, and then unlock the run directory."""
        for observer in self.observers:
            observer.close()
        self._lock.release()

    def close(self) -> None:
        """Release the lock, remove hooks and patches, and close the datasets. Collective."""
        self._lock.release()
        self._release_parts()

    def _release_parts(self) -> None:
        for binding in self.parts.strategy.parameters.bindings.values():
            binding.release()
        self.parts.data.close()

    # --- the loop ---
    def run(self) -> RunResult:
        """Train until the last step, early stopping or a stop signal. Collective.

        Returns:
            The result of the run, which is the same on every rank.
        """
        return self.with_fallback(self._run_with_flags, partial(self._run_with_flags, again=True))

    def _run_with_flags(self, *, again: bool = False) -> RunResult:
        if again:
            self.prepare(auto_resume=True)
        flags = torch_flags(self.config.backend, self.parts.model)
        with self._operation, route_messages(self._say), flags:
            return self._run()

    def _run(self) -> RunResult:
        sampler, first = self.parts.feed.sampler, self.position.step
        self._first = first
        start = RunStart(
            first,
            self.context.size,
            sampler.seen(self._total),
            sampler.seen(first),
            self.parts.data.readers,
            self.saver.files.saved,
            self.parts.private,
            self.parts.strategy.quarantined,
        )
        try:
            self._lock.acquire(self.context)
            for observer in self.observers:
                observer.run_started(start)
            # Start the clock only now: observers import packages and open files.
            self._started = time.monotonic()
            with self.saver.finishing_writes():
                stopped = self._run_epochs()
                self.callbacks.raise_failure()
            phases.enter("finish")
            self._lock.verify()
            result = self._result(sampler.seen(self.position.step) - sampler.seen(first), stopped)
            if not stopped:
                self.saver.select_final(self.position)
                test = run_final_test(self.parts.evaluator, self.saver, self.position.step)
                result = dataclasses.replace(result, test=test)
            self.callbacks.finish(result)
            for observer in self.observers:
                observer.run_finished(result)
        finally:
            self.parts.feed.loader.close()
            self._close_observers()
        return result

    def _run_epochs(self) -> bool:
        """Train, evaluate and save epoch by epoch. Return True if a signal stopped the run."""
        callbacks = self.callbacks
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

    def _result(self, samples: int, stopped: bool) -> RunResult:
        seconds = time.monotonic() - self._started
        run = self.parts, self.position, self._average.seen, self.saver.files.saved
        return summarize_run(*run, samples, seconds, stopped=stopped)


provide_former_names(__name__)
