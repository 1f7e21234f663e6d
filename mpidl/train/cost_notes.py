"""Notes for the first lines of a run on settings that cost time or traffic on its nodes."""

from __future__ import annotations

from collections.abc import Iterator

from mpidl.assembly.python_state import modules_of
from mpidl.config.node_costs import find_node_costs
from mpidl.sync import Strategy
from mpidl.train.assemble import Parts


def find_costs(parts: Parts, *, sets_micro_batches: bool) -> Iterator[str]:
    """Yield the notes of a run. The flag tells whether the user has set `train.micro_batches`."""
    if not sets_micro_batches and _has_needless_passes(parts):
        yield (
            f"train.micro_batches is not set, so each rank runs {parts.plan.passes} passes per "
            "step; train.micro_batches = 1 is faster if the samples fit into memory"
        )
    strategy = parts.strategy
    if isinstance(strategy, Strategy):
        yield from find_node_costs(strategy, by_node=parts.plan.config.sync.by_node)


def _has_needless_passes(parts: Parts) -> bool:
    """Return whether ranks split their batch although the result depends on the ranks anyway."""
    plan, sync = parts.plan, parts.plan.config.sync
    if plan.passes == 1 or plan.workers == 1 or plan.config.parallel.pipeline > 1:
        return False
    if plan.config.privacy.is_on:
        return False
    is_plain_sum = sync.strategy == "allreduce" and sync.chosen.sums_gradients(sync.options)
    return bool(modules_of(parts.model)) or not is_plain_sum
