"""Modules that are written for a DataLoader: real samples, scalar fields and several outputs."""

import shutil
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.serving.workers.worker import Load, ServedModel

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.ci

NET = """
import collections
import torch
from torch import nn
from torch.nn import functional as F

Pair = collections.namedtuple("Pair", "spread mean")

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b, self.table = nn.Linear(3, 1), nn.Linear(3, 3), nn.Embedding(5, 3)

    def forward(self, x, site):
        h = x.mean(1)
        return {forward}

def loss(outputs, y):
    return {loss}
"""
SETTINGS = """
data = {train = "data", validation = "data", layout = "series", mean = 0, std = 1}
model.name = "net.py:Net"
optim = {name = "adam", lr = 0.01}
train = {epochs = 1, global_batch = 8, output = "run"}
"""


def draw(steps=4, first=1):
    x = np.random.default_rng(steps).normal(size=(20, steps, 3)).astype(np.float32)
    return {"x": x, "site": first + np.arange(20) // 4}


LABEL = 100 + 10 * draw()["x"][:, 0, 0]


@pytest.fixture
def train(command):
    def run(forward, loss=None, options="", *, first=1, y=LABEL, fails=False):
        Path("net.py").write_text(NET.format(forward=forward, loss=loss))
        Path("run.toml").write_text(SETTINGS + ('loss.name = "net.py:loss"' if loss else ""))
        np.savez("all", **draw(first=first), y=y)
        command("shard all.npz --label y --out data")
        return command(f"train run.toml {options}", fails=fails)

    return run


def call_plainly(fields):
    with torch.no_grad():
        return mpidl.load("run").module.eval()(*map(torch.from_numpy, fields.values()))


def in_units(tensor):
    return tensor.numpy().reshape(-1) * LABEL.std() + LABEL.mean()


@pytest.mark.core("2000")
@pytest.mark.parametrize("first", [1, 2000])
def test_a_module_that_needs_real_ids_works_without_its_dataset(train, command, first, monkeypatch):
    monkeypatch.setitem(globals(), "NET", NET.replace("nn.Linear(3, 1)", "nn.LazyLinear(1)"))
    train(f"self.a(h + self.table(site - {first}))", first=first)
    shutil.rmtree("data")
    for steps in (4, 7):
        fields = draw(steps, first)
        np.savez("new", **fields)
        command(f"predict run new.npz --out {steps}.npz")
        expected = pytest.approx(in_units(call_plainly(fields)), rel=1e-5)
        assert np.load(f"{steps}.npz")["value"] == expected
        assert mpidl.load_model("run")(fields) == expected
        assert mpidl.load("run").predict(fields) == expected
    predictor = mpidl.Predictor("run")
    served = ServedModel(Load("run", (), 4, "numpy"), predictor)
    assert [output.name for output in served.about.outputs] == ["value"]


@pytest.mark.core
def test_a_module_that_takes_the_channel_axis_keeps_it_and_gets_no_false_remark(train):
    text = train("self.a(self.b(h) if (site == 5).any() else h) * site")
    assert "not trained: table.weight " in text and "warning: net.py" not in text
    assert not mpidl.Predictor("run").spec.interface


def test_broadcasting_that_fits_only_the_dry_run_selects_scalars(train):
    forward = "(self.a(h)[:, 0] * site).reshape(len(x), -1).expand(-1, 2)"
    train(forward, y=np.c_[LABEL, LABEL])
    assert mpidl.Predictor("run").spec.interface.scalars == ("site",)


@pytest.mark.parametrize(
    ("forward", "warning"),
    [
        ("(self.a(h)[:, 0] * site).reshape(len(x), -1).mean(1)", "a DataLoader's (n,)"),
        ("self.a(h) * (10 // site.reshape(-1, 1))", "unless data.exact"),
    ],
)
def test_other_inputs_than_those_of_a_data_loader_are_reported(train, forward, warning):
    assert warning in train(forward, fails="DataLoader" in warning)


def test_an_optional_argument_gets_the_feature_of_its_name(train, command, monkeypatch):
    monkeypatch.setitem(globals(), "NET", NET.replace("site):", "site=None):"))
    assert "'site' of forward keeps" in train("self.a(h if site is None else self.table(site - 1))")
    command("shard all.npz --label y --feature x --feature site --out data --overwrite")
    command("train run.toml --overwrite")
    expected = in_units(call_plainly(draw()))
    assert mpidl.load_model("run")(draw()) == pytest.approx(expected, rel=1e-5)


FORMS = {
    "tuple": ("self.b(h), self.a(h)", "outputs[1][:, 0]", "", "output_0", "outputs[0]"),
    "named": (
        "Pair(self.b(h)[:, 0], self.a(h)[:, 0])",
        *("outputs.mean", "mean", "output_spread", "outputs.spread"),
    ),
    "columns": ("self.b(h)", "outputs[:, 2]", "2", "output", "outputs"),
    "dict": ("{'q': self.b(h)}", "outputs['q'][:, 1]", "q:1", "output_q", "outputs['q']"),
}


@pytest.mark.core("columns")
@pytest.mark.parametrize("form", FORMS)
def test_metrics_score_the_named_output_and_predict_writes_all(train, command, form):
    forward, mean, setting, name, other = FORMS[form]
    options = f"--set task.prediction={setting}" if setting else ""
    train(forward, f"({mean} - y).square().mean()", options)
    assert "in the data's units" in command("predict run all.npz --out p.npz")
    scope = {"outputs": call_plainly(draw())}
    written, expected = np.load("p.npz"), in_units(eval(mean, scope))
    assert written["value"] == pytest.approx(expected, rel=1e-5)
    assert written[name] == pytest.approx(eval(other, scope).numpy(), abs=1e-5)
    assert mpidl.load_model("run")(draw()) == pytest.approx(expected, rel=1e-5)
    run, rmse = mpidl.load("run"), np.sqrt(np.mean((expected - LABEL) ** 2))
    assert run.baselines["model"]["rmse"] == pytest.approx(rmse, rel=1e-4)
    assert run.metrics["loss"][-1] == pytest.approx((rmse / LABEL.std()) ** 2, rel=1e-4)


def test_a_resumed_run_keeps_its_prediction(train, command):
    train("self.b(h)", "outputs.mean()", "--set task.prediction=0")
    resume = "train run.toml --resume --set train.epochs=2 --set task.prediction="
    assert "another task.prediction" in command(f"{resume}1", fails=True)
    command(f"{resume}0")


def test_a_classifier_may_return_its_features(train, command):
    y = np.arange(20) % 3
    train("x, self.b(h)", "F.cross_entropy(outputs[1], y)", y=y)
    assert mpidl.load("run").metrics["accuracy"][-1] == pytest.approx(
        np.mean(call_plainly(draw())[1].argmax(1).numpy() == y)
    )
    np.savez("new", **draw(6))
    command("predict run new.npz --out p.npz --output predictions --output top_k:1")
    written, labels = np.load("p.npz"), call_plainly(draw(6))[1].argmax(1).tolist()
    assert written["label"].tolist() == written["top_label"][:, 0].tolist() == labels
    assert np.array_equal(written["output_0"], draw(6)["x"])


@pytest.mark.parametrize(
    ("forward", "loss", "options", "term"),
    [
        ("self.a(h), h", None, "", "needs a custom PyTorch loss"),
        ("self.b(h)", "outputs.mean()", "--set task.prediction=3", "1 for outputs[:, 1:2]"),
        ("self.a(h), h.sum()", "outputs[0].mean()", "", "one row per sample"),
        ("self.a(h), h @ h.T", "outputs[0].mean()", "", "with 3 samples"),
        ("(self.a(h), h) if self.training else h", "outputs[0].mean()", "", "in each pass"),
    ],
)
def test_each_refusal_of_outputs_names_training_step(train, forward, loss, options, term):
    text = train(forward, loss, options, fails=True)
    assert term in text and "training_step" in text


def test_validation_may_have_another_length_and_a_fixed_length_is_named(train, command):
    np.savez("longer", **draw(6), y=LABEL)
    command("shard longer.npz --label y --out held")
    train("self.a(x[:, 3]), h", "outputs[0].mean()", "--set data.validation=held")
    np.savez("short", **draw(2))
    assert "x (4, 3)" in command("predict run short.npz --out p.npz", fails=True)


def test_exports_compute_the_prediction_and_ask_for_samples(train, command):
    runtime = pytest.importorskip("onnxruntime")
    train("h, self.a(h + self.table(site - 1))", "(outputs[1][:, 0] - y).square().mean()")
    shutil.rmtree("data")
    assert "--samples DATA" in command("export run m.onnx", fails=True)
    command("export run m.onnx --samples all.npz")
    expected = pytest.approx(in_units(call_plainly(draw())[1]), rel=1e-5)
    assert runtime.InferenceSession("m.onnx").run(["value"], draw())[0] == expected
    whole = mpidl.load("run").to_torch()
    assert whole(*map(torch.from_numpy, draw().values())).detach().numpy() == expected


@pytest.mark.core("self.b(h)")
@pytest.mark.parametrize("extra", ["self.b(h)", "self.b(h).detach()", "self.a(h).exp()"])
def test_a_head_that_the_loss_ignores_keeps_its_weights(train, extra):
    options = "--set optim.weight_decay=5"
    text = train(f"self.a(h), {extra}", "F.mse_loss(outputs[0][:, 0], y)", options)
    assert "ignores" not in text
    weight = mpidl.load("run").module.b.weight
    shutil.rmtree("run")
    assert not main(["train", "run.toml", "--set", "optim.weight_decay=0"])
    assert torch.equal(weight, mpidl.load("run").module.b.weight)


@pytest.mark.parametrize("options", ["", "--set task.name=regression"])
@pytest.mark.parametrize("head", ["make()", "make(outputs) -> Net", "make(outputs)"])
def test_a_function_may_return_a_module_with_several_inputs(train, head, options, monkeypatch):
    monkeypatch.setitem(globals(), "NET", f"{NET}\ndef {head}:\n    return Net()\n")
    is_unknown = head == "make(outputs)"
    options += " --set model.name=net.py:make" + ' --set data.feature=["x"]' * is_unknown
    text = train("self.a(h + self.table(site - 1))", options=options, fails=is_unknown)
    if is_unknown:
        assert "annotate its result" in text and "correct the code" not in text
    else:
        expected = in_units(call_plainly(draw()))
        assert mpidl.load_model("run")(draw()) == pytest.approx(expected, rel=1e-5)
