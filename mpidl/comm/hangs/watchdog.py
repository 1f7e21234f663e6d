"""A watchdog that reports the ranks missing from a stalled collective, and aborts the job.

A thread monitors the collectives in progress among a set of ranks. When a collective exceeds the
timeout, one waiting rank asks all other ranks of the group for their state. A busy rank replies
with its stack; a stopped or dead rank does not reply.

A rank whose program has ended keeps replying until all have ended. Waiting ranks then check whether
they wait for that rank, even if there is no timeout. Deadlocks are also found without a timeout;
see `mpidl.comm.hangs`.

To keep the number of messages linear in the number of ranks, a rank must first get a lease (a
temporary permission to ask) from a coordinator. The coordinator is rank 0, or another rank if rank
0 does not reply.
"""

from __future__ import annotations

import _thread
import math
import os
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING

from mpidl.base.environment import WATCHDOG
from mpidl.base.log import logger
from mpidl.comm import losses, mpi, objects, phases
from mpidl.comm.activity import (
    CREATION,
    Activity,
    CollectiveCall,
    RankActivity,
    activities,
    find_abandoned,
    find_activity,
    hash_key,
    numbers_in_world,
)
from mpidl.comm.destructors import has_pending_destructors, wait_after_destructors
from mpidl.comm.hangs.inquiry import CallId, WaitInquiry
from mpidl.comm.hangs.link import (
    ANSWER,
    ASK,
    END,
    GONE,
    GRANT,
    INQUIRY,
    PROGRESS,
    REQUEST,
    WAITS,
    WatchdogLink,
    list_coordinators,
)
from mpidl.comm.hangs.missing_ranks import (
    describe_activity,
    describe_ended_rank,
    describe_timeout,
    find_missing_ranks,
    format_missing_ranks,
)
from mpidl.comm.journal import reports
from mpidl.comm.mpi import ABORT_LIMIT, DEFAULT_LIMIT, ends_process, set_limit
from mpidl.comm.nodes.software import adopt_job_variables
from mpidl.comm.protected import clone, is_protected, start_barrier
from mpidl.comm.rendezvous import Purpose, await_first_collective
from mpidl.errors import STOPPED

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

HEAD_START = 5.0  # the coordinator keeps a lease if its own timeout expires within these seconds
LEFT = 5.0  # seconds between checks whether a collective waits for a rank that has ended
HELPER_POLL = 0.25  # seconds between two checks of a helper process
MAX_WATCHDOGS = 8  # each keeps a thread and a communicator, and teams may change without end
Topic = tuple[bytes, bool]  # of a lease: the group's id, and whether it needs no timeout
# Usually one. There are more if this rank's communicators overlap without containing each other.
_watchdogs: list[Watchdog] = []
_limit: Callable[[], float] | None = None  # the timeout, once `start` has set one
_tick = 1.0  # seconds between checks
_helper_limit: Callable[[], float] | None = None  # of the latest `start`, even on a single rank
_awaited_helpers: list[Callable[[], str]] = []  # describe the processes that this rank waits for


def watch(comm: MPITypes.Intracomm) -> None:
    """Report ranks of `comm` that end while others wait for them, without setting a timeout.

    Collective, unless a watchdog already covers these ranks. They have just been synchronized.
    """
    if world := _find_watchable(comm):
        _cover(comm, world)


def watch_group(comm: MPITypes.Intracomm, purpose: Purpose = Purpose.GROUP) -> None:
    """Do as `watch` for a new group, which any thread may create without `init`. Collective.

    Another thread may have started a watchdog on only some ranks so far. The ranks therefore agree
    on whether they need one, and replace none.
    """
    if hasattr(comm, "activity") or is_protected(comm):  # derived from one that has a watchdog
        return
    if world := _find_watchable(comm):
        is_covered = any(thread.world >= world for thread in _watchdogs)
        if await_first_collective(comm, purpose, _direct_timeout(), is_watched=is_covered):
            return
        timeout = objects.bcast(comm, os.fsencode(WATCHDOG.value), bytes)
        adopt_job_variables({WATCHDOG.name: timeout})
        if objects.largest(comm, len(_watchdogs)) < MAX_WATCHDOGS:
            _add(Watchdog(clone(comm)))


