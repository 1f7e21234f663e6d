"""Measures collectives, and the parameters of the cost model, on the ranks at hand."""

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
from mpidl.collectives.group import Group
from mpidl.comm import binding, mpi, objects
from mpidl.performance.machine import Machine

TAG = 9001
SIZES = (64, 1 << 20, 1 << 22)  # bytes of the exchanges that describe a network
SHORT = 1024  # bytes of what tells latencies inside a node
# Bytes of what tells rates inside a node: a usual bucket, which does not fit into caches
LARGE = 1 << 24
BATCH_SECONDS = 2e-3  # of the calls that one measurement repeats
TURNS = 8  # computations between which ranks meet
WORK = 384  # rows of the matrices in them: about a millisecond
Call = Callable[[], None]


def usable_algorithms(group: Group) -> tuple[str, ...]:
    """The all-reduce algorithms that differ from the others on this placement of ranks."""
    return tuple(
        name
        for name, entry in ALL_REDUCE.items()
        if (group.shares or not entry.shared_memory) and not entry.on_devices
    )


def time_interleaved(
    calls: Mapping[str, Call], group: Group, *, seconds: float = 0.5, min_rounds: int = 5
) -> dict[str, float]:
    """Median time of each call, of the slowest rank, in seconds. Collective.

    The calls alternate, so that all see the same load of the machine. Short ones are repeated
    within one measurement.

    Args:
        group: The ranks, which all make the same calls.
        seconds: Measuring time of all calls together.
        min_rounds: Measurements of each call, even where they take longer than `seconds`.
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
    """Seconds of one of `repeats` calls, of the slowest rank."""
    group.comm.Barrier()
    start = time.perf_counter()
    for _ in range(repeats):
        call()
    elapsed = (time.perf_counter() - start) / repeats
    return objects.largest(group.comm, elapsed)


def fit(sizes: Sequence[int], seconds: Sequence[float]) -> tuple[float, float]:
    """Latency and bandwidth of messages.

    The time of the smallest message, and the slope between the two largest. Not a regression over
    all sizes: caches and traffic shapers let medium messages pass faster than long ones.

    Args:
        sizes: Bytes, ascending.
        seconds: The time of a message of each size.

    Returns:
        Seconds, and bytes per second.
    """
    slope = (seconds[-1] - seconds[-2]) / (sizes[-1] - sizes[-2])
    return seconds[0], 1 / max(slope, 1e-15)


def measure_machine(group: Group, *, sizes: Sequence[int] = SIZES) -> Machine:
    """Measure messages inside a node and between nodes, reducing, and shared memory. Collective.

    Ranks exchange around rings: of the ranks of a node, or of the first ranks of all nodes. A
    parameter that cannot be measured here keeps its default.

    Args:
        sizes: Bytes of the exchanges between nodes, ascending.
    """
    found = _measure_node(group)
    if group.node_count > 1:
        ring = _neighbors([group.nodes.index(node) for node in range(group.node_count)], group.rank)
        calls = [_exchange(group, nbytes, *ring) for nbytes in sizes]
        times = [time_interleaved({"exchange": call}, group, seconds=0.3) for call in calls]
        latency, rate = fit(sizes, [found["exchange"] for found in times])
        found |= {"latency_us": latency * 1e6, "bandwidth_gb_s": rate / 1e9}
    return Machine(**found)


def measure_gflops() -> float:
    """Speed of products of matrices in this process alone, in 10^9 operations a second."""
    matrix = np.ones((WORK, WORK), np.float32)
    taken = []
    for _ in range(4 * TURNS):
        start = time.perf_counter()
        np.matmul(matrix, matrix)
        taken.append(time.perf_counter() - start)
    return 2 * WORK**3 / statistics.median(taken) / 1e9


def _count_cores(group: Group, ranks: int) -> int:
    """Cores of a node, where it has fewer than ranks; else 0."""
    allowed = objects.allgather(group.comm, binding.allowed_cores(), tuple[int, ...])
    every = (
        (node, core) for node, cores in zip(group.nodes, allowed, strict=True) for core in cores
    )
    cores = Counter(node for node, _ in set(every))
    fewest = min(cores.values())
    return fewest if fewest < ranks else 0


def _measure_node(group: Group) -> dict[str, Any]:
    """What happens in memory, all of it in turn, so that the load of the machine is the same."""
    ranks = max(group.nodes.count(node) for node in set(group.nodes))
    known: dict[str, Any] = {"ranks_per_node": ranks, "cores_per_node": _count_cores(group, ranks)}
    total, added = np.ones((2, LARGE // 4), np.float32)
    tell = partial(all_reduce, np.zeros(1, np.float32), comm=group)
    calls: dict[str, Call] = {
        "reduce": partial(np.add, total, added, out=total),
        "computing": partial(_compute, lambda: None),
        "taking turns": partial(_compute, tell),
        "telling": tell,
    }
    node = Group(group.node_comm, name="node") if group.shares else None
    if node is not None:
        own = [rank for rank, place in enumerate(group.nodes) if place == group.nodes[group.rank]]
        nobody = mpi.load().PROC_NULL
        single = (
            own[1] if group.rank == own[0] and len(own) > 1 else nobody,
            own[0] if group.rank in own[1:2] else nobody,
        )
        small, large = np.zeros(SHORT // 4, np.float32), np.zeros(LARGE // 4, np.float32)
        calls |= {
            "small ring": partial(all_reduce, small, comm=node, algorithm="ring"),
            "single": _exchange(group, LARGE, *single),
            "ring": partial(all_reduce, large, comm=node, algorithm="ring"),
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
    """Some products, and an exchange after each."""
    matrix = np.ones((WORK, WORK), np.float32)
    for _ in range(TURNS):
        np.matmul(matrix, matrix)
        exchange()


def node_rates(taken: Mapping[str, float], ranks: int) -> dict[str, float]:
    """The parameters of a node, from what was measured in it.

    What messages share the memory bus with is part of an all-reduce: data that other cores have
    just written are slower to read than those of repeated messages. So the rate of messages is what
    is left of the time of a ring.

    Args:
        taken: Seconds: "reduce", "single", "ring" and "shared" of `LARGE` bytes; "small ring",
            "small shared" of `SHORT` bytes.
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
    """A Sendrecv; ranks without peers stay idle."""
    outgoing = np.zeros(nbytes, np.uint8)
    incoming = np.zeros(nbytes, np.uint8)

    def exchange() -> None:
        group.comm.Sendrecv(outgoing, dest, TAG, incoming, source, TAG)

    return exchange


def _neighbors(ring: Sequence[int], rank: int) -> tuple[int, int]:
    """The successor and the predecessor of a rank; nobody's, if it is not on the ring."""
    if rank not in ring or len(ring) == 1:
        return mpi.load().PROC_NULL, mpi.load().PROC_NULL
    place = ring.index(rank)
    return ring[(place + 1) % len(ring)], ring[place - 1]
