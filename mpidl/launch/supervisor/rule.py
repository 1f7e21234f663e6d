"""The restart rule of all jobs."""

from __future__ import annotations

import re
from typing import Literal

import msgspec
from msgspec.structs import replace

MAX_IDLE = 5  # attempts in a row without progress after which a job ends
OUTAGE_PAUSES = (5.0, 30.0, 120.0)  # seconds before the restarts that precede a requeue
MAX_OUTAGE_REQUEUES = 3  # without progress
# "killed" includes crashes and hangs; "evicted" is a preemption or a lost node.
AttemptOutcome = Literal["finished", "canceled", "stopped", "exception", "killed", "evicted"]
_NUMBER = re.compile(r"0x[0-9a-f]+|\d+")


class AttemptResult(msgspec.Struct, frozen=True):
    """How one start of a job's ranks has ended.

    Attributes:
        status: The exit status.
        cause: The first line of the exception, or another description for the log.
        has_progressed: Whether it has written a newer checkpoint or finished a chunk.
        is_out_of_time: Whether the allocation is about to end.
        can_resume: Whether another attempt would continue the work instead of repeating it.
        can_fall_back: Whether another attempt could use the checkpoint before the newest.
        is_final: Whether another attempt could only do harm.
        bad_node: The node whose hardware has caused the exception, if the job can avoid it.
        is_outage: Whether a file system has caused the failure; see `mpidl.base.files.outages`.
    """

    outcome: AttemptOutcome
    status: int = 0
    cause: str = ""
    has_progressed: bool = False
    is_out_of_time: bool = False
    can_resume: bool = True
    can_fall_back: bool = False
    is_final: bool = False
    bad_node: str = ""
    is_outage: bool = False


class AttemptHistory(msgspec.Struct, frozen=True):
    """What the rule remembers of a job's attempts.

    Attributes:
        idle: Number of attempts in a row without progress.
        has_progressed: Whether any attempt has made progress.
        errors: The exceptions since the last progress, without their numbers and addresses.
        has_fallen_back: Whether the previous checkpoint was chosen since the last progress.
        has_excluded: Whether the job was ever requeued without a node.
        outages: Attempts that a file system has ended since the last progress; not in `idle`.
    """

    attempts: int = 0
    idle: int = 0
    has_progressed: bool = False
    errors: tuple[str, ...] = ()
    has_fallen_back: bool = False
    has_excluded: bool = False
    outages: int = 0


class RestartDecision(msgspec.Struct, frozen=True):
    """What follows an attempt.

    Attributes:
        action: "restart" uses the same allocation, and "requeue" a new one.
        history: The history, including this attempt.
        falls_back: Whether the next attempt must skip the newest checkpoint.
        reason: Why an unfinished job is given up; empty if that needs no explanation.
        excluded: The node that the new allocation must not have, or "".
        pause: Seconds to wait before a restart.
    """

    action: Literal["end", "restart", "requeue"]
    history: AttemptHistory
    falls_back: bool = False
    reason: str = ""
    excluded: str = ""
    pause: float = 0.0


def decide_restart(
    history: AttemptHistory, result: AttemptResult, max_restarts: int | None = None
) -> RestartDecision:
    """Return what follows an attempt.

    Args:
        history: The history before this attempt.
        max_restarts: For `mpidl launch`, how many failures of any kind are followed by a restart,
            as with torchrun. None for a submitted job, which continues while it makes progress.
    """
    if result.has_progressed:
        history = AttemptHistory(
            history.attempts + 1, has_progressed=True, has_excluded=history.has_excluded
        )
    else:
        idle = history.idle + (result.outcome != "canceled" and not result.is_outage)
        history = replace(history, attempts=history.attempts + 1, idle=idle)
    if result.outcome in ("finished", "canceled") or result.is_final:
        return RestartDecision("end", history)
    if result.is_outage and (result.can_resume or max_restarts is not None):
        return _outlast(history, result, max_restarts)

    bug = ""
    if result.outcome == "exception" and not result.is_outage:
        error = _NUMBER.sub("N", result.cause)
        if error in history.errors:
            bug = "the same error has recurred without progress"
        elif not history.has_progressed:
            bug = "the error came before any progress"
        history = replace(history, errors=(*history.errors, error))
    falls_back = bool(bug) and result.can_fall_back and not history.has_fallen_back
    continued = replace(history, has_fallen_back=history.has_fallen_back or falls_back)

    if max_restarts is not None:
        if result.outcome == "stopped" or history.attempts > max_restarts:
            return RestartDecision("end", history)
        return RestartDecision("restart", continued, falls_back)
    # A faulty node looks like a bug, so one move comes before giving up.
    if bug and result.bad_node and result.can_resume and not history.has_excluded:
        moved = replace(history, has_excluded=True)
        return RestartDecision("requeue", moved, excluded=result.bad_node)
    if bug and not falls_back:
        return RestartDecision("end", history, reason=bug)
    if not result.can_resume and result.outcome != "evicted":
        reason = "it has no known checkpoint (use State or --checkpoints)"
        return RestartDecision("end", history, reason=reason)
    if history.idle >= MAX_IDLE:
        reason = f"{history.idle} attempts in a row have made no progress"
        return RestartDecision("end", history, reason=reason)
    if result.is_out_of_time or result.outcome in ("stopped", "evicted"):
        return RestartDecision("requeue", continued, falls_back)
    return RestartDecision("restart", continued, falls_back)


def _outlast(
    history: AttemptHistory, result: AttemptResult, max_restarts: int | None
) -> RestartDecision:
    """Wait for a file system, and blame neither a checkpoint nor a node."""
    requeues, restarts = divmod(history.outages, len(OUTAGE_PAUSES) + 1)
    history = replace(history, outages=history.outages + 1)
    if max_restarts is not None:
        if history.attempts > max_restarts:
            return RestartDecision("end", history)
        return RestartDecision("restart", history, pause=max(OUTAGE_PAUSES[: history.outages]))
    if restarts < len(OUTAGE_PAUSES) and not result.is_out_of_time:
        return RestartDecision("restart", history, pause=OUTAGE_PAUSES[restarts])
    if requeues < MAX_OUTAGE_REQUEUES:
        return RestartDecision("requeue", history)
    reason = f"the file system has failed in {history.outages} attempts without progress"
    return RestartDecision("end", history, reason=reason)