def _find_watchable(comm: MPITypes.Intracomm) -> set[int]:
    """Return the job's ranks in `comm`, or none if they get no watchdog without `start`."""
    # With fault tolerance, only the training ranks have a watchdog, which `start` creates.
    if comm.Get_size() == 1 or losses.reported() or mpi.is_finalized:
        return set()
    world = set(numbers_in_world(comm))
    if mpi.load().UNDEFINED in world:  # spawned processes may outlive each other
        return set()
    return world


def _cover(comm: MPITypes.Intracomm, world: set[int]) -> None:
    """Start a watchdog for `comm`, whose ranks in the job are `world`, unless one covers them.

    All these ranks decide alike, because a watchdog that covers them runs on each of them.
    """
    must_encrypt = is_protected(comm)
    for thread in _watchdogs:
        if thread.world >= world and (is_protected(thread.comm) or not must_encrypt):
            return
    new = Watchdog(clone(comm))
    for thread in list(_watchdogs):
        if thread.world <= world:
            thread.stop()
            _watchdogs.remove(thread)
    _add(new)


def _add(new: Watchdog) -> None:
    _watchdogs.append(new)
    # Last, because other hooks may wait for ranks.
    mpi.cancel_hook(_leave)
    mpi.before_finalize(_leave, last=True)
    mpi.cancel_hook(_adopt_threads)
    mpi.stop_in_finalize(_adopt_threads)
    new.start()
    logger.share_warning = _share_warning


def _share_warning(text: str) -> None:
    """Pass a warning to the watchdog with the most ranks, or print it if there is none."""
    able = [each for each in _watchdogs if each.may_talk and each._process == os.getpid()]
    if able:
        max(able, key=lambda thread: len(thread.world)).warnings.add(text)
    else:
        logger.warning(text)


def flush_warnings() -> None:
    """Print the queued warnings of a rank that is about to abort the job."""
    for thread in _watchdogs:
        thread.warnings.flush()


def _adopt_threads() -> None:
    """End the threads, and leave their checks to the thread that finalizes MPI."""
    for thread in _watchdogs:
        thread.end_thread()
        mpi.adopted_polls.append(thread.check_if_due)


def _direct_timeout() -> float:
    """Return the timeout that the user has set for a program without `start`, or 0."""
    return set_limit(None) if WATCHDOG.value and _helper_limit is None else 0.0


def _leave() -> None:
    """At exit, keep replying to queries until all watched ranks are ready to finalize MPI."""
    MPI = mpi.load()
    for thread in _watchdogs:
        thread._is_leaving = True
    try:
        deadline = time.monotonic() + LEFT  # after the barrier, rank 0 grants no more warnings
        while any(thread.warnings.pending for thread in _watchdogs) and time.monotonic() < deadline:
            mpi.poll_adopted()
        barriers = [start_barrier(thread.comm) for thread in _watchdogs if thread.waits_at_exit]
        deadline = time.monotonic() + 4 * LEFT  # ranks that wait for this one report it earlier
        while not MPI.Request.Testall(barriers):
            if mpi.finalizes_after_python and time.monotonic() > deadline:
                deadline = math.inf
                if not mpi.is_finalized_by_mpi4py():  # the launcher then ends the waiting ranks
                    break
                if has_pending_destructors():
                    wait_after_destructors(barriers)
                    break
            mpi.poll_adopted()
    except MPI.Exception as error:
        if not losses.is_loss(error):
            raise
    finally:
        stop()


