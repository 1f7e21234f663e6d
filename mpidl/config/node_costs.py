"""Notes on the settings of a run or loop that cost accuracy or traffic between nodes."""

from __future__ import annotations

from collections.abc import Iterator

from mpidl.config.defaults import NEWEST
from mpidl.sync import AllReduce, Strategy

_SELECT = f'(part of defaults = "{NEWEST}")'


def find_node_costs(strategy: Strategy, *, by_node: bool | None) -> Iterator[str]:
    """Yield the notes for a strategy and its `sync.by_node`."""
    if strategy.group.node_count == 1:
        return
    from mpidl.sync import Gossip, Hogwild  # which a run on one node need not load

    group = strategy.group
    has_shared_links = group.size > group.node_count
    if isinstance(strategy, Hogwild):
        if not strategy.options.sets_average_every:
            yield (
                f"hogwild averages its nodes every {strategy.options.average_every} steps, which "
                f"can end at a much higher loss than sync.average_every = 1 {_SELECT}"
            )
    elif isinstance(strategy, AllReduce) and strategy.compressor is None:
        if group.piece and strategy.exchange.has_costly_order:
            yield (
                "gradients are summed in a fixed order, so that results do not depend on the "
                'ranks; over TCP, sync.algorithm = "hierarchical" can take a quarter less time'
            )
    elif by_node and has_shared_links and isinstance(strategy, AllReduce | Gossip):
        if obstacle := strategy.by_node_obstacle:
            yield f"sync.by_node has no effect: {obstacle}"
    elif by_node is None and isinstance(strategy, AllReduce) and not strategy.by_node_obstacle:
        ratio = strategy.exchange.estimate_link_ratio()
        if ratio > 1:
            yield (
                f"all ranks of a node send compressed gradients, together about {ratio:.1f} times "
                f"the bytes without compression; set sync.by_node = true {_SELECT}"
            )
