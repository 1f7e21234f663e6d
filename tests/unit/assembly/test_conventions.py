"""A user's module and loss mean in a run what they mean in plain PyTorch."""

from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import nn as layers
from mpidl.errors import ConfigError
from mpidl.nn.specs import Bound
from mpidl.task.conventions import Conventions
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401

torch = pytest.importorskip("torch")
F = torch.nn.functional

SOURCE = """
import torch
from torch.nn import functional as F

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.a, self.b = torch.nn.Linear(3, 2), torch.nn.Linear(3, 2)

    def forward(self, x):
        z, w = self.a(x), self.b(x)
        return {forward}

def loss(o, y):
    return {loss}
"""
RNG = np.random.default_rng(0)
X = RNG.normal(size=(32, 3)).astype("f4")
FAR = (X[:, :2] * [2, 3] + [300, 50]).astype("f4")
BINARY = (X[:, :2] > 0).astype("f4")
SGD = {"name": "sgd", "lr": 0.05, "momentum": 0, "weight_decay": 0, "schedule": "constant"}


def fit(forward, loss, y, **settings):
    """Take three steps on the whole dataset."""
    Path("net.py").write_text(SOURCE.format(forward=forward, loss=loss))
    settings = {"epochs": 3, "output": "run", "data": {"mean": 0, "std": 1}} | settings
    settings.setdefault("loss", "net.py:loss" if loss else None)
    return mpidl.fit(
        X, y, validation=(X + 1, y), model="net.py:Net", optim=SGD, batch_size=32, **settings
    )


def train_plainly(y, criterion=None, restore=lambda outputs: outputs):
    code = {}
    exec(Path("net.py").read_text(), code)
    net = code["Net"]()
    optimizer = torch.optim.SGD(net.parameters(), SGD["lr"])
    for _ in range(3):
        optimizer.zero_grad()
        (criterion or code["loss"])(restore(net(torch.tensor(X))), torch.tensor(y)).backward()
        optimizer.step()
    return restore(net(torch.tensor(X))).detach().numpy()


def load_last():
    return mpidl.load(max(Path("run/checkpoints").glob("step*.h5")))


def read_conventions():
    from mpidl.assembly.inputs import read_checkpoint_spec

    return read_checkpoint_spec(Path("run/checkpoints/best.h5")).meaning


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("z", [Bound.NONE]),
        ("x[:, :2] + z.tanh()", [Bound.NONE]),
        ("z.relu() - w.relu()", [Bound.NONE]),
        ("z * w.sigmoid()", [Bound.NONE]),
        ("F.softplus(z) + 1e-6", [Bound.SOME]),
        ("torch.tensor([2, 3]) * z.sigmoid() + 1", [Bound.SOME]),
        ("F.elu(z) + 1", [Bound.SOME]),
        ("z.clamp(min=0).squeeze()", [Bound.SOME]),
        ("z.square() * w.exp()", [Bound.NONNEGATIVE]),
        ("z.sigmoid().chunk(2, 1)[0]", [Bound.PROBABILITY]),
        ("z.log_softmax(1).exp()", [Bound.PROBABILITY]),
        ("torch.stack([z[:, 0], w[:, 1].exp()], 1)", [Bound.NONE, Bound.NONNEGATIVE]),
        ("torch.cat([z.relu(), w], 1)[:, 1:3].double()", [Bound.NONNEGATIVE, Bound.NONE]),
    ],
)
def test_the_bounds_of_outputs(expression, expected):
    from mpidl.adapter.bounds import ConstantOperands, find_bounds

    x = torch.tensor(X[:2])
    names = {"x": x, "z": torch.nn.Linear(3, 2)(x), "w": torch.nn.Linear(3, 2)(x)}
    with ConstantOperands():
        outputs = eval(expression, {"torch": torch, "F": F}, names)
    assert find_bounds(outputs).tolist() == expected


