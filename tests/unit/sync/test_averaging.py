"""Local SGD and gossip follow their formulas in every step, also across epochs and a resume."""

from functools import partial

import numpy as np
import pytest
from numpy.testing import assert_allclose

from mpidl.sync import Graph, StepScalars
from tests.support.strategies.traced import build_parameters, start_strategy
from tests.support.thread_nodes import on_nodes

STEPS, EPOCH, LENGTH = 21, 8, 16
RESUMED = (4, 13)  # after these steps


class Replicas:
    """The reference: each rank's weights and momentum, and the data of a quadratic loss."""

    def __init__(self, size):
        rng = np.random.default_rng(size)
        self.targets = rng.normal(size=(STEPS + 1, size, LENGTH))
        self.counts = rng.integers(0, 5, (STEPS + 1, size)) + (np.arange(size) == 0)
        self.values = np.tile(build_parameters(LENGTH).values, (size, 1))
        self.momenta = np.zeros_like(self.values)

    def update(self, step, is_warmup):
        gradients = self.values - self.targets[step]
        if is_warmup:
            gradients[:] = np.average(gradients, 0, self.counts[step])
        self.momenta = 0.5 * self.momenta + gradients
        self.values = self.values - 0.1 * self.momenta

    def train(self, name, options, run, nodes):
        """Return the weights (step, rank, element) that the strategy gives."""

        def start(context):
            parameters = build_parameters(LENGTH, context.rank)
            return start_strategy(name, options, parameters, context, run=run, momentum=0.5)

        def resume(strategy):
            state, resumed = strategy.state(), start(strategy.context)
            resumed.load_state(state)
            return resumed

        def train_rank(context):
            strategy, history = start(context), []
            for step in range(1, STEPS + 1):
                parameters, at = strategy.parameters, (step, context.rank)
                parameters.gradients[...] = parameters.values - self.targets[at]
                update = partial(strategy.optimizer.step, 0.1)
                strategy.step(StepScalars(count=self.counts[at]), update)
                assert strategy.reduces_gradients == (step <= run.get("warmup_steps", 0))
                if step in RESUMED:
                    strategy = resume(strategy)
                if step % EPOCH == 0:
                    strategy.synchronize()
                history.append(strategy.parameters.values.copy())
            return history

        return np.swapaxes(on_nodes(nodes, train_rank), 0, 1)


@pytest.mark.parametrize(("warmup", "decay", "rate"), [(0, 0, 1), (2, 0.6, 0.8), (1, 0, 0.5)])
def test_local_sgd_averages_by_samples_at_each_period(warmup, decay, rate):
    replicas = Replicas(3)
    options = {"steps": 3, "slow_momentum": decay, "slow_rate": rate}
    history = replicas.train("local_sgd", options, {"warmup_steps": warmup}, (0, 0, 1))
    average, outer, samples = replicas.values[0], 0, 0
    for step, actual in enumerate(history, 1):
        replicas.update(step, step <= warmup)
        samples = samples + replicas.counts[step]
        if step <= warmup:
            average, samples = replicas.values[0], 0
        elif (step - warmup) % 3 == 0 or step % EPOCH == 0:
            outer = decay * outer + average - np.average(replicas.values, 0, samples)
            average, samples = average - rate * outer, 0
            replicas.values[:] = average
        if step % EPOCH == 0:
            replicas.momenta[:] = replicas.momenta.mean(axis=0)
        assert_allclose(actual, replicas.values, err_msg=f"step {step}")


@pytest.mark.parametrize(
    ("options", "run"),
    [
        ({"graph": "exponential"}, {}),
        ({"graph": "ring", "period": 2}, {"warmup_steps": 3}),
        ({"graph": "random"}, {"seed": 5}),
        ({"graph": "random", "push_sum": True}, {"seed": 1}),
        ({"graph": "random", "push_sum": True, "period": 3}, {"by_node": True}),
    ],
    ids=str,
)
def test_gossip_mixes_along_its_graph_and_keeps_the_mean(options, run):
    local = 2 if run.get("by_node") else 1
    nodes = (0, 0, 1, 1, 2, 2)[: 4 + local]
    replicas = Replicas(len(nodes))
    history = replicas.train("gossip", options, run, nodes)
    members, seed = len(nodes) // local, run.get("seed", 0)
    graph = Graph(options["graph"], members, seed, directed="push_sum" in options)
    weights, reach, rounds = np.ones(len(nodes)), np.eye(len(nodes)), 0
    for step, actual in enumerate(history, 1):
        is_warmup = step <= run.get("warmup_steps", 0)
        replicas.update(step, is_warmup)
        mean = np.average(replicas.values, 0, weights)
        if not is_warmup and step % options.get("period", 1) == 0:
            matrix = np.kron(graph.matrix(rounds), np.full((local, local), 1 / local))
            replicas.values = (matrix * weights) @ replicas.values / (matrix @ weights)[:, None]
            weights, reach, rounds = matrix @ weights, matrix @ reach, rounds + 1
        if step % EPOCH == 0:
            replicas.values[:], weights[:] = mean, 1
            replicas.momenta[:] = replicas.momenta.mean(axis=0)
        assert_allclose(actual, replicas.values, err_msg=f"step {step}")
        assert_allclose(np.average(actual, 0, weights), mean)
    assert reach.all()


@pytest.mark.parametrize(("name", "period"), [("local_sgd", 8), ("gossip", 16)])
@pytest.mark.parametrize("flag", ["stop", "failed"])
def test_a_flag_of_one_rank_reaches_all_ranks_in_the_same_step(name, period, flag):
    def train(context):
        strategy = start_strategy(name, {}, build_parameters(LENGTH), context)
        flagged, updates = [], []
        for step in range(1, 2 * period + 2):
            is_set = context.rank == 1 and step in (3, 2 * period + 1)
            sums = strategy.step(StepScalars(count=1, **{flag: is_set}), lambda: updates.append(1))
            flagged += [step] * int(getattr(sums, flag))
        assert len(updates) == step - 2 * (flag == "failed" and context.rank == 1)
        return flagged, getattr(strategy.synchronize(), flag)

    assert on_nodes((0, 0, 0), train) == [([period], 1)] * 3
