"""Takes fingerprints around checkpoints, and compares them at the first step after a restart.

Other steps only read a learning rate on the host. Nothing here communicates, or raises an error.
Import this module only after PyTorch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from weakref import WeakKeyDictionary, WeakMethod, WeakSet, ref

from msgspec.structs import replace
from torch.optim import Optimizer

from mpidl.accelerator.checksums import HostChecksums
from mpidl.launch.ending import summarize_failure
from mpidl.launch.observer import report_finding
from mpidl.launch.steps import StepCounter, count_callers, host_learning_rate, parameter_groups
from mpidl.launch.verify import fingerprints
from mpidl.launch.verify.fingerprints import PendingDigest, digest_weights, take_fingerprint
from mpidl.launch.verify.history import (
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
    judge_restart,
    short_digest,
)
from mpidl.log import logger

KEPT = 32  # checkpoints in a history
WRITES = 4  # of one checkpoint that get a fingerprint
IDLE_STEPS = 16  # after which an optimizer is no longer part of the training state
_counters: list[tuple[ref[RestartVerifier], StepCounter]] = []


@dataclass(frozen=True)
class ExpectedRestart:
    """What is known of a restart before its first step.

    Attributes:
        is_known: The job has loaded the newest checkpoint of the history.
        is_possible_only: The job may as well be a new run, and then nothing is reported.
        further_parts: Returns the results for other state, at the first step.
        on_verdict: Called with the step and the checkpoint of the restart, if they are known.
    """

    is_known: bool = False
    is_possible_only: bool = False
    further_parts: Callable[[], Matches] = dict
    on_verdict: Callable[[int | None, CheckpointFingerprint | None], None] = lambda *_: None


def _weakly(method: Callable[[Optimizer], None]) -> Callable[[Optimizer], None]:
    reference = WeakMethod(method)
    return lambda optimizer: bound(optimizer) if (bound := reference()) else None


class RestartVerifier:
    """Follows the optimizers of this process for as long as it exists.

    The verifier is in one of four states:

    * Training: `expected` and `_open` are None. A step only reads the learning rate.
    * Saving: `note_save` has set `_open`. Further saves before the next step belong to the same
      checkpoint. That step adds the state that it finds, if `_completes_open`, and clears `_open`.
    * Restarted: `expect` has set `expected`. The next step compares its optimizer with the history,
      reports a verdict, and clears `expected`.
    * Failed: an error has set `_has_failed`. The history is empty, and only steps are counted.

    In any state, `_start` holds the digests of a new run's first step until a checkpoint stores
    them, and `_schedule` follows the learning rate after the verdict.

    Args:
        accepts: Returns whether an optimizer belongs to the training state; called once for each.
        on_change: Called when the history has changed.

    Attributes:
        step: Number of optimizer steps, including those before a restart.
        rank: Ranks other than 0 report only losses.
        expected: The restart that the next step verifies.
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
        self.on_step: Callable[[], None] = lambda: None
        self.on_checkpoint: Callable[[CheckpointFingerprint], None] = lambda checkpoint: None
        self._accepts = accepts
        self._on_change = on_change
        self._last_steps: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self._ignored: WeakSet[Optimizer] = WeakSet()
        self._wrapped: WeakSet[Optimizer] = WeakSet()  # which another optimizer calls
        self._start: _RunStart | None = None
        self._schedule: _ScheduleWatch | None = None
        self._open: CheckpointFingerprint | None = None  # which no step has followed
        self._completes_open = False
        self._has_failed = False
        # A finalizer could remove the hooks while PyTorch iterates over them.
        for entry in [entry for entry in _counters if entry[0]() is None]:
            entry[1].close()
            _counters.remove(entry)
        hooks = map(_weakly, (self._count, self._before_call, self._after_call))
        _counters.append((ref(self), StepCounter(*hooks)))

    @property
    def optimizers(self) -> list[Optimizer]:
        """Return the optimizers that are in use."""
        return [each for each, step in self._last_steps.items() if self.step - step <= IDLE_STEPS]

    @property
    def is_saving(self) -> bool:
        """Return whether a checkpoint was noted since the last step."""
        return self._open is not None

    def expect(self, history: FingerprintHistory, step: int, restart: ExpectedRestart) -> None:
        """Continue a history, and verify the next step against it."""
        self.history = history
        self.step = step
        self.expected = restart
        self._open = self._start = self._schedule = None
        self._last_steps.clear()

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
                self._open = CheckpointFingerprint(self.step)
                self.history.checkpoints = [*self.history.checkpoints[1 - KEPT :], self._open]
                self.on_checkpoint(self._open)
            self._completes_open = not is_final
            if self._start is not None:
                self._start.record(self.history)
            if len(self._open.at_save) < WRITES:
                self._open.at_save.append(self._take(checksums or HostChecksums()))
                self._on_change()

    def _take(self, checksums: HostChecksums) -> Fingerprints:
        state = []
        for optimizer in self.optimizers:
            taken = take_fingerprint(optimizer, checksums)
            # A wrapper passes its rates on only during its step.
            if optimizer in self._wrapped:
                taken = replace(taken, rates="")
            state.append(taken)
        return state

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
            if optimizer not in self._last_steps and not self._add(optimizer):
                return
            if self.expected is not None:
                self._verify(optimizer, self.expected)
            self._last_steps[optimizer] = self.step
            if self._start is not None:
                self._start.before_call()
            elif not (self.step or self.history.initial_weights):
                self._start = _RunStart(optimizer)
            self._schedule = self._schedule or _ScheduleWatch(optimizer, self.history)
            if verdict := self._schedule.observe(optimizer, self.step, self._on_change):
                self._report(verdict)
            if self._open is not None and self._completes_open:
                self._complete(self._open)
            self._open = None

    def _add(self, optimizer: Optimizer) -> bool:
        is_wrapper = not parameter_groups(optimizer)  # whose inner optimizer is followed
        if optimizer in self._ignored or is_wrapper or not self._accepts(optimizer):
            self._ignored.add(optimizer)
            return False
        self.history.renews_optimizer |= self.is_saving
        if count_callers("torch.optim.optimizer", "wrapper") > 1:
            self._wrapped.add(optimizer)
        return True

    def _complete(self, checkpoint: CheckpointFingerprint) -> None:
        checkpoint.at_next_step = self._take(HostChecksums())
        saved = {each.weights for state in checkpoint.at_save for each in state}
        self.history.moves_weights |= checkpoint.at_next_step[0].weights not in saved
        self._on_change()

    def _verify(self, optimizer: Optimizer, restart: ExpectedRestart) -> None:
        self.expected = None
        history = self.history
        current = _fingerprint_all(optimizer, history)
        is_known = restart.is_known and history.checkpoints
        source = history.checkpoints[-1] if is_known else find_checkpoint_of(history, current)
        verdict = judge_restart(history, source, current)
        if restart.is_possible_only and source is None:
            self.history = FingerprintHistory()
            return
        if verdict.parts:
            verdict = replace(verdict, parts=verdict.parts | restart.further_parts())
        if verdict.step is not None:
            self.step = verdict.step
        elif verdict.parts.get(WEIGHTS) is False:
            self.step = 0
        self._report(verdict)
        restart.on_verdict(verdict.step, source)
        self._schedule = _ScheduleWatch(optimizer, history)
        if source is not None and verdict.parts.get(RATE) and SCHEDULE not in verdict.parts:
            self._schedule.source = source
        self._on_change()

    def _report(self, verdict: RestartVerdict) -> None:
        if not self.rank:
            report_finding(verdict.describe(), is_warning=verdict.has_loss)
        elif verdict.has_loss:
            logger.warning(f"rank {self.rank} {verdict.describe()}")


