"""Batch norm and state that a dry run does not show: a run equals one rank, or it stops."""

from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.checkpoint import read_checkpoint
from mpidl.errors import ConfigError
from tests.support.raising import raises

pytest.importorskip("torch")
pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2), pytest.mark.ci]

CODE = """
import torch
from torch import nn

# What `from torch import batch_norm` gives while no other test has a synchronized module
from mpidl.base.patches.batch_norm import torch_batch_norm as batch_norm

def standardize(x):
    return torch.nn.functional.batch_norm(x, None, None, training=True)

class Late(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner, self.head = nn.Linear(3, 4), nn.Linear(4, 1)

    def normalize(self, h):
        return standardize(h)

    def forward(self, x):
        h = self.inner(x)
        return self.head(self.normalize(h) if self.training and x.min() > 2 else h)

class Native(Late):
    def normalize(self, h):
        return torch.native_batch_norm(h, None, None, None, None, True, 0.1, 1e-5)[0]

class Imported(Late):
    def normalize(self, h):
        return batch_norm(h, None, None, None, None, True, 0.1, 1e-5, False)

class Operator(Late):
    def normalize(self, h):
        return torch.ops.aten.native_batch_norm(h, None, None, None, None, True, 0.1, 1e-5)[0]

class Centered(nn.Linear):
    def __init__(self):
        super().__init__(3, 1)
        self.register_buffer("center", torch.zeros(3))

    def forward(self, x):
        if self.training and x.min() > 2:
            self.center.lerp_(x.mean(0), 0.1)
        return super().forward(x - self.center)

class LatePeak(nn.Linear):
    def __init__(self):
        super().__init__(3, 1)
        self.register_buffer("peak", torch.ones(()))
        self.calls = 0

    def forward(self, x):
        self.calls += self.training
        if self.training and self.calls > 5:
            self.peak.lerp_(x.max(), 0.5)
        return super().forward(x / self.peak.clone())

class Spectral(nn.Sequential):
    def __init__(self):
        super().__init__(nn.utils.spectral_norm(nn.Linear(3, 3)), nn.Linear(3, 1))
"""
X = np.random.default_rng(0).random((32, 3), np.float32) + 3


@pytest.fixture
def fit(context, tmp_path, monkeypatch):
    monkeypatch.chdir(context.bcast_object(str(tmp_path), str))
    if context.is_root:
        Path("net.py").write_text(CODE)
    context.barrier()

    def run(name, output="run", model=None, epochs=1, rows=32, **settings):
        mpidl.fit(
            *(X[:rows], np.sin(X[:rows, :1])),
            model={"name": f"net.py:{name}", **(model or {})},
            output=output,
            epochs=epochs,
            batch_size=8,
            validation=0,
            verbose=False,
            data={"mean": 0.0, "std": 1.0},
            optim={"name": "sgd", "lr": 0.05},
            **settings,
        )
        return read_checkpoint(max(Path(output).glob("checkpoints/step-*.h5")))

    return run


def test_a_call_in_a_branch_that_the_dry_run_skips_is_synchronized(fit, context):
    shared = fit("Late")
    alone = fit("Late", f"alone-{context.rank}", comm=context.alone())
    assert shared.buffers
    for name, values in shared.buffers.items():
        np.testing.assert_allclose(values, alone.buffers[name], atol=2e-4)


@pytest.mark.parametrize("name", ["Native", "Imported", "Operator"])
def test_an_operator_that_cannot_be_synchronized_stops(fit, name):
    with raises(ConfigError, setting="model.synchronized"):
        fit(name)
    if name == "Native":
        fit(name, model={"synchronized": False})


def test_a_buffer_that_follows_the_samples_stops_in_the_first_steps(fit):
    with raises(ConfigError, setting="train.per_rank_state", match="center"):
        fit("Centered")
    fit("Centered", train={"per_rank_state": True})


@pytest.mark.parametrize(("every", "saved"), [(0, 8), (3, 6)])
def test_a_buffer_that_follows_the_samples_later_stops_after_a_checkpoint(fit, every, saved):
    settings = {"epochs": 4, "checkpoint": {"every_steps": every}}
    with raises(ConfigError, setting="train.per_rank_state", match="peak"):
        fit("LatePeak", **settings)
    assert read_checkpoint(max(Path("run").glob("checkpoints/step-*.h5"))).meta.step == saved
    with raises(ConfigError, setting="train.per_rank_state"):
        fit("LatePeak", resume=True, **settings)
    assert fit("LatePeak", resume=True, train={"per_rank_state": True}, **settings).meta.step == 16


def test_a_run_of_an_earlier_release_continues_with_such_a_buffer(fit, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(mpidl, "__version__", "0.15.0")
        fit("LatePeak")
    assert fit("LatePeak", epochs=3, resume=True).meta.step == 12


def test_a_rank_without_samples_in_the_last_batch_causes_no_stop(fit):
    assert fit("Spectral", epochs=2, rows=25).meta.step == 8
