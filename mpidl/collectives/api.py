"""The collective operations that the rest of mpidl calls.

All work in place on one flat buffer, and by default choose the algorithm. Wrong arguments raise
CollectiveError. Ranks that disagree on what they do are told so in shared memory, in native rounds,
and where a rank may only send (broadcast, reduce, gather, scatter); with MPIDL_GUARD=on always.
Else their messages do not meet, and the watchdog names them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache, partial
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
from numpy import ndarray
from numpy.typing import DTypeLike, NDArray

from mpidl.collectives import algorithms, checks, ring
from mpidl.collectives.algorithms import (
    ALL_GATHER,
    ALL_REDUCE,
    all_gather_on_node,
    native,
    recursive_doubling,
    reduce_scatter_on_node,
)
from mpidl.collectives.dispatch import algorithm_for, goes_by_nccl, run, run_by_nccl, tag_of_call
from mpidl.collectives.execute import execute
from mpidl.collectives.group import Group, get_group
from mpidl.collectives.reduction import is_half
from mpidl.collectives.schedule import Algorithm, Round, Schedule, block_range, segments
from mpidl.collectives.shared import FAST
from mpidl.comm import mpi, transport
from mpidl.comm.monitoring.activity import CollectiveCall
from mpidl.comm.monitoring.journal import signature
from mpidl.comm.protected import unencrypted_comm
from mpidl.comm.transport import array_module, host_view, is_device
from mpidl.errors import CollectiveError
from mpidl.former import with_former_arguments

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes


@with_former_arguments
def send(buffer: Any, dest: int, *, comm: MPITypes.Intracomm | Group, tag: int = 0) -> None:
    """Send an array to another rank; returns once it may be changed.

    Args:
        buffer: (n,) array.
        dest: Rank that receives.
        tag: 0 or more; the receiver's has to be the same.
    """
    group = get_group(comm)
    checks.buffer(buffer, "send", "", writable=False)
    wire_tag = _peer_tag(dest, tag, group, "send")
    with group.during("send", buffer, f"to {dest}"), host_view(buffer, group.gpu_aware) as host:
        for start, stop in segments((0, host.size), transport.MOST):
            group.comm.Send(_as_wire(host[start:stop]), dest, wire_tag)


def recv(buffer: Any, source: int, *, comm: MPITypes.Intracomm | Group, tag: int = 0) -> None:
    """Receive an array from another rank.

    Args:
        buffer: (n,) array to receive into.
        source: Rank that sends.
        tag: Tag that the sender gives.

    Raises:
        CollectiveError: The message has another length.
    """
    group = get_group(comm)
    checks.buffer(buffer, "recv", "")
    wire_tag = _peer_tag(source, tag, group, "recv")
    with group.during("recv", buffer, f"from {source}"), host_view(buffer, group.gpu_aware) as host:
        for start, stop in segments((0, host.size), transport.MOST):
            _receive(host[start:stop], source, group, wire_tag)


def _peer_tag(peer: int, tag: int, group: Group, what: str) -> int:
    """The MPI tag of a message to or from another rank, after checks."""
    checks.peer(peer, group, what)
    if peer == group.rank:
        raise CollectiveError(
            f"{what} with rank {peer}, which is this rank itself", remedy="copy the array instead"
        )
    return checks.wire_tag(tag, what)


def _receive(host: Any, source: int, group: Group, tag: int) -> None:
    MPI = mpi.load()
    status = MPI.Status()
    group.comm.Probe(source, tag, status)
    length = status.Get_count(MPI.BYTE)
    if length != host.nbytes:
        raise CollectiveError(
            f"rank {source} sent {length} bytes, but {host.nbytes} "
            f"({host.size} x {host.dtype}) are expected",
            where=f"rank {group.rank}",
            remedy="make both buffers equal in length and dtype",
        )
    group.comm.Recv(_as_wire(host), source, tag)


def _as_wire(buffer: Any) -> Any:
    """As integers where MPI has no such floats."""
    return buffer.view(np.uint16) if is_half(buffer.dtype) else buffer


# What uses windows, and what does the same by messages
ENCRYPTED = (
    "set sync.strategy = gossip, parameter_server or another one that sends messages, or encrypt "
    "between nodes only, with all ranks of the window on one node"
)


class Window:
    """Memory of every rank of a communicator that all of them read and change, without its owner.

    One epoch of access spans the life of the window. Operations are atomic by element: an element
    is read or changed whole, several of them may be older and newer.

    Args:
        comm: Communicator of the ranks; making a window is collective.
        count: Number of elements of this rank's memory, which starts as zeros; may be 0.
        dtype: Data type of the elements, the same on all ranks.
        shared: Whether all ranks are on one node and can map the memory (`shared_memory`).
    """

    def __init__(
        self, comm: MPITypes.Intracomm, count: int, dtype: DTypeLike, *, shared: bool = False
    ) -> None:
        MPI = mpi.load()
        comm = unencrypted_comm(comm, "one-sided access to memory", ENCRYPTED)
        self.comm = comm
        self.dtype = np.dtype(dtype)
        allocate = MPI.Win.Allocate_shared if shared else MPI.Win.Allocate
        self.win = allocate(count * self.dtype.itemsize, self.dtype.itemsize, MPI.INFO_NULL, comm)
        if count:
            np.frombuffer(self.win.tomemory(), self.dtype)[...] = 0
        comm.Barrier()
        self.win.Lock_all()
        self._open = True
        mpi.before_finalize(self.free)

    def shared_memory(self, rank: int) -> NDArray[Any]:
        """The memory of `rank` itself, (count,); of a window made with `shared`."""
        memory, _ = self.win.Shared_query(rank)
        return np.frombuffer(memory, self.dtype)

    def get(self, rank: int, out: NDArray[Any], offset: int = 0) -> None:
        """Read the memory of `rank` from element `offset` on into `out` (n,)."""
        MPI = mpi.load()
        # Get_accumulate with NO_OP: atomic by element where a Get is not
        for start, stop in segments((0, out.size), transport.MOST):
            self.win.Get_accumulate(
                np.empty(0, self.dtype),
                out[start:stop],
                rank,
                (offset + start, stop - start),
                MPI.NO_OP,
            )
        self.win.Flush(rank)

    def accumulate(self, rank: int, values: NDArray[Any], offset: int = 0) -> None:
        """Add `values` (n,) to the memory of `rank` from element `offset` on."""
        MPI = mpi.load()
        values = np.ascontiguousarray(values, self.dtype)
        for start, stop in segments((0, values.size), transport.MOST):
            target = (offset + start, stop - start)
            self.win.Accumulate(values[start:stop], rank, target, MPI.SUM)
        self.win.Flush(rank)

    def fetch_and_add(self, rank: int, offset: int = 0, increment: int = 1) -> int:
        """Add to one integer of `rank`; returns its value before."""
        before = np.zeros(1, self.dtype)
        increments = np.array([increment], self.dtype)
        self.win.Fetch_and_op(increments, before, rank, offset, mpi.load().SUM)
        self.win.Flush(rank)
        return int(before[0])

    def fetch(self, rank: int, offset: int = 0) -> int:
        """One integer of `rank`."""
        return self.fetch_and_add(rank, offset, 0)

    def reset(self, rank: int, offset: int = 0) -> None:
        """Set one integer of `rank` to 0; no other rank may access it meanwhile."""
        self.fetch_and_add(rank, offset, -self.fetch(rank, offset))

    def replace(self, rank: int, values: NDArray[Any]) -> None:
        """Set the memory of `rank` to `values` (n,); no other rank may access it meanwhile."""
        current = np.empty_like(values)
        self.get(rank, current)
        self.accumulate(rank, values - current)

    def free(self) -> None:
        """Release the memory. Collective."""
        if self._open:
            self._open = False
            self.win.Unlock_all()
            self.win.Free()


try:
    from mpidl._kernels.fast_shared import all_reduce as _fast_all_reduce
except ImportError:  # built without Python.h
    _fast_all_reduce = None

Ranks: TypeAlias = "MPITypes.Intracomm | Group"

SHORT_GATHER = 64 << 10  # bytes below which "auto" takes bruck
_SLOW: tuple[dict[int, int], int, bytes] = ({}, 0, b"")


def all_reduce(
    buffer: Any,
    *,
    comm: Ranks,
    op: str = "sum",
    algorithm: str = "auto",
    exact: bool = False,
    name: str = "",
) -> None:
    """Reduce `buffer` over all ranks, in place; afterwards all ranks hold the same bits.

    Args:
        buffer: (n,) array, C-contiguous and writable, in host or device memory; the same length and
            dtype on every rank; float16 or bfloat16 (both added in float32), or any real or complex
            dtype.
        comm: The ranks: an mpi4py communicator or a Group.
        op: "sum", "mean", "product", "min" or "max".
        algorithm: "auto" or one of `ALL_REDUCE`; for device memory "auto" takes NCCL where each
            rank has a GPU of its own.
        exact: "auto" chooses only among algorithms that sum along one binary tree over the ranks
            (needs a power of two of them; see mpidl.train.step.accumulation).
        name: What the buffer is, for error messages.

    Raises:
        CollectiveError: The buffer cannot be reduced in place, a name is unknown, an integer mean
            would overflow, or a float16 sum did.
    """
    group = comm if type(comm) is Group else get_group(comm)
    fast = group.fast
    # The short way into shared memory: `_all_reduce` does the same, but its checks, the choice and
    # the plan take 5 us where the reduction of a small array takes 2. What this way cannot take
    # goes on below, and so do wrong arguments, which are named there.
    if (
        fast is not None
        and algorithm == "auto"
        and type(buffer) is ndarray
        and buffer.ndim == 1
        and _fast_all_reduce is not None
    ):
        codes, op_code, words = FAST.get(op, _SLOW) if type(op) is str else _SLOW
        dtype = buffer.dtype
        code = codes.get(dtype.num)
        if code is not None and dtype.isnative:
            if name:
                words = signature("all_reduce", op, name)
            # by hand what `recording` does: that takes half a microsecond
            before = group.in_progress
            group.count += 1
            group.in_progress = ("all_reduce", buffer, op, name)
            try:
                status = _fast_all_reduce(
                    fast.kernel_address, fast.node_address, buffer, code, op_code, words
                )
                if status:
                    fast.check(status)
            except (BufferError, ValueError) as error:  # not contiguous, or read-only
                checks.buffer(buffer, "all_reduce", name)
                raise CollectiveError(str(error), where=name) from error
            finally:
                group.in_progress = before
            return
    _all_reduce(buffer, group, op, algorithm, exact, name)


def _all_reduce(buffer: Any, group: Group, op: str, algorithm: str, exact: bool, name: str) -> None:
    if group.mixed and is_device(buffer):  # the others choose by what host memory allows
        with host_view(buffer) as host:
            all_reduce(host, comm=group, op=op, algorithm=algorithm, exact=exact, name=name)
        return
    checks.buffer(buffer, "all_reduce", name)
    checks.operation(op, buffer.dtype, name)
    if algorithm != "auto":
        checks.known(algorithm, ALL_REDUCE, name)
    if group.size == 1 or not buffer.size:
        return
    call = CollectiveCall("all_reduce", buffer, op, name)
    if type(buffer) is not ndarray and goes_by_nccl(buffer, group, algorithm):
        run_by_nccl(call, group, op, exact=exact, compare=group.guard == "on")
        return
    chosen = algorithm_for(algorithm, buffer, group, exact)
    if chosen is native and algorithm == "auto" and op in ("min", "max"):
        chosen = recursive_doubling  # Open MPI loses a NaN of the others
    no_kernels = group.node_count == 1 and group.shared is not None and not group.shared.compiled
    compare = group.guard == "on" or (group.guard != "off" and (chosen is native or no_kernels))
    run(chosen, call, group, op, compare=compare)


def reduce(buffer: Any, *, comm: Ranks, root: int = 0, op: str = "sum", name: str = "") -> None:
    """Reduce over all ranks into the root's `buffer` (n,); the others' contents are undefined."""
    _run_rooted(algorithms.reduce, CollectiveCall("reduce", buffer, op, name), comm, root)


def broadcast(buffer: Any, *, comm: Ranks, root: int = 0, name: str = "") -> None:
    """The root's `buffer` (n,) reaches every rank, in place."""
    _run_rooted(algorithms.broadcast, CollectiveCall("broadcast", buffer, "sum", name), comm, root)


