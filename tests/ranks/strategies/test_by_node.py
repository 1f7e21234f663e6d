"""With `sync.by_node`, a node acts as one rank that has the sum or the mean of its ranks."""

import numpy as np
import pytest

from mpidl.collectives import Group
from mpidl.comm.nodes import tcp
from mpidl.compression import COMPRESSORS, CompressionChoice
from mpidl.errors import CollectiveError
from mpidl.optim import SGD
from mpidl.sync import AllReduce, Gossip, RunInfo, StepScalars
from tests.support.raising import raises
from tests.support.strategies.training import flat_of

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(4), pytest.mark.ci]
LENGTH = 4096
PLACEMENTS = [(0, 0, 1, 1), (0, 1, 0, 1), (0, 1, 1, 1)]


@pytest.fixture
def place(context, monkeypatch):
    def place(nodes):
        node = nodes[context.rank]
        split = lambda comm, _, key: comm.Split(node, key)  # noqa: E731
        monkeypatch.setattr(type(context.comm), "Split_type", split)
        monkeypatch.setattr(tcp, "choose_piece", lambda comm, nodes: 1 << 16)
        return np.array(nodes)

    return place


def choose(name):
    return CompressionChoice(name=name, options=COMPRESSORS[name].Options())


def compress(context, name, *, by_node=True):
    options = AllReduce.Options(compression=choose(name), overlap="off")
    return AllReduce(flat_of(LENGTH), context, options, RunInfo(4, by_node=by_node))


def step(strategy, gradient):
    strategy.parameters.gradients[:] = gradient
    strategy.step(StepScalars(), lambda: None)
    return strategy.parameters.gradients.copy()


@pytest.mark.parametrize("nodes", PLACEMENTS)
@pytest.mark.parametrize("name", ["bf16", "int8", "sign", "topk"])
def test_compression_equals_that_of_one_rank_per_node(context, place, nodes, name):
    nodes, rank = place(nodes), context.rank
    strategy, reference = compress(context, name), choose(name).create(0)
    leads = rank == list(nodes).index(nodes[rank])
    leaders = Group(context.comm.Split(int(leads), rank))
    rng = np.random.default_rng(0)
    for number in range(4):
        if number == 2:  # as after a restart
            state, strategy = strategy.state(), compress(context, name)
            strategy.load_state(state)
        gradients = rng.integers(-999, 999, (4, LENGTH)).astype("f4")
        expected = gradients[nodes == nodes[rank]].sum(axis=0)
        if leads:
            reference.reduce(expected, leaders, "all gradients", [(0, LENGTH, (LENGTH,))])
        context.comm.Bcast(expected)
        np.testing.assert_array_equal(step(strategy, gradients[rank]), expected)
    assert strategy.report()["link_bytes"] == context.comm.bcast(reference.sent // 2)


def test_an_overflow_between_nodes_is_raised_on_all_ranks(context, place):
    place(PLACEMENTS[0])
    with raises(CollectiveError, "overflow"):
        step(compress(context, "fp16"), 30000)


@pytest.mark.parametrize("push_sum", [False, True])
def test_gossip_averages_within_nodes_and_sends_once_per_node(context, place, push_sum):
    place(PLACEMENTS[1])
    options = Gossip.Options(graph="ring", push_sum=push_sum)
    strategy = Gossip(flat_of(LENGTH), context, options, RunInfo(4, by_node=True))
    strategy.optimizer = SGD(strategy.shard, strategy.parameters.ops)
    strategy.start()
    strategy.parameters.values[:] = context.rank**2
    strategy.step(StepScalars(), lambda: None)
    np.testing.assert_allclose(strategy.parameters.values, 3.5)
    assert strategy.report()["link_bytes"] == 4 * (LENGTH + 1)


def test_gossip_keeps_its_graph_of_ranks_on_unequal_nodes(context, place):
    place(PLACEMENTS[2])
    strategy = Gossip(flat_of(LENGTH), context, None, RunInfo(4, by_node=True))
    assert "different numbers" in strategy.by_node_obstacle and strategy.graph.size == 4
