"""A loop warns of values that a resume detaches, and of networks that start equal."""

import numpy as np
import pytest

from mpidl import data, fleet, nn, optim
from mpidl.fleet.values import replace_values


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


def test_only_values_that_the_program_holds_are_detached():
    array, history, viewed, inner = np.zeros(2), [], np.zeros(4), []
    values = {"array": array, "list": history, "view": viewed[:2], "nested": {"a": (inner,)}}
    held = list(values)
    values |= {"number": 1.0, "new": [[], np.zeros(2)], "reshaped": np.zeros(4).reshape(2, 2)}
    assert replace_values(values, dict.fromkeys([*values, "added"], 7)) == held
    assert set(values.values()) == {7}


@pytest.mark.parametrize("resumes_first", [False, True])
def test_a_resume_warns_if_it_detaches_an_array(resumes_first, make, capsys):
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
    assert totals == 1 + resumes_first
    assert capsys.readouterr().err.count("['totals']") == (not resumes_first)


@pytest.mark.parametrize("seed", [None, 0, 1])
def test_twins_get_a_warning_unless_the_program_has_initialized_them(seed, make, capsys):
    with make(seed) as twin, make(others={"twin": twin}):
        assert ("equal weights" in capsys.readouterr().err) == (seed is None)
