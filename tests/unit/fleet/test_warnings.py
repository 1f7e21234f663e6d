"""A resume fills the program's own values, and a loop rejects networks that start equal."""

from contextlib import nullcontext

import numpy as np
import pytest

from mpidl import data, fleet, nn, optim
from mpidl.errors import ConfigError
from mpidl.fleet.values import restore_values


@pytest.fixture
def make(context, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("mpidl.fleet.stopping.stops.catch_signals", lambda: None)
    fleet.init()

    def make_optimizer(seed=None, **options):
        model = nn.Model([nn.Dense(2), nn.Dense(1)], (1,), fleet.create_ops("numpy"))
        if seed is not None:
            model.parameters.initialize(seed)
        return fleet.distributed_optimizer(optim.SGD(model.parameters, model.ops), model, **options)

    return make_optimizer


def test_values_are_restored_in_place():
    history, viewed, inner, shared, weights = [0], np.zeros(4), [], np.zeros(1), np.zeros(3)
    values = {"list": history, "view": viewed[:2], "nested": {"a": (inner,), "b": 0}}
    values |= {"first": shared, "second": shared, "best": weights[:1], "grown": np.zeros(0)}
    saved = {"list": [1, 2], "view": np.ones(2), "nested": {"a": ([3],)}, "added": 4}
    saved |= {name: np.full(1, 5.0 + n) for n, name in enumerate(list(values)[3:])}
    restore_values(values, saved, [weights])
    np.testing.assert_equal(values, saved)
    assert (history, list(viewed), inner) == ([1, 2], [1, 1, 0, 0], [3]) and not weights.any()


@pytest.mark.parametrize("resumes_first", [False, True])
def test_a_resume_keeps_the_programs_array(resumes_first, make):
    with data.ShardWriter("data") as writer:
        writer.append(x=np.ones((4, 1)))
    for epochs in (1, 2):
        with make() as optimizer:
            if resumes_first:
                optimizer.resume("run")
            totals = optimizer.loop_values.setdefault("totals", np.zeros(1))
            for epoch in optimizer.iterate_epochs("data", 4, epochs=epochs, folder="run"):
                for _ in epoch:
                    totals += 1
                    optimizer.step(0.1, count=0)
    assert totals == 2


@pytest.mark.parametrize("seed", [None, 0, 1])
def test_twins_are_rejected_unless_the_program_has_initialized_them(seed, make):
    expectation = pytest.raises(ConfigError, match="equal weights")
    with make(seed) as twin, expectation if seed is None else nullcontext():
        make(others={"twin": twin}).close()
