"""Measure collectives and the parameters of the cost model on the running ranks."""

from __future__ import annotations

import math
import statistics
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from mpidl.collectives import all_reduce
from mpidl.collectives.algorithms import ALL_REDUCE
from mpidl.collectives.dispatch import AUTO_RING
from mpidl.collectives.group import Group
from mpidl.comm import binding, mpi, objects
from mpidl.report.performance.machine import Machine

TAG = 9001
SIZES = (64, 1 << 20, 1 << 22)  # message sizes in bytes for measuring the network
SHORT = 1024  # message size in bytes for measuring latency within a node
# Message size in bytes for measuring bandwidth within a node: a typical bucket, larger than caches
LARGE = 1 << 24
BATCH_SECONDS = 2e-3  # short calls are repeated until a measurement takes this long
TURNS = 8  # matmuls per measurement, with a synchronization after each
WORK = 384  # matrix size; one matmul takes about a millisecond
Call = Callable[[], None]


def usable_algorithms(group: Group) -> tuple[str, ...]:
    """Return the host all-reduce algorithms that apply to this placement of ranks."""
    return tuple(
        name
        for name, entry in ALL_REDUCE.items()
        if (group.shares or not entry.shared_memory) and not entry.on_devices
    )


def time_interleaved(
    calls: Mapping[str, Call], group: Group, *, seconds: float = 0.5, min_rounds: int = 5
) -> dict[str, float]:
    """Return the median time in seconds of each call on the slowest rank. Collective.

    The calls are interleaved, so that background load affects them equally. Short calls are
    repeated within one measurement.

    Args:
        group: The ranks, which must all pass the same calls.
        seconds: Time budget for all calls together.
        min_rounds: Minimum number of measurements per call, even if that exceeds `seconds`.
    """
    single = {name: _slowest(call, group, 1) for name, call in calls.items()}
    single = {name: min(_slowest(call, group, 3), single[name]) for name, call in calls.items()}
    repeats = {name: max(1, min(200, int(BATCH_SECONDS / t))) for name, t in single.items()}
    round_seconds = sum(single[name] * repeats[name] for name in calls)
    rounds = max(min_rounds, min(60, int(seconds / round_seconds)))
    times: dict[str, list[float]] = {name: [] for name in calls}
    for _ in range(rounds):
        for name, call in calls.items():
            times[name].append(_slowest(call, group, repeats[name]))
    return {name: statistics.median(measured) for name, measured in times.items()}


def _slowest(call: Call, group: Group, repeats: int) -> float:
    """Return the mean time of `repeats` calls on the slowest rank."""
    group.comm.Barrier()
    start = time.perf_counter()
    for _ in range(repeats):
        call()
    elapsed = (time.perf_counter() - start) / repeats
    return objects.largest(group.comm, elapsed)


def fit(sizes: Sequence[int], seconds: Sequence[float]) -> tuple[float, float]:
    """Estimate latency (seconds) and bandwidth (bytes per second) from message timings.

    The latency is the time of the smallest message, and the bandwidth follows from the two largest.
    A regression over all sizes would be biased, because caches and traffic shapers speed up medium
    messages.

    Args:
        sizes: Message sizes in bytes, ascending.
        seconds: Measured time for each size.
    """
    slope = (seconds[-1] - seconds[-2]) / (sizes[-1] - sizes[-2])
    return seconds[0], 1 / max(slope, 1e-15)


def measure_machine(group: Group) -> Machine:
    """Measure the parameters of the cost model. Collective.

    Messages are sent around rings, formed by the ranks of a node or by the first rank of each node.
    A parameter that cannot be measured with this placement keeps its default.
    """
    parameters = _measure_node(group)
    if group.node_count > 1:
        ring = _neighbors([group.nodes.index(node) for node in range(group.node_count)], group.rank)
        calls = [_exchange(group, nbytes, *ring) for nbytes in SIZES]
        times = [time_interleaved({"exchange": call}, group, seconds=0.3) for call in calls]
        latency, rate = fit(SIZES, [timing["exchange"] for timing in times])
        parameters |= {"latency_us": latency * 1e6, "bandwidth_gb_s": rate / 1e9}
    return Machine(**parameters)


def measure_gflops() -> float:
    """Return the matmul throughput of this process in GFLOP/s."""
    matrix = np.ones((WORK, WORK), np.float32)
    taken = []
    for _ in range(4 * TURNS):
        start = time.perf_counter()
        np.matmul(matrix, matrix)
        taken.append(time.perf_counter() - start)
    return 2 * WORK**3 / statistics.median(taken) / 1e9


