"""Ends a job whose ranks wait for each other for too long, and names the ranks that are missing.

One thread per process looks at the collectives in progress. When one lasts longer than the limit,
it asks the watchdogs of all other ranks what they are doing. A rank that computes answers with its
stack; a stopped or dead one does not answer.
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

from mpidl.comm import mpi, objects
from mpidl.comm.monitoring import losses
from mpidl.comm.monitoring.activity import Activity, CollectiveCall, activities, numbers_in_world
from mpidl.comm.mpi import ABORT_LIMIT, DEFAULT_LIMIT, ends_process, set_limit
from mpidl.environment import WATCHDOG
from mpidl.errors import LOST
from mpidl.log import logger

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

HEAD_START = 5.0  # seconds in which one rank reports for all that wait
ENDED = "its program has ended"
LEFT = 5.0  # seconds after which a rank that has ended looks, twice, for others that wait for it
ASK, ANSWER, END = 11, 12, 13
Key = tuple[str, tuple[int, ...], int]  # of an activity
_watchdog: Watchdog | None = None  # one thread watches all groups of a process
# Called when ranks wait for too long: on the rank that prints it with the report and the numbers of
# the missing ranks in MPI.COMM_WORLD; on the others with "" and none.
reports: list[Callable[[str, Sequence[int]], None]] = []


class RankActivity(NamedTuple):
    """What a rank does in a group.

    Attributes:
        begun: Number of collectives that it has begun.
        call: Collective in progress, in words.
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
    """Start watching, once per process. Collective.

    Args:
        comm: Communicator of all ranks; it is cloned.
        limit: Seconds after which missing ranks are named, by default MPIDL_WATCHDOG or 300; 0:
            never.
        learned: Returns the limit of the moment, where neither `limit` nor MPIDL_WATCHDOG is set.
        least: Returns the seconds that ranks may be late now, whatever the limit is.
    """
    global _watchdog
    if limit is not None or WATCHDOG.value:
        learned = None
    fixed = set_limit(limit)
    if fixed == 0 and losses.reported():
        fixed, learned = math.inf, None  # it waits for news of lost ranks all the same

    def allowed() -> float:
        return max(fixed if learned is None else learned(), least())

    if fixed == 0 or comm.Get_size() == 1:
        return
    with ends_process(allowed()) if _watchdog is None else nullcontext():
        if not objects.largest(comm, _watchdog is None):
            return
    stop()  # that of a part of these ranks
    with ends_process(allowed()):
        _watchdog = Watchdog(comm.Clone(), fixed, allowed)
    mpi.before_finalize(_watchdog.leave)
    _watchdog.start()


def stop() -> None:
    """End the watching, so that it can start anew with other ranks."""
    global _watchdog
    if _watchdog is not None:
        _watchdog.stop()
        _watchdog = None


def patience() -> float:
    """Seconds that others may be waited for now."""
    return DEFAULT_LIMIT if _watchdog is None else _watchdog.limit()


@contextmanager
def bounded() -> Iterator[None]:
    """End the job if the block lasts longer than twice the limit.

    For MPI calls that hold Python's lock, so that the watchdog's thread cannot look.
    """
    if _watchdog is None:
        yield
        return
    with ends_process(2 * _watchdog.limit()):
        yield


def _tell(text: str = "", missing: Sequence[int] = ()) -> None:
    for report in list(reports):
        report(text, missing)


def _has_gone_on(group: Activity, count: int) -> bool:
    """Whether this rank has left the collective with that number after all."""
    now, call = group.awaited()
    return call is None or now != count


