"""Runs of a PyTorch module with state: resuming, reloading, warnings and float64."""

from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.checkpoint import read_checkpoint
from mpidl.errors import ConfigError
from tests.support.raising import raises

pytest.importorskip("torch")
pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2), pytest.mark.slow]

CODE = """
import numpy as np
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner, self.head = nn.Linear(3, 4), nn.Linear(4, 1)
        self.register_buffer("center", torch.zeros(4))
        self.register_buffer("unseeded", torch.ones(4))
        self.unseeded += torch.tensor(np.random.default_rng().random(4) * self.SPREAD)
        self.constant, self.passes, self.last = torch.randn(4), 0, 0.0

    SPREAD = 0.0

    def forward(self, x):
        h = self.inner(x) * self.unseeded + self.constant + self.last
        if self.training:
            self.passes += 1
            if self.passes > 7:  # later than any trial
                self.center.data.mul_(0.5).add_(h.detach().mean(0), alpha=0.5)
                self.last = float(h.detach().mean()) / 8
        return self.head((h - self.center).tanh())

class Unseeded(Net):
    SPREAD = 1.0

class Noisy:
    def __init__(self):
        self.calls = 0

    def __call__(self, outputs, targets):
        self.calls += 1
        return (outputs - targets + torch.randn(1) / self.calls).square().mean()

def wide():
    module = nn.Linear(3, 1).double()
    nn.init.constant_(module.weight, 1 / 3)
    nn.init.constant_(module.bias, 1e6 / 3)
    return module
"""
X = np.random.default_rng(0).standard_normal((32, 3))
Y = np.sin(X[:, :1])


@pytest.fixture
def fit(context, tmp_path, monkeypatch):
    folder = context.bcast_object(str(tmp_path), str)
    monkeypatch.chdir(folder)
    if context.is_root:
        (tmp_path / "net.py").write_text(CODE)
    context.barrier()

    def run(model, output, y=Y, **settings):
        defaults = {
            "epochs": 3,
            "batch_size": 8,
            "validation": (X, y),
            "data": {"mean": 0.0, "std": 1.0},
            "task": {"name": "regression", "normalize": False},
            "optim": {"name": "sgd", "lr": 0.05, "schedule": "constant", "clip_norm": 0},
        }
        settings = defaults | settings
        return mpidl.fit(X, y, model=f"net.py:{model}", output=output, verbose=False, **settings)

    return run


def last_checkpoint(output):
    return read_checkpoint(max(output.glob("checkpoints/step-*.h5")))


def test_a_run_resumes_exactly_within_an_epoch_and_names_inexact_state(fit, context, capfd):
    train = {"micro_batches": 4, "seed": 5, "per_rank_state": True}
    fit("Net", "whole", loss="net.py:Noisy", train=train, checkpoint={"every_steps": 9})
    warnings = capfd.readouterr().err
    fit("Net", "parts", loss="net.py:Noisy", train=train | {"max_steps": 6})
    fit("Net", "parts", loss="net.py:Noisy", train=train, resume=True)
    whole, parts = (last_checkpoint(Path(name)) for name in ("whole", "parts"))
    for name, array in (whole.buffers | whole.state.shared).items():
        np.testing.assert_array_equal((parts.buffers | parts.state.shared)[name], array, name)
    for name in ("passes", "center", "last", "calls", "train.micro_batches"):
        assert (name in warnings) == context.is_root


def test_the_saved_model_is_the_one_that_was_evaluated(fit):
    run = fit("Unseeded", "run", train={"seed": 5, "per_rank_state": True})
    assert run.evaluate(X, Y)["loss"] == pytest.approx(min(run.metrics["loss"]), rel=1e-6)


def test_a_private_run_saves_no_attribute_that_depends_on_samples(fit, context, capfd):
    privacy = {"clip": 1.0, "noise": 1.0, "delta": 0.01}
    accepted = {"train": {"per_rank_state": True}, "checkpoint": {"ignore": ["center"]}}
    fit("Net", "run", epochs=1, privacy=privacy, **accepted)
    saved = last_checkpoint(Path("run"))
    assert not any("python" in name for name in (*saved.meta.own, *saved.meta.shared))
    assert ("passes" in capfd.readouterr().err) == context.is_root


def test_a_float64_module_keeps_the_digits_of_its_data(fit):
    y = X.sum(1, keepdims=True) / 3 + 1e6 / 3
    predictions = fit("wide", "run", y, epochs=1, sync={"strategy": "zero"}).predict(X)
    np.testing.assert_allclose(predictions.reshape(y.shape), y, rtol=1e-14)
    with raises(ConfigError, setting="sync.compression"):
        fit("wide", "compressed", sync={"compression": "topk"})
