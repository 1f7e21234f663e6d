"""NCCL communicators, accessed through CuPy.

Calls are enqueued on CuPy's current stream, like kernels, and return before anything is sent.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np

from mpidl.comm import mpi, objects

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


class Examined(NamedTuple):
    """NCCL availability on one rank, exchanged before a communicator is created.

    Attributes:
        problem: Why a rank cannot use NCCL; empty if it can.
        gpu: The PCI address of its GPU.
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
        return Examined(f"libnccl not found: pip install nvidia-nccl-cu{major}")
    return Examined("", str(cupy.cuda.Device().pci_bus_id), version_of(nccl.get_version()))


def version_of(number: int) -> str:
    """Format an NCCL version code: 22703 becomes "2.27"."""
    return f"{number // 10000}.{number // 100 % 100}"


class Communicator:
    """NCCL communicator with one GPU per rank. Construction is collective.

    Args:
        unique: NCCL unique id, the same on all ranks.

    Attributes:
        gpu: Number of this rank's GPU on its node.
        lost: Whether the communicator was aborted or freed.
        users: Number of groups that share it.
    """

    def __init__(self, size: int, unique: Any, rank: int) -> None:
        self._graphs: list[Callable[[], None]] = []
        from cupy.cuda import Device, nccl

        self._nccl = nccl
        self.gpu = int(Device().id)
        self.rank, self.size = rank, size
        self._comm = nccl.NcclCommunicator(size, unique, rank)
        self.lost = False
        self.users = 0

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
            for array, dest in sent:
                if array.size:
                    where, stream = _pointers(array)
                    self._comm.send(where, array.nbytes, BYTE, dest, stream)
            for array, source in received:
                if array.size:
                    where, stream = _pointers(array)
                    self._comm.recv(where, array.nbytes, BYTE, source, stream)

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
        """Register `drop`, which destroys a CUDA graph that captured calls of this communicator.

        Freeing an NCCL communicator blocks until all such graphs are destroyed.
        """
        self._graphs.append(drop)

    def Revoke(self) -> None:
        """Abort pending calls, from any thread. The contents of their buffers are undefined
        afterwards.

        Named after MPI's `Comm.Revoke`, and called together with it when ranks fail.
        """
        if not self.lost:
            self.lost = True
            self._drop_graphs()
            self._comm.abort()

    def release(self) -> None:
        """Decrement the reference count, and free the communicator at zero. Collective."""
        self.users -= 1
        if not self.users:
            self.free()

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


# Groups with the same ranks share a communicator: it uses hundreds of MiB of GPU memory and orders
# their calls across streams. Threads must not share one, as their call order may differ by rank.
_communicators: dict[tuple[tuple[int, ...], threading.Thread], Communicator] = {}


def connect(comm: Any, world: list[int]) -> tuple[Communicator | None, str]:
    """Return a cached or new NCCL communicator for the ranks of `comm`. Collective.

    Args:
        world: Ranks of `comm` in MPI.COMM_WORLD.

    Returns:
        (communicator, ""), or (None, reason) on all ranks if any rank fails.
    """
    from cupy.cuda import Device

    key = tuple(world), threading.current_thread()
    communicator = _communicators.get(key)
    is_reusable = (
        communicator is not None and not communicator.lost and communicator.gpu == Device().id
    )
    if not objects.smallest(comm, int(is_reusable)) or communicator is None:
        communicator, problem = _connect(comm)
        problems = objects.allgather(comm, problem, str)
        if any(problems) or communicator is None:
            if communicator is not None:
                communicator.Revoke()
            rank, text = next((rank, text) for rank, text in enumerate(problems) if text)
            return None, f"NCCL on rank {rank}: {text}; set NCCL_DEBUG=WARN for details"
        _communicators[key] = communicator
        mpi.before_finalize(communicator.free)
    communicator.users += 1
    return communicator, ""


def _connect(comm: Any) -> tuple[Communicator | None, str]:
    """Create a communicator. Return (communicator, ""), or (None, error text) on failure."""
    from cupy.cuda import nccl

    # A rank whose step failed issues eagerly the calls that other ranks replay from CUDA graphs.
    # NCCL allows this only if graphs do not register buffers, because registration is collective.
    os.environ.setdefault("NCCL_GRAPH_REGISTER", "0")
    rank, problem = comm.Get_rank(), ""
    unique: Any = b""
    if rank == 0:
        try:
            unique = nccl.get_unique_id()
        except Exception as error:
            problem = _text(error)
    kind: Any = bytes | tuple[int, ...]  # the first since CuPy 14
    unique = objects.bcast(comm, unique, kind)
    if not unique:
        return None, problem
    try:
        return Communicator(comm.Get_size(), unique, rank), ""
    except Exception as error:
        return None, _text(error)


def _text(error: Exception) -> str:
    return str(error) or type(error).__name__
