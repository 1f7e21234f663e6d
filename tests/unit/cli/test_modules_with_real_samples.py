"""A module that fails on every made-up batch works on each route that builds or traces it."""

import shutil
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.cluster.checks import check_run
from mpidl.config import load_config
from mpidl.errors import DryRunError
from tests.support.raising import raises

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.ci

NET = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.table, self.conv = nn.Embedding(4, 3), nn.Conv2d(3, 1, 3, padding=1)

    def forward(self, x):
        materials = x[:, 0].round().long() - 20
        return self.conv(self.table(materials).permute(0, 3, 1, 2))
"""
SETTINGS = """
data = {train = "data", mean = 0, std = 1}
model.name = "net.py:Net"
optim = {name = "adam", lr = 0.01}
train = {epochs = 1, global_batch = 4, output = "run"}
"""


def draw(size):
    x = np.random.default_rng(size).integers(20, 24, (8, size, size, 1)).astype(np.float32)
    return {"x": x, "y": np.sin(x)}


def run(line):
    assert not main(line.split())


def shard(name, size):
    np.savez(name, **draw(size))
    run(f"shard {name}.npz --label y --out {name}")


def call_plainly(module, x):
    with torch.no_grad():
        return module.eval()(torch.from_numpy(x).movedim(-1, 1)).movedim(1, -1).numpy()


def predict_plainly(x):
    y = draw(12)["y"]
    outputs = call_plainly(mpidl.load("run").module, x)
    return pytest.approx(outputs * y.std() + y.mean(), abs=1e-5)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(NET)
    Path("run.toml").write_text(SETTINGS)
    shard("data", 12)


@pytest.mark.core("augment.patch.size=[6,6]")
@pytest.mark.parametrize(
    "settings",
    [
        "augment.patch.size=[6,6]",
        "data.tile=[8,8] data.tile_margin=1",
        "data.tile=[8,8] data.tile_margin=1 augment.patch.size=[6,6] data.validation=held",
        "data.validation=held",
    ],
)
def test_patches_tiles_and_held_out_samples_of_another_size(settings):
    shard("held", 16)
    run("train run.toml" + "".join(f" --set {setting}" for setting in settings.split()))
    run("predict run held.npz --out p.npz")
    assert np.load("p.npz")["value"] == predict_plainly(draw(16)["x"])
    run("predict run held.npz --out tiled.npz --tile 10,10:1")
    assert np.load("tiled.npz")["value"] == predict_plainly(draw(16)["x"])
    model = mpidl.load_model("run")
    for size in (16, 9, 12):
        assert model(draw(size)["x"]) == predict_plainly(draw(size)["x"])


def test_a_patch_of_real_samples_shows_a_fixed_size(capsys):
    Path("net.py").write_text(NET.replace("(materials)", "(materials).view(-1, 12, 12, 3)"))
    assert main(["train", "run.toml", "--set", "augment.patch.size=[5,5]"])
    text = capsys.readouterr().err
    assert "is invalid for input of size" in text and "made up" not in text


def test_the_first_batch_shows_outputs_that_do_not_follow_a_new_size(capsys):
    Path("net.py").write_text(NET.replace("1, 2))", "1, 2))[..., :12, :12]"))
    run("train run.toml")
    np.savez("large", **draw(16))
    assert main(["predict", "run", "large.npz", "--out", "p.npz"])
    assert "got (12, 12, 1)" in capsys.readouterr().err


@pytest.mark.parametrize("options", ["", "--set augment.patch.size=[6,6]"])
def test_it_can_be_a_teacher(options):
    run("train run.toml")
    run(f"train run.toml --set train.output=student --set task.distill.run=run {options}")
    assert np.isfinite(mpidl.load("student").predict(draw(12)["x"])).all()


def test_it_is_traced_on_real_samples():
    runtime = pytest.importorskip("onnxruntime")
    run("train run.toml")
    run("export run m.onnx")
    x = draw(12)["x"]
    assert runtime.InferenceSession("m.onnx").run(["value"], {"x": x})[0] == predict_plainly(x)


def test_it_is_loaded_with_other_code():
    run("train run.toml")
    shutil.rmtree("data")
    Path("copy.py").write_text(f"# a corrected copy\n{NET}")
    run("predict run data.npz --out p.npz --code copy.py:Net")
    assert np.load("p.npz")["value"] == predict_plainly(draw(12)["x"])


def test_a_loop_saves_it():
    from mpidl.torch import save_model

    scope = {}
    exec(NET, scope)
    module, samples = scope["Net"](), draw(12)
    x, y = (torch.from_numpy(array).movedim(-1, 1) for array in samples.values())
    save_model("saved", module, x, y, model="net.py:Net")
    predicted = mpidl.load("saved").predict(samples["x"][..., 0])
    assert predicted.ravel() == pytest.approx(call_plainly(module, samples["x"]).ravel(), abs=1e-5)


def test_a_login_node_without_samples_rejects_only_faults_that_no_value_explains(capsys):
    check_run(load_config(Path("run.toml")), 2, reads_data=False)
    assert "not fully checked" in capsys.readouterr().err
    Path("net.py").write_text(NET.replace("x[:, 0]", "typo[:, 0]"))
    with raises(DryRunError, match="typo"):
        check_run(load_config(Path("run.toml")), 2, reads_data=False)
