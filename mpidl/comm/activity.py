"""Records which collective is in progress on each communicator.

The watchdog (`mpidl.comm.hangs.watchdog`) reads these records to find the ranks that are missing
from a collective. A communicator wrapped by `watched` records its collectives automatically. For
collectives that are enqueued on a GPU, CUDA events show when they complete.
"""

from __future__ import annotations

import hashlib
import threading
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache, lru_cache
from time import monotonic_ns
from typing import TYPE_CHECKING, Any, NamedTuple

from mpidl.base.accelerator.capture import ignoring_captures
from mpidl.base.accelerator.streams import TensorStream
from mpidl.comm import codec, mpi
from mpidl.comm.journal import BEGUN, ENDED, latest
from mpidl.comm.protected import is_protected
from mpidl.comm.transport import current_stream, device_selector, mark

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes


class ArraySummary(NamedTuple):
    """Size and dtype of an array, kept instead of the array so that it can be freed."""

    size: int
    dtype: Any


class Queued(NamedTuple):
    """A collective that was enqueued on the GPU.

    Attributes:
        number: Sequence number within its group, from 1.
        call: Fields of its `CollectiveCall`.
        event: CUDA event recorded after the collective.
        entry: Its journal entry, or None if there is no journal.
        begun: Start time stored in `entry`, in nanoseconds.
    """

    number: int
    call: tuple[str, Any, str, str]
    event: Any
    entry: memoryview | None
    begun: int

    def finish(self) -> None:
        """Record the end time in the collective's journal entry, if it is not yet overwritten."""
        if self.entry is not None and self.entry[BEGUN] == self.begun:
            self.entry[ENDED] = self.entry[ENDED] or monotonic_ns()


class DeviceQueue:
    """A group's collectives that are enqueued on the GPU and not yet complete.

    Args:
        problem: Function that returns the text of an asynchronous error, or "".
    """

    def __init__(self, problem: Callable[[], str]) -> None:
        self.problem = problem
        self._completed = 0  # number of the last collective that the watchdog has seen complete
        self._waiting: deque[Queued] = deque()

    def add(self, number: int, call: tuple[str, Any, str, str], entry: memoryview | None) -> None:
        """Record a collective that was just enqueued on the current stream of its buffer."""
        what, buffer, op, name = call
        stream = current_stream(buffer)
        if stream.is_capturing():  # it happens when the graph is launched
            return
        while self._waiting and self._waiting[0].event.done:
            self._waiting.popleft().finish()
        is_torch = type(stream) is TensorStream  # each lookup of the stream costs host time
        self._enter = stream.use if is_torch else device_selector(buffer)
        event = stream.record() if is_torch else mark(buffer)
        described = ArraySummary(buffer.size, buffer.dtype) if buffer is not None else None
        begun = entry[BEGUN] if entry is not None else 0
        self._waiting.append(Queued(number, (what, described, op, name), event, entry, begun))

    def oldest(self) -> Queued | None:
        """Return the oldest incomplete collective. Called by the watchdog thread.

        This also records the end of the earlier ones. Otherwise `mpidl why` would find a rank that
        hangs elsewhere to be still in its last collective.
        """
        for queued in list(self._waiting):
            if queued.number > self._completed:
                self._enter()  # otherwise this thread would create a context on GPU 0
                with ignoring_captures():
                    if not queued.event.done:
                        return queued
                queued.finish()
                self._completed = queued.number
        return None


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
_created: Counter[Any] = Counter()
_message_hook: Callable[[str], None] | None = None
_activities: weakref.WeakSet[Activity] = weakref.WeakSet()
_meetings: dict[tuple[object, ...], Activity] = {}
_lock = threading.RLock()
# The key and the final number of collectives of the activities that were forgotten last
retired: deque[tuple[tuple[Any, ...], int]] = deque(maxlen=64)
PROGRAM_ENDED = "its program has ended"
CREATION = "making the group"  # the first collective of a group
ANY_PEER = -1
TAG_CLASSES = 61  # messages are counted by their tag modulo this, since tags may be unique


class CollectiveCall(NamedTuple):
    """Description of a collective call. All ranks must use the same strings and buffer length.

    Attributes:
        what: Name of the collective, such as "all_reduce".
        buffer: Array that it operates on, or None.
        op: Reduction, followed by the root if there is one.
        name: Name of the buffer in messages, such as "gradients".
    """

    what: str
    buffer: Any = None
    op: str = ""
    name: str = ""

    def __str__(self) -> str:
        """Format the call, such as "all_reduce (sum) of 10 x float32, gradients"."""
        text = self.what + (f" ({self.op})" if self.op else "")
        if self.buffer is not None:
            text += f" of {self.buffer.size} x {self.buffer.dtype}"
        return text + (f", {self.name}" if self.name else "")


