"""Matches the ranks' collective calls by name, so that ranks may start them in different orders.

The ranks tell each other about their new calls in rounds, as in Horovod (Sergeev and Del Balso,
2018). A call is ready once every rank has started it or has called `join`. All ranks see the same
requests, so they all run the ready calls in the same order, or reject them with the same error.
A rank takes part in rounds only while it has a pending call: nothing can become ready without it.

NCCL needs the same order of calls on all ranks. An asynchronous call on GPUs is therefore held
until the programs of all ranks wait for a call, and so cannot issue other collectives.
"""

from __future__ import annotations

import hashlib
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import groupby
from typing import Any

import msgspec
import numpy as np

from mpidl.base.log import logger
from mpidl.collectives import Group
from mpidl.comm import mpi, objects
from mpidl.comm.hangs.watchdog import bounded_in_finalize
from mpidl.comm.transport import ThreadDevice
from mpidl.distributed.channel import Handle
from mpidl.distributed.groups import ProcessGroup
from mpidl.errors import CollectiveError

JOIN, UNNAMED = "join", "unnamed "
DEADLOCK_SECONDS = 2.0  # time for other threads to start the calls that the main threads wait for
HOLD_SECONDS = 10.0  # how long a ready call on GPUs is held, before it runs without NCCL
LONGEST_PAUSE = 0.005  # seconds between two rounds while no rank has a new call


class CallRequest(msgspec.Struct, array_like=True):
    """The description of a call that a rank sends to the other ranks.

    Attributes:
        kind: Name of the collective.
        arguments: Plain values that must be equal on all ranks, such as shapes.
        allows_join: Whether the call can run while some ranks wait in `join`.
        problem: Why this rank's arguments are invalid, or "".
        key: Identifies the call on all ranks. It is set when the call is submitted.
        is_awaited: Whether the caller blocks until the call has completed.
        is_on_gpu: Whether the call can use NCCL.
        remedy: What to do if other ranks make another call, or "" for the general advice.
    """

    kind: str
    arguments: dict[str, Any] = {}
    allows_join: bool = False
    problem: str = ""
    key: str = ""
    is_awaited: bool = False
    is_on_gpu: bool = False
    remedy: str = ""


class RoundMessage(msgspec.Struct, array_like=True):
    """The message that each rank sends to all others in one negotiation round.

    Attributes:
        requests: The calls that the rank has started since the previous round.
        has_joined: Whether the rank is waiting in `join`.
        is_stuck: Whether the rank's main thread has waited for more than `DEADLOCK_SECONDS`.
        is_waiting: Whether the rank's main thread is waiting for a call.
        is_urgent: Whether the rank needs the calls on GPUs to be held no longer.
    """

    requests: list[CallRequest]
    has_joined: bool
    is_stuck: bool
    is_waiting: bool
    is_urgent: bool


Runner = Callable[[Sequence["Call"], Group], None]

# By kind: the function that runs consecutive ready calls and stores their results. Calls of other
# kinds only synchronize the ranks, and their callers communicate afterward.
runners: dict[str, Runner] = {}
# Functions that get each batch of completed calls, and the `time.time` at which the batch began.
observers: list[Callable[[list[Call], float], None]] = []


class InvalidCallError(CollectiveError, ValueError):
    """Another rank has passed an invalid argument to the same call."""