def _count_cores(group: Group, ranks: int) -> int:
    """Return the smallest number of cores on any node if it is below `ranks`, else 0."""
    allowed = objects.allgather(group.comm, binding.allowed_cores(), tuple[int, ...])
    every = (
        (node, core) for node, cores in zip(group.nodes, allowed, strict=True) for core in cores
    )
    cores = Counter(node for node, _ in set(every))
    fewest = min(cores.values())
    return fewest if fewest < ranks else 0


def _measure_node(group: Group) -> dict[str, Any]:
    """Measure the cost model's parameters for communication and computation within a node."""
    ranks = max(group.nodes.count(node) for node in set(group.nodes))
    known: dict[str, Any] = {"ranks_per_node": ranks, "cores_per_node": _count_cores(group, ranks)}
    total, added = np.ones((2, LARGE // 4), np.float32)
    synchronize = partial(all_reduce, np.zeros(1, np.float32), comm=group)
    calls: dict[str, Call] = {
        "reduce": partial(np.add, total, added, out=total),
        "computing": partial(_compute, lambda: None),
        "taking turns": partial(_compute, synchronize),
        "telling": synchronize,
    }
    node = Group(group.node_comm, name="node") if group.shares else None
    if node is not None:
        local = [rank for rank, place in enumerate(group.nodes) if place == group.nodes[group.rank]]
        nobody = mpi.load().PROC_NULL
        single = (
            local[1] if group.rank == local[0] and len(local) > 1 else nobody,
            local[0] if group.rank in local[1:2] else nobody,
        )
        small, large = np.zeros(SHORT // 4, np.float32), np.zeros(LARGE // 4, np.float32)
        calls |= {
            "small ring": partial(all_reduce, small, comm=node, algorithm=AUTO_RING),
            "single": _exchange(group, LARGE, *single),
            "ring": partial(all_reduce, large, comm=node, algorithm=AUTO_RING),
            "small shared": partial(all_reduce, small, comm=node),
            "shared": partial(all_reduce, large, comm=node, algorithm="hierarchical"),
        }
    taken = time_interleaved(calls, group, seconds=3.0)
    waiting = (taken["taking turns"] - taken["computing"]) / TURNS - taken["telling"]
    known["wait_us"] = max(1e6 * waiting, 0.1)
    known["gflops"] = 2 * TURNS * WORK**3 / taken["computing"] / 1e9
    if node is None:
        return {**known, "reduce_gb_s": LARGE / taken["reduce"] / 1e9}
    node.free()
    return {**known, **node_rates(taken, ranks)}


def _compute(exchange: Call) -> None:
    """Run a few matmuls, calling `exchange` after each."""
    matrix = np.ones((WORK, WORK), np.float32)
    for _ in range(TURNS):
        np.matmul(matrix, matrix)
        exchange()


def node_rates(taken: Mapping[str, float], ranks: int) -> dict[str, float]:
    """Derive the intra-node parameters of the cost model from timings.

    The aggregate message bandwidth is derived from the ring all-reduce minus its reduction time.
    Repeated plain messages would overestimate it, because data that another core has just written
    is slower to read.

    Args:
        taken: Seconds for "reduce", "single", "ring" and "shared" on `LARGE` bytes, and for "small
            ring" and "small shared" on `SHORT` bytes.
    """
    share = (ranks - 1) / ranks
    messages = max(taken["ring"] - share * taken["reduce"], taken["ring"] / 4)
    rate = 2 * share * LARGE / messages / 1e9
    return {
        "node_latency_us": taken["small ring"] * 1e6 / (2 * max(1, ranks - 1)),
        "node_gb_s": max(LARGE / taken["single"] / 1e9, rate),
        "memory_gb_s": ranks * rate,
        "reduce_gb_s": LARGE / taken["reduce"] / 1e9,
        "shared_latency_us": taken["small shared"] * 1e6 / max(1, math.log2(ranks)),
        "shared_gb_s": LARGE / taken["shared"] / 1e9,
    }


def _exchange(group: Group, nbytes: int, dest: int, source: int) -> Call:
    """Return a function that runs one Sendrecv. Ranks without peers stay idle."""
    outgoing = np.zeros(nbytes, np.uint8)
    incoming = np.zeros(nbytes, np.uint8)

    def exchange() -> None:
        group.comm.Sendrecv(outgoing, dest, TAG, incoming, source, TAG)

    return exchange


def _neighbors(ring: Sequence[int], rank: int) -> tuple[int, int]:
    """Return a rank's successor and predecessor, or PROC_NULL if it is not on the ring."""
    if rank not in ring or len(ring) == 1:
        return mpi.load().PROC_NULL, mpi.load().PROC_NULL
    place = ring.index(rank)
    return ring[(place + 1) % len(ring)], ring[place - 1]
