"""Asynchronous strategies on ranks that MPI reports to be on different nodes."""

from __future__ import annotations

import threading
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from mpidl.comm import mpi
from mpidl.comm.nodes import tcp
from mpidl.errors import ConfigError
from mpidl.optim import SGD
from mpidl.sync import STRATEGIES
from mpidl.sync.asynchronous import memory, node_average, progress
from tests.support.raising import raises
from tests.support.strategies.training import flat_of, work

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3)]
LENGTH = 300
CASES = {
    "gossip": ("async_gossip", {}),
    "hogwild": ("hogwild", {}),
    "server": ("parameter_server", {}),
    "server-overlap": ("parameter_server", {"overlap": True}),
    "one-sided": ("one_sided_server", {}),
    "one-sided-overlap": ("one_sided_server", {"overlap": True}),
}
FREQUENT = {"hogwild": {"average_every": 2}}
BOUNDED = {
    f"{case}-bounded": (name, options | {"staleness": 1})
    for case, (name, options) in CASES.items()
    if "server" in name
}


@pytest.fixture(autouse=True)
def _one_node_per_rank(context, monkeypatch):
    """Also split the parameters into several blocks of several pieces."""
    monkeypatch.setattr(type(context.comm), "Split_type", lambda comm, _, key: comm.Split(key))
    monkeypatch.setattr(tcp, "choose_piece", lambda comm, nodes: 280)
    monkeypatch.setattr(memory, "BLOCK", 800)
    monkeypatch.setattr(node_average, "BLOCK", 800)


def make(context, case, momentum=0.0, **more):
    name, options = (CASES | BOUNDED)[case]
    kind = STRATEGIES[name]
    strategy = kind(flat_of(LENGTH), context, kind.Options(**options, **more))
    strategy.optimizer = SGD(strategy.shard, strategy.parameters.ops, momentum=momentum)
    strategy.start()
    return strategy


def check_sum_of_gradients(context, strategy):
    """Check that two epochs apply each rank's gradients once, with the rate 0.1 / workers."""
    gradients = np.random.default_rng(0).normal(size=(context.size, strategy.parameters.length))
    done = sum(work(strategy, gradients[context.rank], 6 * strategy.workers) for _ in range(2))
    strategy.synchronize()
    counts = context.allgather_object(done, int)
    assert sum(counts) == strategy.report()["applied"] == 12 * strategy.workers
    expected = -0.1 / strategy.workers * (counts @ gradients)
    np.testing.assert_allclose(strategy.parameters.values, expected, atol=1e-5)
    assert "mpidl-progress" not in [thread.name for thread in threading.enumerate()]


@pytest.mark.core("server-*", "server")
@pytest.mark.ci
@pytest.mark.parametrize("case", CASES | BOUNDED)
def test_each_gradient_is_applied_once(context, case):
    """Hogwild! has no average within these epochs; one could overwrite an update."""
    check_sum_of_gradients(context, make(context, case))


@pytest.mark.slow
@pytest.mark.ranks(4)
@pytest.mark.parametrize("case", BOUNDED)
def test_two_servers(context, case):
    check_sum_of_gradients(context, make(context, case, servers=2))


@pytest.mark.core("server", "server-overlap")
@pytest.mark.ci
@pytest.mark.parametrize("case", CASES)
def test_without_thread_support(context, case, capsys):
    progress._report_missing_threads.cache_clear()
    serial = replace(context, thread_level=mpi.load().THREAD_FUNNELED)
    make(serial, case)
    check_sum_of_gradients(serial, make(serial, case, **FREQUENT.get(case, {})))
    assert capsys.readouterr().err.count("MPI_THREAD_MULTIPLE") == context.is_root


@pytest.mark.core("gossip", "server", "server-overlap")
@pytest.mark.ci
@pytest.mark.ranks(3)
@pytest.mark.parametrize("case", CASES)
def test_others_finish_the_epoch_during_one_pass_of_rank_0(context, case, tmp_path):
    finished = Path(context.bcast_object(str(tmp_path / "finished"), str))
    strategy = make(context, case, **FREQUENT.get(case, {}))
    strategy.begin_epoch(24)
    strategy.serve()
    done = 0
    while strategy.next_step() is not None:
        while context.is_root and not finished.exists():
            time.sleep(0.005)
        strategy.apply_gradients(0.1, strategy.optimizer.step)
        done += 1
    if context.rank == 1:
        finished.touch()
    strategy.end_epoch()
    counts = context.allgather_object(done, int)
    assert sum(counts) == 24 and counts[0] <= 2  # one step may be claimed in advance


@pytest.mark.core("hogwild")
@pytest.mark.ci
@pytest.mark.parametrize("case", ["gossip", "hogwild"])
def test_replicas_reach_their_mean_within_an_epoch(context, case, tmp_path):
    folder = Path(context.bcast_object(str(tmp_path), str))
    strategy = make(context, case, **FREQUENT.get(case, {}))
    values = strategy.parameters.values
    ramp = np.linspace(1, 2, values.size, dtype=np.float32)
    mean = ramp * (context.size - 1) / 2
    strategy.load_values(ramp * context.rank)
    strategy.begin_epoch(1 << 30)
    while len(list(folder.iterdir())) < context.size:
        strategy.next_step()
        if np.allclose(values, mean, atol=0.01):
            (folder / str(context.rank)).touch()
        time.sleep(0.002)
        strategy.apply_gradients(0.1, lambda lr: None)
    strategy.end_epoch()
    strategy.synchronize()
    np.testing.assert_allclose(values, mean, rtol=1e-4)


@pytest.mark.ci("one-sided-*")
@pytest.mark.parametrize("case", CASES | BOUNDED)
def test_workers_may_leave_an_epoch_early(context, case):
    strategy = make(context, case)
    strategy.begin_epoch(1000)
    strategy.serve()
    for _ in range(3 * context.rank):
        if strategy.next_step() is not None:
            strategy.apply_gradients(0.1, strategy.optimizer.step)
    strategy.end_epoch()
    assert sum(context.allgather_object(work(strategy, 1.0, 6), int)) == 6


@pytest.mark.ci
@pytest.mark.parametrize("case", [case for case in CASES if "server" in CASES[case][0]])
def test_each_worker_has_its_own_momentum(context, case):
    """The look-ahead must not reach the servers' parameters."""
    strategy = make(context, case, momentum=0.5)
    counts = context.allgather_object(work(strategy, context.rank + 1.0, 10), int)
    strategy.synchronize()
    total = sum((rank + 1) * (2 - 0.5**i) for rank, n in enumerate(counts) for i in range(n))
    np.testing.assert_allclose(strategy.parameters.values, -0.1 * total / strategy.workers, 1e-5)


def test_overlap_needs_staleness(context):
    with raises(ConfigError, setting="sync.overlap"):
        make(context, "server-overlap", staleness=0)
