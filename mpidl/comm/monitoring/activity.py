"""What a rank does together with the ranks of a communicator, for the watchdog.

`mpidl.collectives.watchdog` reads these records, to tell which rank is missing. The
collectives of a watched communicator record themselves.
"""

from __future__ import annotations

import threading
import weakref
from collections import Counter, deque
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from time import monotonic_ns
from typing import TYPE_CHECKING, Any, NamedTuple

from mpidl.comm import mpi
from mpidl.comm.monitoring.journal import BEGUN, ENDED, latest
from mpidl.comm.protected import is_protected

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes


class ArraySummary(NamedTuple):
    """What messages say of an array; the array itself would keep its memory in use."""

    size: int
    dtype: Any


class Queued(NamedTuple):
    """One operation.

    Attributes:
        number: Number of the operation in its group, from 1.
        call: Fields of its `CollectiveCall`.
        event: CUDA event that is recorded after it.
        entry: Its entry in the journal; None where nothing is recorded.
        begun: Time of its beginning in that entry, in nanoseconds.
    """

    number: int
    call: tuple[str, Any, str, str]
    event: Any
    entry: memoryview | None
    begun: int

    def finish(self) -> None:
        """Write its end into the journal, unless later ones have taken the place."""
        if self.entry is not None and self.entry[BEGUN] == self.begun:
            self.entry[ENDED] = monotonic_ns()


class DeviceQueue:
    """The operations of one group that the GPU of this thread has not finished.

    Args:
        problem: Returns what went wrong in the background, in words; empty if nothing did.
    """

    def __init__(self, problem: Callable[[], str]) -> None:
        from cupy.cuda import Device

        self.problem = problem
        self._device = Device()
        self._waiting: deque[Queued] = deque()

    def add(self, number: int, call: tuple[str, Any, str, str], entry: memoryview | None) -> None:
        """Note an operation that was queued on the current stream just now."""
        from cupy.cuda import Event, get_current_stream

        stream = get_current_stream()
        if stream.is_capturing():  # it happens when the graph is launched
            return
        while self._waiting and self._waiting[0].event.done:
            self._waiting.popleft().finish()
        event = Event(disable_timing=True)
        event.record(stream)
        what, buffer, op, name = call
        described = ArraySummary(buffer.size, buffer.dtype) if buffer is not None else None
        begun = entry[BEGUN] if entry is not None else 0
        self._waiting.append(Queued(number, (what, described, op, name), event, entry, begun))

    def oldest(self) -> Queued | None:
        """The first one that is not done; for the watchdog's thread."""
        if not self._waiting:
            return None
        self._device.use()  # else this thread would begin to use the first one
        waiting = list(self._waiting)
        return next((one for one in waiting if not one.event.done), None)


# Methods of a watched communicator that record themselves; messages between two ranks are recorded
# by those who send them.
RECORDED = (
    *("Barrier", "Bcast", "Gather", "Gatherv", "Scatter", "Scatterv", "Allgather", "Allgatherv"),
    *("Alltoall", "Alltoallv", "Reduce", "Allreduce", "Reduce_scatter", "Scan", "Exscan"),
    *("barrier", "bcast", "gather", "scatter", "allgather", "alltoall", "reduce", "allreduce"),
    *("scan", "exscan", "Split", "Split_type", "Clone", "Dup", "Create", "Free"),
)
SENDS = ("Sendrecv", "Isend")  # of the rounds of our own collectives
# Process-wide, as MPI's communicators: the watchdog looks at all of them.
_made: Counter[Any] = Counter()
_activities: weakref.WeakSet[Activity] = weakref.WeakSet()
_lock = threading.Lock()


class CollectiveCall(NamedTuple):
    """One operation that ranks do together; ranks that do it alike have equal words and lengths.

    Attributes:
        what: The operation: "all_reduce".
        buffer: Array that it works on; None for operations without one.
        op: What it computes, and with which root.
        name: Name of the buffer in messages, such as "gradients".
    """

    what: str
    buffer: Any = None
    op: str = ""
    name: str = ""

    def __str__(self) -> str:
        """In one line: "all_reduce (sum) of 10 x float32, gradients"."""
        text = self.what + (f" ({self.op})" if self.op else "")
        if self.buffer is not None:
            text += f" of {self.buffer.size} x {self.buffer.dtype}"
        return text + (f", {self.name}" if self.name else "")