def gather(buffer: Any, *, comm: Ranks, root: int = 0, name: str = "") -> None:
    """Block r of rank r's `buffer` (n,) reaches the root's.

    Blocks are those of `schedule.block_range`; other ranks' buffers serve as room for what they
    pass on.
    """
    _run_rooted(algorithms.gather, CollectiveCall("gather", buffer, "sum", name), comm, root)


def scatter(buffer: Any, *, comm: Ranks, root: int = 0, name: str = "") -> Any:
    """Block r of the root's `buffer` (n,) reaches rank r; returns the view of it."""
    _run_rooted(algorithms.scatter, CollectiveCall("scatter", buffer, "sum", name), comm, root)
    return _own_block(buffer, get_group(comm))


def reduce_scatter(buffer: Any, *, comm: Ranks, op: str = "sum", name: str = "") -> Any:
    """Reduce over all ranks; rank r keeps block r.

    P - 1 rounds, (P - 1) / P * n elements sent per rank (Patarasu and Yuan, 2009); on one node in
    shared memory, with the same bits as `all_reduce`.

    Args:
        buffer: (n,) array, changed in place; outside of the own block it is then undefined.
        comm: Communicator of the ranks that take part.
        op: Reduction, as in `all_reduce`.
        name: What the buffer is, for error messages.

    Returns:
        The view of the own block.
    """
    checks.buffer(buffer, "reduce_scatter", name)
    schedule: Algorithm = (
        algorithms.direct_reduce_scatter if is_half(buffer.dtype) else ring.reduce_scatter
    )
    group = get_group(comm)
    if _shares_blocks(buffer, group):
        schedule = reduce_scatter_on_node
    _run_in_place(schedule, CollectiveCall("reduce_scatter", buffer, op, name), group)
    return _own_block(buffer, group)