def start(
    comm: MPITypes.Intracomm,
    limit: float | None = None,
    learned: Callable[[], float] | None = None,
    least: Callable[[], float] = lambda: 0.0,
) -> None:
    """Watch the ranks of `comm`, and set the timeout unless they all have one. Collective.

    Args:
        comm: Communicator of all ranks. It is cloned.
        limit: Timeout in seconds; defaults to MPIDL_WATCHDOG or 300. 0 disables the timeout.
        learned: Function that returns an adaptive timeout, used if neither `limit` nor
            MPIDL_WATCHDOG is set.
        least: Function that returns the current lower bound on the timeout.
    """
    global _limit, _tick, _helper_limit
    if limit is not None or WATCHDOG.value:
        learned = None
    fixed = set_limit(limit)
    if fixed == 0 and losses.reported():
        fixed, learned = math.inf, None  # the thread must still detect failed ranks

    def allowed() -> float:
        return max(fixed if learned is None else learned(), least())

    _helper_limit = learned if learned is not None else lambda: fixed
    if fixed == 0 or comm.Get_size() == 1:
        return
    with ends_process(allowed()) if _limit is None else nullcontext():
        if objects.largest(comm, _limit is None):
            _limit = allowed
            _tick = min(1.0, fixed / 10)
    _cover(comm, set(numbers_in_world(comm)))


def stop() -> None:
    """Stop the watchdog, so that it can be restarted with different ranks."""
    global _limit
    while _watchdogs:
        _watchdogs.pop().stop()
    _limit = None


def patience() -> float:
    """Return the current timeout in seconds."""
    return DEFAULT_LIMIT if _limit is None else _limit()


@contextmanager
def bounded() -> Iterator[None]:
    """Exit the process if the `with` block takes more than twice the watchdog timeout.

    Use it around MPI calls that hold the GIL and would therefore block the watchdog thread.
    """
    if _limit is None:
        yield
        return
    with ends_process(2 * _limit()):
        yield


def bounded_in_finalize() -> AbstractContextManager[None]:
    """Limit the wait for pending operations within MPI_Finalize, where no thread watches them."""
    return bounded() if mpi.adopted_polls else nullcontext()


def await_helper(is_ready: Callable[[float], object], describe: Callable[[], str]) -> float:
    """Wait for a helper process of this rank, such as a data worker.

    If other ranks time out first, their report names the helper.

    Args:
        is_ready: Waits for at most the given seconds, and returns whether the helper has answered.
        describe: Names the helper and its activity. The timeout restarts when the text changes.

    Returns:
        0 if the helper has answered, or else the timeout that it has exceeded, in seconds.
    """
    activity, waited = "", 0.0  # counting polls omits the time for which the job was suspended
    _awaited_helpers.append(describe)
    try:
        while not is_ready(HELPER_POLL):
            before, activity = activity, describe()
            waited = waited * (activity == before) + HELPER_POLL
            limit = set_limit(None) if _helper_limit is None else _helper_limit()
            if 0 < limit < waited:
                return limit
        return 0.0
    finally:
        _awaited_helpers.remove(describe)


def _run_callbacks(text: str = "", missing: Sequence[int] = ()) -> None:
    for report in list(reports):
        report(text, missing)


def _has_completed(group: Activity, count: int) -> bool:
    """Return whether this rank has completed collective number `count`."""
    now, call = group.awaited()
    return call is None or now != count


