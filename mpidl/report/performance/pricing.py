"""Predicts the time of a collective, using the algorithm that a real run would choose.

On CPUs, the algorithm is chosen by the rule that runs use, and its schedule is evaluated by
`mpidl.report.performance.cost`. On GPUs, the formulas have the form of NCCL's own cost model
(src/graph/tuning.cc in its sources), with the nominal link speeds of the `Machine`.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import NamedTuple

from mpidl.collectives import algorithms, ring
from mpidl.collectives.algorithms import ALL_GATHER, ALL_REDUCE
from mpidl.collectives.api import SHORT_GATHER
from mpidl.collectives.dispatch import BY_NCCL, choose, load_table, table_path
from mpidl.collectives.schedule import Algorithm
from mpidl.report.performance.cost import predict
from mpidl.report.performance.machine import Machine


class Price(NamedTuple):
    """The algorithm of one collective, and its predicted time in seconds."""

    algorithm: str
    seconds: float


def price_all_reduce(
    machine: Machine,
    size: int,
    nbytes: int,
    algorithm: str = "auto",
    *,
    exact: bool = False,
    itemsize: int = 4,
) -> Price:
    """Predict an all-reduce of `nbytes` on `size` ranks.

    Args:
        algorithm: "auto" or a name in `ALL_REDUCE`, as in `sync.algorithm`.
        exact: Whether the sum must have a fixed order, which restricts "auto" on CPUs.
        itemsize: Bytes per element.
    """
    if machine.gpu_link_gb_s and algorithm in BY_NCCL:
        one_pass = _nccl_ring(machine, size, nbytes)
        return Price("nccl", min(2 * one_pass, _nccl_tree(machine, size, nbytes)))
    nodes, shared = machine.nodes(size), _shares_memory(machine)
    if algorithm in BY_NCCL:
        table = load_table(table_path())
        half = itemsize == 2
        algorithm = choose(nbytes, nodes, half=half, shared=shared, table=table, exact=exact)
    if ALL_REDUCE[algorithm].shared_memory and not shared:
        algorithm = ALL_REDUCE[algorithm].fallback
    schedule = ALL_REDUCE[algorithm].make(nodes)
    return Price(algorithm, _predict(schedule, nbytes // itemsize, size, machine, itemsize))


def price_reduce_scatter(machine: Machine, size: int, nbytes: int) -> Price:
    """Predict a reduce-scatter of `nbytes` of float32 on `size` ranks."""
    return _price_blocks(
        machine, size, nbytes, algorithms.reduce_scatter_on_node, "ring", ring.reduce_scatter
    )


def price_all_gather(machine: Machine, size: int, nbytes: int) -> Price:
    """Predict an all-gather whose result has `nbytes` on `size` ranks."""
    name = "bruck" if nbytes < SHORT_GATHER else "ring"
    return _price_blocks(
        machine, size, nbytes, algorithms.all_gather_on_node, name, ALL_GATHER[name]
    )


def compare_all_reduces(machine: Machine, size: int, nbytes: int) -> dict[str, float]:
    """Return the predicted seconds of each CPU all-reduce algorithm; empty for a GPU machine."""
    if machine.gpu_link_gb_s:
        return {}
    return {
        name: price_all_reduce(machine, size, nbytes, name).seconds
        for name, entry in ALL_REDUCE.items()
        # the model gives "direct" the time of the ring, though its messages go to P - 1 peers
        if name != "direct"
        and not entry.on_devices
        and (_shares_memory(machine) or not entry.shared_memory)
    }


_predict = lru_cache(maxsize=256)(predict)  # a ring of thousands of ranks takes long to evaluate


def _shares_memory(machine: Machine) -> bool:
    return machine.ranks_per_node > 1 and not machine.gpu_link_gb_s


def _price_blocks(
    machine: Machine, size: int, nbytes: int, on_node: Algorithm, name: str, schedule: Algorithm
) -> Price:
    """Predict the time of a reduce-scatter or all-gather on the transport a run would use."""
    if machine.gpu_link_gb_s:
        return Price("nccl", _nccl_ring(machine, size, nbytes))
    if 1 < size <= machine.ranks_per_node:
        name, schedule = "shared memory", on_node
    return Price(name, _predict(schedule, nbytes // 4, size, machine))


def _bus_rate(machine: Machine, size: int) -> float:
    """Return the bytes per second of the slowest link that NCCL's rings and trees pass through."""
    between = machine.bandwidth_gb_s if size > machine.ranks_per_node else math.inf
    return 1e9 * min(machine.gpu_link_gb_s, between)


def _nccl_ring(machine: Machine, size: int, nbytes: int) -> float:
    """Return the seconds of one pass around NCCL's ring: a reduce-scatter or an all-gather."""
    crossings = machine.count_nodes(size) - 1
    latency = crossings * machine.latency_us + (size - 1 - crossings) * machine.node_latency_us
    return 1e-6 * latency + nbytes * (size - 1) / size / _bus_rate(machine, size)


def _nccl_tree(machine: Machine, size: int, nbytes: int) -> float:
    """Return the seconds of NCCL's tree all-reduce: a chain in each node, a tree between nodes."""
    chain = (min(size, machine.ranks_per_node) - 1) * machine.node_latency_us
    levels = math.ceil(math.log2(machine.count_nodes(size))) * machine.latency_us
    return 2 * (1e-6 * (chain + levels) + nbytes / _bus_rate(machine, size))
