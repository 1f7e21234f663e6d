"""A run reports what it does to a module's data, and the settings that it names undo that."""

from pathlib import Path

import numpy as np
import pytest

import mpidl
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401

torch = pytest.importorskip("torch")

NET = """
import torch

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.linspace(-0.1, 0.1, 18).reshape(2, 3, 3))

    def forward(self, x):
        return torch.nn.functional.softplus(torch.conv1d(x, self.weight, padding=1))
"""
RUN = """
data.train = "data"
model = {name = "net.py:Net", series_channels_first = true}
loss.name = "torch.nn:CrossEntropyLoss"
optim = {name = "sgd", lr = 0.1, momentum = 0, schedule = "constant"}
train = {epochs = 3, global_batch = 16, micro_batches = 2, output = "run"}
"""
RNG = np.random.default_rng(0)
X = (RNG.normal(size=(16, 3, 40)) * [[1], [2], [3]] + 1).astype("f4")
Y = RNG.uniform(size=(16, 2, 40)).astype("f4")


def prepare(options=""):
    np.savez("a.npz", x=X, y=Y)
    Path("net.py").write_text(NET)
    Path("run.toml").write_text(RUN)
    command(f"shard a.npz {options} --out data")


@pytest.mark.slow
def test_without_scaling_a_run_equals_plain_pytorch(capfd):
    prepare()
    command("train run.toml --set data.mean=0 --set data.std=1 --set task.normalize=false")
    lines = capfd.readouterr().err
    assert "is not scaled; targets are not scaled" in lines and "warning" not in lines
    code = {}
    exec(NET, code)
    net = code["Net"]()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    for _ in range(3):
        optimizer.zero_grad()
        torch.nn.CrossEntropyLoss()(net(torch.tensor(X)), torch.tensor(Y)).backward()
        optimizer.step()
    expected = net(torch.tensor(X)).detach()
    np.testing.assert_allclose(mpidl.load("run").predict(X), expected, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "--axes sample,channel,time"])
def test_series_get_statistics_by_channel_and_any_length(options, capfd):
    prepare(options)
    command("train run.toml --set task.normalize=true")
    lines = capfd.readouterr().err
    assert "standardized by channel" in lines and "task.normalize = false" in lines
    np.savez("new.npz", x=X[..., :25])
    command("predict run new.npz --out p.npz")
    over = {"axis": (0, 2), "keepdims": True}
    scaled = torch.tensor((X[..., :25] - X.mean(**over)) / X.std(**over))
    expected = mpidl.load("run").module(scaled).detach().numpy() * Y.std(**over) + Y.mean(**over)
    got = np.load("p.npz")["value"]
    np.testing.assert_allclose(got.swapaxes(1, 2) if options else got, expected, atol=1e-3)


def test_normalize_applies_to_an_unnamed_task():
    Path("run.toml").write_text('data.train = "data"\ntask.normalize = false')
    assert mpidl.load_config("run.toml").task.to_tree()["normalize"] is False
