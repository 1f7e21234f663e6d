"""NCCL communicators, accessed through CuPy.

Calls are enqueued on CuPy's current stream, like kernels, and return before anything is sent.
"""

from __future__ import annotations

import itertools
import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Hashable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mpidl.base.accelerator.process import identify_gpu
from mpidl.base.accelerator.streams import using_stream
from mpidl.base.environment import nccl_abort
from mpidl.base.extras import PIP_INSTALL
from mpidl.base.log import logger
from mpidl.comm import mpi, objects
from mpidl.comm.resources import is_run_active

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

BYTE = 0  # ncclInt8
# dtype number -> (NCCL type code, NCCL values per element). NCCL has no int16, and would accumulate
# fp16 and bf16 in half precision whereas mpidl uses float32, so those types are not listed.
TYPES = {
    np.dtype(name).num: (code, 2 if name[0] == "c" else 1)
    for name, code in (
        *(("i1", 0), ("u1", 1), ("i4", 2), ("u4", 3), ("i8", 4), ("u8", 5)),
        *(("f4", 7), ("f8", 8), ("c8", 7), ("c16", 8)),
    )
}
OPERATIONS = {"sum": 0, "product": 1, "max": 2, "min": 3}
CONNECT_SECONDS = 180.0  # timeout for creating a communicator, and for its first calls
MAX_COMMUNICATORS = 16  # for the same ranks, so that groups that are never freed cannot fill a GPU
_FAILED, _RUNNING, _DONE = range(3)


class Examined(NamedTuple):
    """NCCL availability on one rank, exchanged before a communicator is created.

    Attributes:
        problem: Why a rank cannot use NCCL; empty if it can.
        gpu: Identifies its GPU on its node; see `identify_gpu`.
        version: Version of NCCL, such as 2.27.
    """

    problem: str = ""
    gpu: str = ""
    version: str = ""


def examine() -> Examined:
    """Check that libnccl is available, and identify this thread's GPU."""
    import cupy
    from cupy.cuda import nccl

    if not nccl.available:
        major = cupy.cuda.runtime.runtimeGetVersion() // 1000
        return Examined(f"libnccl not found: {PIP_INSTALL} nvidia-nccl-cu{major}")
    return Examined("", identify_gpu(cupy.cuda.Device().id), version_of(nccl.get_version()))


def version_of(number: int) -> str:
    """Format an NCCL version code: 22703 becomes "2.27"."""
    return f"{number // 10000}.{number // 100 % 100}"


class SharedCommunicator(ABC):
    """A communicator with one GPU per rank, which several groups can share.

    Attributes:
        gpu: This rank's GPU.
        types: Numbers of the dtypes that the library can reduce.
        pads: Whether blocks of unequal length are padded, instead of being sent one by one.
        lost: Whether the communicator was aborted or freed.
        users: Number of groups that share it.
        serial: Identifies it among the communicators of these ranks; equal on all of them.
    """

    gpu: Any
    types: Container[int]
    pads = False
    lost = False
    users = 0
    serial = 0

    def problem(self) -> str:
        """Return the text of an asynchronous error, such as a lost connection, or ""."""
        return ""

    def release(self) -> None:
        """Decrement the reference count, and free the communicator at zero. Collective."""
        self.users -= 1
        if not self.users:
            self.free()
            mpi.cancel_hook(self.free)
            for key, cached in list(_communicators.items()):
                if cached is self:
                    del _communicators[key]

    @abstractmethod
    def free(self) -> None:
        """Destroy the communicator after its pending calls finish. Collective."""


