"""Selects the algorithm for a collective and runs it.

The algorithm "auto" depends on the message size and the placement of the ranks, or on the table
that `mpidl tune` has measured. This module also records the call for the watchdog, checks that all
ranks make the same call, and copies GPU arrays to the host if necessary.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from mpidl.base.accelerator.array import TensorArray
from mpidl.base.accelerator.streams import TensorEvent
from mpidl.collectives import algorithms, checks
from mpidl.collectives.algorithms import ALL_REDUCE, fixed_order, hierarchical, rabenseifner
from mpidl.collectives.execute import execute, message_tag
from mpidl.collectives.group import Group
from mpidl.collectives.reduction import FLOAT16, MEAN, NUMBERS, call_hash, is_half
from mpidl.collectives.ring import for_devices, ring, sealed_ring, sendrecv_ring
from mpidl.collectives.schedule import Algorithm
from mpidl.collectives.tuning import TABLE_VERSION as TABLE_VERSION
from mpidl.collectives.tuning import layout_key as layout_key
from mpidl.collectives.tuning import load_table as load_table
from mpidl.collectives.tuning import table_path as table_path
from mpidl.comm import losses
from mpidl.comm.activity import CollectiveCall
from mpidl.comm.journal import ALGORITHM, algorithm_words, latest
from mpidl.comm.polling import sleep_with_progress
from mpidl.comm.transport import CHUNK, current_stream, host_view, in_chunks, is_device

SHORT, LONG = 64 << 10, 1 << 20  # bytes
# Over TCP, `doubling` is fastest below these bytes per node: for two ranks, where it sends no more
# than a ring, and for more ranks, where the limit is about the product of latency and bandwidth.
TCP_PAIR, TCP_SHORT = 4 << 20, 32 << 10
SMALL_RING = 16  # a ring of at most this many members is never replaced because of its latency
# Bytes per member that a larger ring needs, if the member count is a power of two and otherwise
RING_BLOCK, UNEVEN_RING_BLOCK = 512 << 10, 32 << 10


def choose(
    nbytes: int,
    nodes: Sequence[int],
    *,
    half: bool = False,
    shared: bool = True,
    table: Any = None,
    exact: bool = False,
    tcp: bool = False,
) -> str:
    """Return the name of the all-reduce algorithm that "auto" uses.

    Args:
        nbytes: Buffer size in bytes. The table row with the nearest smaller size applies.
        nodes: The node of each rank.
        half: Whether elements are 16-bit floats, which MPI cannot reduce by itself.
        shared: Whether ranks of a node share memory.
        table: Measurements from `load_table`; without them a fixed rule decides.
        exact: Choose only among algorithms that sum in a fixed binary-tree order.
        tcp: Whether nodes communicate over TCP, where rounds and bytes cost more than Python.
    """
    size, count = len(nodes), max(nodes) + 1
    is_uneven = size & (size - 1) != 0
    is_short = tcp and not half and nbytes * size // count < (TCP_PAIR if size == 2 else TCP_SHORT)
    if exact and is_short and not is_uneven:
        return "doubling"
    if exact:
        two_levels = shared and fixed_order(tuple(nodes)) is not None
        return "hierarchical_rabenseifner" if two_levels else "rabenseifner"
    rows: list[tuple[int, str]] | None = (table or {}).get(layout_key(nodes))
    if rows and not half:
        return next((name for limit, name in reversed(rows) if limit <= nbytes), rows[0][1])
    if count == 1 and shared:
        return "hierarchical"
    if half:
        return "direct"
    if is_short:
        return "doubling"
    if nbytes <= SHORT and not tcp:
        return "native"
    if shared and count < size:
        return "hierarchical" if _suits_ring(nbytes, count, tcp) else "hierarchical_rabenseifner"
    is_long = nbytes >= LONG or tcp or is_uneven
    return "ring" if is_long and _suits_ring(nbytes, size, tcp) else "rabenseifner"


def _suits_ring(nbytes: int, members: int, tcp: bool) -> bool:
    """Return whether a message is large enough for a ring all-reduce on `members` ranks.

    A ring needs 2 (members - 1) rounds, so its latency dominates for small messages. At the
    thresholds, the cost model gives `ring` and `rabenseifner` about equal times at 100 Gbit/s. If
    `members` is not a power of two, `rabenseifner` sends twice as much, so the threshold is lower.
    It is lower over TCP too, where each change of the partner leaves the link idle for a while.
    """
    block = UNEVEN_RING_BLOCK if tcp or members & (members - 1) else RING_BLOCK
    return members <= SMALL_RING or nbytes >= members * block


BY_NCCL = ("auto", "nccl")  # algorithms
AUTO_RING = "auto:ring"  # internal name of the ring as "auto" runs it, for measurements
NAP = 5e-5  # interval in seconds for polling a CUDA event
NOT_READY = 600  # cudaErrorNotReady


def algorithm_for(name: str, buffer: Any, group: Group, exact: bool = False) -> Algorithm:
    """Resolve an all-reduce algorithm name for a buffer and group.

    Args:
        name: A name in `ALL_REDUCE`, "auto" or `AUTO_RING`.
        exact: Restrict "auto" to algorithms that sum in a fixed binary-tree order.

    Raises:
        SecurityError: "native" was requested, but the group encrypts its messages.
    """
    if name == "ring":
        return sendrecv_ring
    if name == AUTO_RING:
        name = "ring"
    if name == "nccl":  # host memory, or no NCCL
        name = "auto"
    half = is_half(buffer.dtype)
    shares = group.shares and not is_device(buffer)
    if name == "auto":
        properties = {"half": half, "shared": shares, "exact": exact, "tcp": group.piece > 0}
        name = choose(buffer.nbytes, group.nodes, table=group.tuning_table, **properties)
        if name == "native" and group.protected:
            name = "doubling"
    checks.encryptable(name, group)
    chosen = ALL_REDUCE[name]
    if (half and not chosen.half) or (chosen.shared_memory and not shares):
        chosen = ALL_REDUCE[chosen.fallback]
    algorithm = chosen.make(group.nodes)
    sealed = algorithm is ring and group.protected and group.node_count == 1
    return sealed_ring if sealed else algorithm


def run(
    algorithm: Algorithm, call: CollectiveCall, group: Group, op: str, *, compare: bool
) -> None:
    """Run an algorithm in place on `call.buffer`, staging device memory if necessary.

    Args:
        call: Description of the operation, used by the watchdog and to detect mismatched calls.
        op: Reduction, one of `OPERATIONS`.
        compare: Whether to first check that all ranks make the same call.
    """
    buffer = call.buffer
    with group.recording(call):
        if compare:
            checks.agreement(group, buffer)
        if op == MEAN or is_device(buffer) or buffer.dtype.num == FLOAT16.num:
            _run_staged(algorithm, buffer, group, op, call)
        else:
            _run_plan(algorithm, buffer, group, op)


def goes_by_nccl(buffer: Any, group: Group, algorithm: str = "auto") -> bool:
    """Return whether a collective on `buffer` uses NCCL.

    The first call with a device array sets up the group's transport, and is collective.
    """
    if algorithm not in BY_NCCL or not _can_stay_on_device(buffer, group):
        return False
    return group.connect_devices(buffer).by_nccl is not None


def _can_stay_on_device(buffer: Any, group: Group) -> bool:
    if type(buffer) is TensorArray and buffer.dtype.kind == "u" and buffer.itemsize > 1:
        return False  # PyTorch has no arithmetic for these
    return is_device(buffer) and not group._must_stage(buffer)


def run_by_nccl(
    call: CollectiveCall,
    group: Group,
    op: str,
    *,
    root: int = 0,
    exact: bool = False,
    compare: bool = False,
) -> None:
    """Enqueue a collective on the current stream with NCCL. See `run` for the other arguments.

    Args:
        root: Root rank of a rooted collective.
        exact: Whether to sum in a fixed binary-tree order.
    """
    buffer = call.buffer
    collectives: Any = group.connect_devices(buffer).by_nccl
    if type(buffer) is TensorArray and buffer.device != collectives.communicator.gpu:
        moved = TensorArray(buffer.tensor.to(collectives.communicator.gpu))  # the rank has several
        run_by_nccl(call._replace(buffer=moved), group, op, root=root, exact=exact, compare=compare)
        buffer[...] = moved
        return
    losses_before = losses.count()

    def reduce(array: Any, op: str = "sum") -> None:
        collectives.run(call.what, array, op, root=root, exact=exact)

    with group.queueing(call):
        if compare:
            checks.agreement(group, buffer)
        if op == MEAN and not is_half(buffer.dtype):
            checks.mean(buffer, group, call.name, reduce, group.size)
        elif buffer.dtype != FLOAT16 or current_stream(buffer).is_capturing():
            reduce(buffer, op)  # in a capture, the overflow check would need a host sync
        else:
            everywhere = call.what == "all_reduce"
            with checks.overflow(buffer, op, group, call.name, everywhere=everywhere):
                reduce(buffer, op)
    if losses.survivable():
        _wait_or_raise(current_stream(buffer).record(), losses_before)


def exchange_by_nccl(
    call: CollectiveCall,
    group: Group,
    sends: Sequence[tuple[Any, int]],
    receives: Sequence[tuple[Any, int]],
) -> None:
    """Enqueue (device array, peer) messages on the current stream, at most one for each peer.

    Collective, also for ranks without a message. Requires `goes_by_nccl(call.buffer, group)`.
    """
    collectives: Any = group.connect_devices(call.buffer).by_nccl
    losses_before = losses.count()
    with group.queueing(call):
        collectives.communicator.exchange(sends, receives)
    if losses.survivable():
        _wait_or_raise(current_stream(call.buffer).record(), losses_before)


def _is_pending(event: Any) -> bool:
    if type(event) is TensorEvent:
        return not event.done
    from cupy.cuda import runtime

    return bool(runtime.eventQuery(event.ptr) == NOT_READY)  # `done` stays False after a GPU fault


def _wait_or_raise(event: Any, before: int) -> None:
    """Wait for a GPU event. Raise if a rank has failed since `losses.count` returned `before`."""
    while _is_pending(event):
        if losses.happened(before):
            raise losses.error()
        sleep_with_progress(NAP)
    event.synchronize()  # raises the fault
    if losses.happened(before):
        raise losses.error()


def _run_staged(
    algorithm: Algorithm, buffer: Any, group: Group, op: str, call: CollectiveCall
) -> None:
    """Run an algorithm with host staging, float16 overflow checks and division for "mean"."""
    everywhere = call.what == "all_reduce"
    aware = _can_stay_on_device(buffer, group) and group.reads_devices(buffer)
    if everywhere and is_device(buffer) and not aware and buffer.nbytes > CHUNK:
        in_chunks(buffer, lambda piece: _run_staged(algorithm, piece, group, op, call))
        return
    with (
        host_view(buffer, aware) as host,
        checks.overflow(host, op, group, call.name, everywhere=everywhere),
    ):
        if op != MEAN or _divides(algorithm, host.dtype, group):
            _run_plan(algorithm, host, group, op)
        else:

            def add(total: Any) -> None:
                _run_plan(algorithm, total, group, "sum")

            checks.mean(host, group, call.name, add, group.size)


def _run_plan(algorithm: Algorithm, host: Any, group: Group, op: str) -> None:
    if latest.journal is not None:
        latest.entry[ALGORITHM] = algorithm_words(algorithm)
    if type(host) is not np.ndarray and is_device(host):
        plan = group.plan(for_devices(algorithm, host.itemsize), host.size)
    else:
        plan = group.plan(algorithm, host.size)
    tag = tag_of_call(host, group.call)
    execute(plan, host, group, op=op, tag=tag, blocking=algorithm is sendrecv_ring)


def tag_of_call(host: Any, call: CollectiveCall | None) -> int:
    """Return the MPI tag for a call on the buffer `host`."""
    return message_tag(host.size, NUMBERS.get(host.dtype.num, 15), call_hash(call))


def _divides(algorithm: Algorithm, dtype: np.dtype[Any], group: Group) -> bool:
    """Return whether the algorithm itself divides by the number of ranks when computing a mean.

    This is true for the shared-memory all-reduce, and for algorithms that complete an fp16 or bf16
    sum in float32.
    """
    if dtype.kind in "iu":
        return False
    shared = hierarchical(group.nodes), hierarchical(group.nodes, rabenseifner)
    if group.node_count == 1 and algorithm in shared:
        return True
    return is_half(dtype) and algorithm in (algorithms.direct, algorithms.direct_reduce_scatter)
