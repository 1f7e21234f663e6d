"""Inference follows a checkpoint's record of its module, or else tries it on one sample."""

import sys

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main

pytestmark = pytest.mark.slow

torch = pytest.importorskip("torch")

CODE = """
import sys, torch

class Net(torch.nn.Module):
    def __init__(self, kind: str):
        super().__init__()
        self.kind, self.linear, self.norm = kind, torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3)
        self.register_buffer("shift", torch.zeros(1))
        if kind == "double":
            self.double()

    def forward(self, x):
        sys.passes.append((len(x), self.training, torch.is_grad_enabled()))
        if self.kind == "forces":
            x = x.detach().requires_grad_()
            return torch.autograd.grad(self.linear(x).tanh().sum(), x, create_graph=True)[0]
        if self.kind == "resizes" and self.training:
            self.shift.resize_(3).copy_(torch.arange(3.0))
        if self.kind == "caches" and self.training:
            self.latest = x.detach().mean()
        if self.kind == "double" and self.training:
            x = x @ torch.eye(3, dtype=torch.float32)
        y = self.norm(self.linear(x)) + self.shift
        if self.kind == "samples":
            return y + torch.randn(len(x), 8, 64).add(0).add(0).add(0).mean((1, 2))[:, None]
        if self.kind == "pools":
            return y.squeeze()[..., :1]
        if self.kind == "centers":
            return y - (y + torch.zeros(512, 1, 1)).add(0).mean(0).mean(0)
        if self.kind == "sorts":
            return y.sort(0)[0] + torch.zeros(len(x), 512).add(0)[:, :1]
        if self.kind == "wide":
            return y + torch.zeros(len(x), 512).add(0)[:, :1]
        if self.kind == "half":
            assert torch.is_autocast_enabled("cpu")
        if self.kind == "labels" and not self.training:
            return y.argmax(1)
        return y.squeeze() if self.kind == "squeezes" else y
"""
X = np.random.default_rng(0).normal(size=(16, 3)).astype(np.float32)


@pytest.fixture(params=[True, False], ids=["recorded", "tried"])
def is_recorded(request, monkeypatch):
    if not request.param:  # as in 0.9.0
        monkeypatch.setattr("mpidl.train.state.saver.record_module_call", lambda parts: None)
    return request.param


@pytest.fixture
def train(tmp_path, monkeypatch, is_recorded):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "passes", [], raising=False)
    (tmp_path / "net.py").write_text(CODE)

    def run(kind, validation, y=2 * X, **settings):
        model = {"name": "net.py:Net", "kind": kind, "kernels": "pytorch"}
        options = {"epochs": 1, "batch_size": 8, "test": None, "verbose": False}
        trained = mpidl.fit(X, y, model=model, validation=validation, **options, **settings)
        sys.passes.clear()
        return trained

    return run


@pytest.mark.ci("recorded-*", "*-squeezes-*")
@pytest.mark.parametrize(
    ("kind", "others"),
    [
        ("plain", []),
        ("resizes", []),
        ("forces", [(1, False, True)]),
        ("squeezes", [(2, False, False)]),
    ],
)
def test_the_trial_is_as_small_as_the_module_allows(train, context, kind, others, is_recorded):
    run = train(kind, (X, 2 * X))
    mpidl.Predictor(run.path, context)
    assert set(sys.passes) == (set() if is_recorded else {(1, False, False), *others})
    error = np.sqrt(np.mean((run.predict(X) - 2 * X) ** 2))
    assert error == pytest.approx(run.metrics["rmse"][-1], rel=1e-5)


@pytest.mark.ci("recorded")
def test_an_export_does_not_miss_a_cache_of_training(train, capfd, is_recorded):
    assert not main(
        ["export", str(train("caches", None).path), "--names=module", "--out=a.safetensors"]
    )
    assert ((1, True, True) in sys.passes) != is_recorded
    assert "latest" not in "".join(capfd.readouterr())


@pytest.mark.ci("recorded")
def test_a_module_with_other_outputs_in_evaluation_mode_still_loads(train, context):
    assert mpidl.Predictor(train("labels", None).path, context).model.output_shape == (3,)


@pytest.mark.ci("recorded-*", "*-centers")
@pytest.mark.parametrize("kind", ["samples", "centers"])
def test_a_module_that_samples_gets_the_batches_of_its_validation(kind, train, monkeypatch):
    monkeypatch.setattr("mpidl.backend.ops.Ops.pass_bytes", 8192)
    run = train(kind, (X, 2 * X))
    error = np.sqrt(np.mean((run.predict(X) - 2 * X) ** 2))
    assert error == pytest.approx(run.metrics["rmse"][-1], rel=1e-5)


@pytest.mark.ci
@pytest.mark.parametrize("is_recorded", [True])
def test_any_operator_may_mix_the_samples_of_a_recorded_module(train, monkeypatch):
    test_a_module_that_samples_gets_the_batches_of_its_validation("sorts", train, monkeypatch)


@pytest.mark.ci
def test_a_module_that_mixes_samples_keeps_its_batches_without_validation(train, monkeypatch):
    monkeypatch.setattr("mpidl.backend.ops.Ops.pass_bytes", 8192)
    train("centers", None).predict(X)
    assert max(samples for samples, *_ in sys.passes) > 1


@pytest.mark.ci("recorded")
def test_activations_that_autograd_does_not_keep_limit_the_batch(train, monkeypatch):
    monkeypatch.setattr("mpidl.backend.ops.Ops.pass_bytes", 8192)
    train("wide", None).predict(X)
    assert set(sys.passes) == {(1, False, False)}


@pytest.mark.ci("recorded")
def test_a_module_that_needs_its_precision_keeps_it(train):
    assert train("half", None, train={"precision": "bfloat16"}).predict(X).shape == X.shape


@pytest.mark.ci("recorded")
def test_a_module_may_squeeze_before_its_only_output(train):
    assert train("pools", None, X[:, 0]).predict(X).shape == (16,)


@pytest.mark.ci("recorded")
def test_a_module_that_training_has_converted_predicts_in_float32(train):
    assert train("double", None).predict(X).dtype == np.float32


@pytest.mark.ci("recorded-*", "*-y.squeeze(0)")
@pytest.mark.parametrize("result", ["y.squeeze(0)", "y[0] if len(y) == 1 else y"])
def test_a_module_may_return_a_single_image_without_its_batch(
    result, tmp_path, monkeypatch, is_recorded
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "net.py").write_text(f"""
import torch

class Net(torch.nn.Conv2d):
    def __init__(self):
        super().__init__(1, 1, 1)

    def forward(self, x):
        y = super().forward(x)
        return {result}
""")
    x = np.random.default_rng(0).normal(size=(16, 8, 8, 1)).astype("f4")
    options = {"validation": None, "test": None, "verbose": False}
    run = mpidl.fit(x, x, model="net.py:Net", epochs=1, batch_size=16, **options)
    assert run.predict(x).shape == x.shape
