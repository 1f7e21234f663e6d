"""Decides when a waiting rank asks all ranks where they are, and what it then reports.

The replies are written at different times. A deadlock therefore counts only if two consecutive
inquiries find its ranks unchanged: between the two, all were in these calls at once.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from mpidl.base.log import logger
from mpidl.comm.activity import CREATION, hash_key
from mpidl.comm.hangs.deadlocks import Replies, find_awaited, find_deadlocked
from mpidl.comm.hangs.missing_ranks import (
    DEADLOCK_REMEDY,
    SILENT,
    explain_setup,
    format_missing_ranks,
    format_rank_list,
)
from mpidl.comm.hangs.stacks import at_line
from mpidl.comm.hangs.waits import CallKind, RankWaits, describe_waits
from mpidl.errors import LOST, STOPPED

# Seconds that a call must have waited
FIRST_INQUIRY = 25.0  # for an inquiry, which is repeated whenever that time has doubled
UNPROVEN = 33.0  # for a warning of a deadlock without proof
SLOW_RANK = 300.0  # for a note that says where the late ranks are
SAVING = 3600.0  # for the end of a partly stopped job that no batch script ends
REPEAT = 1.0  # seconds between the inquiries that confirm a deadlock
CallId = tuple[bytes, int]  # a group, and the sequence number of its call


@dataclass
class _Timer:
    since: float
    due: float  # seconds after `since`


class WaitInquiry:
    """Explains the long waits of one watchdog. Only that watchdog's thread uses it.

    Args:
        rank: This rank in MPI.COMM_WORLD.
        clock: Returns the watchdog's time in seconds.
        ask: Returns the replies of the other ranks.
    """

    def __init__(self, rank: int, clock: Callable[[], float], ask: Callable[[], Replies]) -> None:
        self._rank = rank
        self._clock = clock
        self._ask = ask
        self._timers: dict[CallId, _Timer] = {}
        self._repeat_at = math.inf
        self._previous: Replies = {}
        self._reported: list[bytes] = []
        self._stop_seen_at = math.inf

    def observe(self, pending: Iterable[CallId]) -> None:
        """Record which calls of this rank are pending now."""
        self._timers = {
            call: self._timers.get(call) or _Timer(self._clock(), FIRST_INQUIRY) for call in pending
        }

    def reply(self) -> RankWaits:
        """Return this rank's reply to an inquiry."""
        now = self._clock()
        reply = describe_waits({call: now - timer.since for call, timer in self._timers.items()})
        reply.reported = self._reported
        return reply

    def take_due(self, calls: Iterable[CallId]) -> bool:
        """Return whether an inquiry is due for some of the observed calls, and schedule the next.

        A rank that gets no lease need not retry, since the lease's holder sees its call too.
        """
        now = self._clock()
        is_due = now >= self._repeat_at
        if is_due:
            self._repeat_at = math.inf
        for timer in (self._timers[call] for call in calls):
            waited = now - timer.since
            if waited >= timer.due:
                is_due = True
                timer.due = 2 * waited if waited >= SLOW_RANK else min(2 * waited, SLOW_RANK)
        return is_due

    def _inquire(self) -> tuple[Replies, Replies]:
        """Return all replies, and those that have not changed since the previous inquiry."""
        previous = self._previous
        replies = self._previous = {**self._ask(), self._rank: self.reply()}
        unchanged = {
            rank: reply
            for rank, reply in replies.items()
            if rank in previous and previous[rank].position == reply.position
        }
        return replies, unchanged

    def is_deadlocked(self) -> bool:
        """Return whether two inquiries prove that this rank is in a deadlock."""
        replies, _ = self._inquire()
        if self._rank not in find_deadlocked(replies, needs_proof=True):
            return False
        _, unchanged = self._inquire()
        return self._rank in find_deadlocked(unchanged, needs_proof=True)

    def choose_exit_status(self, job_size: int) -> int | None:
        """Return the status for a job in which a call cannot complete, or None to let it run.

        After a stop on some ranks, the job must be requeued, but a rank may still be saving.
        """
        if not _find_stopped(self._inquire()[0]):
            return LOST
        replies, unchanged = self._inquire()
        if not (stopped := _find_stopped(replies)):
            return None
        idle = {rank for rank, reply in unchanged.items() if reply.is_waiting and reply.has_ended}
        idle -= {rank for rank in idle if replies[rank].running_threads}
        idle.update(find_deadlocked(unchanged, needs_proof=True))
        head = f"{format_rank_list(stopped)} stopped on request"
        self._stop_seen_at = min(self._stop_seen_at, self._clock())
        if len(idle) == job_size or self._clock() - self._stop_seen_at > SAVING:
            others = sorted(replies.keys() - stopped)
            ending = f"the job ends with status {STOPPED}; start it again to continue"
            logger.notice(_format_report(head, others, replies, ending))
            return STOPPED
        if self._is_new("stopped", [], replies):
            busy = format_rank_list([rank for rank in range(job_size) if rank not in idle])
            logger.notice(f"{head}; the job continues, because {busy} may still be saving")
        return None

    def run(self, timeout: float) -> str:
        """Make an inquiry. Return the report of a proven deadlock, and log any other finding.

        Args:
            timeout: The shortest timeout of this rank's calls. Its report makes a note needless.
        """
        replies, unchanged = self._inquire()
        if ranks := find_deadlocked(_older_than(unchanged, FIRST_INQUIRY), needs_proof=True):
            head = "deadlock: these ranks wait for each other"
            return _format_report(head, ranks, replies, _choose_remedy(ranks, replies))
        if ranks := find_deadlocked(_older_than(unchanged, UNPROVEN), needs_proof=False):
            self._warn_of_deadlock(ranks, replies)
            self._repeat_at = self._clock() + FIRST_INQUIRY  # the other threads may end
        elif ranks := find_deadlocked(replies, needs_proof=False):
            waited = min(replies[rank].seconds for rank in ranks if replies[rank].calls)
            self._repeat_at = self._clock() + max(REPEAT, FIRST_INQUIRY - waited)
        elif timeout > SLOW_RANK + FIRST_INQUIRY:
            self._note_late_ranks(replies)
        return ""

    def _warn_of_deadlock(self, ranks: list[int], replies: Replies) -> None:
        reason = "MPI may still complete one of these calls"
        for rank in reversed(ranks):
            if threads := replies[rank].running_threads:
                reason = f"the thread {threads[0]!r} of rank {rank} may still make the missing call"
        if not _find_stopped(replies) and self._is_new("deadlock", ranks, replies):
            head = f"probable deadlock: these ranks have waited for each other for {UNPROVEN:g} s"
            remedy = f"the job continues, because {reason}\n  {_choose_remedy(ranks, replies)}"
            logger.warning(_format_report(head, ranks, replies, remedy))

    def _note_late_ranks(self, replies: Replies) -> None:
        waiting = {rank: reply for rank, reply in replies.items() if reply.seconds >= SLOW_RANK}
        ranks = sorted(find_awaited(waiting) | set(waiting))
        # The commands of mpidl have long waits by design, and report their own progress.
        has_program = any(replies[rank].line for rank in ranks if rank in replies)
        if has_program and self._is_new("late", waiting, replies):
            head = f"a call has waited for over {SLOW_RANK:g} s, and the job continues"
            remedy = "what to do: nothing if the late ranks are only slow; else check these lines"
            logger.notice(_format_report(head, ranks, replies, remedy))

    def note_own_line(self, calls: Iterable[CallId]) -> None:
        """Say where this rank waits, if MPI's thread level does not allow an inquiry."""
        now = self._clock()
        if all(now - self._timers[call].since < UNPROVEN for call in calls):
            return
        reply = self.reply()
        if reply.line and reply.calls and self._is_new("alone", [self._rank], {self._rank: reply}):
            logger.notice(
                f"after {UNPROVEN:g} s, rank {self._rank} still {_describe_rank(reply)}\n"
                "  what to do: if the job hangs, compare the lines of all ranks; without "
                "MPI_THREAD_MULTIPLE, mpidl cannot distinguish a deadlock from a slow rank"
            )

    def _is_new(self, kind: str, ranks: Iterable[int], replies: Replies) -> bool:
        """Return whether no rank has reported these lines before, and record them."""
        # The line of a rank that is still computing changes all the time.
        lines = {replies[rank].line for rank in ranks if replies[rank].entry_point}
        digest = hash_key((kind, *sorted(lines)))
        if any(digest in reply.reported for reply in replies.values()):
            return False
        self._reported.append(digest)
        return True


