"""The automatic choice of an all-reduce algorithm."""

from __future__ import annotations

import numpy as np
import pytest

from mpidl.collectives.algorithms import ALL_REDUCE
from mpidl.collectives.dispatch import choose
from mpidl.collectives.simulate import simulate
from mpidl.report.performance.machine import Machine
from mpidl.report.performance.pricing import price_all_reduce


def test_the_choice() -> None:
    one, four, flat = (0,) * 4, (0, 0, 1, 1), (0, 1, 2, 3)
    assert choose(4, one) == "hierarchical"
    assert choose(4, one, shared=False) == choose(4, flat) == "native"
    assert (
        choose(1 << 22, four) == "hierarchical"
        and choose(1 << 22, flat) == "ring"
        and choose(1 << 18, flat) == "rabenseifner"
    )
    assert choose(1 << 22, flat, half=True) == "direct"
    table = {"4x4": [(0, "doubling"), (1000, "tree")]}
    assert choose(4, flat, table=table) == "doubling" and choose(5000, flat, table=table) == "tree"
    assert choose(4, four, table=table) == "native"


def test_the_choice_over_tcp() -> None:
    pair, three, crowded = (0, 1), (0, 1, 2), (0,) * 8 + (1,) * 8
    assert choose(4, three, tcp=True) == choose(1 << 20, pair, tcp=True) == "doubling"
    assert choose(1 << 16, three, tcp=True) == choose(1 << 22, pair, tcp=True) == "ring"
    assert choose(1 << 13, crowded, tcp=True) == "hierarchical"
    assert choose(4, crowded, tcp=True, exact=True) == "doubling"
    assert choose(4, (0, 0, 1, 1, 2, 2), tcp=True, exact=True) == "hierarchical_rabenseifner"
    assert choose(4, pair, tcp=True, half=True) == "direct"
    assert choose(4, pair, tcp=True, table={"2x2": [(0, "tree")]}) == "tree"


@pytest.mark.parametrize("per_node", [1, 2])
@pytest.mark.parametrize("nodes", [32, 48, 256, 384])
@pytest.mark.parametrize("mebibytes", [1, 4, 25])
def test_auto_takes_the_cheaper_of_ring_and_rabenseifner_between_many_nodes(
    mebibytes: int, nodes: int, per_node: int
) -> None:
    machine = Machine(ranks_per_node=per_node)
    auto, *rivals = (
        price_all_reduce(machine, nodes * per_node, mebibytes << 20, name).seconds
        for name in ("auto", "hierarchical", "hierarchical_rabenseifner")
    )
    assert auto <= 1.1 * min(rivals)


@pytest.mark.parametrize("per_node", [1, 4, 32])
def test_exact_sums_do_not_depend_on_the_placement(per_node: int) -> None:
    values = np.random.default_rng(0).standard_normal((32, 100)).astype(np.float32)
    buffers, nodes = list(values.copy()), Machine(ranks_per_node=per_node).nodes(32)
    simulate(ALL_REDUCE[choose(400, nodes, shared=per_node > 1, exact=True)].make(nodes), buffers)
    while len(values) > 1:
        values = values[::2] + values[1::2]
    assert all(np.array_equal(buffer, values[0]) for buffer in buffers)
