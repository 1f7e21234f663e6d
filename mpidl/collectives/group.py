"""Process groups: a communicator with its rank placement, cached plans and scratch buffers."""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable, Iterable
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, cast

import numpy as np

from mpidl.backend.kernels import load_library
from mpidl.base.accelerator.array import TensorArray
from mpidl.base.accelerator.gpus import sees_gpus
from mpidl.base.accelerator.process import is_cupy, this_process
from mpidl.base.environment import GPU_AWARE, GUARD
from mpidl.base.log import logger
from mpidl.collectives.placement import BackendSurvey, may_use_cupy
from mpidl.collectives.plans import PLANS, PlanCache
from mpidl.collectives.shared import BYTES, FOLDER, SharedNode, has_room
from mpidl.collectives.tuning import load_user_table
from mpidl.comm import losses, mpi, objects
from mpidl.comm.activity import (
    CREATION,
    Activity,
    CollectiveCall,
    DeviceQueue,
    activities,
    meeting_of,
    watched,
)
from mpidl.comm.context import Context, get_communicator
from mpidl.comm.device.nccl import CommunicatorKey
from mpidl.comm.hangs import watchdog
from mpidl.comm.nodes import tcp
from mpidl.comm.nodes.encryption import check_may_send
from mpidl.comm.protected import Protected, clone, is_protected
from mpidl.comm.reservation import Reservation, find_reservation, number_nodes
from mpidl.comm.resources import current_run
from mpidl.comm.transport import array_module, has_device
from mpidl.errors import CollectiveError

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

    from mpidl.collectives.device import Route
    from mpidl.comm.device.process_group import TensorCommunicator


class Scratch:
    """Reusable receive buffers."""

    def __init__(self) -> None:
        self._arrays: dict[tuple[Any, ...], Any] = {}
        self._views: dict[tuple[np.dtype[np.generic], int], tuple[np.ndarray, memoryview]] = {}

    def __call__(self, like: Any, count: int, turn: int) -> Any:
        """Return an uninitialized array of `count` elements.

        Args:
            like: Array with the required dtype, on the host or device.
            turn: 0 or 1, selecting one of two buffers that can be in use at the same time.
        """
        key = (like.dtype.num, type(like), turn)
        array = self._arrays.get(key)
        if array is None or array.size < count or _is_elsewhere(array, like):
            array = self._arrays[key] = array_module(like).empty(count, like.dtype)
            self._views.clear()  # they would keep the previous array alive
        return array[:count]

    def with_view(self, like: np.ndarray, count: int) -> tuple[np.ndarray, memoryview]:
        """Return `count` elements of host buffer 0 and their memoryview, from a cache."""
        pair = self._views.get((like.dtype, count))
        if pair is None:
            if len(self._views) >= PLANS:
                self._views.clear()
            array = self(like, count, 0)
            pair = self._views[like.dtype, count] = array, array.data
        return pair


def _is_elsewhere(array: Any, like: Any) -> bool:
    return not isinstance(like, np.ndarray) and bool(array.device != like.device)


class _RankDevices(NamedTuple):
    """What a rank reports about its GPUs when a group is created. None means unknown."""

    in_cupy: bool
    in_torch: bool | None
    in_backend: bool | None
    is_settled: bool
    may_use_cupy: bool

    @classmethod
    def here(cls) -> _RankDevices:
        in_torch = sees_gpus() if sys.modules.get("torch") else None
        backend = this_process.has_gpu, this_process.is_settled
        return cls(has_device(), in_torch, *backend, may_use_cupy())


class _RootSettings(NamedTuple):
    """What all ranks of a new group take from its rank 0."""

    name: str
    number: int
    guard: str
    tuning_table: dict[str, list[tuple[int, str]]]


class _DeferredNode:
    """The `SharedNode` of a group that has run no collective. Its first use is collective."""

    def __init__(self, group: Group) -> None:
        self._group = group

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        self._group._complete()
        return getattr(self._group._node, name)


# MPI's own registry of attributes is process-wide: groups of mpi4py communicators are freed by it.
_keyval: int | None = None
# The last communicator and its group: asking MPI for the attribute takes a microsecond.
_latest: tuple[Any, Any] = (None, None)
_notice_once = cache(logger.notice)