class Communicator(SharedCommunicator):
    """NCCL communicator with one GPU per rank. Construction is collective.

    Args:
        unique: NCCL unique id, the same on all ranks.
    """

    types = TYPES

    def __init__(self, size: int, unique: Any, rank: int) -> None:
        self._graphs: list[Callable[[], None]] = []
        from cupy.cuda import Device, nccl

        self._nccl = nccl
        self.gpu = int(Device().id)
        self.rank, self.size = rank, size
        self._comm = nccl.NcclCommunicator(size, unique, rank)

    def all_reduce(self, array: Any, op: str) -> None:
        """All-reduce in place. The dtype must be in `TYPES`."""
        where, stream = _pointers(array)
        code, each = TYPES[array.dtype.num]
        self._comm.allReduce(where, where, array.size * each, code, OPERATIONS[op], stream)

    def reduce(self, array: Any, op: str, root: int) -> None:
        """Reduce into the root's array. Arrays on other ranks are unchanged."""
        where, stream = _pointers(array)
        code, each = TYPES[array.dtype.num]
        self._comm.reduce(where, where, array.size * each, code, OPERATIONS[op], root, stream)

    def broadcast(self, array: Any, root: int) -> None:
        """Broadcast the root's array in place."""
        where, stream = _pointers(array)
        self._comm.broadcast(where, where, array.nbytes, BYTE, root, stream)

    def reduce_scatter(self, array: Any, op: str) -> None:
        """Reduce-scatter in place: of P equal blocks, rank r receives the result for block r."""
        where, stream = _pointers(array)
        code, each = TYPES[array.dtype.num]
        count, block = array.size // self.size, where + self.rank * array.nbytes // self.size
        self._comm.reduceScatter(where, block, count * each, code, OPERATIONS[op], stream)

    def all_gather(self, array: Any) -> None:
        """All-gather in place; rank r contributes block r of P equal blocks."""
        where, stream = _pointers(array)
        nbytes = array.nbytes // self.size
        self._comm.allGather(where + self.rank * nbytes, where, nbytes, BYTE, stream)

    def exchange(
        self, sent: Iterable[tuple[Any, int]], received: Iterable[tuple[Any, int]]
    ) -> None:
        """Send and receive (array, peer) pairs concurrently, skipping empty arrays."""
        with self.together():
            for post, messages in ((self._comm.send, sent), (self._comm.recv, received)):
                for array, peer in messages:
                    if array.size:
                        where, stream = _pointers(array)
                        post(where, array.nbytes, BYTE, peer, stream)

    @contextmanager
    def together(self) -> Iterator[None]:
        """Fuse the NCCL calls inside the `with` block into one NCCL group call."""
        self._nccl.groupStart()
        try:
            yield
        finally:
            self._nccl.groupEnd()

    def problem(self) -> str:
        """Return the text of an asynchronous error, such as a lost connection, or ""."""
        if self.lost:
            return ""
        try:
            self._comm.check_async_error()
        except Exception as error:  # a KeyError for codes that CuPy does not know
            return _text(error)
        return ""

    def captured(self, drop: Callable[[], None]) -> None:
        """Register the callback `drop`, which destroys a CUDA graph that uses this communicator.

        Freeing an NCCL communicator blocks until all such graphs are destroyed.
        """
        self._graphs.append(drop)

    def Revoke(self) -> None:
        """Abort the pending NCCL calls, leaving their buffers undefined. Any thread may call this.

        It is named after MPI's `Comm.Revoke`, and is called together with it when ranks fail.
        NCCL supports an abort only while no other thread is within a call on the communicator.
        Waiting for that is not possible, since such a call may itself wait for the lost rank, and
        CuPy cannot create nonblocking communicators. `losses.end_waits` therefore limits the time.
        """
        if not self.lost:
            self.lost = True
            nccl_abort.set()
            try:
                self._drop_graphs()
                self._comm.abort()
            finally:
                nccl_abort.clear()

    def free(self) -> None:
        """Destroy the communicator after its pending calls finish. Collective."""
        if not self.lost:
            self.lost = True
            self._drop_graphs()
            self._comm.destroy()

    def _drop_graphs(self) -> None:
        while self._graphs:
            self._graphs.pop()()


def _pointers(array: Any) -> tuple[int, int]:
    """Return the pointers of a device array and of the current stream."""
    from cupy.cuda import get_current_stream

    return array.data.ptr, get_current_stream().ptr


class CommunicatorKey(NamedTuple):
    """Groups with equal keys share a communicator, which takes hundreds of MiB of GPU memory.

    Attributes:
        kind: "cupy", or PyTorch's device type.
        world: The ranks in MPI.COMM_WORLD.
        users: Identifies the groups of a run whose calls have one order on all ranks.
        run: The number of their `RunResources`, or 0.
    """

    kind: str
    world: tuple[int, ...]
    users: Hashable
    run: int = 0