def _shares_blocks(buffer: Any, group: Group) -> bool:
    """Whether ranks exchange the blocks of a buffer in the memory of their node."""
    able = group.fast is not None and group.fast.exchanges_blocks and not group.mixed
    return able and isinstance(buffer, ndarray) and buffer.dtype.kind != "c"


def all_gather(buffer: Any, *, comm: Ranks, algorithm: str = "auto", name: str = "") -> None:
    """Block r of rank r's `buffer` (n,) reaches every rank.

    Args:
        buffer: (n,) array, changed in place.
        comm: Communicator of the ranks that take part.
        algorithm: One of `ALL_GATHER`, or "auto": shared memory on one node, else bruck below 64
            KiB.
        name: What the buffer is, for error messages.
    """
    checks.buffer(buffer, "all_gather", name)
    chosen = algorithm
    if algorithm == "auto":
        chosen = "bruck" if buffer.nbytes < SHORT_GATHER else "ring"
    checks.known(chosen, ALL_GATHER, name)
    group = get_group(comm)
    shared = algorithm == "auto" and _shares_blocks(buffer, group)
    call = CollectiveCall("all_gather", buffer, "sum", name)
    schedule = all_gather_on_node if shared else ALL_GATHER[chosen]
    _run_in_place(schedule, call, group, by_name=algorithm != "auto")