class Group(Activity):
    """A process group for collectives. Creating and freeing it are collective.

    One thread at a time may run collectives on a group: its communicator, plans and scratch
    buffers have no lock. A thread that communicates concurrently needs its own group.

    Each group that sends GPU arrays opens its own NCCL communicator, which holds GPU memory until
    `free`. If the same ranks have 16 of these, further groups use MPI. On one GPU, NCCL can
    deadlock unless all ranks call their groups in the same order.

    Args:
        comm: Communicator of the ranks; it is cloned.
        name: Name for messages, such as "world".

    Attributes:
        comm: Private communicator of the group.
        nodes: The node of each rank, numbered in the order of their first ranks.
        piece: Bytes per piece of a large message between nodes, or 0 if MPI does not use TCP.
        shared: Shared-memory collectives of this node. None if the rank is alone on its node, or if
            any node lacks space for shared memory.
        shares: Whether any node uses shared memory.
        fast: Same as `shared` if all ranks are on one node and the C kernels are built, else None.
        protected: Whether messages are encrypted, which disables native MPI reductions.
        requests: `MPI.Request`, or its equivalent for an encrypted communicator.
        route: Transport of the first device collective, or None before it.
        is_concurrent: Whether a group of a training run may send at the same time as the run's
            other groups, and so needs its own NCCL communicator.
        mixed: Whether only some of the ranks used a GPU when the group was created.
        guard: "on", "off" or "auto": whether ranks compare their calls before communicating.
        tuning_table: Rank 0's result of `load_table`.
        checks_overflow: Whether a float16 reduction that overflows raises an error.
        plan: Cache of this rank's rounds by algorithm and length.
        scratch: Reusable receive buffers.
        subgroups: Groups that are freed with this one.
        rings: The prepared all-reduces, by shape, dtype, reduction, name and algorithm.
        cleanups: Functions that `free` calls first, in reverse order, such as `Window.free`.
    """

    _is_incomplete = False  # whether it comes from a reservation, and has run no collective
    _reservation: Reservation | None = None
    _node: SharedNode | None = None  # the memory behind `shared`, which a program may replace

    def __init__(self, comm: MPITypes.Comm | Context, *, name: str = "world") -> None:
        mpi.initialize()
        comm = get_communicator(comm)
        self.is_being_created = True
        super().__init__(comm, name)
        self.rings: dict[tuple[object, ...], Callable[[np.ndarray], None] | None] = {}
        # For `repeat_tensor_sum`, by device and dtype
        self.tensor_sums: dict[tuple[object, object], TensorCommunicator] = {}
        self.guard = GUARD.value  # rank 0's values replace these two
        self.tuning_table: dict[str, list[tuple[int, str]]] = {}
        self._open_communicator(comm)
        self.route: Route | None = None
        self._routes: dict[str, Route] = {}  # by PyTorch's device type, or "cupy"
        self._sharing_run: int | None = None  # see `share_within_run`
        self.is_concurrent = False
        # A training step orders the calls of its groups, so these share one process group.
        self.is_in_step = False
        self._aware: bool | None = None
        self._is_queued = False  # whether device collectives return before they are complete
        self.checks_overflow = True
        self.guard_buffer = np.zeros(4, np.int64)
        self.plan = PlanCache(self.rank, self.size)
        self.scratch = Scratch()
        self.subgroups: list[Group] = []
        self.cleanups: list[Callable[[], None]] = []
        self.is_freed = False

    def _open_communicator(self, comm: MPITypes.Comm) -> None:
        if self._reservation is not None:
            self._use_reservation(self._reservation)
            return
        with self.during(CREATION), meeting_of(comm, CREATION).during(CREATION):
            watchdog.watch_group(cast("MPITypes.Intracomm", comm))
            self._connect(comm)

    def _connect(self, comm: MPITypes.Comm) -> None:
        check_may_send()
        self._use_clone(clone(comm))
        self._survey_ranks()

    def _use_clone(self, comm: MPITypes.Comm) -> None:
        MPI = mpi.load()
        self.comm = watched(comm, self)
        self.protected = is_protected(comm)
        self.requests = self.comm.requests if self.protected else MPI.Request
        self.nobody = MPI.PROC_NULL

    def _refuse_freed(self) -> NoReturn:
        remedy = "create a new Group, or pass its communicator"
        raise CollectiveError(f"the group {self.name!r} has been freed", remedy=remedy)

    def _complete(self) -> None:
        """Finish the set-up that a reservation has left to the first collective."""
        if self.is_freed:
            self._refuse_freed()
        if self._is_incomplete:
            with self.during(CREATION):
                assigned = self._find_assigned()
                self._survey_ranks()
            vars(self).update(assigned)
            self._is_incomplete = False

    def _find_assigned(self) -> dict[str, object]:
        """Return the attributes that the program has assigned since the reservation. Collective."""
        assigned: dict[str, object] = {}
        kept: list[str] = []
        for name, provisional in self._provisional.items():
            if getattr(self, name) is not provisional:
                assigned[name] = getattr(self, name)
            elif provisional:  # otherwise, switching it off cannot be noticed
                kept.append(name)
        by_rank = objects.allgather(self.comm, kept, list[str])
        # Ranks that differ in these attributes would wait for each other forever.
        for name in sorted(assigned.keys() & set().union(*by_rank) - {"tuning_table"}):
            logger.shared_warning(
                f"{name!r} of the group {self.name!r} is reset, because only some ranks have "
                "assigned it\n  what to do: assign it on all ranks of the group"
            )
            del assigned[name]
        return assigned

    def _survey_ranks(self) -> None:
        MPI = mpi.load()
        self._adopt_root_settings()
        if not self._is_incomplete:
            self.node_comm = self.comm.Split_type(MPI.COMM_TYPE_SHARED, self.rank)
        self.comms.append(self.node_comm)
        first = objects.bcast(self.node_comm, self.rank, int)
        ranks = objects.allgather(self.comm, (first, _RankDevices.here()), tuple[int, _RankDevices])
        first_ranks, devices = zip(*ranks, strict=True)
        self._compare_devices(devices)
        if not self._is_incomplete:
            self.nodes = number_nodes(first_ranks)
            self.node_count = max(self.nodes) + 1
            self.piece = tcp.choose_piece(self.comm, self.nodes)
        shareable = not self.protected or self.comm.shares_memory
        several = shareable and self._may_share() and self.node_comm.Get_size() > 1
        self._node = SharedNode(self.node_comm, self) if several else None
        self.shared: Any = self._node
        self.shares = bool(objects.largest(self.comm, self.shared is not None))
        kernels = self.shared is not None and self.shared.compiled
        self.fast = self.shared if self.node_count == 1 and kernels else None

    def _adopt_root_settings(self) -> None:
        """Take from rank 0 what selects the messages, since nodes have their own files.

        The key is also rank 0's, because threads may create their groups in different orders.
        """
        if self.rank == 0 and self.size > 1 and not self._is_incomplete:
            self.tuning_table = load_user_table()
        local = _RootSettings(str(self.name), self.key[-1], self.guard, self.tuning_table)
        root = objects.bcast(self.comm, local, _RootSettings)
        self.key = root.name, tuple(self.world), root.number
        self.is_being_created = False
        self.guard = root.guard
        self.tuning_table = root.tuning_table

    def _compare_devices(self, ranks: Iterable[_RankDevices]) -> None:
        *libraries, settled, able = zip(*ranks, strict=True)
        self._unequal: tuple[int, int] | None = None  # a rank on a CPU, and a rank on a GPU
        for has_gpu in libraries:
            if True in has_gpu and False in has_gpu:
                self._unequal = has_gpu.index(False), has_gpu.index(True)
        self.mixed = self._unequal is not None
        self._may_become_mixed = self.size > 1 and any(able) and not (self.mixed or all(settled))
        self._backends: BackendSurvey | None = None
        if self._may_become_mixed and not self.protected:
            self._backends = BackendSurvey(self.comm, self._expect_mismatch)
            self.comms.append(self._backends)

    def _expect_mismatch(self) -> None:
        """Warn and limit the waits. An error would also end programs that send only host arrays."""
        self.may_mismatch = True
        logger.warning(
            f"rank {self.world[self.rank]} computes on its CPU, but its group has already "
            "connected the GPUs, so a collective that mixes host and device arrays will time out\n"
            "  what to do: create the backend before the first collective on CuPy arrays"
        )

    def _must_stage(self, buffer: object) -> bool:
        """Return whether a device array must take the path of host arrays, to match CPU ranks.

        The first call for a CuPy array may wait for the other ranks.
        """
        if not is_cupy(buffer):
            return self.mixed
        if self._may_become_mixed:
            if self._backends is None:  # encrypted messages go through the host in any case
                return True
            with self.during("connecting GPUs"):
                self._unequal = self._backends.wait()
            self.count -= 1  # CPU ranks skip this step, and the watchdog compares the counts
            self._may_become_mixed = False
        if self._unequal is None:
            return self.mixed
        on_cpu, on_gpu = self._unequal
        if self.rank == on_gpu:
            from mpidl.collectives.device import report_host_route

            reason = f"rank {self.world[on_cpu]} computes on a CPU"
            report_host_route(reason, "give each rank a working GPU")
        return True

    def _sharing_key(self, caller: Hashable, kind: str = "cupy") -> CommunicatorKey:
        """Return a key that is equal only for groups of one run with the same ranks and caller."""
        if self._sharing_run is None or self.is_concurrent:
            return CommunicatorKey(kind, tuple(self.world), object())
        return CommunicatorKey(kind, tuple(self.world), caller, self._sharing_run)

    def _may_share(self) -> bool:
        room = objects.smallest(self.comm, int(has_room(BYTES * self.node_comm.Get_size())))
        if not room and self.rank == 0:
            _notice_once(
                f"{FOLDER} has no room for shared memory on some node: slower collectives by "
                "messages instead"
            )
        return bool(room)

    def connect_devices(self, like: Any = None, *, messages: str = "") -> Route:
        """Select and return the transport for a kind of array. The first call is collective.

        Args:
            like: A `TensorArray`, or anything else for CuPy arrays.
            messages: Reason not to use NCCL, or "" to allow it.
        """
        self._complete()
        kind = _kind_of(like)
        if kind not in self._routes:
            from mpidl.collectives.device import choose_route, choose_tensor_route

            with self.during("connecting GPUs"):
                route = self._routes[kind] = (
                    choose_route(self, messages=messages)
                    if kind == "cupy"
                    else choose_tensor_route(self, like.device, messages=messages)
                )
            self.route = self.route or route
            if route.by_nccl is not None:
                self.comms.append(route.by_nccl.communicator)  # revoked with the others
                self.queue = self.queue or DeviceQueue(route.by_nccl.communicator.problem)
            self._is_queued = self.route.by_nccl is not None and not losses.survivable()
        return self._routes[kind]

    @property
    def stream_ordered(self) -> bool:
        """Whether GPU collectives return without blocking the host, so a CUDA graph can capture
        them.

        This is False with MPIDL_GUARD=on, because each call then also synchronizes the ranks on the
        host. A rank that replays a graph would skip that synchronization, and a rank that captures
        a new graph would hang.
        """
        return self.size == 1 or (self._is_queued and self.guard != "on")

    @property
    def gpu_aware(self) -> bool:
        """Whether MPI is known to read the device memory of all these ranks."""
        if self._aware is None:
            return not self.protected and GPU_AWARE.value == "1"
        return self._aware

    def reads_devices(self, like: Any = None) -> bool:
        """Detect whether MPI can read arrays of a kind on all ranks. May be collective."""
        self._complete()
        route = self._routes.get(_kind_of(like))
        if type(like) is TensorArray:
            return route is not None and route.aware
        if self._aware is None:
            from mpidl.collectives.device import reads_devices

            by_messages = route is not None and route.by_nccl is None
            self._aware = route.aware if route and by_messages else reads_devices(self)
        return self._aware

    def launched(self, name: str) -> None:
        """Notify the watchdog that a CUDA graph with this group's collectives was launched."""
        if self.queue is not None:
            with self.queueing(CollectiveCall("graph", None, "", name)):
                pass

    def captured(self, drop: Callable[[], None]) -> None:
        """Register the callback `drop`, which destroys a CUDA graph before NCCL is shut down."""
        if (route := self._routes.get("cupy")) is not None and route.by_nccl is not None:
            route.by_nccl.communicator.captured(drop)

    def free(self) -> None:
        """Free communicators and shared memory. Collective."""
        global _latest
        _latest = (None, None)
        if self.is_freed or mpi.is_finalized:
            return
        self.is_freed = True
        while self.cleanups:
            self.cleanups.pop()()
        while self.subgroups:
            self.subgroups.pop().free()
        self.forget()
        self.fast = None
        self.rings.clear()
        self.tensor_sums.clear()
        if self._node is not None:
            self._node.free()
        for route in self._routes.values():
            if route.by_nccl is not None:
                route.by_nccl.communicator.release()
        if self._backends is not None:
            self._backends.free()
        self.node_comm.Free()
        self.comm.Free()

    def _use_reservation(self, reservation: Reservation) -> None:
        """Prepare for calls between some ranks, without communicating."""
        check_may_send()
        self._is_incomplete = True
        self.key = reservation.placeholder.key
        reservation.take()
        self.is_being_created = False
        self._use_clone(reservation.comm)
        self.node_comm = reservation.node_comm
        self.nodes = reservation.nodes
        self.node_count = max(self.nodes) + 1
        self.piece = reservation.piece
        if self.rank == 0:  # the first collective sends it to the others
            self.tuning_table = load_user_table()
        self._backends = self._unequal = None
        self.mixed = self._may_become_mixed = False
        # A program may read these before `_complete` has allocated the memory.
        local_size = self.node_comm.Get_size()
        shareable = not self.protected or self.comm.shares_memory
        self.shares = shareable and self.node_count < self.size and has_room(BYTES * local_size)
        self.shared = _DeferredNode(self) if self.shares and local_size > 1 else None
        self.fast = self.shared if self.node_count == 1 and load_library() else None
        names = "shares", "shared", "fast", "mixed", "tuning_table"
        self._provisional = {name: getattr(self, name) for name in names}


