"""Parallel parameter initialization: each rank of a node generates a part and shares it."""

from __future__ import annotations

from mpidl.collectives.group import Group
from mpidl.comm.context import Context
from mpidl.nn.parameters import FlatParameters

LEAST = 1 << 18  # below this many parameters, each rank initializes all of them itself


def initialize_together(
    parameters: FlatParameters, group: Group, context: Context, seed: int
) -> None:
    """Initialize the parameters, with the work split over the ranks of each node. Collective.

    Args:
        group: The ranks that hold replicas of these parameters.
        context: The context of the same ranks.
    """
    node, values = group.shared, parameters.values
    on_host = parameters.ops.name == "numpy" and not group.mixed
    if not (group.shares and on_host) or values.size < LEAST:  # the same on all ranks
        parameters.initialize(seed)
        return
    owned = divide(parameters, 1 if node is None else node.size)
    local_names = owned[0 if node is None else node.rank]
    with context.fail_together("drawing the initial parameters"):
        parameters.initialize(seed, [*local_names, *parameters.state_slots])
    if node is None:  # this rank is alone on its node
        return
    with group.during("broadcast", values, "", "initial parameters"):
        for root, names in enumerate(owned):
            if names:
                start, stop = parameters.slots[names[0]].start, parameters.slots[names[-1]].stop
                node.run(values[start:stop], "sum", "broadcast", root)


def divide(parameters: FlatParameters, ranks: int) -> list[list[str]]:
    """Split the parameter names into one consecutive list per rank, of similar total size."""
    owned: list[list[str]] = [[] for _ in range(ranks)]
    for name, slot in parameters.slots.items():
        middle = (slot.start + slot.stop) // 2
        owned[middle * ranks // parameters.length].append(name)
    return owned
