"""The groups of hybrid sharding (HSDP: Zhao et al., 2023)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from mpidl.base.log import logger
from mpidl.collectives import Group
from mpidl.collectives.group import share_within_run
from mpidl.comm import losses, objects
from mpidl.comm.context import Context
from mpidl.comm.resources import free_with_run
from mpidl.errors import ConfigError


@dataclass(frozen=True)
class ShardMesh:
    """This rank's place among `replicas` groups, each of which shards one copy of the model.

    Attributes:
        shard: Its index within its group.
    """

    context: Context
    replica: int
    replicas: int
    shard: int

    @classmethod
    def of(cls, context: Context, shard_ranks: int, *, announce: bool = False) -> ShardMesh:
        """Group the ranks by node, however the launcher has placed them. Collective.

        Args:
            shard_ranks: The size of a group. 0, or more than there are ranks, means all.
            announce: Log if the setting cannot be followed.

        Raises:
            ConfigError: `shard_ranks` does not divide the number of ranks.
        """
        whole = cls(context, 0, 1, context.rank)
        if not 0 < shard_ranks < context.size:
            return whole
        if context.size % shard_ranks:
            what = (
                f"sync.shard_ranks ({shard_ranks}) must divide the number of ranks ({context.size})"
            )
            if not losses.survivable():
                remedy = "set it to the number of ranks on a node, or to 0"
                raise ConfigError(what, setting="sync.shard_ranks", remedy=remedy, agreed=True)
            if announce and context.is_root:  # ranks may have been lost
                logger.warning(f"{what}; sharding over all ranks instead")
            return whole
        nodes = context.allgather_object(context.node, int)
        order = sorted(range(context.size), key=lambda rank: nodes.index(nodes[rank]))
        replica, shard = divmod(order.index(context.rank), shard_ranks)
        return cls(context, replica, context.size // shard_ranks, shard)

    def connect_shards(self, name: str) -> Group:
        """Return the ranks of this replica. Collective."""
        return self._split(name, self.replica, self.shard)

    def connect_replicas(self, name: str) -> Group:
        """Return the ranks that hold the same shard. Collective."""
        return self._split(name, self.shard, self.replica)

    def _split(self, name: str, color: int, key: int) -> Group:
        comm: Any = self.context.comm.Split(color, key)
        # The watchdog identifies a group by its name.
        group = share_within_run(
            Group(comm, name=f"{name} of rank {objects.bcast(comm, self.context.rank, int)}")
        )
        group.is_in_step = True
        comm.Free()  # the group has a clone
        return free_with_run(group)
