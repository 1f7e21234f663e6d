"""Modules whose own loss relates outputs and targets in its own way, beside plain PyTorch."""

import shutil
from pathlib import Path

import msgspec
import numpy as np
import pytest

import mpidl
from mpidl.assembly.module_search import may_be_due_to_made_up_values
from mpidl.comm.objects import ErrorRecord
from mpidl.data.schema.manifest import load_manifest
from mpidl.errors import DryRunError, Reason, with_reason
from mpidl.report.charts import run_charts
from mpidl.report.facts import RunFacts
from mpidl.report.metrics import read_metrics
from mpidl.report.page import _column_types
from mpidl.serving.workers.worker import Load, ServedModel

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.ci

NET = """
import torch
from torch import nn
from torch.nn import functional as F

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b = nn.Linear(3, 1), nn.Linear(3, 2)
        self.conv = nn.Conv2d(3, 1, 3, padding=1)

    def forward(self, x):
        return {forward}

def loss(o, y):
    return {loss}
"""
SETTINGS = """
data = {train = "data", validation = "data"}
model.name = "net.py:Net"
loss.name = "net.py:loss"
optim = {name = "adam", lr = 0.3}
train = {epochs = 6, global_batch = 8, output = "run"}
"""
X = np.random.default_rng(0).normal(5, 3, size=(25, 3)).astype(np.float32)
SCALED = (X - X.mean(0)) / X.std(0)
SICK = (X[:, 0] > 5).astype(int)
COLUMNS = {"p": X[:, 0], "q": X[:, 1], "r": X[:, 2]}
LABELS = {"sick": SICK, "time": X[:, 1] + 20}
BCE = "F.binary_cross_entropy_with_logits(o, y)"
BROADCASTING = "((o.squeeze(1) - y) ** 2).mean()"
CHECK = "check run.toml --set train.micro_batches=2"


@pytest.fixture
def train(command):
    def run(forward, loss, labels="time", options="", *, fails=False):
        Path("net.py").write_text(NET.format(forward=forward, loss=loss))
        Path("run.toml").write_text(SETTINGS)
        if not Path("data").exists():
            columns = COLUMNS | {name: LABELS[name] for name in labels.split()}
            rows = np.column_stack(list(columns.values()))
            np.savetxt("t.csv", rows, "%.9g", ",", header=",".join(columns), comments="")
            names = " ".join(f"--label {name}" for name in labels.split())
            command(f"shard t.csv {names} --out data")
        return command(f"train run.toml --overwrite {options}", fails=fails)

    return run


def call_plainly(x=SCALED):
    with torch.no_grad():
        return mpidl.load("run").module.eval()(torch.as_tensor(x))


def assert_all_routes_give(command, name, expected):
    """Compare prediction, the exports and the server with the plain module's result."""
    runtime = pytest.importorskip("onnxruntime")
    close = pytest.approx(expected.numpy(), abs=1e-4)
    command("predict run t.csv --out p.npz")
    assert np.load("p.npz")[name] == close
    model = mpidl.load_model("run")
    assert model(X) == close
    command("export run m.onnx")
    session = runtime.InferenceSession("m.onnx")
    assert session.run([name], {session.get_inputs()[0].name: X})[0] == close
    whole, x = mpidl.load("run").to_torch(), torch.from_numpy(X)
    assert whole(x).detach().numpy() == close
    served = ServedModel(Load("run", (), 4, "numpy"), mpidl.Predictor("run"))
    assert name in [output.name for output in served.about.outputs]


@pytest.mark.core
def test_a_loss_gets_the_targets_of_a_data_loader_also_in_evaluation(train, command):
    text = train("self.a(x)", BROADCASTING)
    assert "targets of shape (n,), as from a DataLoader" in text and "warning: net" not in text
    targets = (LABELS["time"] - LABELS["time"].mean()) / LABELS["time"].std()
    loss = np.mean((call_plainly().numpy()[:, 0] - targets) ** 2)
    assert loss < 0.1
    assert mpidl.load("run").evaluate(X, LABELS["time"])["loss"] == pytest.approx(loss, rel=1e-3)


@pytest.mark.parametrize(
    ("loss", "why"),
    [
        ("F.mse_loss(o, y)", "broadcasts them"),
        ("(o - y).square().mean().sqrt()", "broadcasts them"),
        ("(o - y[:, :1]).abs().mean()", "fails"),
    ],
)
def test_a_loss_that_needs_an_axis_gets_it(train, loss, why):
    assert f"shape (n, 1), because it {why}" in train("self.a(x)", loss)
    result = call_plainly()
    train("self.a(x)", loss.replace("y", "y.view(-1, 1)"))
    assert torch.equal(call_plainly(), result)


