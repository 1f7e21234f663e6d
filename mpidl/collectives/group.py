"""A communicator with the placement of its ranks and what collectives keep between calls."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

import numpy as np

from mpidl.collectives.device import Route, choose_route, reads_devices
from mpidl.collectives.schedule import Algorithm, Exchange, Round
from mpidl.collectives.shared import BYTES, FOLDER, SharedNode, has_room
from mpidl.comm import mpi, objects
from mpidl.comm.device import gpu_aware
from mpidl.comm.monitoring import losses
from mpidl.comm.monitoring.activity import Activity, CollectiveCall, DeviceQueue, watched
from mpidl.comm.protected import Protected, clone, is_protected
from mpidl.comm.transport import array_module, has_device
from mpidl.environment import GUARD
from mpidl.errors import CollectiveError
from mpidl.log import logger

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

PLANS = 256  # that are kept
LONGEST = 64  # rounds of a plan that is kept


class Plan(list[Round]):
    """The whole schedule of one rank.

    Attributes:
        exchanges_only: Whether all rounds are exchanges.
    """

    def __init__(self, rounds: Iterable[Round]) -> None:
        super().__init__(rounds)
        self.exchanges_only = all(type(step) is Exchange for step in self)


class PlanCache:
    """The short schedules of one rank: writing one takes longer than a small message.

    Args:
        size: The number of ranks.
    """

    def __init__(self, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self._plans: dict[tuple[Algorithm, int], Plan] = {}

    def __call__(self, algorithm: Algorithm, length: int) -> Iterable[Round]:
        """This rank's rounds for `length` elements; those of a long schedule one by one."""
        key = (algorithm, length)
        held = self._plans.get(key)
        if held is not None:
            return held
        schedule = algorithm(self.rank, self.size, length)
        plan = Plan(islice(schedule, LONGEST + 1))
        if len(plan) > LONGEST:
            return chain(plan, schedule)
        if len(self._plans) >= PLANS:
            self._plans.clear()
        self._plans[key] = plan
        return plan


class Scratch:
    """Reused memory."""

    def __init__(self) -> None:
        self._held: dict[tuple[Any, ...], Any] = {}

    def __call__(self, like: Any, count: int, turn: int) -> Any:
        """An array of `count` elements, undefined.

        Args:
            like: An array of the wanted dtype and kind of memory.
            count: Number of elements.
            turn: 0 or 1: two of them can be in use at a time.
        """
        key = (like.dtype.num, type(like), turn)
        held = self._held.get(key)
        if held is None or held.size < count:
            held = self._held[key] = array_module(like).empty(count, like.dtype)
        return held[:count]


# MPI's own registry of attributes is process-wide: groups of mpi4py communicators are freed by it.
_keyval: int | None = None
# The last communicator and its group: asking MPI for the attribute takes a microsecond.
_latest: tuple[Any, Any] = (None, None)
_notice_once = cache(logger.notice)


