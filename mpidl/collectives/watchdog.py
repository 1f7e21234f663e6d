"""Watchdog that reports the ranks missing from a stalled collective and aborts the job.

One thread per process monitors the collectives in progress. When one exceeds the timeout, the
thread queries the watchdogs of all other ranks. A busy rank replies with its stack; a stopped or
dead rank does not reply.
"""

from __future__ import annotations

import math
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mpidl.comm import losses, mpi, objects
from mpidl.comm.activity import Activity, CollectiveCall, activities, numbers_in_world
from mpidl.comm.mpi import ABORT_LIMIT, DEFAULT_LIMIT, ends_process, set_limit
from mpidl.environment import WATCHDOG
from mpidl.errors import LOST
from mpidl.log import logger

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

HEAD_START = 5.0  # seconds that other waiting ranks allow the lowest one to report
ENDED = "its program has ended"
LEFT = 5.0  # seconds between a finished rank's checks for ranks that still wait for it
ASK, ANSWER, END = 11, 12, 13
Key = tuple[str, tuple[int, ...], int]  # of an activity
_watchdog: Watchdog | None = None  # one thread watches all groups of a process
# Timeout callbacks. The reporting rank passes the report and the missing ranks in MPI.COMM_WORLD;
# other ranks pass "" and ().
reports: list[Callable[[str, Sequence[int]], None]] = []


class RankActivity(NamedTuple):
    """A rank's state in a group, as reported to another rank's watchdog.

    Attributes:
        begun: Number of collectives that the rank has started.
        call: Description of the collective in progress, or "".
        stack: Top of its stack, or `ENDED`.
    """

    begun: int
    call: str
    stack: str


def start(
    comm: MPITypes.Intracomm,
    limit: float | None = None,
    learned: Callable[[], float] | None = None,
    least: Callable[[], float] = lambda: 0.0,
) -> None:
    """Start the watchdog thread, once per process. Collective.

    Args:
        comm: Communicator of all ranks. It is cloned.
        limit: Timeout in seconds; defaults to MPIDL_WATCHDOG or 300. 0 disables the timeout.
        learned: Function that returns an adaptive timeout, used if neither `limit` nor
            MPIDL_WATCHDOG is set.
        least: Function that returns the current lower bound on the timeout.
    """
    global _watchdog
    if limit is not None or WATCHDOG.value:
        learned = None
    fixed = set_limit(limit)
    if fixed == 0 and losses.reported():
        fixed, learned = math.inf, None  # the thread must still detect failed ranks

    def allowed() -> float:
        return max(fixed if learned is None else learned(), least())

    if fixed == 0 or comm.Get_size() == 1:
        return
    with ends_process(allowed()) if _watchdog is None else nullcontext():
        if not objects.largest(comm, _watchdog is None):
            return
    stop()  # some ranks may already have a watchdog for a smaller communicator
    with ends_process(allowed()):
        _watchdog = Watchdog(comm.Clone(), fixed, allowed)
    mpi.before_finalize(_watchdog.leave)
    _watchdog.start()


def stop() -> None:
    """Stop the watchdog, so that it can be restarted with different ranks."""
    global _watchdog
    if _watchdog is not None:
        _watchdog.stop()
        _watchdog = None


def patience() -> float:
    """Return the current timeout in seconds."""
    return DEFAULT_LIMIT if _watchdog is None else _watchdog.limit()


@contextmanager
def bounded() -> Iterator[None]:
    """Exit the process if the `with` block takes more than twice the watchdog timeout.

    Use it around MPI calls that hold the GIL and would therefore block the watchdog thread.
    """
    if _watchdog is None:
        yield
        return
    with ends_process(2 * _watchdog.limit()):
        yield


def _run_callbacks(text: str = "", missing: Sequence[int] = ()) -> None:
    for report in list(reports):
        report(text, missing)


def _has_completed(group: Activity, count: int) -> bool:
    """Return whether this rank has completed collective number `count`."""
    now, call = group.awaited()
    return call is None or now != count