class Call(Handle):
    """A collective that this rank has submitted; also the handle to wait for its result.

    Attributes:
        payload: This rank's input data. None on a rank that is waiting in `join`.
        result: What `wait` returns.
        joined: The ranks that were waiting in `join` when the call became ready.
        is_awaited: Whether the callers on all ranks block until the call has completed.
        members: The process group.
        submitted: The `time.time` of the call.
        is_urgent: Whether the call must not be held, as the main thread may never wait for it.
    """

    def __init__(self, negotiator: Negotiator, request: CallRequest, payload: Any = None) -> None:
        self.request, self.payload = request, payload
        self.result: Any = None
        self.joined: list[int] = []
        self.is_awaited = False
        self.members = negotiator.members
        self.submitted = time.time()
        self.is_urgent = False
        self._negotiator = negotiator
        self._origin = ThreadDevice.here()
        self._finished = False
        self._error = None

    def start(self) -> None:
        """Let the call proceed in the background."""
        self._negotiator.start(self)

    def on_device(self) -> AbstractContextManager[None]:
        """Return a context in which any thread uses the caller's GPU and stream."""
        return nullcontext() if self._origin is None else self._origin.taken()

    def done(self) -> bool:
        """Return whether the call has completed or failed."""
        self.is_urgent = True
        if self._finished or not self._negotiator.has_threads:  # no thread: waiting makes progress
            self._negotiator.wait(self)
        return self._finished

    def wait(self) -> Any:
        """Wait for the call and return its result, or raise its error."""
        self._negotiator.wait(self)
        if self._error is not None:
            self._negotiator.failed.pop(self, None)
            raise self._error
        return self.result