class Activity:
    """The operations that this rank has begun with the ranks of one communicator.

    Only the thread that runs the operations writes to it. The watchdog and monitor threads read
    it without a lock, so they must read each attribute once and expect it to change.

    Args:
        comm: Communicator of the ranks that do the operations.
        name: Name for messages, such as "world".

    Attributes:
        rank: Rank of this process in the communicator.
        size: Number of its ranks.
        world: Their numbers in MPI.COMM_WORLD.
        key: Names the activity, alike on all its ranks, which make it together.
        comms: The communicators that its operations wait in.
        count: Operations begun.
        in_progress: The fields of the `CollectiveCall` in progress, as a plain tuple: making a
            `CollectiveCall` takes a tenth of the time of the shortest all-reduce.
        queue: Operations that were queued on a GPU; None where all run on the host.
    """

    queue: DeviceQueue | None = None

    def __init__(self, comm: MPITypes.Comm, name: str) -> None:
        self.name = name
        self.rank = int(comm.Get_rank())
        self.size = int(comm.Get_size())
        self.world = numbers_in_world(comm)
        same = (name, tuple(self.world))
        _made[same] += 1
        self.key: tuple[Any, ...] = (*same, _made[same])
        self.comms: list[Any] = []
        self.count = 0
        self.in_progress: tuple[str, Any, str, str] | None = None
        with _lock:
            _activities.add(self)

    @property
    def call(self) -> CollectiveCall | None:
        """The operation in progress."""
        fields = self.in_progress
        return CollectiveCall(*fields) if fields is not None else None

    def awaited(self) -> tuple[int, CollectiveCall | None]:
        """What this rank waits in, on the host or on its device: its number, and the call."""
        oldest = self.queue.oldest() if self.queue is not None else None
        return (
            (self.count, self.call)
            if oldest is None
            else (oldest.number, CollectiveCall(*oldest.call))
        )

    def during(self, what: str, buffer: Any = None, op: str = "", name: str = "") -> _Recording:
        """Context manager: record an operation while all ranks do it; see `CollectiveCall`."""
        return _Recording(self, CollectiveCall(what, buffer, op, name))

    def recording(self, call: CollectiveCall) -> _Recording:
        """As `during`, of a call that is there."""
        return _Recording(self, call)

    def queueing(self, call: CollectiveCall) -> _Recording:
        """As `recording`, of what is only queued here and done by the device later."""
        return _Queueing(self, call)

    def forget(self) -> None:
        """Take this out of what is watched."""
        with _lock:
            _activities.discard(self)


class _Recording:
    """A class, since a generator would add a microsecond to every collective."""

    __slots__ = ("activity", "before", "begun", "call", "entry", "outer")

    def __init__(self, activity: Activity, call: CollectiveCall) -> None:
        self.activity = activity
        self.call = call
        self.entry: memoryview | None = None

    def __enter__(self) -> None:
        activity = self.activity
        self.before = activity.in_progress
        activity.count += 1
        activity.in_progress = self.call
        if latest.journal is not None and self.before is None:
            self.outer = latest.entry
            self.entry = latest.entry = latest.journal.begin(*self.call)
            self.begun = self.entry[BEGUN]

    def __exit__(self, kind: object, *error: object) -> None:
        self.activity.in_progress = self.before
        entry = self.entry
        if entry is not None:
            if entry[BEGUN] == self.begun:  # else it has made room for later ones
                entry[ENDED] = monotonic_ns() if kind is None else -monotonic_ns()
            latest.entry = self.outer


class _Queueing(_Recording):
    __slots__ = ()

    def __exit__(self, kind: object, *error: object) -> None:
        queue = self.activity.queue
        if kind is not None or queue is None:
            super().__exit__(kind, *error)
            return
        self.activity.in_progress = self.before
        if self.entry is not None:
            latest.entry = self.outer
        queue.add(self.activity.count, self.call, self.entry)


def numbers_in_world(comm: MPITypes.Comm) -> list[int]:
    """The numbers of a communicator's ranks in MPI.COMM_WORLD."""
    MPI = mpi.load()
    ranks, everyone = list(range(comm.Get_size())), MPI.COMM_WORLD.Get_group()
    return list(MPI.Group.Translate_ranks(comm.Get_group(), ranks, everyone))


def activities() -> list[Activity]:
    """The activities of this process."""
    with _lock:
        return list(_activities)


def watched(comm: Any, activity: Activity) -> Any:
    """The same communicator, whose collectives record themselves in `activity`.

    A call within another recorded operation is part of that one.
    """
    made = comm if is_protected(comm) else _watched_type()(comm)
    made.activity = activity
    activity.comms.append(made)
    return made


@cache
def _watched_type() -> Any:
    plain = mpi.load().Intracomm
    methods = {name: _recording(name, getattr(plain, name)) for name in RECORDED}
    return type("Watched", (plain,), {"activity": None, **methods})


def on_messages(hook: Callable[[str], None] | None) -> None:
    """Call `hook` with the name of the collective before watched communicators send a message.

    For tests of what happens when a rank is lost between two messages; None: as it was.
    """
    kind = _watched_type()
    for name in SENDS:
        if hook is None:
            if name in vars(kind):
                delattr(kind, name)
        else:
            setattr(kind, name, _telling(hook, getattr(mpi.load().Intracomm, name)))


def _telling(hook: Callable[[str], None], method: Callable[..., Any]) -> Callable[..., Any]:
    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        activity = self.activity
        if activity is not None and activity.in_progress is not None:
            hook(activity.in_progress[0])
        return method(self, *args, **kwargs)

    return call


def recorded(comm: Any, what: str) -> AbstractContextManager[None]:
    """Context manager: tells the watchdog of an operation on a watched communicator.

    Nothing on another one, or within a recorded operation.
    """
    activity: Activity | None = getattr(comm, "activity", None)
    if activity is None or activity.in_progress is not None:
        return nullcontext()
    return activity.during(what)


def _recording(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        activity = self.activity
        if activity is None or activity.in_progress is not None:
            return method(self, *args, **kwargs)
        with activity.during(name):
            return method(self, *args, **kwargs)

    return call