def _choose_remedy(ranks: list[int], replies: Replies) -> str:
    setup = explain_setup(
        replies[rank].entry_point
        for rank in ranks
        if any(call.text == CREATION for call in replies[rank].pending)
    )
    return f"what to do: {setup or DEADLOCK_REMEDY}"


def _find_stopped(replies: Replies) -> list[int]:
    """Return the ranks that have exited for a stop request of which a waiting rank is unaware.

    If all waiting ranks have seen the request too, and continue, their wait is a mistake.
    """
    waiting = [reply for reply in replies.values() if reply.calls]
    if all(reply.has_stopped and not reply.is_stopping for reply in waiting):
        return []
    return sorted(
        rank
        for rank, reply in replies.items()
        if reply.is_stopping or (reply.has_stopped and reply.has_ended)
    )


def _older_than(replies: Replies, seconds: float) -> Replies:
    return {
        rank: reply
        for rank, reply in replies.items()
        if reply.seconds >= seconds or not reply.calls
    }


def _format_report(head: str, ranks: list[int], replies: Replies, remedy: str) -> str:
    algorithms = {
        nested[-1].algorithm for rank in ranks if rank in replies for nested in replies[rank].calls
    }
    differ = len(algorithms - {""}) > 1
    places = {rank: _describe_rank(replies.get(rank), with_algorithm=differ) for rank in ranks}
    return "\n  ".join([head, *format_missing_ranks(places), remedy])


def _describe_rank(reply: RankWaits | None, *, with_algorithm: bool = False) -> str:
    if reply is None:
        return SILENT
    if reply.has_ended:
        return "has ended"
    if not reply.calls or (reply.line and not reply.entry_point):
        code = reply.entry_point or ("the program's own code" if reply.line else "mpidl")
        return f"is in {code}{at_line(reply.line)}"
    call = reply.calls[0][-1]
    text = call.text
    if with_algorithm and call.algorithm:
        text += f", algorithm {call.algorithm!r}"
    if reply.entry_point and not text.startswith(reply.entry_point):
        is_internal = call.kind is CallKind.MEETING or " " not in text or text == CREATION
        text = reply.entry_point if is_internal else f"{reply.entry_point}: {text}"
    return f"waits in {text}{at_line(reply.line)}"