class Negotiator:
    """Matches collective calls by name across the ranks of a process group, and runs them.

    Construction and `close` are collective. One thread at a time (marked by `_driving`) negotiates
    and runs the calls: a waiting caller if there is one, otherwise a background thread. Only that
    thread may use the group and the table of requests.

    Attributes:
        members: The process group.
        has_threads: Whether MPI allows a background thread.
        failed: Failed calls whose error has not been raised yet.
    """

    def __init__(self, members: ProcessGroup) -> None:
        self.group = Group(members.group().comm, name=f"{members.name}, named calls and join")
        self.group.is_synchronizing = True
        MPI = mpi.load()
        level = objects.smallest(self.group.comm, MPI.Query_thread())
        self.has_threads = level >= MPI.THREAD_MULTIPLE
        self.failed: dict[Call, None] = {}
        self.members = members
        self._changed = threading.Condition()  # guards the next eight attributes
        self._pending: dict[str, Call] = {}
        self._unreleased: set[Call] = set()  # neither started nor waited for yet
        self._unsent: list[CallRequest] = []
        self._recent: set[str] = set()  # names used since a caller last waited or polled
        self._counts: Counter[str] = Counter()
        self._driving = self._closed = False
        self._thread: threading.Thread | None = None
        self._main_wait: tuple[Call, float] | None = None  # the main thread's call and start
        self._table: dict[str, dict[int, CallRequest]] = {}
        self._joined: list[int] = []
        self._hold_until = math.inf  # when the calls that are held now must run
        self._holds_callers = False  # whether main threads must wait until this round has ended
        self._has_begun_round = False  # see `try_barrier`
        mpi.before_finalize(self._at_exit)

    def try_barrier(self, label: str, digest: int) -> bool:
        """Return whether all ranks make this call with one digest, and have no other call pending.

        This takes a fraction of the time of `synchronize_ranks`, which must follow a result of
        False: for the other ranks, the comparison was the beginning of a round.
        """
        with self._changed:
            if self._pending or self._driving or self._has_begun_round:
                return False
            self._driving = True
        try:
            with self.group.during(label):
                is_equal = self._is_equal(digest)
            if not is_equal:
                self._has_begun_round = True
                self.group.count -= 1  # `_negotiate` counts this round
            return is_equal
        finally:
            with self._changed:
                self._driving = False
                if self._pending:
                    self._changed.notify_all()

    def submit(self, request: CallRequest, payload: Any = None, name: str | None = None) -> Call:
        """Register a collective call. It makes progress after `start`, or during `wait`.

        Calls without a name are matched in the order of submission.

        Raises:
            KeyError: The name is in use. To make this independent of timing, a name stays in use
                until the caller has waited for a call.
        """
        request.key = JOIN if request.kind == JOIN else f"{request.kind}.{name}" if name else ""
        earlier = self._pending.get(request.key)
        if earlier is not None and earlier.request.problem:
            self.wait(earlier)
        call = Call(self, request, payload)
        with self._changed:
            request.key = request.key or self._next_key(request.kind)
            if request.key in self._pending or request.key in self._recent:
                raise KeyError(request.key)
            if name and not request.problem:
                self._recent.add(request.key)
            self._pending[request.key] = call
            if request.kind != JOIN:
                self._unreleased.add(call)
        return call

    def _next_key(self, kind: str) -> str:
        """Return the key of the next unnamed call. Barrier-like calls have a separate counter."""
        series = "call" if kind in runners else "synchronization"
        self._counts[series] += 1
        return f"{UNNAMED}{series} {self._counts[series]}"

    def _release(self, call: Call, *, is_awaited: bool) -> None:
        with self._changed:
            if call in self._unreleased:
                self._unreleased.remove(call)
                call.request.is_awaited = is_awaited
                self._unsent.append(call.request)

    def start(self, call: Call) -> None:
        """Let a call proceed in the background."""
        with self._changed:
            self._release(call, is_awaited=False)
            if self._thread is None and self.has_threads:
                self._thread = threading.Thread(target=self._work, name="mpidl-named", daemon=True)
                self._thread.start()
            self._changed.notify_all()

    def wait(self, call: Call) -> None:
        """Wait until a call has completed or failed."""
        self._release(call, is_awaited=True)
        is_main = threading.current_thread() is threading.main_thread()
        if is_main:
            self._main_wait = call, time.monotonic()
        else:
            call.is_urgent = True
        try:
            self._drive_until(lambda: call._finished and not self._holds_callers)
        finally:
            self._recent.clear()
            if is_main:
                self._main_wait = None

    def close(self) -> None:
        """Complete the pending calls, end the thread and free the group."""
        self._stop()
        self.group.free()

    def _stop(self) -> None:
        for call in list(self._pending.values()):
            self.wait(call)
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        if self._thread is not None:
            self._thread.join()

    def _at_exit(self) -> None:
        """Abort the job if a call failed and its error was never raised."""
        with bounded_in_finalize():
            self._stop()
        for call in self.failed:
            text = f"an asynchronous operation that was never waited for has failed: {call._error}"
            logger.error(text, rank=self.group.rank)
            mpi.load().COMM_WORLD.Abort(1)

    def _work(self) -> None:
        self._drive_until(lambda: self._closed)

    def _drive_until(self, is_over: Callable[[], bool]) -> None:
        while True:
            with self._changed:
                while not is_over() and (self._driving or not self._pending):
                    self._changed.wait()
                if is_over():
                    return
                self._driving = True
            try:
                self._run(self._negotiate())
            except BaseException as error:  # the ranks' tables may differ from now on
                self._finish(list(self._pending.values()), error)
            finally:
                with self._changed:
                    self._driving = self._holds_callers = False
                    self._changed.notify_all()

    # --- rounds ---
    def _negotiate(self) -> list[dict[int, CallRequest]]:
        """Exchange requests with the other ranks until some calls are ready to run.

        Returns:
            {rank: request} for each ready call.
        """
        size, pause = self.group.size, LONGEST_PAUSE / 64
        with self._changed:
            oldest = next(iter(self._pending.values())).request
        with self.group.during(_label(oldest)):
            while True:
                messages = self._exchange()
                self._record(messages)
                ready = [
                    key
                    for key, requests in self._table.items()
                    if len(requests) + sum(rank not in requests for rank in self._joined) == size
                ]
                ready = self._without_held(ready, messages)
                if ready or len(self._joined) == size:
                    return [self._table.pop(key) for key in ready]
                if any(message.requests for message in messages):
                    continue
                if all(message.is_stuck for message in messages):
                    self._break_deadlock()
                    return []
                time.sleep(pause := min(2 * pause, LONGEST_PAUSE))

    def _without_held(self, ready: list[str], messages: list[RoundMessage]) -> list[str]:
        """Remove the asynchronous calls on GPUs from the ready calls, unless they may run now."""
        held = {
            key
            for key in ready
            if any(each.is_on_gpu and not each.is_awaited for each in self._table[key].values())
        }
        self._holds_callers = bool(held) and all(message.is_waiting for message in messages)
        if not held or self._holds_callers or any(message.is_urgent for message in messages):
            self._hold_until = math.inf
            return ready
        self._hold_until = min(self._hold_until, time.monotonic() + HOLD_SECONDS)
        return [key for key in ready if key not in held]

    def _record(self, messages: list[RoundMessage]) -> None:
        """Store the ranks' new requests, and update the list of ranks that called `join`."""
        joined = [rank for rank, message in enumerate(messages) if message.has_joined]
        earlier = [rank for rank in self._joined if messages[rank].has_joined]
        self._joined = list(dict.fromkeys(earlier + joined))
        for rank, message in enumerate(messages):
            for request in message.requests:
                self._table.setdefault(request.key, {})[rank] = request

    def _exchange(self) -> list[RoundMessage]:
        """All-gather one `RoundMessage` per rank; if their hashes are equal, skip the transfer."""
        with self._changed:
            call, since = self._main_wait or (None, 0.0)
            is_waiting = call is not None and not call._finished
            is_stuck = is_waiting and time.monotonic() - since > DEADLOCK_SECONDS
            is_urgent = time.monotonic() > self._hold_until or any(
                each.is_urgent and each.request.is_on_gpu for each in self._pending.values()
            )
            states = JOIN in self._pending, is_stuck, is_waiting, is_urgent
            message, self._unsent = RoundMessage(self._unsent, *states), []
        digest = int.from_bytes(hashlib.blake2b(objects.pack(message), digest_size=7).digest())
        if not self._has_begun_round and self._is_equal(digest):
            return [message] * self.group.size
        self._has_begun_round = False
        return objects.allgather(self.group.comm, message, RoundMessage)

    def _is_equal(self, digest: int) -> bool:
        extremes, MPI = np.array([digest, -digest], np.int64), mpi.load()
        self.group.comm.Allreduce(MPI.IN_PLACE, extremes, op=MPI.MAX)
        return bool(extremes[0] == -extremes[1])

    def _break_deadlock(self) -> None:
        """Fail the pending calls when each rank waits for a call that other ranks have not made."""
        started = "; ".join(
            f"{_label(next(iter(requests.values())))} only on {self._listed(list(requests))}"
            for requests in list(self._table.values())[:8]
        )
        error = _disagreement(
            f"all ranks are waiting, but they have started {started}",
            [each for requests in self._table.values() for each in requests.values()],
        )
        calls = [self._pending[key] for key in self._table if self.group.rank in self._table[key]]
        self._table.clear()
        self._counts.clear()
        self._finish(calls, error)

    # --- ready calls ---
    def _run(self, ready: list[dict[int, CallRequest]]) -> None:
        calls = list(self._accepted(ready))
        # Calls without a runner come last: their callers then block in other communication.
        calls.sort(key=lambda call: call.request.kind not in runners)
        failure: Exception | None = None
        for kind, consecutive in groupby(calls, lambda call: call.request.kind):
            batch, began = list(consecutive), time.time()
            try:
                runners.get(kind, self._stand_in)(batch, self.group)
            except Exception as error:
                failure = error
                self._finish(batch, error)
                continue
            for observer in observers:
                observer(batch, began)
            self._finish(batch)
        if self.group.rank in self._joined and (failure or len(self._joined) == self.group.size):
            self._pending[JOIN].result = self._joined[-1]
            if len(self._joined) == self.group.size:
                self._joined = []
            self._finish([self._pending[JOIN]], failure)

    def _stand_in(self, calls: Sequence[Call], group: Group) -> None:
        """If this rank is waiting in `join`, pass the other ranks' calls to its `join` callback."""
        for call in calls if group.rank in self._joined else ():
            with call.on_device():
                self._pending[JOIN].payload(call)

    def _accepted(self, ready: list[dict[int, CallRequest]]) -> Iterator[Call]:
        """Yield the ready calls whose arguments match on all ranks, and fail the other calls."""
        for requests in ready:
            first = next(iter(requests.values()))
            absent = [rank for rank in self._joined if rank not in requests]
            error = self._error_of(requests, absent)
            if self.group.rank in requests:
                call = self._pending[first.key]
            else:
                call = Call(self, first)
                call._origin = self._pending[JOIN]._origin
                if first.key.startswith(UNNAMED):  # keep the numbering of the active ranks
                    self._next_key(first.kind)
            call.joined = absent
            is_awaited = all(request.is_awaited for request in requests.values())
            call.is_awaited = is_awaited or self._holds_callers
            if error is None:
                yield call
            else:
                self._finish([call], error)

    def _error_of(
        self, requests: dict[int, CallRequest], absent: list[int]
    ) -> CollectiveError | None:
        first_rank, first = min(requests.items())
        for rank, request in sorted(requests.items()):
            if request.problem:
                return InvalidCallError(
                    request.problem,
                    where=f"{self._listed([rank])}, {_label(request)}",
                    remedy="correct the arguments on that rank",
                    agreed=True,
                )
        if absent and not first.allows_join:
            return CollectiveError(
                f"{_label(first)} cannot run after {self._listed(absent)} called join",
                remedy="call it after join has returned; only all-reduces, barriers and "
                "optimizer steps can run meanwhile",
                agreed=True,
            )
        for rank, request in requests.items():
            if (request.kind, request.arguments) != (first.kind, first.arguments):
                sides = (first_rank, first), (rank, request)
                return _disagreement(
                    "; ".join(f"{self._listed([r])}: {_described(side)}" for r, side in sides),
                    [first, request],
                )
        return None

    def _listed(self, ranks: list[int]) -> str:
        names = ", ".join(str(self.members.ranks[rank]) for rank in ranks[:8])
        return f"rank {names}{' and others' * (len(ranks) > 8)}"

    def _finish(self, calls: Sequence[Call], error: BaseException | None = None) -> None:
        with self._changed:
            for call in calls:
                if self._pending.get(call.request.key) is call:
                    del self._pending[call.request.key]
                    if error is not None and not call.request.problem:
                        self.failed[call] = None
                call._error, call._finished, call.payload = error, True, None
            self._changed.notify_all()