def all_to_all(send: Any, receive: Any, *, comm: Ranks, name: str = "") -> None:
    """Block d of rank s's `send` becomes block s of rank d's `receive`.

    Args:
        send: (n,) array; n is a multiple of the number of ranks.
        receive: (n,) array of the same dtype.
        comm: Communicator of the ranks that take part.
        name: What the buffer is, for error messages.
    """
    group = get_group(comm)
    checks.buffer(send, "all_to_all", name, writable=False)
    checks.buffer(receive, "all_to_all", name)
    if send.size != receive.size or send.size % group.size or send.dtype != receive.dtype:
        raise CollectiveError(
            f"all_to_all of {send.size} x {send.dtype} into {receive.size} x {receive.dtype} "
            f"among {group.size} ranks",
            where=name,
            remedy=f"both need equal dtypes and equal lengths, a multiple of {group.size}",
        )
    both = array_module(send).empty(2 * send.size, send.dtype)
    both[: send.size] = send
    low, high = block_range(group.rank, group.size, send.size)
    both[send.size + low : send.size + high] = send[low:high]
    _run_in_place(algorithms.exchange_pairs, CollectiveCall("all_to_all", both, "sum", name), group)
    receive[...] = both[send.size :]


def barrier(*, comm: Ranks) -> None:
    """Return once every rank has called it."""
    _run_in_place(
        algorithms.dissemination, CollectiveCall("barrier", np.zeros(2, np.uint8), "sum"), comm
    )


