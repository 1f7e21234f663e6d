"""States when a run evaluates, saves and ends.

* It evaluates after each epoch, every `train.validate_every` steps, and after its last step. A
  model that starts as a linear fit is also evaluated before its first step.
* With `train.validate_epochs`, only some epochs end with an evaluation. By default, at most 100 of
  many short epochs do, unless a setting or the user's code may count them.
* It saves after each of these evaluations, even without a validation set, and when it is stopped.
* In between, it saves every `checkpoint.every_steps` steps and `checkpoint.every_minutes` minutes.
* It saves at each epoch's end whose step is a multiple of `checkpoint.keep_every`.
* It also saves before its first evaluation, which may run out of memory, and after a failed read.

For example, 2 epochs of 100 steps with `every_steps = 80` evaluate at steps 100 and 200, and save
at steps 80, 100, 160 and 200. Each answer is the same on all ranks, and needs no communication.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Protocol

from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.config.plan import EPOCH_HOOK
from mpidl.optim import RunState
from mpidl.task.spec import CUSTOM
from mpidl.train.assemble import Parts
from mpidl.train.observers.defaults import NoCallbacks
from mpidl.train.observers.events import Observer
from mpidl.train.state.position import Position
from mpidl.train.state.saver import Saver

if TYPE_CHECKING:
    from mpidl.train.callbacks.runner import CallbackRunner


class RunComponents(Protocol):
    """The members of a `Trainer` that its loop uses; importing it would be a cycle."""

    config: Config
    context: Context
    parts: Parts
    position: Position
    saver: Saver
    observers: list[Observer]
    callbacks: CallbackRunner | NoCallbacks

    @property
    def planned_steps(self) -> int:
        """Total number of steps of the run, unless it stops early."""

    def replicas_kept(self) -> AbstractContextManager[RunState]:
        """Provide the run state, and undo any averaging of the replicas afterward."""


def find_counting_code(parts: Parts, hooks: frozenset[str]) -> str:
    """Return the user's code that may count epochs, evaluations or checkpoints; "" if none.

    Args:
        hooks: The hooks that the run's callbacks define.
    """
    if "on_epoch_end" in hooks:
        return EPOCH_HOOK
    if "on_checkpoint" in hooks:
        return "a callback's on_checkpoint"
    if parts.evaluator is None:
        return ""
    if "on_validation_end" in hooks:
        return "a callback's on_validation_end"
    if not parts.has_schedule:
        return "a scheduler of configure_optimizers"
    if parts.task.spec.task == CUSTOM:
        from mpidl.adapter.lightning.classes import defines
        from mpidl.assembly.custom.build import step_layer

        if defines(step_layer(parts.model).module, "validation_step"):
            return "the module's validation_step"
    return ""


class Timetable:
    """Determines what is due at the current step of a run."""

    def __init__(self, run: RunComponents) -> None:
        self._run = run

    @property
    def last_step(self) -> int:
        """The step at which the run ends. After early stopping, this is the current step."""
        run = self._run
        if run.position.has_stalled(run.config.train.patience) or run.callbacks.has_stopped:
            return run.position.step
        return run.planned_steps

    @property
    def next_pause(self) -> int:
        """The next step after which the ranks synchronize, and may evaluate and save."""
        return min(self._run.parts.plan.next_pause(self._run.position.step), self.last_step)

    @property
    def next_evaluation(self) -> int:
        """The next step after which the run evaluates, or ends."""
        plan, step = self._run.parts.plan, self._run.position.step
        return min(plan.config.train.next_validation(step, plan.validation_steps), self.last_step)

    @property
    def next_checkpoint(self) -> int:
        """The next step after which a checkpoint is planned."""
        plan, step = self._run.parts.plan, self._run.position.step
        return min(step + every - step % every for every in plan.checkpoint_intervals)

    @property
    def has_steps_left(self) -> bool:
        """Whether training continues, unless a signal stops it."""
        return self._run.position.step < self.last_step and not self._run.callbacks.has_failed

    @property
    def is_mid_epoch(self) -> bool:
        """Whether the current epoch has further steps."""
        return self._run.position.step % self._run.parts.steps > 0

    @property
    def is_scheduled(self) -> bool:
        """Whether the plan has an evaluation, and a checkpoint with it, after the current step."""
        return self._run.parts.plan.validates_at(self._run.position.step)

    @property
    def is_plain_epoch_end(self) -> bool:
        """Whether an epoch ends at this step, and training continues without an evaluation."""
        return not (self.is_mid_epoch or self.is_scheduled) and self.has_steps_left

    @property
    def needs_initial_evaluation(self) -> bool:
        """Whether the initial model competes for best.h5, and has not been evaluated."""
        position = self._run.position
        return position.step == 0 and position.evaluated < 0 and self._run.parts.starts_fitted

    @property
    def needs_evaluation(self) -> bool:
        """Whether an evaluation (without a validation set: `on_epoch_end`) is pending."""
        position = self._run.position
        if self._run.parts.evaluator is None:
            return self._run.callbacks.is_epoch_due(position.step)
        is_due = self.is_scheduled or position.step == self.last_step
        return is_due and position.evaluated != position.step

    @property
    def is_saved(self) -> bool:
        """Whether the newest checkpoint has the current step and its evaluation."""
        return self._run.saver.is_current(self._run.position)

    @property
    def needs_epoch_checkpoint(self) -> bool:
        """Whether an epoch or the run ends at this step, and its checkpoint is not written."""
        is_due = not self.is_mid_epoch or self._run.position.step == self.last_step
        return is_due and not self.is_saved

    @property
    def needs_provisional_checkpoint(self) -> bool:
        """Whether the run's first evaluation would put unsaved steps at risk."""
        position = self._run.position
        return position.evaluated < 0 < position.step and not self.is_saved

    def needs_periodic_checkpoint(self, *, is_time: bool) -> bool:
        """Return whether to save now. If an evaluation is scheduled, the checkpoint follows it.

        Args:
            is_time: The ranks have agreed that the clock calls for a checkpoint.
        """
        settings, step = self._run.config.checkpoint, self._run.position.step
        intervals = [settings.every_steps]
        if not self.is_mid_epoch:
            intervals.append(settings.keep_every)
        is_due = is_time or any(every > 0 and step % every == 0 for every in intervals)
        return is_due and not self.is_scheduled

    def is_warming(self, step: int) -> bool:
        """Return whether a step is part of the learning rate warm-up."""
        return 0 < step <= self._run.parts.rate.warmup and step < self.last_step