def _fingerprint_all(stepping: Optimizer, history: FingerprintHistory) -> Fingerprints:
    """Return the fingerprints of the stepping optimizer, and of those that will step later."""
    states = [state for c in history.checkpoints for state in (*c.at_save, c.at_next_step)]
    if not states:
        return []
    checksums = HostChecksums()
    current = [take_fingerprint(stepping, checksums)]
    if any(
        each.layout != current[0].layout or len(state) > 1 for state in states for each in state
    ):
        for other in fingerprints.find_instances(Optimizer):
            if other is not stepping and parameter_groups(other):
                with suppress(Exception):  # a wrapper may lack the attributes of its base class
                    current.append(take_fingerprint(other, checksums))
    return current


class _RunStart:
    """Digests of a run's first step. They stay on the GPU until the first checkpoint.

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
        history = self._history
        previous = self._digest
        if rate != self._rate:
            self._rate = rate
            self._digest = short_digest(f"{rate:.{OptimizerFingerprint.RATE_DIGITS}g}")
        has_changed = previous not in ("", self._digest)
        verdict = self._judge(optimizer, step, previous)
        if verdict or has_changed:
            self.source = None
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
        return verdict

    def _judge(self, optimizer: Optimizer, step: int, previous: str) -> RestartVerdict | None:
        source = self.source
        if source is None or step <= source.step:
            return None
        early = self._history.early_rates
        if step == source.step + 1 and source.second_rate:
            is_lost = source.second_rate != self._digest
        else:
            is_lost = self._digest in early and previous not in (self._digest, early[0])
            is_lost = is_lost and fingerprints.has_young_scheduler(optimizer, step - source.step)
        remark = f"step {step + 1} has another learning rate than without the restart"
        if is_lost:
            return RestartVerdict(source.step, {SCHEDULE: False}, remark)
        return None