@pytest.mark.parametrize("pair", ["o.squeeze(1) - y.view(-1, 1)", "o - y.flatten()"])
def test_an_accidental_broadcast_that_no_shape_avoids_is_rejected(train, pair):
    text = train("self.a(x)", f"({pair}).square().mean()", fails=True)
    assert "view_as" in text and not Path("run/checkpoints").exists()
    assert "warning: net" not in train("self.a(x)", "(o - y.view_as(o)).square().mean()")


def test_all_pairs_on_purpose_are_reported(train, command):
    loss = "(o.view(-1, 1) - y.view(1, -1)).square().mean()"
    text = train("self.a(x)", loss, "time", "--set train.micro_batches=2")
    assert "no other shape avoids that" in text and "one rank" not in text
    assert "no other shape avoids that" in command(CHECK)


def pairwise(outputs, targets):
    return torch.nn.functional.softplus((outputs.T - outputs) * (targets - targets.T)).mean()


@pytest.mark.parametrize("store", [None, True, False])
@pytest.mark.parametrize("label", LABELS)
def test_fit_keeps_the_axis_of_a_column(tmp_path, label, store):
    x, y = torch.from_numpy(X), torch.from_numpy(LABELS[label][:, None])
    data = {"x": X, "y": y} if store is None else {"x": torch.utils.data.TensorDataset(x, y)}
    data |= {} if store is None else {"store": store}
    options = {"loss": pairwise, "epochs": 1, "output": tmp_path / "run"}
    run = mpidl.fit(**data, model=torch.nn.Linear(3, 1), **options)
    spec = mpidl.Predictor(run.path).spec
    assert spec.target_form.shape_of((7, *spec.target.fields[0].shape)) == (7, 1)


@pytest.mark.core("logit")
@pytest.mark.parametrize("link", ["logit", "probability"])
def test_one_output_with_cross_entropy_is_a_classifier(train, command, link):
    if link == "logit":
        text = train("self.a(x)", BCE, "sick")
        positive = call_plainly()[:, 0].sigmoid()
    else:
        text = train("self.a(x).sigmoid().squeeze(1)", "F.binary_cross_entropy(o, y)", "sick")
        positive = call_plainly()
    assert f"the {link} of class 1" in text and "warning" not in text.partition("epoch 1")[0]
    accuracy = np.mean((positive > 0.5).numpy() == SICK)
    assert mpidl.load("run").evaluate(X, SICK)["accuracy"] == pytest.approx(accuracy)
    assert accuracy > 0.8
    assert_all_routes_give(command, "probability", torch.stack([1 - positive, positive], 1))
    if shutil.which("cc"):
        assert "verified with" in command("export run net.c")
    command("train run.toml --resume --set train.epochs=7")
    command("check run.toml")


def test_another_loss_of_one_output_names_the_setting_that_declares_a_logit(train):
    focal = "((o.sigmoid() - y).square() * F.softplus(o * (1 - 2 * y))).mean()"
    assert 'task.prediction to one of "logit"' in train("self.a(x)", focal, "sick")
    assert "accuracy" not in mpidl.load("run").metrics
    train("self.a(x)", focal, "sick", "--set task.prediction=logit")
    positive = call_plainly()[:, 0].sigmoid().numpy()
    assert mpidl.load("run").predict_proba(X)[:, 1] == pytest.approx(positive, abs=1e-5)


def test_the_built_in_losses_lead_to_a_classifier_with_one_logit(train):
    assert "BCEWithLogitsLoss" in train(
        "self.a(x)", BCE, "sick", "--set loss.name=auto", fails=True
    )
    assert "macro f1" in train("self.a(x)", BCE, "sick", "--set loss.name=bce").lower()


def test_one_channel_is_a_segmentation_of_any_size(train, command):
    images = np.random.default_rng(0).normal(size=(17, 6, 5, 3)).astype(np.float32)
    np.savez("all", x=images, y=(images[..., 0] > 0).astype(np.uint8))
    command("shard all.npz --label y --out data")
    assert (
        "mean iou"
        in train("self.conv(x)", BCE, options="--set data.mean=0 --set data.std=1").lower()
    )
    larger = np.tile(images, (1, 2, 2, 1))
    positive = call_plainly(np.moveaxis(larger, -1, 1))[:, 0].sigmoid().numpy()
    assert mpidl.load("run").predict_proba(larger)[..., 1] == pytest.approx(positive, abs=1e-5)