@pytest.mark.ci("relative", "logits")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("forward", "loss", "y", "scaling"),
    [
        pytest.param("z", "(o - y).abs().mean()", FAR, "standardized", id="absolute"),
        pytest.param("z", "((o - y) / y).square().mean()", FAR, "network", id="relative"),
        pytest.param("z", "((o - y).abs() * (y > 60)).mean()", FAR, "network", id="threshold"),
        pytest.param("z", "((o - y).abs() * (y != 0)).mean()", BINARY, "network", id="zeros"),
        pytest.param("z", "F.binary_cross_entropy_with_logits(o, y)", BINARY, "none", id="logits"),
        pytest.param("z", "F.poisson_nll_loss(o, y)", 3 * BINARY, "none", id="counts"),
        pytest.param("z.sigmoid()", "F.binary_cross_entropy(o, y)", BINARY, "none", id="sigmoid"),
        pytest.param("F.softplus(z) + 0.1", "F.l1_loss(o, y)", FAR, "none", id="positive"),
    ],
)
def test_a_regression_equals_pytorch_in_the_chosen_units(forward, loss, y, scaling):
    fit(forward, loss, y)
    assert read_conventions().target_scaling == scaling
    mean, std = y.mean(0), y.std(0)
    if scaling == "standardized":
        expected = train_plainly((y - mean) / std) * std + mean
    elif scaling == "network":
        expected = train_plainly(y, restore=lambda o: o * torch.tensor(std) + torch.tensor(mean))
    else:
        expected = train_plainly(y)
    np.testing.assert_allclose(load_last().predict(X), expected, rtol=1e-5, atol=1e-5)


GAUSSIAN = "F.gaussian_nll_loss(o[0], y, o[1])"
QUANTILES = "sum(torch.maximum(q * (y - p), (q - 1) * (y - p)).mean() for q, p in zip([.1, .9], o))"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("forward", "loss", "prediction"),
    [
        ("z, F.softplus(w)", GAUSSIAN, None),
        ("F.softplus(w), z", "F.gaussian_nll_loss(o[1], y, o[0])", 1),
        ("torch.cat([z, w.exp()], 1)", "F.gaussian_nll_loss(o[:, :2], y, o[:, 2:])", 0),
        ("z, w", QUANTILES, 0),
    ],
)
def test_further_outputs_leave_the_targets_standardized(forward, loss, prediction):
    fit(forward, loss, FAR, task={} if prediction is None else {"prediction": prediction})
    assert read_conventions().target_scaling == "standardized"


@pytest.mark.ci("0")
@pytest.mark.slow
@pytest.mark.parametrize("index", range(2))
def test_an_ambiguous_prediction_stops_the_run(index):
    cases = [("F.softplus(w), z", "F.gaussian_nll_loss(o[1], y, o[0])"), ("z, w", QUANTILES)]
    with pytest.raises(ConfigError) as raised:
        fit(*cases[index], FAR)
    assert raised.value.setting == "task.prediction"


@pytest.mark.slow
def test_a_resumed_run_keeps_its_conventions(monkeypatch):
    program = "z.relu() + 1", "((o - y) / y).square().mean()", FAR
    with monkeypatch.context() as patch:  # as a run that has stored none
        patch.setattr("mpidl.train.conventions.choose_conventions", lambda *_: Conventions())
        fit(*program, output="straight")
        fit(*program, train={"max_steps": 1})
    fit(*program, resume=True, train={"max_steps": 3})
    expected = mpidl.load(max(Path("straight/checkpoints").glob("step*.h5"))).predict(X)
    np.testing.assert_array_equal(load_last().predict(X), expected)


@pytest.mark.slow
def test_fine_tuning_keeps_the_scale_of_the_weights():
    before = fit("z", "F.poisson_nll_loss(o, y)", 3 * BINARY).predict(X)
    model = {"name": "net.py:Net", "weights": "run"}
    settings = {"optim": SGD | {"lr": 1e-9}, "data": {"mean": 0, "std": 1}}
    tuned = mpidl.fit(X, 3 * BINARY, model=model, epochs=1, **settings)
    np.testing.assert_allclose(tuned.predict(X), before, atol=1e-5)


def negative_log_likelihood(probabilities, classes):
    return F.nll_loss(probabilities.log(), classes)


