"""A module that samples in `forward` gets the same fresh noise on every route."""

import json
from pathlib import Path

import numpy as np
import pytest

import mpidl
from tests.support.requirements import needs_torch
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    rmse,
    shard_arrays,
    train,
)

NET = """
import torch

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def forward(self, x):
        return self.layer(x + torch.randn_like(x))
"""


@pytest.mark.ci
@needs_torch
def test_every_route_draws_the_same_fresh_noise(capsys):
    Path("net.py").write_text(NET)
    x = np.r_[np.random.default_rng(0).normal(size=(32, 2)), np.ones((1500, 2))].astype("f4")
    y = x.sum(axis=1)
    shard_arrays({"x": x, "y": y}, 32)
    train(model={"name": "net.py:Net"})
    scores = []
    for line in ("evaluate run", "predict run data/validation --metrics --out p.npz"):
        command(f"{line} --json")
        record = json.loads(capsys.readouterr().out.splitlines()[-1])
        scores.append(record.get("metrics", record)["rmse"])
    values = np.load("p.npz")["value"]
    assert len(np.unique(values)) > 1490
    run = mpidl.load("run")
    np.testing.assert_array_equal(run.predict(x[32:]), values)
    scores.append(run.evaluate(x[32:], y[32:])["rmse"])
    assert scores == pytest.approx([rmse(values, y[32:])] * 3)