@pytest.mark.core
def test_outputs_unlike_the_labels_are_written_as_they_are(train, command):
    hazard = "(o[:, 0].exp() * y[:, 1] - y[:, 0] * o[:, 0]).mean()"
    assert "the task is 'custom_loss'" in train("self.a(x)", hazard, "sick time")
    outputs = call_plainly()
    loss = np.mean(np.exp(outputs.numpy()[:, 0]) * LABELS["time"] - SICK * outputs.numpy()[:, 0])
    assert min(mpidl.load("run").metrics["loss"]) == pytest.approx(loss, rel=1e-4)
    assert f"{loss:.4f}" in command("evaluate run --data t.csv")
    assert_all_routes_give(command, "output", outputs)
    command("predict run t.csv --join --out joined.csv")
    assert Path("joined.csv").read_text().startswith("p,q,r,sick,time,output_0\n")
    assert mpidl.load("run").predict(X) == pytest.approx(outputs.numpy(), abs=1e-5)
    assert mpidl.load_model("run")(COLUMNS, by_name=True).keys() == {"output"}
    if shutil.which("cc"):
        assert "verified with" in command("export run net.c")
    for line in ("train run.toml --resume --set train.epochs=7", "check run.toml", "report run"):
        command(line)


@pytest.mark.parametrize(
    ("forward", "labels", "doubt"),
    [
        ("self.b(x), self.a(x)", "sick time", "may predict some of its columns"),
        ("self.a(x), self.a(x).exp()", "time", "another output fits it too"),
        ("self.b(x).detach(), self.a(x).repeat(1, 3)", "sick", "the loss ignores it"),
    ],
)
def test_a_doubtful_pairing_stops_the_run(train, command, forward, labels, doubt):
    loss = "o[1].square().mean()" + " + o[0].square().mean()" * ("detach" not in forward)
    text = train(forward, loss, labels, fails=True)
    assert doubt in text and "task.prediction = 0" in text
    for setting in ("task.prediction=0", "task.name=custom_loss"):
        text = train(forward, loss, labels, f"--set {setting}")
        assert "is taken for" not in text + command("predict run t.csv --out p.npz --overwrite")
    predicted = mpidl.load("run").predict(X)
    for index, output in enumerate(call_plainly()):
        assert predicted[f"output_{index}"] == pytest.approx(output.numpy(), abs=1e-4)


def test_an_autoencoder_trains_on_images_without_classes(train, command):
    image = pytest.importorskip("PIL.Image")
    Path("photos").mkdir()
    pixels = np.random.default_rng(0).integers(0, 255, (9, 6, 5, 3), "uint8")
    for number, each in enumerate(pixels):
        image.fromarray(each).save(f"photos/{number}.png")
    assert "no label" in command("shard photos --out data")
    options = "--set data.mean=0 --set data.std=255"
    text = train(
        "self.conv(x).expand_as(x), x.mean((2, 3))", "F.mse_loss(o[0], y)", options=options
    )
    assert "the model's inputs as its targets" in text
    x = torch.from_numpy(np.moveaxis(pixels, -1, 1) / np.float32(255))
    outputs = call_plainly(x)
    loss = float((outputs[0] - x).square().mean())
    assert min(mpidl.load("run").metrics["loss"]) == pytest.approx(loss, rel=1e-4)
    command("predict run photos --out p.npz")
    assert np.load("p.npz")["output_0"] == pytest.approx(outputs[0].numpy(), abs=1e-5)
    assert f"{loss:.4f}" in command("evaluate run --data photos")


@pytest.mark.parametrize("loss", ["net.py:loss", "mse"])
def test_a_final_squeeze_works_on_a_last_batch_of_one_sample(train, loss):
    train("self.a(x).squeeze(1)", "F.mse_loss(o, y)", options=f"--set loss.name={loss}")
    expected = call_plainly()
    train("self.a(x).squeeze()", "F.mse_loss(o, y)", options=f"--set loss.name={loss}")
    assert torch.equal(call_plainly(), expected)


def test_a_module_without_a_run_writes_classes_on_request(command):
    Path("net.py").write_text(NET.format(forward="self.b(x)", loss=None))
    scope = {}
    exec(Path("net.py").read_text(), scope)
    module = scope["Net"]()
    pytest.importorskip("safetensors.torch").save_file(module.state_dict(), "w.safetensors")
    np.save("x.npy", X)
    outputs = "--output label --output probability"
    command(f"predict net.py:Net x.npy --weights w.safetensors --out p.npz {outputs}")
    expected = module(torch.from_numpy(X)).softmax(1).detach().numpy()
    assert np.load("p.npz")["probability"] == pytest.approx(expected, abs=1e-6)
    assert np.array_equal(np.load("p.npz")["label"], expected.argmax(1))


