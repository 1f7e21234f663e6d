"""The fingerprints of a run's checkpoints, and their comparison with a restarted job."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import ClassVar

import msgspec

from mpidl.base.files.decoding import decode_json
from mpidl.errors import UNDECODABLE

WEIGHTS = "weights"
OPTIMIZER = "optimizer"
RATE = "learning rate"
SCHEDULE = "learning rate schedule"
ORDER = "sample order"
BEST_SCORES = "best scores of ModelCheckpoint"
Matches = dict[str, bool | None]  # whether each part matches; None if that is unknown


def short_digest(value: object) -> str:
    """Return a digest of a plain value."""
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]


class OptimizerFingerprint(msgspec.Struct, frozen=True):
    """Digests of one optimizer on one rank. A digest of no values is empty.

    Attributes:
        layout: The digest of its class, and of its parameters' shapes, dtypes and kind of device.
            The other digests can be compared only if this one is equal.
        state: The digest of its state without the step counts.
        schedule: The position of its scheduler, if later rates depend on it; else None.
    """

    RATE_DIGITS: ClassVar[int] = 6  # a restored schedule may round differently

    layout: str
    weights: str
    state: str
    counts: str
    rates: str
    schedule: int | None = None


Fingerprints = list[OptimizerFingerprint]


class SamplePosition(msgspec.Struct):
    """The pass over the training DataLoader at a checkpoint.

    Attributes:
        count: Number of batches that were read in it.
        remaining: Number of further batches that the uninterrupted run is known to read in it.
        is_from_start: False if a restart may have begun it in its middle.
        head: Unless its sampler permutes the indices, digests of its first batches.
        indices: Otherwise its first indices, as 64-bit integers.
        following: Digests of the batches that were read after the next step.
    """

    loader: str
    count: int
    remaining: int
    is_from_start: bool
    head: list[int]
    indices: bytes
    following: list[int] = []


class CheckpointFingerprint(msgspec.Struct):
    """The training state around a checkpoint.

    Attributes:
        step: Number of optimizer steps before it.
        at_save: The state at each of its writes. A script may swap in averaged weights for some.
        at_next_step: The state that the next step found; empty if the job ended before.
        second_rate: A digest of the learning rate in the step after that one.
        samples: Only for a script's latest own checkpoints.
        has_optimizer: Whether it is known to hold the state of an optimizer.
        is_written: Whether a script's own write of it is known to have ended.
    """

    step: int
    at_save: list[Fingerprints] = []
    at_next_step: Fingerprints = []
    second_rate: str = ""
    samples: SamplePosition | None = None
    has_optimizer: bool = False
    is_written: bool = False


class FingerprintHistory(msgspec.Struct):
    """What a run has recorded for its restarts.

    Attributes:
        checkpoints: The latest ones, oldest first.
        initial_weights: The digest of the weights before the run's first step.
        initial_rates: The digest of that step's learning rates.
        early_rates: Digests of the first two different learning rates of the first group.
        repeats_rates: Whether the schedule has returned to its first learning rate.
        moves_weights: Whether the script also changes weights between optimizer steps.
        renews_optimizer: Whether it has begun to use a new optimizer right after a checkpoint.
    """

    checkpoints: list[CheckpointFingerprint] = []
    initial_weights: str = ""
    initial_rates: str = ""
    early_rates: list[str] = []
    repeats_rates: bool = False
    moves_weights: bool = False
    renews_optimizer: bool = False

    @classmethod
    def decode(cls, raw: bytes) -> FingerprintHistory:
        """Return the history in a JSON text, or an empty one if the text is malformed."""
        try:
            return decode_json(raw, cls)
        except UNDECODABLE:
            return cls()


class RestartVerdict(msgspec.Struct, frozen=True):
    """The result of verifying a restart.

    Attributes:
        step: The step from which the job has resumed; None if it is unknown.
        remark: Follows the list of parts.
    """

    step: int | None
    parts: Matches = {}
    remark: str = ""

    @property
    def has_loss(self) -> bool:
        """Return whether some state differs from that of the checkpoint."""
        return False in self.parts.values()

    def describe(self) -> str:
        """Return the result as one line."""
        clauses = []
        for result, verb in (False, "NOT restored"), (True, "match"), (None, "not verified"):
            if names := [name for name, value in self.parts.items() if value is result]:
                listed = " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))
                is_singular = result and len(names) == 1 and names != [WEIGHTS]
                clauses.append(f"{listed} {'matches' if is_singular else verb}")
        heads = {None: "restarted", 0: "started again from step 0"}
        head = heads.get(self.step, f"resumed at step {self.step}")
        remark = f" ({self.remark})" if self.remark else ""
        if self.parts.get(BEST_SCORES) is False:
            remark += "; give ModelCheckpoint the same dirpath in all jobs"
        return f"{head}: {'; '.join(clauses) or 'not verified'}{remark}"


def all_match(results: Iterable[bool | None]) -> bool | None:
    """Return False if any result is, else None if any is unknown or there is none, else True."""
    distinct = set(results)
    return False if False in distinct else True if distinct == {True} else None


def _likeness(saved: OptimizerFingerprint, actual: OptimizerFingerprint) -> int:
    """Return how strongly two fingerprints indicate the same step; 0 for not at all."""
    pairs = (saved.counts, actual.counts), (saved.state, actual.state)
    score = sum(weight for weight, (a, b) in zip((1, 4), pairs, strict=True) if a and a == b)
    return score + 2 * (saved.weights == actual.weights) if saved.layout == actual.layout else 0


def _pair_up(
    saved: Fingerprints, current: Fingerprints
) -> list[tuple[OptimizerFingerprint, OptimizerFingerprint]]:
    """Pair optimizers of equal layout, the most similar first."""
    candidates = sorted(
        (-_likeness(old, new), second, first)
        for first, old in enumerate(saved)
        for second, new in enumerate(current)
        if old.layout == new.layout and old.weights
    )
    partners: dict[int, int] = {}
    for _, second, first in candidates:
        if first not in partners and second not in partners.values():
            partners[first] = second
    return [(saved[first], current[second]) for first, second in partners.items()]


def _score(states: Sequence[Fingerprints], current: Fingerprints) -> int:
    totals = (sum(_likeness(*pair) for pair in _pair_up(saved, current)) for saved in states)
    return max(totals, default=0)


def find_checkpoint_of(
    history: FingerprintHistory, current: Fingerprints
) -> CheckpointFingerprint | None:
    """Return the checkpoint from which a job has restored anything, if there is one."""

    def score(checkpoint: CheckpointFingerprint) -> int:
        return _score([*checkpoint.at_save, checkpoint.at_next_step], current)

    return max(filter(score, reversed(history.checkpoints)), key=score, default=None)


def compare_with_checkpoint(
    history: FingerprintHistory, checkpoint: CheckpointFingerprint, current: Fingerprints
) -> Matches:
    """Return which parts of the state at the first step are as they were at a checkpoint."""
    is_certain = bool(checkpoint.at_next_step)
    states = [checkpoint.at_next_step] if is_certain else checkpoint.at_save[::-1]
    saved = max(states, key=lambda state: _score([state], current), default=[])
    if not (pairs := _pair_up(saved, current)):
        return {}
    results = [_compare_pair(history, *pair, is_certain=is_certain) for pair in pairs]
    unknown = [None] * (len(saved) - len(pairs))
    parts = {name: all_match([*(each[name] for each in results), *unknown]) for name in results[0]}
    if parts[SCHEDULE] is not False or parts[RATE] is False:
        del parts[SCHEDULE]
    return parts


def _compare_pair(
    history: FingerprintHistory,
    old: OptimizerFingerprint,
    new: OptimizerFingerprint,
    *,
    is_certain: bool,
) -> Matches:
    """Compare one optimizer.

    Args:
        is_certain: `old` was taken before a step too. Otherwise the script's code between the
            checkpoint and the step may explain a difference.
    """

    def judge(is_equal: bool, is_explained: bool) -> bool | None:
        return None if not is_equal and is_explained and not is_certain else is_equal

    may_move = history.moves_weights and new.weights != history.initial_weights
    may_restart = history.repeats_rates or history.renews_optimizer
    # ZeroRedundancyOptimizer has no state of its own, except for an unused copy after loading.
    is_same_state = (old.state, old.counts) in ((new.state, new.counts), ("", ""))
    is_behind = new.schedule is not None and new.schedule < (old.schedule or 0)
    return {
        WEIGHTS: judge(old.weights == new.weights, may_move),
        OPTIMIZER: judge(is_same_state, history.renews_optimizer),
        RATE: judge(
            old.rates in ("", new.rates), may_restart or new.rates != history.initial_rates
        ),
        SCHEDULE: judge(not is_behind, may_restart),
    }


def is_failed_restore(
    history: FingerprintHistory,
    checkpoint: CheckpointFingerprint | None,
    verdict: RestartVerdict,
    *,
    has_initial_weights: bool,
) -> bool:
    """Return whether a restart has lost state that its checkpoint holds.

    A script that saves only its weights cannot restore its optimizer and its schedule.
    """
    if checkpoint is None:
        return False
    lost = {name for name, matches in verdict.parts.items() if matches is False}
    # A job may be killed during its first save. After `State` has restored the weights, the script
    # may change them on purpose.
    is_certain = checkpoint.is_written or checkpoint.at_next_step or len(history.checkpoints) > 1
    if WEIGHTS in lost and (is_certain or (verdict.step and has_initial_weights)):
        return True
    if not verdict.step:
        return False
    return checkpoint.has_optimizer and bool(lost & {OPTIMIZER, RATE, SCHEDULE, ORDER, BEST_SCORES})


def judge_restart(
    history: FingerprintHistory, source: CheckpointFingerprint | None, current: Fingerprints
) -> RestartVerdict:
    """Judge the state at the first step of a restarted job.

    Args:
        source: The checkpoint that the job has restored; None if it resembles none.
        current: Begins with the optimizer that is stepping.
    """
    if not history.checkpoints:
        return RestartVerdict(None, remark="no checkpoint has a fingerprint")
    newest = history.checkpoints[-1]
    parts = compare_with_checkpoint(history, source or newest, current)
    if not parts:
        remark = "the optimizer, or the shapes or devices of its parameters, have changed"
        return RestartVerdict(source.step if source else None, remark=remark)
    remark = f"the latest save was at step {newest.step}"
    if source is not None:
        return RestartVerdict(source.step, parts, remark if source is not newest else "")
    if current[0].weights == history.initial_weights:
        return RestartVerdict(0, {name: False for name in parts if parts[name] is False}, remark)
    if current[0].state or current[0].counts:
        return RestartVerdict(None, remark="the state is not from a recorded checkpoint")
    # Other initial weights cannot be told from wrong ones.
    lost: Matches = {name: result for name, result in parts.items() if not result}
    is_lost = False in lost.values()
    return RestartVerdict(None, lost, f"as in a start from step 0; {remark}" if is_lost else "")
