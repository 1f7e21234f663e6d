"""Takes fingerprints around checkpoints, and compares them at the first step after a restart.

A fingerprint holds digests of an optimizer's weights, state and learning rates. For example, a
script saves after step 100, and then steps its scheduler. The verifier takes one fingerprint at the
save and another just before step 101, since a correct restart may reproduce either state. If the
restarted script loads only the model, its first step has the weights of these fingerprints but
another optimizer state, and the verifier reports that this state was lost.

All other steps only read a learning rate on the host. Nothing here communicates, and only
`require_restored` raises an error. Import this module only after PyTorch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from weakref import WeakKeyDictionary, WeakMethod, WeakSet, ref

from msgspec.structs import replace
from torch.optim import Optimizer

from mpidl.base.accelerator.checksums import HostChecksums
from mpidl.base.environment import ACCEPT_RESTART, TRIAL
from mpidl.base.log import logger
from mpidl.errors import CheckpointError
from mpidl.launch.ending import summarize_failure
from mpidl.launch.observer import report_finding
from mpidl.launch.steps import StepCounter, count_callers, host_learning_rate, parameter_groups
from mpidl.launch.verify import fingerprints
from mpidl.launch.verify.fingerprints import PendingDigest, digest_weights, take_fingerprint
from mpidl.launch.verify.history import (
    OPTIMIZER,
    RATE,
    SCHEDULE,
    WEIGHTS,
    CheckpointFingerprint,
    FingerprintHistory,
    Fingerprints,
    Matches,
    OptimizerFingerprint,
    RestartVerdict,
    find_checkpoint_of,
    is_failed_restore,
    judge_restart,
    short_digest,
)

MAX_CHECKPOINTS = 32  # a history keeps only the newest checkpoints
MAX_SAVES = 4  # a checkpoint may consist of many saves, and only the first few get a fingerprint
IDLE_STEPS = 16  # an optimizer that is idle for longer no longer belongs to the training state
# The step hooks of each verifier, which `_close_unused_counters` removes once it is collected
_counters: list[tuple[ref[RestartVerifier], StepCounter]] = []


@dataclass(frozen=True)
class ExpectedRestart:
    """What is known of a restart before its first step.

    Attributes:
        is_known: The job has loaded the newest checkpoint of the history.
        is_possible_only: The job may be a new run. If no checkpoint matches, nothing is reported.
        further_parts: Returns whether each part of the state outside the optimizers is restored.
        on_verdict: Called with the step and the checkpoint of the restart, if they are known.
    """

    is_known: bool = False
    is_possible_only: bool = False
    further_parts: Callable[[], Matches] = dict
    on_verdict: Callable[[int | None, CheckpointFingerprint | None], None] = lambda *_: None


def _weakly(method: Callable[[Optimizer], None]) -> Callable[[Optimizer], None]:
    """Return a hook that calls a method without keeping its object alive."""
    reference = WeakMethod(method)

    def hook(optimizer: Optimizer) -> None:
        bound = reference()
        if bound is not None:
            bound(optimizer)

    return hook


def _close_unused_counters() -> None:
    """Remove the hooks of collected verifiers. A finalizer might run while PyTorch calls hooks."""
    for entry in list(_counters):
        verifier, counter = entry
        if verifier() is None:
            counter.close()
            _counters.remove(entry)


class _TrackedOptimizers:
    """The optimizers that belong to the training state. It keeps none of them alive.

    Attributes:
        last_steps: The step at which each of these optimizers was last called.
    """

    def __init__(self, accepts: Callable[[Optimizer], bool]) -> None:
        self.last_steps: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self._accepts = accepts
        self._ignored: WeakSet[Optimizer] = WeakSet()
        self._wrapped: WeakSet[Optimizer] = WeakSet()  # those that another optimizer calls

    def admit(self, optimizer: Optimizer) -> bool:
        """Return whether to track a new optimizer. Call this from within its step."""
        is_wrapper = not parameter_groups(optimizer)  # its inner optimizer is tracked instead
        if optimizer in self._ignored or is_wrapper or not self._accepts(optimizer):
            self._ignored.add(optimizer)
            return False
        # PyTorch runs each `step` through this function, so two frames mean nested optimizers.
        if count_callers("torch.optim.optimizer", "wrapper") > 1:
            self._wrapped.add(optimizer)
        return True

    def list_active(self, step: int) -> list[Optimizer]:
        return [
            optimizer for optimizer, last in self.last_steps.items() if step - last <= IDLE_STEPS
        ]

    def take_fingerprints(self, step: int, checksums: HostChecksums) -> Fingerprints:
        state = []
        for optimizer in self.list_active(step):
            fingerprint = take_fingerprint(optimizer, checksums)
            if optimizer in self._wrapped:  # a wrapper passes its rates on only during its step
                fingerprint = replace(fingerprint, rates="")
            state.append(fingerprint)
        return state


@dataclass
class _OpenCheckpoint:
    """A checkpoint that no step has followed yet.

    Attributes:
        is_final: Whether the next step adds no fingerprint to it.
    """

    fingerprint: CheckpointFingerprint
    is_final: bool = False


class RestartVerifier:
    """Observes all optimizer steps of this process, until the verifier is garbage collected.

    The verifier is in one of four states:

    * Training: `expected` and `_open` are None. A step only reads the learning rate.
    * Saving: `note_save` has set `_open`. Further saves before the next step belong to the same
      checkpoint. That step adds a fingerprint of the state that it finds, and clears `_open`.
    * Restarted: `expect` has set `expected`. The next step compares its optimizer with the history,
      reports a verdict, and clears `expected`.
    * Failed: an error has set `_has_failed`. The history is empty, and only steps are counted.

    In any state, `_start` holds the digests of a new run's first step until a checkpoint stores
    them, and `_schedule` follows the learning rate after the verdict.

    Args:
        accepts: Returns whether an optimizer belongs to the training state; called once for each.
        on_change: Called when the history has changed.

    Attributes:
        history: The fingerprints of the run's checkpoints.
        step: Number of optimizer steps, including those before a restart.
        rank: This process's rank. Ranks other than 0 report a verdict only if state was lost.
        expected: The restart that the next step verifies.
        failure: The verdict of a restart that has lost state which its checkpoint holds.
        on_step: Called after each step.
        on_checkpoint: Called with each new checkpoint.
    """

    def __init__(
        self, accepts: Callable[[Optimizer], bool], on_change: Callable[[], None] = lambda: None
    ) -> None:
        self.history = FingerprintHistory()
        self.step = 0
        self.rank = 0
        self.expected: ExpectedRestart | None = None
        self.failure: RestartVerdict | None = None
        self._may_be_new_run = False
        self.on_step: Callable[[], None] = lambda: None
        self.on_checkpoint: Callable[[CheckpointFingerprint], None] = lambda checkpoint: None
        self._on_change = on_change
        self._tracked = _TrackedOptimizers(accepts)
        self._start: _RunStart | None = None
        self._schedule: _ScheduleWatch | None = None
        self._open: _OpenCheckpoint | None = None
        self._has_failed = False
        _close_unused_counters()
        hooks = map(_weakly, (self._count, self._before_call, self._after_call))
        _counters.append((ref(self), StepCounter(*hooks)))

    @property
    def optimizers(self) -> list[Optimizer]:
        """Return the optimizers that are in use."""
        return self._tracked.list_active(self.step)

    @property
    def is_saving(self) -> bool:
        """Return whether a checkpoint was noted since the last step."""
        return self._open is not None

    def expect(self, history: FingerprintHistory, step: int, restart: ExpectedRestart) -> None:
        """Continue a history, and verify the next step against it."""
        self.history = history
        self.step = step
        self.expected = restart
        self._may_be_new_run = restart.is_possible_only
        self._open = None
        self._start = None
        self._schedule = None
        self._tracked.last_steps.clear()

    def require_restored(self) -> None:
        """Raise CheckpointError if saving would replace a checkpoint that was not restored."""
        if self.failure is not None:
            raise CheckpointError(
                f"stopped before saving over the checkpoint: {self.failure.describe()}",
                remedy="make the script restore this state, or use another folder for a new run. "
                f"To train on without the state, set {ACCEPT_RESTART.name}=1",
            )

    @contextmanager
    def guarded(self) -> Iterator[None]:
        """Return a context in which an error ends verification, instead of the job."""
        try:
            yield
        except Exception as error:
            if not (self._has_failed or self.rank):
                report_finding(f"restarts are not verified: {summarize_failure(error)}")
            self._has_failed = True
            self.history.checkpoints.clear()
            self._on_change()

    def note_save(self, checksums: HostChecksums | None = None, *, is_final: bool = False) -> None:
        """Record the state that is being saved. This waits for the GPU.

        Args:
            checksums: The checksums of a save by mpidl, which is a checkpoint of its own.
            is_final: Do not also record the state that the next step finds.
        """
        if self._has_failed or not self.optimizers:
            return
        with self.guarded():
            if self._open is None or checksums is not None:
                self._open = _OpenCheckpoint(CheckpointFingerprint(self.step))
                checkpoints = [*self.history.checkpoints, self._open.fingerprint]
                self.history.checkpoints = checkpoints[-MAX_CHECKPOINTS:]
                self.on_checkpoint(self._open.fingerprint)
            self._open.is_final = is_final
            if self._start is not None:
                self._start.record(self.history)
            at_save = self._open.fingerprint.at_save
            if len(at_save) < MAX_SAVES:
                checksums = checksums or HostChecksums()
                at_save.append(self._tracked.take_fingerprints(self.step, checksums))
                self._on_change()

    def _count(self, optimizer: Optimizer) -> None:
        self.step += 1
        self.on_step()

    def _after_call(self, optimizer: Optimizer) -> None:
        if self._start is not None and self._start.is_running and not self._has_failed:
            with self.guarded():
                self._start.after_call(optimizer)

    def _before_call(self, optimizer: Optimizer) -> None:
        if self._has_failed:
            return
        with self.guarded():
            if optimizer not in self._tracked.last_steps:
                if not self._tracked.admit(optimizer):
                    return
                self.history.renews_optimizer |= self.is_saving
            if self.expected is not None:  # first, because the verdict may correct `step`
                self._verify(optimizer, self.expected)
            self._tracked.last_steps[optimizer] = self.step
            self._watch_start(optimizer)
            self._watch_schedule(optimizer)
            if self._open is not None and not self._open.is_final:
                self._complete(self._open.fingerprint)
            self._open = None

    def _watch_start(self, optimizer: Optimizer) -> None:
        if self._start is not None:
            self._start.before_call()
        elif self.step == 0 and not self.history.initial_weights:
            self._start = _RunStart(optimizer)

    def _watch_schedule(self, optimizer: Optimizer) -> None:
        if self._schedule is None:
            self._schedule = _ScheduleWatch(optimizer, self.history)
        source = self._schedule.source
        if verdict := self._schedule.observe(optimizer, self.step, self._on_change):
            self._report(verdict, source)

    def _complete(self, checkpoint: CheckpointFingerprint) -> None:
        """Add the state before the next step, and note if the weights changed since the save."""
        checkpoint.at_next_step = self._tracked.take_fingerprints(self.step, HostChecksums())
        saved = {each.weights for state in checkpoint.at_save for each in state}
        self.history.moves_weights |= checkpoint.at_next_step[0].weights not in saved
        self._on_change()

    def _verify(self, optimizer: Optimizer, restart: ExpectedRestart) -> None:
        """Compare the state before the first step with its checkpoint, and report the verdict."""
        self.expected = None
        history = self.history
        current = _fingerprint_all(optimizer, history)
        if restart.is_known and history.checkpoints:
            source: CheckpointFingerprint | None = history.checkpoints[-1]
        else:
            source = find_checkpoint_of(history, current)
        verdict = judge_restart(history, source, current)
        if restart.is_possible_only and source is None:
            self.history = FingerprintHistory()
            return
        if verdict.parts:
            verdict = replace(verdict, parts=verdict.parts | restart.further_parts())
        if verdict.step is not None:
            self.step = verdict.step
        elif verdict.parts.get(WEIGHTS) is False:  # the script has started over
            self.step = 0
        checkpoint = source or next(reversed(history.checkpoints), None)
        is_initial = bool(current) and current[0].weights == history.initial_weights
        shown = replace(verdict, parts=_mark_uncompared(verdict.parts, checkpoint, optimizer))
        self._report(shown, checkpoint, has_initial_weights=is_initial)
        restart.on_verdict(verdict.step, source)
        self._schedule = _ScheduleWatch(optimizer, history)
        if source is not None and verdict.parts.get(RATE) and SCHEDULE not in verdict.parts:
            # The rate is restored, but its scheduler may not be.
            self._schedule.source = source
        self._on_change()

    def _report(
        self,
        verdict: RestartVerdict,
        checkpoint: CheckpointFingerprint | None,
        *,
        has_initial_weights: bool = False,
    ) -> None:
        # `mpidl check` needs the later steps to locate a fault.
        may_continue = self._may_be_new_run or TRIAL.value or ACCEPT_RESTART.value == "1"
        if not may_continue and is_failed_restore(
            self.history, checkpoint, verdict, has_initial_weights=has_initial_weights
        ):
            self.failure = verdict
        if not self.rank:
            report_finding(verdict.describe(), is_warning=verdict.has_loss)
        elif verdict.has_loss:
            logger.warning(f"rank {self.rank} {verdict.describe()}")


def _mark_uncompared(
    parts: Matches, checkpoint: CheckpointFingerprint | None, optimizer: Optimizer
) -> Matches:
    """Return the parts of a verdict, with None for those that no fingerprint covers."""
    if not parts or checkpoint is None:
        return parts
    saved = [each for state in (*checkpoint.at_save, checkpoint.at_next_step) for each in state]
    names = [f"optimizer.{name}" for name in fingerprints.list_attributes(optimizer)]
    if parts.get(RATE) and not any(each.rates for each in saved):
        names.append(RATE)
    has_state = bool(fingerprints.numbered_state(optimizer))
    if parts.get(OPTIMIZER) and has_state and not any(each.state or each.counts for each in saved):
        names.append(OPTIMIZER)
    return parts | dict.fromkeys(names)


def _fingerprint_all(stepping: Optimizer, history: FingerprintHistory) -> Fingerprints:
    """Return the fingerprints of the stepping optimizer, and of those that will step later."""
    states = [state for c in history.checkpoints for state in (*c.at_save, c.at_next_step)]
    if not states:
        return []
    checksums = HostChecksums()
    current = [take_fingerprint(stepping, checksums)]
    layouts = {fingerprint.layout for state in states for fingerprint in state}
    has_other_optimizers = layouts - {current[0].layout} or any(len(state) > 1 for state in states)
    if has_other_optimizers:
        for other in fingerprints.find_instances(Optimizer):
            if other is not stepping and parameter_groups(other):
                with suppress(Exception):  # a wrapper may lack the attributes of its base class
                    current.append(take_fingerprint(other, checksums))
    return current


class _RunStart:
    """Digests of a run's first step. They stay on the GPU until the first checkpoint.

    The initial weights later reveal a restart that has started over. The weights after the first
    step and before the second show whether the script changes them outside its optimizer.

    Attributes:
        is_running: Whether no optimizer was called since that step.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self.is_running = True
        self._optimizer = ref(optimizer)
        self._weights = digest_weights(optimizer)
        self._rates = fingerprints.digest_rates(optimizer)
        self._between: list[PendingDigest] = []  # the weights after that step, and before the next

    def after_call(self, optimizer: Optimizer) -> None:
        if optimizer is self._optimizer():
            self._between = [digest_weights(optimizer)]

    def before_call(self) -> None:
        if self.is_running and self._between and (optimizer := self._optimizer()) is not None:
            self._between.append(digest_weights(optimizer))
            self.is_running = False

    def record(self, history: FingerprintHistory) -> None:
        if not history.initial_weights:
            history.initial_weights = self._weights.read()
            history.initial_rates = self._rates.read(OptimizerFingerprint.RATE_DIGITS)
        if not self.is_running:
            history.moves_weights |= len({digest.read() for digest in self._between}) > 1
            self._between = []


