"""The latencies and bandwidths that describe a machine in the cost model."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, fields
from typing import Any

from mpidl.errors import ConfigError

MAY_BE_ZERO = ("cores_per_node", "gpu_link_gb_s", "node_spread")


@dataclass(frozen=True)
class Machine:
    """The hardware parameters (latencies, bandwidths, FLOP/s) of the cost model.

    Latencies are those of a whole round, with the overhead of Python and MPI, in microseconds.
    Bandwidths are in GB/s (10^9 bytes).

    Attributes:
        latency_us: Latency of a message between nodes.
        bandwidth_gb_s: Bandwidth of a node's link, in each direction.
        node_latency_us: Latency of a message inside a node.
        node_gb_s: Rate of a single message inside a node.
        memory_gb_s: Aggregate bandwidth of all messages within a node, which share the memory bus.
        reduce_gb_s: Rate of adding one buffer to another while all ranks of the node do so.
        shared_latency_us: Latency that a shared-memory all-reduce gains each time the number of
            ranks doubles.
        shared_gb_s: Bandwidth of a shared-memory all-reduce: buffer size divided by time.
        gflops: Matmul throughput of one rank in GFLOP/s, while all ranks of its node compute.
        wait_us: Extra time of a collective within a node after a compute phase, spent waiting for
            the last rank. Large if ranks share cores.
        cores_per_node: Cores per node if there are fewer cores than ranks, otherwise 0.
        oversubscription: Ratio of the bandwidth within a switch to its uplink bandwidth; 1 in a
            full fat tree.
        nodes_per_switch: Nodes per switch. Only used if oversubscription is above 1.
        gpu_link_gb_s: Bandwidth from one GPU to the other GPUs of its node, in each direction; 0 if
            the ranks compute on CPUs. With GPUs, each rank has one GPU and collectives use NCCL.
        node_spread: Standard deviation of the compute time between nodes, as a fraction of it. The
            default is fitted to published runs by scripts/published.py.
    """

    latency_us: float = 5.0
    bandwidth_gb_s: float = 12.5
    node_latency_us: float = 2.0
    node_gb_s: float = 5.0
    memory_gb_s: float = 40.0
    reduce_gb_s: float = 8.0
    shared_latency_us: float = 3.0
    shared_gb_s: float = 4.0
    gflops: float = 50.0
    wait_us: float = 10.0
    ranks_per_node: int = 1
    cores_per_node: int = 0
    oversubscription: float = 1.0
    nodes_per_switch: int = 16
    gpu_link_gb_s: float = 0.0
    node_spread: float = 0.035

    def __post_init__(self) -> None:
        for field in fields(self):
            value = getattr(self, field.name)
            if not 0 < value < math.inf and not (field.name in MAY_BE_ZERO and value == 0):
                raise ConfigError(
                    f"{field.name} must be positive and finite, got {value}",
                    where="machine",
                    remedy="give a positive number",
                )
        if self.oversubscription < 1:
            raise ConfigError(
                f"oversubscription must be at least 1, got {self.oversubscription}",
                where="machine",
                remedy="use 1 for a full fat tree, or 2 for half as many uplinks",
            )

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    def nodes(self, size: int) -> tuple[int, ...]:
        """Return the node index of each of `size` ranks, filling one node after another."""
        return tuple(rank // self.ranks_per_node for rank in range(size))

    def count_nodes(self, size: int) -> int:
        """Return the number of nodes that `size` ranks occupy."""
        return -(-size // self.ranks_per_node)

    def thinning(self, node: int, other: int) -> float:
        """Return the slowdown of messages from `node` to node `other` due to switch
        oversubscription.

        It is 1 if both nodes are on the same switch. The cost model evaluates only the first node,
        and assumes that all other nodes send over the same distance. This is also correct for a
        ring: only one node per switch uses the uplink, so all nodes get the full bandwidth.
        """
        apart = node // self.nodes_per_switch != other // self.nodes_per_switch
        return self.oversubscription if apart else 1.0

    def message_seconds(self, nbytes: float, remote: bool, flows: float = 1) -> float:
        """Return the predicted time of one message.

        Args:
            nbytes: Length of the message.
            remote: Whether the message leaves the node.
            flows: Number of concurrent messages that share the link or the memory bus.
        """
        if remote:
            return self.latency_us * 1e-6 + nbytes * flows / (self.bandwidth_gb_s * 1e9)
        rate = self.gpu_link_gb_s or min(self.node_gb_s, self.memory_gb_s / flows)
        return self.node_latency_us * 1e-6 + nbytes / (rate * 1e9)

    def reduce_seconds(self, nbytes: float) -> float:
        """Return the predicted time to reduce one buffer into another."""
        return nbytes / (self.reduce_gb_s * 1e9)

    def shared_seconds(self, nbytes: float, ranks: int) -> float:
        """Return the predicted time of one shared-memory round.

        The memory traffic per rank does not grow with the number of ranks; only the latency does.
        """
        latency = self.shared_latency_us * 1e-6 * max(1, math.log2(ranks))
        return latency + nbytes / (self.shared_gb_s * 1e9)