def share_within_run(group: Group) -> Group:
    """Let a group share an NCCL communicator with the groups of the same training run; return it.

    NCCL matches calls only by their order, so a group that a program calls itself must not share.
    """
    group._sharing_run = current_run()
    return group


def _close_fast_paths() -> None:
    """Send later collectives through the checks that the fast paths skip."""
    for group in activities():
        if isinstance(group, Group):
            group.fast = None
            group.rings.clear()


mpi.after_finalize.append(_close_fast_paths)


def _kind_of(array: Any) -> str:
    return str(array.device.type) if type(array) is TensorArray else "cupy"


def get_group(comm: MPITypes.Comm | Context | Group) -> Group:
    """Return the `Group` of a communicator or a `Context`. A `Group` is returned unchanged.

    The first call for a communicator creates its group, and is collective. For a `Context`, and for
    the communicator that `init` was called with, it does not communicate: their first collective
    sets up shared memory, compares the GPUs (`mixed`) and sends rank 0's `tuning_table`.

    Raises:
        CollectiveError: `comm` is not a communicator, or has been freed.
    """
    global _keyval, _latest
    latest = _latest  # read once: another thread may replace it
    if comm is latest[0]:
        known: Group = latest[1]
        return known
    if isinstance(comm, Group):
        if comm.is_freed:
            comm._refuse_freed()
        return comm
    given = comm
    comm = get_communicator(given)
    MPI = mpi.load()
    if isinstance(comm, MPI.Comm) and comm == MPI.COMM_NULL:
        raise CollectiveError(
            "the communicator has been freed, or does not contain this rank",
            remedy="make this call only on the ranks that take part, and before comm.Free()",
        )
    if not isinstance(comm, (MPI.Intracomm, Protected)):
        raise CollectiveError(
            f"a collective needs a communicator, got {type(comm).__name__}",
            remedy="pass an mpi4py communicator, a Group, or the result of mpidl.init()",
        )
    mpi.require_running()
    if _keyval is None:
        _keyval = MPI.Comm.Create_keyval(delete_fn=lambda comm, keyval, group: group.free())
    group: Group | None = comm.Get_attr(_keyval)
    if group is None or group.is_freed:
        reservation = find_reservation(comm) if group is None else None
        group = Group.__new__(Group)  # not a subclass, since the fast paths compare the type
        group._reservation = reservation
        Group.__init__(group, comm)
        group.is_direct = True
        comm.Set_attr(_keyval, group)
    _latest = (given, group)
    return group


def get_complete_group(comm: MPITypes.Comm | Context | Group) -> Group:
    """Do as `get_group`, and finish the group's set-up. Collective."""
    group = get_group(comm)
    group._complete()
    return group