class Watchdog(threading.Thread):
    """Thread that checks for stalled collectives ten times per timeout, and at least once a second.

    Only this thread uses its communicator and its state. It reads the `Activity` records while
    other threads update them. To avoid false alarms, it reports a collective only if that
    collective is still in progress after the other ranks have replied.
    """

    def __init__(
        self, comm: MPITypes.Intracomm, limit: float, allowed: Callable[[], float]
    ) -> None:
        super().__init__(name="mpidl-watchdog", daemon=True)
        self.comm = comm
        self.limit = allowed
        self.tick = min(1.0, limit / 10)
        self.rank = comm.Get_rank()
        self._ranks = {world: rank for rank, world in enumerate(numbers_in_world(comm))}
        self.main = threading.main_thread().ident
        self._stopped = threading.Event()
        self._since: dict[Any, tuple[int, float]] = {}
        self._ended: set[Any] = set()  # groups whose missing ranks were ended
        self._sends: list[Any] = []
        self._query = 0  # number of the latest query; answers repeat it
        MPI = mpi.load()
        self.may_talk = MPI.Query_thread() >= MPI.THREAD_MULTIPLE
        self._asked = math.inf  # when others were last asked who waits for this rank, at its end
        self._waiting: dict[Any, int] = {}  # (group, rank) -> the collective in which it waited

    def run(self) -> None:
        """Monitor collectives until `stop` is called. An internal error aborts the job."""
        try:
            self._poll()
        except Exception as error:
            if not losses.is_loss(error):
                traceback.print_exc()
                self._abort()
            elif not losses.survivable():
                self._give_up()

    def _give_up(self) -> None:
        """Handle a rank failure when fault tolerance is off: make pending collectives raise.

        Aborts the job if a collective is still blocked after `ABORT_LIMIT` seconds.
        """
        MPI, failed = mpi.load(), self.comm.Get_failed()
        ranks = list(range(failed.Get_size()))
        lost = MPI.Group.Translate_ranks(failed, ranks, MPI.COMM_WORLD.Get_group())
        left = [rank for world, rank in self._ranks.items() if world not in lost]
        if self.rank == min(left):
            names = ", ".join(map(str, lost)) or "some"
            text = (
                f"lost rank {names} of the job: all that wait for it get an error\n  what to do: "
            )
            logger.error(text + str(losses.error().remedy), rank=self.rank)
        mpi.never_finalize()
        waiting = [(group, group.awaited()) for group in activities()]
        losses.end_waits()
        self._stopped.wait(ABORT_LIMIT)
        if any(call is not None and group.awaited()[0] == now for group, (now, call) in waiting):
            self._abort()

    def _poll(self) -> None:
        while not self._stopped.wait(self.tick):
            if self.may_talk:
                self._answer()
            if mpi.is_ending() and self.may_talk:
                self._check_abandoned()
            for group in activities():
                count, call = group.awaited()
                if self._stalled(group, count, call):
                    self._report(group, count, str(call))

    def stop(self) -> None:
        self._stopped.set()
        self.join()

    def leave(self) -> None:
        """At exit, keep replying to queries until all ranks are ready to finalize MPI."""
        MPI = mpi.load()
        everyone = self.comm.Get_size() == MPI.COMM_WORLD.Get_size()  # others may watch anew
        if not self._stopped.is_set() and self.may_talk and everyone and not MPI.Is_finalized():
            try:
                mpi.meet_at_end()
            except MPI.Exception as error:
                if not losses.is_loss(error):
                    raise
        self.stop()

    def _check_abandoned(self) -> None:
        """Abort the job if other ranks wait for this rank after it has finished."""
        now = time.monotonic()
        self._asked = min(self._asked, now)
        if now - self._asked < LEFT:
            return
        self._asked, before, self._waiting = now, self._waiting, {}
        for group in activities():
            count, call = group.awaited()
            for rank, state in self._ask(group).items():
                ahead = state.begun > count or (state.begun == count and state.call != str(call))
                if state.call and ahead:
                    self._waiting[group.key, rank] = state.begun
                    if before.get((group.key, rank)) == state.begun:
                        self._report_abandoned(group, rank, state.call)

    def _report_abandoned(self, group: Activity, rank: int, call: str) -> None:
        text = (
            f"the program of rank {group.rank} has ended, and rank {rank} waits for it in {call}\n"
            "  what to do: run the same steps on all ranks, and base the decision to stop on a "
            "value that all ranks share, such as the mean of a loss (mpidl.distributed.all_reduce)"
        )
        logger.error(text, rank=self.rank)
        _run_callbacks(text, [group.world[group.rank]])
        self._abort()

    def _stalled(self, group: Activity, count: int, call: CollectiveCall | None) -> bool:
        now = time.monotonic()
        before = self._since.get(group.key)
        if call is None or before is None or before[0] != count:
            self._since[group.key] = (count, now)
            return False
        return now - before[1] > self.limit()

    def _state(self, key: Any) -> RankActivity:
        frame = sys._current_frames().get(self.main or 0)
        stack = " < ".join(
            f"{entry.name} ({entry.filename}:{entry.lineno})"
            for entry in traceback.extract_stack(frame)[:-4:-1]
        )
        group = next((group for group in activities() if group.key == key), None)
        count, call = group.awaited() if group is not None else (-1, None)
        return RankActivity(count, str(call or ""), ENDED if mpi.is_ending() else stack)

    def _send(self, value: Any, rank: int, tag: int) -> None:
        message = np.frombuffer(objects.pack(value), np.uint8)
        self._sends.append((self.comm.Isend(message, rank, tag), message))

    def _receive(self, tag: int, kind: Any, status: Any) -> Any:
        """Receive and decode the message whose probe result is `status`."""
        message = np.empty(status.Get_count(mpi.load().BYTE), np.uint8)
        self.comm.Recv(message, status.Get_source(), tag)
        return objects.unpack(message, kind)

    def _answer(self) -> None:
        MPI = mpi.load()
        status = MPI.Status()
        while self.comm.Iprobe(MPI.ANY_SOURCE, ASK, status):
            query, key = self._receive(ASK, tuple[int, Key], status)
            _run_callbacks()
            self._send((query, self._state(key)), status.Get_source(), ANSWER)
        if self.comm.Iprobe(MPI.ANY_SOURCE, END):  # the job continues without this rank
            os.kill(os.getpid(), signal.SIGKILL)

    def _ask(self, group: Activity) -> dict[int, RankActivity]:
        """Query the group's other ranks; return {group rank: state} for those that reply."""
        MPI = mpi.load()
        answers: dict[int, RankActivity] = {}
        known = {self._ranks.get(world): rank for rank, world in enumerate(group.world)}
        others = {there: rank for there, rank in known.items() if there not in (None, self.rank)}
        self._query += 1
        for rank in others:
            self._send((self._query, group.key), rank, ASK)
        deadline = time.monotonic() + max(2.0, 3 * self.tick)
        while (
            time.monotonic() < deadline
            and len(answers) < len(others)
            and not self._stopped.is_set()
        ):
            self._answer()
            status = MPI.Status()
            if self.comm.Iprobe(MPI.ANY_SOURCE, ANSWER, status):
                query, state = self._receive(ANSWER, tuple[int, RankActivity], status)
                if query == self._query:  # a late answer to an earlier query is out of date
                    answers[others[status.Get_source()]] = state
            else:
                time.sleep(0.01)
        return answers

    def _report(self, group: Activity, count: int, call: str) -> None:
        answers = self._ask(group) if self.may_talk else {}
        if _has_completed(group, count):
            return
        answers[group.rank] = RankActivity(count, call, "")
        missing = self._missing(group, answers)
        lines = list(missing.values())
        waiting = min(
            rank for rank, state in answers.items() if state.call and state.begun >= count
        )
        if self._kill_missing(missing, group, first=waiting == group.rank):
            return
        if waiting != group.rank and self._completes_within(HEAD_START, group, count):
            return  # else rank `waiting` has not ended the job: it may not have waited as long
        lines = lines or ["all ranks are in this collective: messages are lost or very slow"]
        head = f"{call} has waited for over {self.limit():g} s in group {group.name!r}"
        remedy = (
            "what to do: check those ranks; if they are only slow, set a longer limit "
            "(MPIDL_WATCHDOG, in seconds)"
        )
        text = "\n  ".join([head, *lines, remedy])
        logger.error(text, rank=self.rank)
        _run_callbacks(text, [group.world[rank] for rank in missing])
        self._abort()

    def _completes_within(self, seconds: float, group: Activity, count: int) -> bool:
        """Wait up to `seconds` for the collective to complete, replying to queries."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not _has_completed(group, count):
            self._answer()
            time.sleep(0.01)
        return _has_completed(group, count)

    def _missing(self, group: Activity, answers: dict[int, RankActivity]) -> dict[int, str]:
        """Return {rank: description of its state} for ranks that are not in the collective."""
        missing = {}
        count, call, _ = answers[group.rank]
        for rank in range(group.size):
            state = answers.get(rank)
            if state is None:
                missing[rank] = (
                    f"rank {rank} does not answer: it has ended, is stopped, or computes without "
                    "letting Python run"
                )
            elif state.begun < count or not state.call:
                where = f"; it is in {state.stack}" if state.stack != ENDED else f": {ENDED}"
                missing[rank] = f"rank {rank} has not arrived{where}"
            elif state.call != call:
                missing[rank] = f"rank {rank} is in another collective: {state.call}"
        return missing

    def _kill_missing(self, missing: dict[int, str], group: Activity, *, first: bool) -> bool:
        """Kill the missing ranks if the job is fault-tolerant, and return whether it did so.

        Args:
            first: Whether this rank reports on behalf of all waiting ranks.
        """
        if losses.end_ranks is None or not missing or group.key in self._ended:
            return False
        self._ended.add(group.key)
        self._since[group.key] = (group.awaited()[0], time.monotonic())  # time to notice the loss
        if first:
            lines = [f"waited for over {self.limit():g} s; ending", *missing.values()]
            logger.warning("\n  ".join(lines))
        losses.end_ranks([group.world[rank] for rank in missing])
        if first:  # a hung rank that is alone on its node must kill itself; a stopped one cannot
            ranks = [self._ranks[group.world[rank]] for rank in missing]
            self._sends += [self.comm.Isend(b"", rank, END) for rank in ranks]
        return True

    def _abort(self) -> None:
        with ends_process(ABORT_LIMIT):
            self.comm.Abort(LOST)
