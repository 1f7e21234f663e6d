"""`data.tensors` keeps an equivariant module equivariant."""

import tomllib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import mpidl
from mpidl.errors import ConfigError
from tests.support.raising import raises
from tests.support.requirements import needs_torch
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401

MODULE = """
import torch

class Drag(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.gain = torch.nn.Linear(1, 1)

    def forward(self, speed, velocity):
        return self.gain(speed) * velocity
"""


@needs_torch
def test_a_run_file_of_init_for_an_equivariant_module(rng):
    velocity = rng.normal([3, 0, 0], [2, 0.1, 0], (64, 3)).astype("f4")
    speed = np.linalg.norm(velocity, axis=1, keepdims=True)
    np.savez("a.npz", speed=speed, velocity=velocity, force=-speed * velocity)
    Path("net.py").write_text(MODULE)
    command("shard a.npz --label force --out data")
    command("init data --model net.py:Drag")
    assert tomllib.loads(Path("run.toml").read_text())["task"]["name"] == "regression"
    rotation = np.linalg.qr(rng.normal(size=(3, 3)))[0].astype("f4")
    for tensors in ([], ["velocity", "force"]):
        settings = f'--set train.steps=3 --set "data.tensors={tensors}" --set train.output=run'
        command(f"train run.toml {settings} --overwrite")
        model = mpidl.load_model("run")
        rotated = model({"speed": speed, "velocity": velocity @ rotation})
        expected = model({"speed": speed, "velocity": velocity}) @ rotation
        assert np.allclose(rotated, expected, atol=1e-4) == bool(tensors)
    field = next(
        field for field in mpidl.load("run").predictor.spec.features if field.name == "velocity"
    )
    assert set(field.mean) == {0} and field.std[0] == pytest.approx(np.sqrt(np.mean(velocity**2)))


def test_columns_of_a_table(rng):
    values = rng.normal([5, 1, 300, 2], [1, 3, 10, 1], (50, 4))
    table = pd.DataFrame(values, columns=["u_x", "u_y", "T", "y"])
    options = {"model": "mlp", "train": {"steps": 1}, "test": None, "verbose": False}
    mpidl.fit(table, "y", data={"tensors": ["u_*"]}, output="run", **options)
    (field,) = mpidl.load("run").predictor.spec.features
    size = np.sqrt(np.mean(values[:, :2] ** 2))
    np.testing.assert_allclose(field.mean, [0, 0, values[:, 2].mean()], rtol=1e-6)
    np.testing.assert_allclose(field.std, [size, size, values[:, 2].std()], rtol=1e-5)
    for data in {"tensors": ["v_*"]}, {"tensors": ["u_*"], "robust": True}:
        with raises(ConfigError, match="data.tensors"):
            mpidl.fit(table, "y", data=data, **options)


@needs_torch
@pytest.mark.parametrize("shape", [(3, 3), (10, 9), (16, 16)])
def test_a_tensor_with_two_axes_is_no_image(shape, rng):
    Path("net.py").write_text(
        "import torch\n"
        "class Net(torch.nn.Linear):\n"
        "    def __init__(self):\n"
        f"        super().__init__({shape[1]}, {shape[1]})\n"
        "    def forward(self, x):\n"
        f"        assert x.shape[1:] == {shape}\n"
        "        return super().forward(x)\n"
    )
    x = rng.normal(size=(40, *shape)).astype("f4")
    options = {"model": "net.py:Net", "train": {"steps": 1}, "test": None, "verbose": False}
    run = mpidl.fit({"strain": x}, 2 * x, data={"tensors": ["str*", "label"]}, **options)
    assert run.predict({"strain": x}).shape == x.shape