@pytest.mark.ci("classification")
@pytest.mark.slow
@pytest.mark.parametrize("task", ["classification", "multilabel"])
def test_a_classifier_may_return_probabilities(task):
    if task == "classification":
        forward, y, criterion = "z.softmax(1)", X[:, :2].argmax(1), negative_log_likelihood
    else:
        forward, y, criterion = "z.sigmoid()", BINARY, F.binary_cross_entropy
    fit(forward, "", y, task=task)
    expected = train_plainly(y, criterion)
    run = load_last()
    np.testing.assert_allclose(run.predict_proba(X), expected, atol=1e-5)
    loss = criterion(torch.tensor(expected), torch.tensor(y)).item()
    assert run.evaluate(X, y)["loss"] == pytest.approx(loss, rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("kernels", ["pytorch", "mpidl"])
@pytest.mark.parametrize("last", ["Softmax(1)", "Sigmoid()"])
def test_exports_and_gradients_have_the_probabilities_of_the_module(last, kernels):
    runtime = pytest.importorskip("onnxruntime")
    source = f"from torch.nn import *\ndef make(): return Sequential(Linear(3, 2), {last})"
    Path("net.py").write_text(source)
    task, y = ("multilabel", BINARY) if "Sig" in last else ("classification", BINARY.argmax(1))
    model, data = {"name": "net.py:make", "kernels": kernels}, {"mean": 0, "std": 1}
    run = mpidl.fit(X, y, model=model, task=task, data=data, epochs=1, output="run")
    x = torch.tensor(X, requires_grad=True)
    expected = run.module(x)
    command("export run m.onnx")
    (actual,) = runtime.InferenceSession("m.onnx").run(["probability"], {"features": X})
    np.testing.assert_allclose(actual, expected.detach(), atol=1e-5)
    if kernels == "pytorch":  # autograd differentiates such a model
        return
    expected[:, 0].sum().backward()
    slopes = np.broadcast_to(np.float32([1, 0]), (32, 2))
    np.testing.assert_allclose(mpidl.load_model("run").gradient(X, slopes), x.grad, atol=1e-5)


@pytest.mark.ci
def test_a_saved_module_gives_its_own_probabilities():
    from mpidl.torch import save_model

    module = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.Softmax(1))
    save_model("saved", module, X, BINARY.argmax(1))
    expected = module(torch.tensor(X)).detach()
    np.testing.assert_allclose(mpidl.load("saved").predict_proba(X), expected, atol=1e-6)


@pytest.mark.parametrize("log", [False, True])
def test_saved_layers_give_their_own_probabilities(log):
    ops = mpidl.create_ops("numpy")
    model = layers.Model([layers.Dense(2), layers.Softmax(log=log)], (3,), ops)
    model.parameters.initialize(0)
    mpidl.save_model("model.h5", model, loss=layers.CrossEntropy(ops))
    outputs = model.forward(X)[0]
    expected = np.exp(outputs) if log else outputs
    np.testing.assert_allclose(mpidl.load_model("model.h5")(X), expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("member", "forward", "setting"),
    [
        ("b.weight = torch.nn.Parameter(self.a.weight.data)", "z + w", "model.name"),
        ("register_buffer('tied', self.a.bias.detach())", "z + self.tied", "model.name"),
        (
            "register_buffer('all', torch.zeros(4)); self.register_buffer('part', self.all[:2])",
            "z + self.all.add_(1)[0] * self.part.clone()",
            "model.name",
        ),
        (
            "register_buffer('top', torch.zeros(()))",
            "z / self.top.clamp_(min=x.max()).clone()",
            "train.per_rank_state",
        ),
        ("offset = 0", "self.center(z)", "train.per_rank_state"),
        ("offset = 0", "z - z.detach().mean(0)", "train.per_rank_state"),
    ],
)
def test_a_module_that_would_train_otherwise_than_in_pytorch_stops(member, forward, setting):
    center = """
    def center(self, z):
        self.a.bias.data -= z.detach().mean(0)
        return z

    def forward"""
    source = SOURCE.format(forward=forward, loss="None")
    Path("net.py").write_text(
        source.replace("\n    def forward", f"        self.{member}\n{center}")
    )
    with pytest.raises(ConfigError) as raised:
        mpidl.fit(X, FAR, model="net.py:Net", batch_size=16, epochs=1, train={"micro_batches": 2})
    assert raised.value.setting == setting