def negotiator_of(members: ProcessGroup) -> Negotiator:
    """Return the negotiator of a group. The first call is collective."""
    members.group()  # raises if this rank is not a member
    if members.negotiator is None:
        members.negotiator = Negotiator(members)
    negotiator: Negotiator = members.negotiator
    return negotiator


def synchronize_ranks(members: ProcessGroup, request: CallRequest) -> list[int]:
    """Wait until each rank has sent the same request or called `join`; return the joined ranks.

    Raises:
        CollectiveError: On all ranks that have not joined, if their requests differ.
    """
    call = negotiator_of(members).submit(request)
    call.wait()
    return call.joined


def _label(request: CallRequest) -> str:
    name = request.key.removeprefix(f"{request.kind}.")
    return request.kind if name == request.key else f"{request.kind} {name!r}"


def _described(request: CallRequest) -> str:
    arguments = ", ".join(f"{name}={value}" for name, value in request.arguments.items())
    return f"{_label(request)} ({arguments})" if arguments else _label(request)


def _disagreement(details: str, requests: list[CallRequest]) -> CollectiveError:
    return CollectiveError(
        f"the ranks disagree on the collective: {details}",
        remedy=max((request.remedy for request in requests), default="")
        or "all ranks must call the same collectives with equal names, shapes, dtypes, "
        "operations and roots; calls without a name must have the same order",
        agreed=True,
    )