# A string, under a key with `_NO_USERS`, is the reason why these ranks could not connect. They do
# not try again, since each attempt can take minutes.
_communicators: dict[CommunicatorKey, SharedCommunicator | str] = {}
_NO_USERS = object()
_serials = itertools.count(1)


def shared_communicator(
    comm: Any, key: CommunicatorKey, gpu: Any, create: Callable[[], SharedCommunicator | str]
) -> Any:
    """Return the communicator that is cached for `key`, or create one. Collective.

    Returns:
        The communicator, or on all ranks the reason why there is none.
    """
    failed = CommunicatorKey(key.kind, key.world, _NO_USERS)
    cached = _communicators.get(key) or _communicators.get(failed)
    is_current = isinstance(cached, str) or (
        cached is not None and not cached.lost and cached.gpu == gpu
    )
    if not objects.smallest(comm, int(is_current)):
        cached = _inherit_communicator(comm, key, gpu)
    if cached is None:
        if not objects.smallest(comm, int(_count_communicators(key) < MAX_COMMUNICATORS)):
            reason = f"these ranks already have {MAX_COMMUNICATORS} GPU communicators"
            if comm.Get_rank() == 0:
                _report_limit(reason)
            return reason
        # Connect all algorithms now: a failure in a later all-reduce would have no fallback.
        os.environ.setdefault("NCCL_RUNTIME_CONNECT", "0")
        cached = create()
        if isinstance(cached, str):
            _communicators.pop(key, None)
            _communicators[failed] = cached
        else:
            cached.serial = objects.bcast(comm, next(_serials), int)
            _communicators[key] = cached
            mpi.before_finalize(cached.free)
    if not isinstance(cached, str):
        cached.users += 1
    return cached


def _inherit_communicator(
    comm: MPITypes.Intracomm, key: CommunicatorKey, gpu: object
) -> SharedCommunicator | None:
    """Give `key` a communicator whose run all ranks have dropped, if there is one. Collective.

    The communicator is not destroyed, because a model may still use a group of that run. Only the
    same caller inherits it, so that all calls keep one order.
    """
    unused: dict[int, tuple[CommunicatorKey, SharedCommunicator]] = {}
    for other, cached in _communicators.copy().items():
        if isinstance(cached, str) or cached.lost or cached.gpu != gpu:
            continue
        is_dropped = other.run != 0 and not is_run_active(other.run)
        if is_dropped and is_run_active(key.run) and other._replace(run=key.run) == key:
            unused[cached.serial] = other, cached
    common = set(unused).intersection(*objects.allgather(comm, list(unused), list[int]))
    if not common:
        return None
    other, inherited = unused[min(common)]
    _communicators[key] = _communicators.pop(other)
    return inherited


@cache
def _report_limit(reason: str) -> None:
    logger.notice(
        f"further groups communicate through MPI, which is slower: {reason}\n"
        "  what to do: free the groups and close the fleet optimizers that you no longer need"
    )


def _count_communicators(key: CommunicatorKey) -> int:
    """Return the number of open communicators with the kind and the ranks of `key`."""
    return sum(
        other.kind == key.kind and other.world == key.world
        for other, cached in _communicators.copy().items()  # another thread may add one
        if not (isinstance(cached, str) or cached.lost)
    )


def connect(comm: Any, key: CommunicatorKey) -> Any:
    """Return an NCCL communicator for CuPy arrays, or the reason why there is none. Collective."""
    from cupy.cuda import Device

    def create() -> Communicator | str:
        created = _connect(comm)
        if isinstance(created, str) and comm.Get_rank() == 0:
            logger.notice(f"GPUs communicate through MPI, which is slower: {created}")
        return created

    return shared_communicator(comm, key, int(Device().id), create)