class Activity:
    """Record of the collectives that this rank has started on one communicator.

    Only the thread that runs the operations writes to it. The watchdog and monitor threads read
    it without a lock, so they must read each attribute once and expect it to change.

    Args:
        comm: Communicator to track.
        name: Name for messages, such as "world".

    Attributes:
        rank: Rank of this process in the communicator.
        size: Number of ranks in the communicator.
        world: The communicator's ranks in MPI.COMM_WORLD.
        key: Identifier that is the same on all ranks, which must create the activity together.
        comms: Communicators to revoke when ranks fail.
        count: Number of collectives started.
        in_progress: The fields of the `CollectiveCall` in progress, as a plain tuple: making a
            `CollectiveCall` takes a tenth of the time of the shortest all-reduce.
        queue: Collectives enqueued on the GPU, or None if all run on the host.
        timeout: Timeout of its collectives in seconds, or None for the watchdog's timeout.
        is_lockstep: False if it also records waits for single ranks, so that `count` differs
            between healthy ranks.
        pairwise: How many of the `count` operations have involved only some of the ranks.
        peer: The rank that such an operation in progress waits for, or `ANY_PEER`; else None.
        is_direct: Whether it records the collectives that a program runs on its own communicator.
        may_mismatch: Whether its ranks may choose different transports, so that it needs a timeout.
        is_synchronizing: Whether no rank can complete any of its calls before all have begun it.
        is_meeting: Whether it is a result of `meeting_of`.
        is_being_created: Whether the ranks may still have different values of `key`.
        message_counts: See `count_message`.
    """

    queue: DeviceQueue | None = None
    timeout: float | None = None
    is_lockstep = True
    pairwise = 0
    peer: int | None = None
    is_direct = False
    may_mismatch = False
    is_synchronizing = False
    is_meeting = False
    is_being_created = False

    def __init__(self, comm: MPITypes.Comm, name: str) -> None:
        self.name = name
        self.rank = int(comm.Get_rank())
        self.size = int(comm.Get_size())
        self.world = numbers_in_world(comm)
        same = (name, tuple(self.world))
        with _lock:
            _created[same] += 1
            self.key: tuple[Any, ...] = (*same, _created[same])
        self.message_counts: Counter[tuple[str, int, int]] = Counter()
        self.comms: list[Any] = []
        self.count = 0
        self.in_progress: tuple[str, Any, str, str] | None = None
        self._open: list[OpenCall] = []  # the calls of two threads may end in either order
        with _lock:
            _activities.add(self)

    @property
    def call(self) -> CollectiveCall | None:
        """The operation in progress."""
        fields = self.in_progress
        return CollectiveCall(*fields) if fields is not None else None

    def awaited(self) -> tuple[int, CollectiveCall | None]:
        """Return the sequence number and call of the oldest incomplete collective."""
        oldest = self.queue.oldest() if self.queue is not None else None
        return (
            (self.count, self.call)
            if oldest is None
            else (oldest.number, CollectiveCall(*oldest.call))
        )

    def during(self, what: str, buffer: Any = None, op: str = "", name: str = "") -> OpenCall:
        """Return a context manager that records a collective; see `CollectiveCall`."""
        return OpenCall(self, CollectiveCall(what, buffer, op, name))

    def recording(self, call: CollectiveCall) -> OpenCall:
        """Return a context manager that records a call whose arguments determine its MPI tag."""
        return _TaggedCall(self, call)

    def count_message(self, event: str, peer: int, tag: int) -> None:
        """Count a "send", "recv" or "rounds" before it begins, or a message as "received"."""
        with _lock:
            self.message_counts[event, int(peer), tag % TAG_CLASSES] += 1

    def list_open_calls(self, all_reduce_thread: int | None) -> list[OpenCall]:
        """Return the calls in progress on the host, the outermost first.

        Args:
            all_reduce_thread: The thread that is in `all_reduce`, whose fast paths make no record.
        """
        records = list(self._open)
        fields = self.in_progress
        if type(fields) is tuple and all_reduce_thread is not None:
            record = _TaggedCall(self, CollectiveCall(*fields))
            record.thread = all_reduce_thread
            record.number = self.count - self.pairwise
            records.append(record)
        return records

    @contextmanager
    def exchanging(self, peer: int, call: CollectiveCall, tag: int | None = None) -> Iterator[None]:
        """Record an operation with the rank `peer`, or `ANY_PEER`, that not all ranks join.

        Args:
            tag: As passed to `count_message`, if the operation is the latest that was counted.
        """
        record = OpenCall(self, call, peer)
        if tag is not None:
            record.tag_class = tag % TAG_CLASSES
        self.pairwise += 1
        self.peer = peer
        with record:
            yield

    def queueing(self, call: CollectiveCall) -> OpenCall:
        """Return a context manager that marks `call` as in progress until the GPU completes it."""
        return _Queueing(self, call)

    def forget(self) -> None:
        """Remove this communicator's record from the records that the watchdog checks."""
        with _lock:
            _activities.discard(self)
            if self.is_meeting:  # after a failure, all ranks count from zero again
                _meetings.pop(self.key, None)
                return
        retired.append((self.key, self.count - self.pairwise))


