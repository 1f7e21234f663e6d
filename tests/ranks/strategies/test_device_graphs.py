"""All ranks run a step eagerly, capture it, or replay the same capture, whatever each one sees."""

import numpy as np
import pytest

from mpidl.collectives import Group, all_reduce
from mpidl.nn import Dense, Model
from mpidl.options import Place
from mpidl.sync import STRATEGIES, RunInfo
from mpidl.train.step.graphs import MAX_GRAPHS, GraphCache
from tests.support.strategies.devices import _devices  # noqa: F401

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3)]


class Steps:
    """Steps that add the number of ranks to `total`, and record how they ran."""

    def __init__(self, context, monkeypatch):
        from mpidl.backend.cupy_ops import CupyOps

        monkeypatch.setenv("MPIDL_NCCL", "1")
        self.ops = CupyOps(context.rank + 1)
        self.group = Group(context.comm, name="graphs")
        self.cache = GraphCache(Model([Dense(2)], (2,), self.ops), self.group)
        self.total = self.ops.xp.zeros(1, np.float32)
        self.calls = 0
        self.history = []
        self.waits_in_capture = False

    def work(self):
        self.calls += 1
        ones = self.ops.xp.ones(1, np.float32)
        all_reduce(ones, comm=self.group)
        self.total += ones
        if self.waits_in_capture:
            self.ops.to_host(ones)
        return self.calls

    def run(self, key):
        self.history.append((self.cache.run(key, self.work), self.calls))


@pytest.mark.core("0")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_ranks_take_the_same_path(context, monkeypatch, seed):
    steps, rng = Steps(context, monkeypatch), np.random.default_rng([seed, context.rank])
    monkeypatch.setattr(steps.ops, "has_small_graphs", lambda: rng.random() < 0.8)
    for step in range(80):
        event = rng.integers(40)
        if event == 0:  # a workspace has grown, as in a larger validation batch
            steps.ops.allocations += 1
        elif event == 1:
            steps.cache.clear()
        steps.run(step % 2 if context.rank else int(rng.integers(1 + seed)))
        assert len(steps.cache.graphs) <= MAX_GRAPHS
    histories = context.allgather_object(steps.history, list[tuple[int, int]])
    assert all(history == histories[0] for history in histories)
    assert steps.calls < 80 and steps.ops.to_host(steps.total) == 80 * context.size


def test_a_rank_with_constant_buffers_does_not_force_new_captures(context, monkeypatch):
    steps = Steps(context, monkeypatch)
    for step in range(10):
        steps.run(step % 2 if context.rank else None)
    assert steps.calls == 4  # two eager steps and two captures


def test_a_capture_that_fails_on_one_rank_ends_graphs_on_all(context, monkeypatch, capfd):
    steps = Steps(context, monkeypatch)
    steps.waits_in_capture = context.rank == 1
    for _ in range(5):
        steps.run(0)
    assert not steps.cache.graphs and steps.ops.to_host(steps.total) == 5 * context.size
    assert capfd.readouterr().err.count("no CUDA graphs") == (context.rank == 1)


@pytest.mark.parametrize(
    "settings, has_trainer, overlap, overlaps",
    [
        ({"algorithm": "ring"}, True, "off", False),
        ({"algorithm": "native"}, True, "off", False),
        ({"algorithm": "ring", "overlap": "layers"}, True, "layers", False),
        ({"algorithm": "ring"}, False, "thread", False),  # a loop sees summed gradients
        ({"compression": {"name": "sign"}}, True, "thread", False),
        ({"algorithm": "ring", "bucket_mib": 1e-4}, True, "thread", True),
    ],
)
def test_one_bucket_leaves_the_passes_to_a_graph(
    context, monkeypatch, settings, has_trainer, overlap, overlaps
):
    from mpidl.backend.cupy_ops import CupyOps

    monkeypatch.setenv("MPIDL_NCCL", "0")
    model, kind = Model([Dense(8), Dense(8)], (8,), CupyOps(0)), STRATEGIES["allreduce"]
    run = RunInfo(ranks=context.size, host_memory=False, has_trainer=has_trainer)
    strategy = kind(model.parameters, context, kind.Options.read(settings, Place()), run)
    assert (strategy.overlap, strategy.overlaps) == (overlap, overlaps)