class Watchdog(WatchdogLink):
    """A thread that detects stalled collectives; it checks at least once a second.

    Only this thread uses its communicator and its state. It reads the `Activity` records while
    other threads update them. To avoid false alarms, it reports a collective only if that
    collective is still in progress after the other ranks have replied. Time in which this thread
    was suspended or busy with messages does not count against other ranks.
    """

    def __init__(self, comm: MPITypes.Intracomm) -> None:
        super().__init__(comm)
        self._must_end = threading.Event()  # the thread, but not necessarily the checks
        self._next_check = 0.0  # without the thread
        self._finished = threading.Event()
        self._process = os.getpid()
        self._since: dict[bytes, tuple[int, float]] = {}  # group -> its collective, and since when
        self._ended: set[bytes] = set()  # groups whose missing ranks were ended
        MPI = mpi.load()
        # The programs of a coupled job may have different thread levels.
        self.may_talk = objects.smallest(comm, MPI.Query_thread()) >= MPI.THREAD_MULTIPLE
        self._inquiry = WaitInquiry(MPI.COMM_WORLD.Get_rank(), self._clock, self._ask_all)
        self._ended_at = math.inf  # when this rank's program ended
        self._has_announced = False  # that its program has ended
        self._is_leaving = False  # a later message might arrive after rank 0 has finalized MPI
        self._knows_of_end = False  # of any rank's program
        self._checked: dict[bytes, float] = {}  # group -> when it was checked for ended ranks
        self._suspects: dict[bytes, set[tuple[int, ...]]] = {}  # group -> result of that check
        self._leases: dict[Topic, tuple[int, float]] = {}  # as coordinator: holder and expiry
        self._retry: dict[Topic, float] = {}  # earliest time of the next request after a denial
        self._progress = phases.progress()  # the count that was last sent to the coordinator
        self._progress_sent = self._progress_heard = -math.inf

    def limit(self) -> float:
        """Return the timeout in seconds."""
        return math.inf if _limit is None else _limit()

    @property
    def _reply_seconds(self) -> float:
        return max(2.0, 3 * _tick)

    def start(self) -> None:
        """Start a thread that `threading` does not list, since programs may join all those."""
        try:
            _thread.start_new_thread(self.run, ())
        except RuntimeError:
            if threading.main_thread().is_alive():
                raise
            self._finished.set()  # Python 3.12 starts no thread in an exit handler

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
        finally:
            self._finished.set()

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
        self._must_end.wait(ABORT_LIMIT)
        if any(call is not None and group.awaited()[0] == now for group, (now, call) in waiting):
            self._abort()

    def _poll(self) -> None:
        while not self._must_end.wait(_tick):
            self._check()

    def check_if_due(self) -> None:
        """Do the work of the thread after `end_thread`."""
        if time.monotonic() > self._next_check and not self._stopped.is_set():
            self._check()
            self._next_check = time.monotonic() + _tick

    def _check(self) -> None:
        if self.may_talk:
            self._test_sends()
            self._send_progress()
            self._answer()
            self._announce_end()
            self.warnings.settle(self._claim_warnings, is_urgent=self._is_leaving)
        pending: list[CallId] = []
        timeouts: dict[CallId, float] = {}  # of the calls for which this watchdog is responsible
        for group in activities():
            count, call = group.awaited()
            if call is not None:
                pending.append((hash_key(group.key), count))
                if not self._is_responsible(group):
                    continue
            if self._stalled(group, count, call) and self._acquire(group, is_ending=False):
                self._report(group, count, str(call))
            elif self._knows_of_end and group.name != CREATION:  # the new group checks itself
                self._check_abandoned(group)
            if call is not None:
                timeouts[pending[-1]] = self._timeout(group)
        self._inquiry.observe(pending)
        self._explain_waits(timeouts)

    def _explain_waits(self, timeouts: dict[CallId, float]) -> None:
        if losses.survivable():  # such a job continues without the ranks that time out
            return
        if not self.may_talk:
            self._inquiry.note_own_line(timeouts)
        elif self._inquiry.take_due(timeouts) and self._acquire(None, is_ending=True):
            report = self._inquiry.run(min(timeouts.values(), default=0.0))
            if report:
                self._end_job(report, [])

    def _is_responsible(self, group: Activity) -> bool:
        """Return whether this is the newest watchdog that covers the group, or none does."""
        covering = [thread for thread in _watchdogs if thread.world.issuperset(group.world)]
        return not covering or covering[-1] is self

    def stop(self) -> None:
        self._stopped.set()
        self.end_thread()
        self.warnings.flush()
        if self.may_talk and os.getpid() == self._process and not losses.reported():
            self._drain()

    def end_thread(self) -> None:
        """Return when the thread has made its last call of MPI."""
        self._must_end.set()
        if os.getpid() == self._process:  # a forked process has no such thread
            self._finished.wait()

    @property
    def waits_at_exit(self) -> bool:
        """Whether all its ranks are certain to join the barrier of `_leave`."""
        MPI = mpi.load()
        if losses.reported() and len(self.world) < MPI.COMM_WORLD.Get_size():
            return False  # the survivors of a failure watch anew
        return self.may_talk and not self._stopped.is_set() and MPI.UNDEFINED not in self.world

    def _announce_end(self) -> None:
        """Tell the others, through rank 0, if this rank's program has ended well before theirs."""
        if mpi.is_ending() and not (self._has_announced or self._knows_of_end):
            self._ended_at = min(self._ended_at, self._clock())
            if self._clock() - self._ended_at > LEFT / 2:
                self._has_announced = True
                self._send(None, 0, GONE)

    def _check_abandoned(self, group: Activity) -> None:
        """Abort the job if ranks of the group wait for a rank whose program has ended.

        Two consecutive checks must agree, because that rank may still complete queued operations.
        """
        now = self._clock()
        group_id = hash_key(group.key)
        _, since = self._since.get(group_id, (0, now))
        if now - max(since, self._checked.get(group_id, since)) < LEFT:
            return
        self._checked[group_id] = now
        if not self._acquire(group, is_ending=True):
            return
        states = self._ask(group, -1) | {group.rank: self._state(group_id, -1)}
        suspects: set[tuple[int, ...]] = {
            (rank, ended, states[rank].begun, states[ended].begun)
            for rank, ended in find_abandoned(states, group)
        }
        if confirmed := suspects & self._suspects.get(group_id, set()):
            rank, ended, *_ = min(confirmed)
            self._end_job(describe_ended_rank(group, ended, rank, states), [group.world[ended]])
        self._suspects[group_id] = suspects

    def _timeout(self, group: Activity | None) -> float:
        if group is None:
            return self.limit()
        if group.is_meeting:
            return math.inf
        if _limit is not None:
            return group.timeout or self.limit()
        if group.is_direct and (timeout := _direct_timeout()):
            return timeout
        if group.may_mismatch:
            return set_limit(None) or math.inf
        return self.limit()

    def _stalled(self, group: Activity, count: int, call: CollectiveCall | None) -> bool:
        now, group_id = self._clock(), hash_key(group.key)
        before = self._since.get(group_id)
        if call is None:
            self._since.pop(group_id, None)
            return False
        if before is None or before[0] != count:
            self._since[group_id] = (count, now)
            return False
        return now - before[1] > self._timeout(group)

    def _state(self, group_id: bytes, wanted: int) -> RankActivity:
        return describe_activity(group_id, wanted, _awaited_helpers)

    # --- messages ---
    def _answer(self) -> None:
        self._grant_warnings()
        for _ in self._receive(PROGRESS, None):
            self._progress_heard = self._clock()
        for _ in self._receive(GONE, None):
            if self.rank == 0 and not self._knows_of_end:
                for rank in range(1, self.comm.Get_size()):
                    self._send(None, rank, GONE)
            self._knows_of_end = True
        for source, (query, topic) in self._receive(REQUEST, tuple[int, Topic]):
            self._send((query, self._grant(topic, source)), source, GRANT)
        for source, (query, group_id, count) in self._receive(ASK, tuple[int, bytes, int]):
            state = self._state(group_id, count)
            # The callbacks write files. A waiting rank replies first, so that a slow file system
            # cannot make it look dead. A late rank writes first, before the job is aborted.
            if count >= 0 and state.stack:
                _run_callbacks()
            self._send((query, state), source, ANSWER)
            if count >= 0 and not state.stack:
                _run_callbacks()
        for source, (query,) in self._receive(INQUIRY, tuple[int]):
            self._send((query, self._inquiry.reply()), source, WAITS)
        for _, (group_id, ranks) in self._receive(END, tuple[bytes, list[int]]):
            self._end_ranks(group_id, ranks)

    # --- leases ---
    def _send_progress(self) -> None:
        """Tell rank 0 that this rank is making progress in a long task, to delay the timeout."""
        if self.limit() == math.inf or self._is_leaving:
            return
        count, now = phases.progress(), self._clock()
        if count != self._progress and now - self._progress_sent > min(self.limit() / 4, 30.0):
            self._progress, self._progress_sent = count, now
            self._send(None, 0, PROGRESS)

    def _acquire(self, group: Activity | None, *, is_ending: bool) -> bool:
        """Return whether the coordinator lets this rank query a group, or with None all ranks.

        If no coordinator replies, permission is assumed.
        """
        topic = b"" if group is None else hash_key(group.key), is_ending
        if not self.may_talk:
            return True
        if self._clock() < self._retry.get(topic, 0.0):
            return False
        for coordinator in list_coordinators(self.comm.Get_size()):
            if coordinator == self.rank:
                return self._grant(topic, self.rank)
            if replies := self._collect((topic,), [coordinator], REQUEST):
                if not replies[coordinator]:
                    self._retry[topic] = self._clock() + min(self.limit(), LEFT)
                return bool(replies[coordinator])
        return not self._stopped.is_set()

    def _grant(self, topic: Topic, rank: int) -> bool:
        """As coordinator, decide whether `rank` may query a group; only one rank at a time may."""
        now, (group_id, is_ending) = self._clock(), topic
        if not is_ending:
            since, timeout = self._since.get(group_id), self._timeout(find_activity(group_id))
            if now - self._progress_heard < timeout:
                return False
            if rank != self.rank and since and now - since[1] > timeout - HEAD_START:
                return False  # this rank waits too, and will report
        holder, expiry = self._leases.get(topic, (rank, now))
        if holder != rank and now < expiry:
            return False
        self._leases[topic] = rank, now + 2 * self._reply_seconds + LEFT
        return True

    # --- reports ---
    def _report(self, group: Activity, count: int, call: str) -> None:
        if _has_completed(group, count):
            return
        answers = self._ask(group, count) if self.may_talk else {}
        if _has_completed(group, count) or self._stopped.is_set():
            return
        answers[group.rank] = self._state(hash_key(group.key), -1)._replace(begun=count, call=call)
        missing = find_missing_ranks(group, answers) if self.may_talk else None
        if missing and self._kill_missing(missing, group):
            return
        is_deadlock = self.may_talk and len(answers) == group.size and self._inquiry.is_deadlocked()
        if _has_completed(group, count):
            return
        seconds = self._timeout(group)
        text = describe_timeout(group, seconds, answers, missing, is_deadlock=is_deadlock)
        self._end_job(text, [group.world[rank] for rank in missing or ()])

    def _end_job(self, report: str, missing: list[int]) -> None:
        """Abort the job with a report, unless the cause is a stop on some of its ranks."""
        self.warnings.flush()
        if self.may_talk and (self._knows_of_end or not missing):
            status = self._inquiry.choose_exit_status(mpi.load().COMM_WORLD.Get_size())
            if status is None:
                self._since.clear()  # the timeouts start again
                return
            if status == STOPPED:
                self._abort(STOPPED)
        logger.error(report, rank=self.rank)
        _run_callbacks(report, missing)
        self._abort()

    def _kill_missing(self, missing: dict[int, str], group: Activity) -> bool:
        """Kill the missing ranks if the job is fault-tolerant, and return whether it did so.

        Every rank of the group is notified, because only a process on the same node can kill a
        stopped rank.
        """
        group_id = hash_key(group.key)
        if losses.end_ranks is None or group_id in self._ended:
            return False
        lines = [
            f"waited for over {self._timeout(group):g} s; ending",
            *format_missing_ranks(missing),
        ]
        logger.warning("\n  ".join(lines))
        ranks = [group.world[rank] for rank in missing]
        try:
            for peer in self._peers(group):
                self._send((group_id, ranks), peer, END)
        finally:
            self._end_ranks(group_id, ranks)
        return True

    def _end_ranks(self, group_id: bytes, ranks: list[int]) -> None:
        """Kill the given global ranks if they run on this node. This process is killed last."""
        self._ended.add(group_id)
        self._since.pop(group_id, None)  # allow a whole timeout to notice the loss
        others = [rank for rank in ranks if self._ranks.get(rank) != self.rank]
        if losses.end_ranks is not None:
            losses.end_ranks(others)
        if len(others) < len(ranks):
            os.kill(os.getpid(), signal.SIGKILL)