class Watchdog(threading.Thread):
    """Checks for stalled collectives every tenth of the limit, and at least every second.

    The thread owns its communicator and all of its state. It only reads the `Activity` records
    that other threads keep changing, so it reports a collective only if that same collective is
    still in progress after the other ranks have answered.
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
        self._over = threading.Event()
        self._since: dict[Any, tuple[int, float]] = {}
        self._ended: set[Any] = set()  # groups whose missing ranks were ended
        self._sends: list[Any] = []
        self._query = 0  # number of the latest query; answers repeat it
        MPI = mpi.load()
        self.may_talk = MPI.Query_thread() >= MPI.THREAD_MULTIPLE
        self._asked = math.inf  # when others were last asked who waits for this rank, at its end
        self._waiting: dict[Any, int] = {}  # (group, rank) -> the collective in which it waited

    def run(self) -> None:
        """Look, answer and report until `stop`; an error in doing so ends the job."""
        try:
            self._look()
        except Exception as error:
            if not losses.is_loss(error):
                traceback.print_exc()
                self._end()
            elif not losses.survivable():
                self._give_up()

    def _give_up(self) -> None:
        """MPI reports lost ranks, but nobody goes on without them: who waits gets an error.

        Where that ends no wait, the job ends.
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
        self._over.wait(ABORT_LIMIT)
        if any(call is not None and group.awaited()[0] == now for group, (now, call) in waiting):
            self._end()

    def _look(self) -> None:
        while not self._over.wait(self.tick):
            if self.may_talk:
                self._answer()
            if mpi.is_ending() and self.may_talk:
                self._look_for_deserted()
            for group in activities():
                count, call = group.awaited()
                if self._stalled(group, count, call):
                    self._report(group, count, str(call))

    def stop(self) -> None:
        """End the thread; nothing is watched any more."""
        self._over.set()
        self.join()

    def leave(self) -> None:
        """At the end of the process: answer until all ranks have come there, as MPI waits then."""
        MPI = mpi.load()
        everyone = self.comm.Get_size() == MPI.COMM_WORLD.Get_size()  # others may watch anew
        if not self._over.is_set() and self.may_talk and everyone and not MPI.Is_finalized():
            try:
                mpi.meet_at_end()
            except MPI.Exception as error:
                if not losses.is_loss(error):
                    raise
        self.stop()

    def _look_for_deserted(self) -> None:
        """End the job if others wait for this rank, whose program has ended."""
        now = time.monotonic()
        self._asked = min(self._asked, now)
        if now - self._asked < LEFT:
            return
        self._asked, before, self._waiting = now, self._waiting, {}
        for group in activities():
            count, own = group.awaited()
            for rank, state in self._ask(group).items():
                ahead = state.begun > count or (state.begun == count and state.call != str(own))
                if state.call and ahead:
                    self._waiting[group.key, rank] = state.begun
                    if before.get((group.key, rank)) == state.begun:
                        self._report_deserted(group, rank, state.call)

    def _report_deserted(self, group: Activity, rank: int, call: str) -> None:
        text = (
            f"the program of rank {group.rank} has ended, and rank {rank} waits for it in {call}\n"
            "  what to do: all ranks have to take the same steps: let them decide to stop by a "
            "number that all have, such as the mean of a loss (mpidl.distributed.all_reduce)"
        )
        logger.error(text, rank=self.rank)
        _tell(text, [group.world[group.rank]])
        self._end()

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

    def _take(self, tag: int, kind: Any, status: Any) -> Any:
        """A message that has come; `status` of the probe that has found it."""
        message = np.empty(status.Get_count(mpi.load().BYTE), np.uint8)
        self.comm.Recv(message, status.Get_source(), tag)
        return objects.unpack(message, kind)

    def _answer(self) -> None:
        MPI = mpi.load()
        status = MPI.Status()
        while self.comm.Iprobe(MPI.ANY_SOURCE, ASK, status):
            query, key = self._take(ASK, tuple[int, Key], status)
            _tell()
            self._send((query, self._state(key)), status.Get_source(), ANSWER)
        if self.comm.Iprobe(MPI.ANY_SOURCE, END):  # the others go on without this rank
            os.kill(os.getpid(), signal.SIGKILL)

    def _ask(self, group: Activity) -> dict[int, RankActivity]:
        """The states of the ranks that answer in time, by their number in the group."""
        MPI = mpi.load()
        answers: dict[int, RankActivity] = {}
        known = {self._ranks.get(world): rank for rank, world in enumerate(group.world)}
        others = {there: rank for there, rank in known.items() if there not in (None, self.rank)}
        self._query += 1
        for rank in others:
            self._send((self._query, group.key), rank, ASK)
        deadline = time.monotonic() + max(2.0, 3 * self.tick)
        while (
            time.monotonic() < deadline and len(answers) < len(others) and not self._over.is_set()
        ):
            self._answer()
            status = MPI.Status()
            if self.comm.Iprobe(MPI.ANY_SOURCE, ANSWER, status):
                query, state = self._take(ANSWER, tuple[int, RankActivity], status)
                if query == self._query:  # a late answer to an earlier query is out of date
                    answers[others[status.Get_source()]] = state
            else:
                time.sleep(0.01)
        return answers

    def _report(self, group: Activity, count: int, call: str) -> None:
        answers = self._ask(group) if self.may_talk else {}
        if _has_gone_on(group, count):
            return
        answers[group.rank] = RankActivity(count, call, "")
        missing = self._missing(group, answers)
        lines = list(missing.values())
        waiting = min(
            rank for rank, state in answers.items() if state.call and state.begun >= count
        )
        if self._goes_on_without(missing, group, first=waiting == group.rank):
            return
        if waiting != group.rank and self._goes_on_within(HEAD_START, group, count):
            return  # else rank `waiting` has not ended the job: it may not have waited as long
        lines = lines or ["all ranks are in this collective: messages are lost or very slow"]
        head = f"{call} has waited for over {self.limit():g} s in group {group.name!r}"
        remedy = (
            "what to do: look at those ranks; for slow work set a longer limit "
            "(MPIDL_WATCHDOG, in seconds)"
        )
        text = "\n  ".join([head, *lines, remedy])
        logger.error(text, rank=self.rank)
        _tell(text, [group.world[rank] for rank in missing])
        self._end()

    def _goes_on_within(self, seconds: float, group: Activity, count: int) -> bool:
        """Answer other ranks for some time, in which one of them may report and end the job."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not _has_gone_on(group, count):
            self._answer()
            time.sleep(0.01)
        return _has_gone_on(group, count)

    def _missing(self, group: Activity, answers: dict[int, RankActivity]) -> dict[int, str]:
        """The ranks that are not in this collective, and what they do instead."""
        found = {}
        count, call, _ = answers[group.rank]
        for rank in range(group.size):
            state = answers.get(rank)
            if state is None:
                found[rank] = (
                    f"rank {rank} does not answer: it has ended, is stopped, or computes without "
                    "letting Python run"
                )
            elif state.begun < count or not state.call:
                where = f"; it is in {state.stack}" if state.stack != ENDED else f": {ENDED}"
                found[rank] = f"rank {rank} has not arrived{where}"
            elif state.call != call:
                found[rank] = f"rank {rank} is in another collective: {state.call}"
        return found

    def _goes_on_without(self, missing: dict[int, str], group: Activity, *, first: bool) -> bool:
        """End the missing ranks, where the job survives that; else it ends as a whole.

        Args:
            missing: Result of `_missing`.
            group: Group of the ranks that wait for them.
            first: Whether this rank speaks for all that wait.
        """
        if losses.end_ranks is None or not missing or group.key in self._ended:
            return False
        self._ended.add(group.key)
        self._since[group.key] = (group.awaited()[0], time.monotonic())  # time to notice the loss
        if first:
            lines = [f"waited for over {self.limit():g} s; ending", *missing.values()]
            logger.warning("\n  ".join(lines))
        losses.end_ranks([group.world[rank] for rank in missing])
        if first:  # whoever hangs alone on a node ends itself; a stopped one cannot
            ranks = [self._ranks[group.world[rank]] for rank in missing]
            self._sends += [self.comm.Isend(b"", rank, END) for rank in ranks]
        return True

    def _end(self) -> None:
        with ends_process(ABORT_LIMIT):
            self.comm.Abort(LOST)