@pytest.mark.parametrize("is_lazy", [False, True])
def test_fit_trains_an_autoencoder_without_y(tmp_path, is_lazy):
    x = torch.utils.data.Subset(torch.from_numpy(X), range(len(X))) if is_lazy else X
    options = {"epochs": 1, "output": tmp_path / "run", "store": not is_lazy}
    run = mpidl.fit(x, model=torch.nn.Linear(3, 3), loss="torch.nn:MSELoss", **options)
    assert run.predict(X) == pytest.approx(run.to_torch()(torch.from_numpy(X)).detach(), abs=1e-5)
    assert mpidl.Predictor(run.path).spec.task == "custom_loss"


PAIRWISE = "F.softplus((o.T - o) * torch.sign(y - y.T)).mean()"


def test_a_pairwise_loss_keeps_the_axis_without_which_it_ignores_the_targets(train):
    assert "shape (n, 1)" in train("self.a(x)", PAIRWISE)
    assert np.corrcoef(call_plainly()[:, 0], LABELS["time"])[0, 1] > 0.9


@pytest.mark.parametrize("outputs", ["o", "o.squeeze(1)"])
def test_a_rollout_of_one_channel_does_not_broadcast(command, outputs):
    np.savez("u.npz", u=np.random.default_rng(0).normal(size=(20, 4, 5, 1)).astype("f4"))
    command("shard u.npz --frames 3 --out data")
    forward, losses = "self.conv(x.expand(-1, 3, -1, -1))", []
    for number, loss in enumerate((f"({outputs} - y).norm()", "(o - y.view_as(o)).norm()")):
        Path(f"net{number}.py").write_text(NET.format(forward=forward, loss=loss))
        options = {"model": f"net{number}.py:Net", "loss": f"net{number}.py:loss", "epochs": 1}
        losses.append(mpidl.fit("data", validation="data", **options).metrics["loss"])
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)


@pytest.mark.parametrize("task", [{}, {"task": "rollout"}])
def test_frames_without_a_label_are_a_rollout_also_with_a_custom_loss(command, task):
    np.savez("u.npz", u=np.random.default_rng(0).normal(size=(20, 4, 4, 3)).astype("f4"))
    command("shard u.npz --frames 3 --out data")
    Path("net.py").write_text(NET.format(forward="x + self.conv(x)", loss="F.l1_loss(o, y)"))
    run = mpidl.fit("data", model="net.py:Net", loss="net.py:loss", epochs=1, **task)
    assert (run.predictor.spec.task, run.predictor.config.optim.name) == ("rollout", "adamw")


def test_the_charts_omit_a_last_batch_of_one_sample(train):
    train("self.a(x)", BROADCASTING, options="--set train.log_every=10")
    records = read_metrics(Path("run/metrics.jsonl"))
    sizes = {r["step"]: r["samples"] for r in records if r["kind"] == "step"}
    assert sizes == {1: 8, 4: 1, 8: 1, 10: 8, 12: 1, 16: 1, 20: 1, 24: 1}
    chart = next(run_charts(RunFacts(Path("run"), {}, records)))
    assert list(chart.lines[0].x) == [1, 10]


def test_the_reason_of_an_error_survives_a_new_wording_and_the_way_to_another_rank():
    error = with_reason(Reason.MADE_UP_VALUES, DryRunError("fails")).replace(what="a", remedy="b")
    record = msgspec.msgpack.decode(msgspec.msgpack.encode(ErrorRecord.of(error)), type=ErrorRecord)
    assert may_be_due_to_made_up_values(record.error())
    assert not may_be_due_to_made_up_values(DryRunError("fails", remedy=error.remedy))


def test_the_report_lists_columns_in_the_order_of_their_field(command):
    rows = np.column_stack([np.arange(60), np.random.default_rng(0).normal(size=(60, 3))])
    np.savetxt("t.csv", rows, "%g", ",", header="time,a,load,b", comments="")
    command("shard t.csv --label load --frames 3 --ahead 1 --out data")
    manifest = load_manifest("data")
    field = manifest.fields["features"]
    assert _column_types(manifest.plan, "features", field) == ", ".join(field.columns)