class OpenCall:
    """Context manager that records a call. `contextmanager` would add a microsecond.

    Attributes:
        thread: Identifier of the calling thread.
        number: How many collectives the rank has begun, including this one.
        root: The rank that sends a broadcast.
        tag_class: See `Activity.exchanging`.
        is_tagged: See `Activity.recording`.
    """

    thread: int
    number: int
    root: int | None = None
    tag_class: int | None = None
    is_tagged = False

    def __init__(self, activity: Activity, call: CollectiveCall, peer: int | None = None) -> None:
        self.activity = activity
        self.peer = peer
        self.call = call
        self.entry: memoryview | None = None

    def __enter__(self) -> None:
        if mpi.is_finalized:
            mpi.require_running()
        activity = self.activity
        is_outermost = activity.in_progress is None
        self.thread = threading.get_ident()
        activity.count += 1
        self.number = activity.count - activity.pairwise
        activity._open.append(self)
        activity.in_progress = self.call
        if latest.journal is not None and is_outermost:
            self.outer = latest.entry
            self.entry = latest.entry = latest.journal.begin(*self.call)
            self.begun = self.entry[BEGUN]

    def _close(self) -> None:
        """Remove this call, and show the latest call that is still open."""
        activity = self.activity
        calls = activity._open
        calls.remove(self)
        activity.in_progress = calls[-1].call if calls else None
        if self.peer is not None:
            activity.peer = calls[-1].peer if calls else None

    def __exit__(self, kind: object, *error: object) -> None:
        self._close()
        entry = self.entry
        if entry is not None:
            if entry[BEGUN] == self.begun:  # otherwise the entry was overwritten
                entry[ENDED] = monotonic_ns() if kind is None else -monotonic_ns()
            latest.entry = self.outer


class _TaggedCall(OpenCall):
    is_tagged = True


class _Queueing(OpenCall):
    def __exit__(self, kind: object, *error: object) -> None:
        queue = self.activity.queue
        if kind is not None or queue is None:
            super().__exit__(kind, *error)
            return
        self._close()
        if self.entry is not None:
            latest.entry = self.outer
        queue.add(self.activity.count, self.call, self.entry)


def numbers_in_world(comm: MPITypes.Comm) -> list[int]:
    """Translate the ranks of `comm` to ranks in MPI.COMM_WORLD."""
    MPI = mpi.load()
    members = comm.Get_group()
    everyone = MPI.COMM_WORLD.Get_group()
    numbers = list(MPI.Group.Translate_ranks(members, range(comm.Get_size()), everyone))
    members.Free()
    everyone.Free()
    return numbers


def meeting_of(comm: MPITypes.Comm, name: str) -> Activity:
    """Return the record for one kind of barrier among the ranks of `comm`. Not collective.

    It lets the watchdog explain waits on a communicator of the program, and waits that have their
    own timeout. The watchdog's timeout does not apply to them.
    """
    # Other communicators of the same ranks have nothing that identifies them on all ranks.
    kind = hasattr(comm, "activity"), comm == mpi.load().COMM_WORLD
    key = name, tuple(numbers_in_world(comm)), kind
    with _lock:
        if key not in _meetings:
            meeting = _meetings[key] = Activity(comm, name)
            meeting.key = key
            meeting.is_meeting = meeting.is_synchronizing = True
        return _meetings[key]


def activities() -> list[Activity]:
    with _lock:
        return list(_activities)


