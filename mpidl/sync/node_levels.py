"""Splits a group into its nodes and their leaders, for methods that differ between the two."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from mpidl.collectives.api import broadcast, reduce
from mpidl.collectives.group import Group, share_within_run
from mpidl.comm import objects
from mpidl.errors import CollectiveError


def split_leaders(group: Group) -> Group | None:
    """Return the group of each node's first rank on those ranks, and otherwise None. Collective.

    It is freed with `group`.
    """
    leads = group.node_comm.Get_rank() == 0
    comm = group.comm.Split(0 if leads else 1, group.rank)
    leaders = share_within_run(Group(comm, name="node leaders")) if leads else None
    comm.Free()  # a group has a clone
    if leaders is not None:
        group.cleanups.append(leaders.free)
    return leaders


class NodeLevels:
    """The ranks of this node, and the leaders of all nodes. Creation is collective."""

    def __init__(self, group: Group) -> None:
        self.node = share_within_run(Group(group.node_comm, name="node"))
        group.cleanups.append(self.node.free)
        self.leaders = split_leaders(group)

    def combine(self, values: Any, between: Callable[[Group], None], op: str, name: str) -> None:
        """Reduce `values` (n,) in each node, and give its ranks the leader's result. Collective.

        Args:
            between: Changes the node's `values` in place, together with the given other leaders.

        Raises:
            CollectiveError: On all ranks of a node, if `between` raises it.
        """
        reduce(values, comm=self.node, op=op, name=name)
        failure = "", ""
        if self.leaders is not None:
            try:
                between(self.leaders)
            except CollectiveError as error:
                if not error.agreed:  # other leaders may still be waiting, so the job must abort
                    raise
                failure = error.what, error.remedy
        broadcast(values, comm=self.node, name=name)
        what, remedy = objects.bcast(self.node.comm, failure, tuple[str, str])
        if what:
            raise CollectiveError(what, remedy=remedy, agreed=True)