def run_rounds(
    rounds: Iterable[Round], buffer: Any, *, comm: Ranks, what: str, name: str = ""
) -> None:
    """Execute rounds that replace (never reduce) ranges of `buffer`.

    Args:
        rounds: Asked for one by one, each while the one before it is in flight if that is large:
            what the caller does between them costs no time on a slow network.
        buffer: (n,) array.
        comm: Communicator of the ranks that take part.
        what: Name of the operation in messages of the watchdog.
        name: What the buffer is, for error messages.
    """
    group = get_group(comm)
    checks.buffer(buffer, what, name)
    with group.during(what, buffer, "", name):
        execute(rounds, buffer, group, tag=tag_of_call(buffer, group))


def _run_in_place(
    schedule: Algorithm,
    call: CollectiveCall,
    comm: Ranks,
    *,
    root: int | None = None,
    by_name: bool = False,
) -> None:
    """Check and run a call.

    Args:
        schedule: Algorithm that makes the rounds.
        call: Operation and buffer; its `op` is the reduction.
        comm: Communicator of the ranks that take part.
        root: Root of a collective in which some ranks only send. All compare their calls before,
            since such a rank would not notice that the others do something else.
        by_name: Whether the caller has chosen the algorithm: then NCCL does not take its place.
    """
    group = get_group(comm)
    what, buffer, op, name = call
    checks.buffer(buffer, what, name)
    checks.operation(op, buffer.dtype, name)
    rooted = root is not None
    if group.size == 1 or (not buffer.size and not rooted):
        return
    compare = group.guard == "on" or (rooted and group.guard != "off")
    told = call._replace(op=f"{op}, root {root}") if rooted else call
    if type(buffer) is not ndarray and not by_name and goes_by_nccl(buffer, group):
        run_by_nccl(told, group, op, root=root or 0, compare=compare)
        return
    run(schedule, told, group, op, compare=compare)


def _run_rooted(
    schedule: Callable[..., Schedule], call: CollectiveCall, comm: Ranks, root: int
) -> None:
    checks.peer(root, get_group(comm), call.what)
    _run_in_place(_with_root(schedule, int(root)), call, comm, root=int(root))


@cache  # the same object for the same root: plans are cached by it
def _with_root(schedule: Callable[..., Schedule], root: int) -> Algorithm:
    return partial(schedule, root=root)


def _own_block(buffer: Any, group: Group) -> Any:
    low, high = block_range(group.rank, group.size, buffer.size)
    return buffer[low:high]