@lru_cache(maxsize=256)
def hash_key(key: tuple[Any, ...]) -> bytes:
    """Return a short digest of an `Activity.key`, which lists all ranks of the group."""
    return hashlib.blake2b(codec.pack(key), digest_size=12).digest()


def find_activity(group_id: bytes) -> Activity | None:
    """Return the record whose key has this result of `hash_key`."""
    return next((group for group in activities() if hash_key(group.key) == group_id), None)


def watched(comm: Any, activity: Activity) -> Any:
    """Wrap `comm` so that its collectives are recorded in `activity`.

    Calls nested in another recorded operation are not recorded separately.
    """
    wrapped = comm if is_protected(comm) else _watched_type()(comm)
    wrapped.activity = activity
    activity.comms.append(wrapped)
    return wrapped


@cache
def _watched_type() -> Any:
    plain = mpi.load().Intracomm
    methods = {name: _recording(name, getattr(plain, name)) for name in RECORDED}
    return type("Watched", (plain,), {"activity": None, **methods})


def on_messages(hook: Callable[[str], None] | None) -> None:
    """Call `hook` with the collective's name before each send on a `watched` communicator.

    Fault injection uses this to kill a rank between two messages. Pass None to remove the hook.
    """
    global _message_hook
    _message_hook = hook
    kind = _watched_type()
    for name in SENDS:
        if hook is None:
            if name in vars(kind):
                delattr(kind, name)
        else:
            setattr(kind, name, _with_hook(hook, getattr(mpi.load().Intracomm, name)))


def note_shared_exchange(collective: str) -> None:
    """Call the hook of `on_messages` for a collective that uses shared memory instead."""
    if _message_hook is not None:
        _message_hook(collective)


def _with_hook(hook: Callable[[str], None], method: Callable[..., Any]) -> Callable[..., Any]:
    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        activity = self.activity
        if activity is not None and activity.in_progress is not None:
            hook(activity.in_progress[0])
        return method(self, *args, **kwargs)

    return call


def recorded(comm: Any, what: str, root: int | None = None) -> AbstractContextManager[None]:
    """Return a context manager that records an operation in the `Activity` of `comm`.

    It does nothing if `comm` was not wrapped by `watched`, or if another operation is already being
    recorded.

    Args:
        root: The rank that sends, if the operation is a broadcast.
    """
    activity: Activity | None = getattr(comm, "activity", None)
    if activity is None or activity.in_progress is not None:
        return nullcontext()
    record = activity.during(what)
    record.root = root
    return record


def _recording(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        activity = self.activity
        if activity is None or activity.in_progress is not None:
            return method(self, *args, **kwargs)
        with activity.during(name):
            return method(self, *args, **kwargs)

    return call


class RankActivity(NamedTuple):
    """A rank's state in a group, as reported to another rank's watchdog.

    Attributes:
        begun: Number of collectives that the rank has started.
        call: Description of the collective in progress, or "".
        stack: Top of its stack, or `PROGRAM_ENDED`; "" if the rank has arrived at the collective.
        collectives: How many of the `begun` operations involve all ranks; -1 if it is not known.
        peer: See `Activity.peer`.
        line: The line of the user's program, or "".
        entry_point: The function of mpidl that this line has called, or "".
    """

    begun: int
    call: str
    stack: str
    collectives: int = -1
    peer: int | None = None
    line: str = ""
    entry_point: str = ""


def find_abandoned(states: dict[int, RankActivity], group: Activity) -> Iterator[tuple[int, int]]:
    """Yield (waiting rank, ended rank) for each operation that cannot complete.

    A rank may well end after its part of a gather, or while two others exchange messages.

    Args:
        states: The ranks of the group that have replied.
    """
    ended = {rank: state for rank, state in states.items() if state.stack == PROGRAM_ENDED}
    if not ended:
        return
    first = min(ended, key=lambda rank: (ended[rank].collectives, rank))
    done = ended[first]
    is_stuck = (
        sum(rank in ended or bool(state.call) for rank, state in states.items()) == group.size
    )
    for rank, state in states.items():
        if not state.call or rank == first:
            continue
        if state.peer is None:
            if group.is_meeting:
                is_abandoned = state.collectives > done.collectives
            elif done.collectives < 0:
                is_abandoned = state.call == CREATION
            elif state.collectives == done.collectives:
                is_abandoned = done.call not in ("", state.call)
            else:
                is_abandoned = state.collectives > done.collectives
            if is_abandoned:
                yield rank, first
        elif state.peer in ended:
            yield rank, state.peer
        elif state.peer == ANY_PEER and is_stuck:
            yield rank, first
