"""Notes on the settings of a run or loop that cost accuracy or traffic between nodes."""

from __future__ import annotations

from collections.abc import Iterator

from mpidl.sync import AllReduce, Strategy


def find_node_costs(strategy: Strategy, *, by_node: bool | None) -> Iterator[str]:
    """Yield the notes for a strategy and its `sync.by_node`."""
    if strategy.group.node_count == 1:
        return
    from mpidl.sync import Gossip  # which a run on one node need not load

    group = strategy.group
    has_shared_links = group.size > group.node_count
    if isinstance(strategy, AllReduce) and strategy.compressor is None:
        if group.piece and strategy.exchange.has_costly_order:
            yield (
                "gradients are summed in a fixed order, so that results do not depend on the "
                'ranks; over TCP, sync.algorithm = "hierarchical" can take a quarter less time'
            )
    elif by_node and has_shared_links and isinstance(strategy, AllReduce | Gossip):
        obstacle = strategy.by_node_obstacle
        if obstacle:
            yield f"sync.by_node has no effect: {obstacle}"