class Group(Activity):
    """Ranks that do collectives together; made and freed by all of them together.

    One thread at a time may run collectives on a group: its communicator, plans and scratch
    buffers have no lock. A thread that communicates concurrently needs its own group.

    Args:
        comm: Communicator of the ranks; it is cloned.
        name: Name for messages, such as "world".

    Attributes:
        comm: Private communicator of the group.
        nodes: The node of each rank, numbered in the order of their first ranks.
        shared: The ranks of this node and their common memory; None for a rank that is alone on its
            node, and for all where one node has no room for that memory.
        shares: Whether some node has common memory.
        fast: `shared`, where all ranks are on one node and there are C kernels.
        protected: Whether messages are encrypted: then MPI's own collectives are not used.
        requests: Completes the requests of `comm`.
        route: How device memory travels; None: that has not been decided yet.
        stream_ordered: Whether collectives on device memory are queued like kernels, and may be
            captured.
        mixed: Whether buffers lie in device memory on some ranks only.
        guard: "on", "off" or "auto": whether ranks compare their calls before they exchange.
        plan: Algorithm and length -> this rank's rounds.
        scratch: Memory to receive into.
    """

    def __init__(self, comm: MPITypes.Comm, *, name: str = "world") -> None:
        super().__init__(comm, name)
        with self.during("making the group"):
            self._connect(comm)
        self.route: Route | None = None
        self._aware: bool | None = None
        self.stream_ordered = self.size == 1
        self.guard = GUARD.value
        self.guard_buffer = np.zeros(4, np.int64)
        self.plan = PlanCache(self.rank, self.size)
        self.scratch = Scratch()

    def _connect(self, comm: MPITypes.Comm) -> None:
        MPI = mpi.load()
        self.comm = watched(clone(comm), self)
        self.protected = is_protected(comm)
        self.requests = self.comm.requests if self.protected else MPI.Request
        self.nobody = MPI.PROC_NULL
        self.node_comm = self.comm.Split_type(MPI.COMM_TYPE_SHARED, self.rank)
        self.comms.append(self.node_comm)
        first = objects.bcast(self.node_comm, self.rank, int)
        ranks = objects.allgather(self.comm, (first, has_device()), tuple[int, bool])
        first_ranks = [first for first, _ in ranks]
        self.mixed = len({device for _, device in ranks}) > 1
        order = {first: index for index, first in enumerate(dict.fromkeys(first_ranks))}
        self.nodes = tuple(order[first] for first in first_ranks)
        self.node_count = len(order)
        shareable = not self.protected or self.comm.shares_memory
        several = shareable and self._may_share() and self.node_comm.Get_size() > 1
        self.shared: Any = SharedNode(self.node_comm, self) if several else None
        self.shares = bool(objects.largest(self.comm, self.shared is not None))
        kernels = self.shared is not None and self.shared.compiled
        self.fast = self.shared if self.node_count == 1 and kernels else None

    def _may_share(self) -> bool:
        room = objects.smallest(self.comm, int(has_room(BYTES * self.node_comm.Get_size())))
        if not room and self.rank == 0:
            _notice_once(
                f"{FOLDER} has no room for shared memory on some node: slower collectives by "
                "messages instead"
            )
        return bool(room)

    def connect_devices(self, *, messages: str = "") -> Route:
        """How device memory travels between these ranks. Collective the first time.

        Args:
            messages: Why NCCL must not be used; empty if it may be.
        """
        if self.route is None:
            with self.during("connecting GPUs"):
                self.route = choose_route(self, messages=messages)
            if (made := self.route.by_nccl) is not None:
                self.comms.append(made.communicator)  # revoked with the others
                self.queue = DeviceQueue(made.communicator.problem)
                self.stream_ordered = not losses.survivable()
        return self.route

    @property
    def gpu_aware(self) -> bool:
        """Whether MPI is known to read the device memory of all these ranks."""
        if self._aware is None:
            return not self.protected and gpu_aware.wanted() is True
        return self._aware

    def reads_devices(self) -> bool:
        """As `gpu_aware`, but finds out. Collective the first time."""
        if self._aware is None:
            route = self.route
            by_messages = route is not None and route.by_nccl is None
            self._aware = route.aware if route and by_messages else reads_devices(self)
        return self._aware

    def launched(self, name: str) -> None:
        """Tell the watchdog of a graph with collectives of these ranks, launched just now."""
        if self.queue is not None:
            with self.queueing(CollectiveCall("graph", None, "", name)):
                pass

    def captured(self, drop: Callable[[], None]) -> None:
        """Collectives of these ranks are in a CUDA graph; `drop` destroys it, before they end."""
        if self.route is not None and self.route.by_nccl is not None:
            self.route.by_nccl.communicator.captured(drop)

    def free(self) -> None:
        """Free communicators and shared memory. Collective."""
        global _latest
        _latest = (None, None)
        self.forget()
        if self.shared is not None:
            self.shared.free()
        if self.route is not None and self.route.by_nccl is not None:
            self.route.by_nccl.communicator.release()
        self.node_comm.Free()
        self.comm.Free()


def get_group(comm: MPITypes.Intracomm | Group) -> Group:
    """The group of an mpi4py communicator; a Group is returned as it is.

    The first call for a communicator makes its group, and is collective.

    Raises:
        CollectiveError: That is no communicator.
    """
    global _keyval, _latest
    latest = _latest  # read once: another thread may replace it
    if comm is latest[0]:
        known: Group = latest[1]
        return known
    if isinstance(comm, Group):
        return comm
    MPI = mpi.load()
    if not isinstance(comm, (MPI.Intracomm, Protected)) or comm == MPI.COMM_NULL:
        raise CollectiveError(
            f"a collective needs a communicator, got {type(comm).__name__}",
            remedy="pass a Group or an mpi4py communicator "
            "(mpidl.comm.context.init().comm has all ranks)",
        )
    if _keyval is None:
        _keyval = MPI.Comm.Create_keyval(delete_fn=lambda comm, keyval, group: group.free())
    group: Group | None = comm.Get_attr(_keyval)
    if group is None:
        group = Group(comm)
        comm.Set_attr(_keyval, group)
    _latest = (comm, group)
    return group