class _ScheduleWatch:
    """Follows the learning rate of one optimizer.

    An optimizer's `state_dict` includes the current rate, so a lost `LambdaLR` or custom schedule
    shows only when it next sets the rate.

    Attributes:
        source: The checkpoint of the restart, until the rate has changed once.
    """

    def __init__(self, optimizer: Optimizer, history: FingerprintHistory) -> None:
        self.source: CheckpointFingerprint | None = None
        self._optimizer = ref(optimizer)
        self._history = history
        self._rate: float | None = None
        self._digest = ""

    def observe(
        self, optimizer: Optimizer, step: int, on_change: Callable[[], None]
    ) -> RestartVerdict | None:
        """Note the rate after `step` steps; return a verdict if the schedule was lost."""
        if optimizer is not self._optimizer() or (rate := host_learning_rate(optimizer)) is None:
            return None
        previous = self._digest
        if rate != self._rate:
            self._rate = rate
            self._digest = short_digest(f"{rate:.{OptimizerFingerprint.RATE_DIGITS}g}")
        has_changed = previous not in ("", self._digest)
        verdict = self._judge(optimizer, step, previous)
        if verdict or has_changed:
            self.source = None
        self._record_rate(step, on_change, has_changed=has_changed)
        return verdict

    def _record_rate(self, step: int, on_change: Callable[[], None], *, has_changed: bool) -> None:
        """Store the run's first two rates, and the rate of the second step after a checkpoint."""
        history = self._history
        if has_changed and history.early_rates[:1] == [self._digest]:
            history.repeats_rates = True
        if len(history.early_rates) < 2 and self._digest not in history.early_rates:
            history.early_rates.append(self._digest)
        for checkpoint in history.checkpoints[-2:]:
            if (
                checkpoint.step + 1 == step
                and checkpoint.at_next_step
                and not checkpoint.second_rate
            ):
                checkpoint.second_rate = self._digest
                on_change()

    def _judge(self, optimizer: Optimizer, step: int, previous: str) -> RestartVerdict | None:
        """Return a verdict if the current rate shows that the restart has lost the schedule."""
        source = self.source
        if source is None or step <= source.step:
            return None
        early = self._history.early_rates
        if step == source.step + 1 and source.second_rate:
            is_lost = source.second_rate != self._digest
        else:
            # Without a recorded rate, look for a new scheduler that repeats the run's first rates.
            has_returned = self._digest in early and previous not in (self._digest, early[0])
            steps = step - source.step
            is_lost = has_returned and fingerprints.has_young_scheduler(optimizer, steps)
        if not is_lost:
            return None
        remark = f"step {step + 1} has another learning rate than without the restart"
        return RestartVerdict(source.step, {SCHEDULE: False}, remark)