def _connect(comm: Any) -> Communicator | str:
    """Create and test an NCCL communicator; on failure, return the reason. Collective."""
    import cupy
    from cupy.cuda import Device, Stream, nccl

    def test() -> None:
        with using_stream(Stream(non_blocking=True)):
            check_connections(created[0], cupy, calling)

    attempt = partial(attempt_together, comm, enter=Device().use)
    # A rank whose step failed issues eagerly the calls that other ranks replay from CUDA graphs.
    # NCCL allows this only if graphs do not register buffers, because registration is collective.
    os.environ.setdefault("NCCL_GRAPH_REGISTER", "0")
    rank, size, calling = comm.Get_rank(), comm.Get_size(), threading.Lock()
    ids: list[Any] = []
    created: list[Communicator] = []
    if problem := attempt(lambda: ids.append(b"" if rank else nccl.get_unique_id())):
        return problem
    kind: Any = bytes | tuple[int, ...]  # the first since CuPy 14
    unique = objects.bcast(comm, ids[0], kind)
    problem = attempt(lambda: created.append(Communicator(size, unique, rank)))
    problem = problem or attempt(test)

    def abort() -> None:
        with calling:  # NCCL forbids an abort during a call, which may never return
            created[0].Revoke()

    if problem and created:
        threading.Thread(target=abort, name="mpidl NCCL abort", daemon=True).start()
    return problem or created[0]


def check_connections(communicator: Any, xp: Any, calling: AbstractContextManager[object]) -> None:
    """Run an all-reduce and an exchange with every rank, and check their results. Collective.

    NCCL connects two ranks for `send` and `recv` at their first message, whatever
    NCCL_RUNTIME_CONNECT says. Later, that would happen without a timeout and a fallback.

    Args:
        xp: The array module of the communicator's GPU.
        calling: Entered for the duration of the library's calls.
    """
    rank, size = communicator.rank, communicator.size
    total, received = (xp.asarray(np.full(count, rank + 1, np.int64)) for count in (1, size))
    others = [other for other in range(size) if other != rank]
    with calling:
        if not communicator.lost:
            communicator.all_reduce(total, "sum")
    if total.get()[0] != size * (size + 1) // 2:
        raise ArithmeticError(communicator.problem() or "the first all-reduce gave a wrong result")
    with calling:
        if others and not communicator.lost:
            communicator.exchange(
                [(received[rank : rank + 1], other) for other in others],
                [(received[other : other + 1], other) for other in others],
            )
    if received.get().tolist() != list(range(1, size + 1)):
        raise ArithmeticError(communicator.problem() or "the first exchange gave a wrong result")


def attempt_together(
    comm: Any,
    work: Callable[[], None],
    enter: Callable[[], None],
    *,
    library: str = "NCCL",
    meanwhile: Callable[[Any], None] = lambda comm: None,
) -> str:
    """Run `work` on all ranks, and return "" or the reason why one rank failed. Collective.

    An NCCL call blocks forever if another rank has failed or a link is broken. It therefore runs in
    a separate thread, while this thread asks the other ranks whether to keep waiting.

    Args:
        enter: Selects the rank's GPU in that thread.
        meanwhile: A collective on `comm` that this thread repeats while it waits.
    """
    errors = []

    def run() -> None:
        try:
            enter()
            work()
        except Exception as error:
            errors.append(_text(error))

    thread = threading.Thread(target=run, name="mpidl NCCL connection", daemon=True)
    thread.start()
    deadline, state = time.monotonic() + CONNECT_SECONDS, _RUNNING
    while state == _RUNNING:
        thread.join(0.02)
        meanwhile(comm)
        local = _RUNNING if thread.is_alive() else _DONE
        if local == _RUNNING and time.monotonic() > deadline:
            errors.append(f"no connection after {CONNECT_SECONDS:.0f} s")
        state = objects.smallest(comm, _FAILED if errors else local)
    if state == _DONE:
        return ""
    problems = objects.allgather(comm, errors[0] if errors else "", str)
    rank, text = next((rank, text) for rank, text in enumerate(problems) if text)
    return f"{library} on rank {rank}: {text}; set NCCL_DEBUG=WARN for details"


def _text(error: Exception) -> str:
    return str(error) or type(error).__name__
