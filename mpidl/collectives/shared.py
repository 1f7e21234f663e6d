"""Shared-memory collectives among the ranks of one node.

The memory is a temporary file that is unlinked once all ranks have mapped it. MPI shared windows
are not used because they stop working after a rank fails.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import re
import resource
import shutil
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.backend.kernels import load_library
from mpidl.collectives.reduction import (
    CODES,
    MEAN,
    NUMBERS,
    OP_CODES,
    call_hash,
    is_half,
    tree_reduce,
)
from mpidl.comm import binding, losses, mpi, objects
from mpidl.comm.activity import note_shared_exchange
from mpidl.comm.journal import signature
from mpidl.comm.protected import probe_handle
from mpidl.errors import CollectiveError, os_remedy

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

UNUSED_TAG = 32767  # a probe that finds a message makes no progress


class Poll(ctypes.Structure):
    """Arguments for a dummy `MPI_Iprobe` call; mirrors `mpi_poll` in shared.c.

    MPI progresses pending messages only inside MPI calls. A kernel that waits in shared memory must
    therefore poll MPI, or the rank it waits for could be blocked on one of those messages.
    """

    _fields_ = [
        ("iprobe", ctypes.c_void_p),
        ("comm", ctypes.c_void_p),
        ("source", ctypes.c_int),
        ("tag", ctypes.c_int),
    ]


def _mpi_poll(comm: MPITypes.Intracomm) -> Poll | None:
    """Return the `Poll` arguments with which C kernels poll MPI, or None if they are unavailable.

    The kernels call MPI directly from C, so they never wait for the GIL.

    Args:
        comm: A private communicator of several ranks. With a single rank, MPICH makes no progress.
    """
    MPI = mpi.load()
    try:
        function = ctypes.CDLL(MPI.__file__).MPI_Iprobe
    except (AttributeError, OSError):  # linked into Python itself
        return None
    address = ctypes.cast(function, ctypes.c_void_p).value
    return Poll(address, probe_handle(comm), MPI.ANY_SOURCE, UNUSED_TAG)


_SHARED = Path("/dev/shm")
FOLDER = _SHARED if _SHARED.is_dir() else Path(tempfile.gettempdir())


def has_room(nbytes: int) -> bool:
    """Return whether `nbytes` of shared memory are available.

    A process that writes to more shared memory than is available gets killed.
    """
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    free = shutil.disk_usage(FOLDER).free
    return nbytes <= (free if limit == resource.RLIM_INFINITY else min(free, limit))


def map_together(comm: MPITypes.Intracomm, nbytes: int) -> list[NDArray[np.uint8]]:
    """Allocate zeroed shared memory per rank, mapped by all ranks of the node. Collective.

    Args:
        comm: The ranks of the node.
        nbytes: Size of each rank's part in bytes.

    Returns:
        One (nbytes,) array per rank, in rank order.

    Raises:
        CollectiveError: On all ranks, if any rank cannot map the memory.
    """
    size = comm.Get_size()
    memory = _map_whole(comm, size * nbytes)
    return [memory[index * nbytes : (index + 1) * nbytes] for index in range(size)]


def _map_whole(comm: MPITypes.Intracomm, nbytes: int) -> NDArray[np.uint8]:
    rank = comm.Get_rank()
    path, problem = "", 0
    if rank == 0:
        descriptor, path = tempfile.mkstemp(prefix="mpidl-", dir=FOLDER)
        os.close(descriptor)
    try:
        path = objects.bcast(comm, path, str)
        memory = None
        try:
            memory = _map(path, nbytes)
        except OSError as error:
            problem = error.errno or 1
        worst = int(objects.largest(comm, problem))
    finally:
        if rank == 0:
            Path(path).unlink()
    if worst or memory is None:
        remedy = os_remedy(worst)
        if worst == errno.ENOENT:  # the ranks see different folders
            remedy = "give their containers the host's /dev/shm: omit --contain, or add -B /dev"
        raise CollectiveError(
            f"the ranks of a node cannot share memory: {os.strerror(worst)}",
            file=FOLDER,
            remedy=remedy,
            agreed=True,
        )
    return memory


def map_one_array(comm: MPITypes.Intracomm, count: int, dtype: DTypeLike) -> NDArray[Any]:
    """Return (count,) zeros that all ranks of a node share. Collective.

    Unlike the memory of an MPI window, it stays valid for as long as any view of it exists.
    """
    nbytes = count * np.dtype(dtype).itemsize
    if not objects.smallest(comm, int(has_room(nbytes))):
        raise CollectiveError(
            f"the ranks of a node cannot share {nbytes:,} bytes: there is no room",
            file=FOLDER,
            remedy="free or enlarge this file system (Docker: --shm-size)",
        )
    return _map_whole(comm, max(nbytes, 1))[:nbytes].view(dtype)


def _map(path: str, nbytes: int) -> NDArray[np.uint8]:
    """Resize and map a file. Pages are placed on the NUMA node that first writes them."""
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        os.ftruncate(descriptor, nbytes)
        return np.frombuffer(mmap.mmap(descriptor, nbytes), np.uint8)
    finally:
        os.close(descriptor)


LINES = 4096  # bytes of a rank's control line, with room
SLOT = 1 << 18  # bytes of each of its two slots
SMALL = 1 << 14  # bytes up to which one round is enough
TRIED = 1 << 16  # from this size in bytes, direct reads of peer memory are benchmarked
SIZES = 16  # number of power-of-two message sizes that are benchmarked; as in shared.c
SEGMENT = 128 << 10  # bytes of scratch for each rank; as in shared.c
MAX_RANKS = 1024  # of a node, for the C kernel; as in shared.c
SPINS = 4000
WHAT = {"all_reduce": 0, "reduce": 1, "broadcast": 2}
COMPARE = 3
BLOCKS = {"reduce_scatter": 0, "all_gather": 1}
BYTES = LINES + 2 * SLOT  # of each rank
LOST = 4  # the bit of a status that means: a rank is lost; as in shared.c
# Arguments for the fast path of `api.all_reduce`: op -> ({dtype number: code}, op code, signature).
# Only dtypes that support the buffer protocol and need no staging or overflow checks are listed.
FAST = {
    op: (
        {
            dtype.num: code
            for dtype, code in CODES.items()
            if not is_half(dtype) and (op != MEAN or dtype.kind == "f")
        },
        op_code,
        signature("all_reduce", op, ""),
    )
    for op, op_code in OP_CODES.items()
}


class _Node(ctypes.Structure):
    """Mirror of `node_state` in shared.c."""

    _fields_ = [
        *(
            (name, ctypes.c_int64)
            for name in ("rank", "size", "slot_bytes", "small_bytes", "try_bytes", "spins")
        ),
        ("turn", ctypes.c_uint64),
        *((name, ctypes.c_void_p) for name in ("lines", "slots", "scratch", "stop", "poll")),
        ("trials", ctypes.c_int64 * (3 * SIZES * 4)),
        ("common", ctypes.c_void_p),
        ("common_bytes", ctypes.c_int64),
    ]


class SharedNode:
    """Shared-memory collectives among the ranks of one node.

    Args:
        owner: Group that the ranks belong to.

    Attributes:
        ranks: Ranks of the node, as numbered in the group.
        compiled: Whether the C kernel is used. The fallback uses NumPy and MPI barriers.
        exchanges_blocks: Whether reduce-scatter and all-gather are supported.
    """

    def __init__(self, comm: MPITypes.Intracomm, owner: Any) -> None:
        self.comm = comm
        self.rank = comm.Get_rank()
        self.size = comm.Get_size()
        self.owner = owner
        self.ranks: list[int] = objects.allgather(comm, owner.rank, int)
        self._memory = map_together(comm, BYTES)
        self._memory[self.rank][:] = 0  # first touch places the pages on this rank's NUMA node
        library = load_library()
        # also a barrier: afterwards all memory is zero
        usable = library is not None and self.size <= MAX_RANKS
        self.compiled = bool(objects.smallest(comm, int(usable)))
        # missing if the checkout was upgraded without rebuilding the kernels
        blocks = getattr(library[0], "mpidl_shared_blocks", None) if library else None
        self.exchanges_blocks = bool(objects.smallest(comm, int(usable and blocks is not None)))
        self._blocks: Any = blocks
        if self.compiled and library is not None:
            self._prepare(library[0])

    def _prepare(self, library: ctypes.CDLL) -> None:
        addresses = [memory.ctypes.data for memory in self._memory]
        pointers = ctypes.c_void_p * self.size
        self._lines, self._slots = (
            pointers(*addresses),
            pointers(*(address + LINES for address in addresses)),
        )
        poll = self._poll = _mpi_poll(self.comm)  # the kernel keeps its address
        self._scratch: NDArray[Any] = np.zeros(self.size * SEGMENT, np.uint8)
        allowed = objects.allgather(self.comm, binding.allowed_cores(), tuple[int, ...])
        crowded = self.size > len(set().union(*allowed))
        self._node = _Node(
            *(self.rank, self.size, SLOT, SMALL, TRIED, 0 if crowded else SPINS, 0),
            ctypes.cast(self._lines, ctypes.c_void_p),
            ctypes.cast(self._slots, ctypes.c_void_p),
            self._scratch.ctypes.data,
            ctypes.addressof(losses.STOP),
            ctypes.addressof(poll) if poll is not None else None,
        )
        self._common: list[NDArray[Any]] = []
        self._kernel = library.mpidl_shared
        self._kernel.argtypes = [
            ctypes.c_void_p,
            ctypes.c_void_p,
            ctypes.c_int64,
            *[ctypes.c_int] * 5,
            ctypes.c_uint64,
        ]
        if self.exchanges_blocks:
            self._blocks.argtypes = [*self._kernel.argtypes[:-2], ctypes.c_uint64]
        self.node_address = ctypes.addressof(self._node)
        self.kernel_address = ctypes.cast(self._kernel, ctypes.c_void_p).value
        readable = library.mpidl_shared_probe(ctypes.c_void_p(self.node_address))
        if not objects.smallest(self.comm, readable):
            self._node.try_bytes = 1 << 62

    def share(self, count: int, dtype: np.dtype[Any]) -> NDArray[Any] | None:
        """Allocate a buffer that all ranks of the node map, so that all-reducing it needs no copy.

        Only the most recently allocated buffer, or a slice of it, gets the zero-copy path.
        Collective within the node, with identical arguments.

        Returns:
            A (count,) array of zeros, or None if the node lacks space for twice the total size.
        """
        nbytes = -(-count * dtype.itemsize // mmap.PAGESIZE) * mmap.PAGESIZE
        room = self.compiled and has_room(2 * nbytes * self.size)
        if not objects.smallest(self.comm, int(room)):
            return None
        self._common = map_together(self.comm, nbytes)
        local = self._common[self.rank]
        local[:] = 0  # first touch
        addresses = (memory.ctypes.data for memory in self._common)
        self._places = (ctypes.c_void_p * self.size)(*addresses)
        self._node.common = ctypes.cast(self._places, ctypes.c_void_p)
        self._node.common_bytes = nbytes
        return local[: count * dtype.itemsize].view(dtype)

    @property
    def mark(self) -> int:
        """Hash of the collective in progress."""
        return call_hash(self.owner.call)

    def run(self, buffer: NDArray[Any], op: str, what: str, root: int = 0) -> None:
        """Run a collective in place.

        Args:
            buffer: (n,) array.
            op: Reduction, one of `OPERATIONS`.
            what: A key of `WHAT`, or a key of `BLOCKS` if `exchanges_blocks` is true.
            root: Node-local rank of the root.

        Raises:
            CollectiveError: The ranks' calls do not match.
        """
        dtype, n, mark = buffer.dtype, buffer.size, self.mark
        if dtype.kind == "c":
            buffer, dtype, n = buffer.view(buffer.real.dtype), buffer.real.dtype, 2 * n
            mark |= 1 << 32  # must not match a real buffer of twice the length
        if not self.compiled:
            self._without_kernels(buffer, op, what, root, mark)
            return
        codes = dtype.itemsize, NUMBERS[dtype.num], OP_CODES[op]
        if what in BLOCKS:
            note_shared_exchange(what)
            self.check(
                self._blocks(self.node_address, buffer.ctypes.data, n, *codes, BLOCKS[what], mark)
            )
            return
        call = *codes, WHAT[what], root, mark
        self.check(self._kernel(self.node_address, buffer.ctypes.data, n, *call))

    def compare(self, number: int) -> None:
        """Raise CollectiveError on all ranks of the node unless all make the same call.

        Args:
            number: An additional value, below 2^48, that must also be equal on all ranks.
        """
        self.check(self._kernel(self.node_address, None, number, 1, 0, 0, COMPARE, 0, self.mark))

    def check(self, status: int) -> None:
        """Raise the error that the C kernel's `status` code stands for; 0 means success."""
        if status == 0:
            return
        if status & LOST:
            raise losses.error()
        if status == 1:
            raise self._mismatch()
        raise CollectiveError(
            "another rank's memory could not be read in a large all-reduce",
            where=f"rank {self.ranks[self.rank]}",
            remedy="choose another algorithm (sync.algorithm or algorithm=...), and report this "
            "with the output of 'mpidl doctor'",
        )

    def _mismatch(self) -> CollectiveError:
        return disagreement(
            self.ranks, objects.allgather(self.comm, str(self.owner.call or ""), str)
        )

    def _without_kernels(
        self, buffer: NDArray[Any], op: str, what: str, root: int, mark: int
    ) -> None:
        local = buffer.size, str(buffer.dtype), mark, str(self.owner.call or "")
        calls = objects.allgather(self.comm, local, tuple[int, str, int, str])
        if any(call[:3] != calls[0][:3] for call in calls):
            raise disagreement(self.ranks, [call[3] for call in calls])
        raw, step = buffer.view(np.uint8), SLOT
        for offset in range(0, raw.size, step):
            piece = raw[offset : offset + step]
            self._memory[self.rank][LINES : LINES + piece.size] = piece
            self.comm.Barrier()
            parts = [
                memory[LINES : LINES + piece.size].view(buffer.dtype) for memory in self._memory
            ]
            if what == "broadcast":
                piece[:] = parts[root].view(np.uint8)
            elif what == "all_reduce" or self.rank == root:
                piece[:] = np.ascontiguousarray(tree_reduce(parts, op)).view(np.uint8)
            self.comm.Barrier()

    def free(self) -> None:
        """Release the memory."""
        self._memory = []


def disagreement(ranks: Iterable[int], calls: Iterable[str]) -> CollectiveError:
    """Return the error for mismatched collectives, given a description of each rank's call."""
    calls = list(calls)
    remedy = (
        "all ranks must call the same collectives in the same order, with equal lengths, dtypes, "
        "operations and roots"
    )
    # The buffer of a gather has a block for each rank, but the caller may have passed only one.
    gathers = [match for call in calls if (match := re.match(r"(all_)?gather\b.*? of (\d+)", call))]
    blocks = [int(match[2]) // len(calls) for match in gathers]
    if len(blocks) == len(calls) and len(set(blocks)) > 1:
        calls = [
            f"{call} ({block} from each rank)" for call, block in zip(calls, blocks, strict=True)
        ]
    if len(gathers) == len(calls) and len({match[2] for match in gathers}) > 1:
        remedy += "; mpidl.collectives.all_gather_rows gathers arrays of different lengths"
    listed = "; ".join(f"rank {rank}: {call}" for rank, call in zip(ranks, calls, strict=True))
    return CollectiveError(
        f"the ranks disagree on the collective: {listed}",
        remedy=remedy,
        agreed=True,
    )
