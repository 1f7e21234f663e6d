"""Notes for the first lines of a run on settings that cost time or traffic on its nodes."""

from __future__ import annotations

from collections.abc import Iterator

from mpidl.config.defaults import NEWEST
from mpidl.modeling.python_state import modules_of
from mpidl.sync import AllReduce, Strategy
from mpidl.train.assemble import Parts

_SELECT = f'(part of defaults = "{NEWEST}")'


def find_costs(parts: Parts, *, sets_micro_batches: bool) -> Iterator[str]:
    """Yield the notes of a run. The flag tells whether the user has set `train.micro_batches`."""
    if not sets_micro_batches and _has_needless_passes(parts):
        yield (
            f"train.micro_batches is not set, so each rank runs {parts.plan.passes} passes per "
            "step; train.micro_batches = 1 is faster if the samples fit into memory"
        )
    strategy = parts.strategy
    if isinstance(strategy, Strategy) and strategy.group.node_count > 1:
        yield from _find_node_costs(strategy, by_node=parts.plan.config.sync.by_node)


def _has_needless_passes(parts: Parts) -> bool:
    """Return whether ranks split their batch although the result depends on the ranks anyway."""
    plan, sync = parts.plan, parts.plan.config.sync
    if plan.passes == 1 or plan.workers == 1 or plan.config.parallel.pipeline > 1:
        return False
    if plan.config.privacy.is_on:
        return False
    is_plain_sum = sync.strategy == "allreduce" and sync.chosen.sums_gradients(sync.options)
    return bool(modules_of(parts.model)) or not is_plain_sum


def _find_node_costs(strategy: Strategy, *, by_node: bool | None) -> Iterator[str]:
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
