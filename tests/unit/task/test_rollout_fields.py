"""Rollouts of several variables with static fields, forcings and a custom loss."""

import json
import runpy

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import ConfigError, DataError
from mpidl.task import FieldSpec
from mpidl.task.rollout import arrange_fields
from tests.support.raising import raises

CODE = """
import torch
def net():
    layer = torch.nn.Conv2d(2 * 3 + 2 + 1, 3, 3, padding=1, bias=False)
    layer.weight.data = torch.arange(243.0).sin().reshape(3, 9, 3, 3) / 9
    return layer
def loss(outputs, targets):
    return (torch.linspace(0.5, 1.5, 6)[:, None] * (outputs - targets) ** 2).mean()
"""
CONFIG = """
[data]
train = "set"
[model]
name = "job.py:net"
[loss]
name = "job.py:loss"
[task]
name = "rollout"
history = 2
steps = 3
static = ["mask", "viscosity"]
forcings = ["sun"]
[optim]
name = "sgd"
lr = 0.5
momentum = 0.0
schedule = "constant"
[train]
global_batch = 8
epochs = 1
output = "run"
"""


def train_in_pytorch(torch, density, velocity, sun, viscosity, mask):
    """Take one SGD step; return the predicted frames, the true state and the loss after it."""
    state = np.concatenate([density[..., None], velocity], -1)
    mean, std = state.mean((0, 1, 2, 3)), state.std((0, 1, 2, 3))
    true = torch.tensor((state - mean) / std).movedim(-1, 2)
    sun, viscosity, mask = (torch.tensor((a - a.mean()) / a.std()) for a in (sun, viscosity, mask))
    static = torch.stack(torch.broadcast_tensors(mask, viscosity[:, None, None]), 1)
    job = runpy.run_path("job.py")
    net = job["net"]().double()

    def roll():
        frames = [true[:, 0], true[:, 1]]
        for time in (2, 3, 4):
            frames.append(net(torch.cat([*frames[-2:], static, sun[:, time, None]], 1)))
        return torch.stack(frames[2:], 1)

    job["loss"](roll(), true[:, 2:]).backward()
    net.weight.data -= 0.5 * net.weight.grad
    expected = roll().detach().movedim(2, -1).numpy() * std + mean
    return expected, state, job["loss"](roll(), true[:, 2:]).item()


@pytest.mark.ci
def test_training_evaluation_and_prediction_equal_pytorch(tmp_path, rng, monkeypatch, capsys):
    torch = pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    raw = {  # the layout of The Well
        "t0_fields/density": rng.normal(500, 30, (8, 5, 6, 7)),
        "t1_fields/velocity": rng.normal([1, -2], [1, 3], (8, 5, 6, 7, 2)),
        "t0_fields/sun": rng.random((8, 5, 6, 7)),
        "scalars/viscosity": rng.random(8),
        "boundary/mask": rng.random((6, 7)) < 0.5,
    }
    with h5py.File("well.h5", "w") as file:
        file.update(raw)
    (tmp_path / "job.py").write_text(CODE)
    (tmp_path / "run.toml").write_text(CONFIG)
    options = [word for name in raw for word in ("--feature", name)] + ["--axes", "mask=y,x"]
    assert main(["shard", "well.h5", *options, "--out", "set"]) == 0
    assert main(["train", "run.toml"]) == 0
    assert main(["train", "run.toml", "--set", "task.steps=2", "--set", "train.output=short"]) == 0
    assert main(["predict", "run", "well.h5", *options, "--out", "out.npz"]) == 0
    capsys.readouterr()
    assert main(["evaluate", "run", "--data", "set", "--json"]) == 0
    metrics = json.loads(capsys.readouterr().out)

    expected, state, loss = train_in_pytorch(torch, *raw.values())
    with np.load("out.npz") as predictions:
        np.testing.assert_allclose(predictions["value_density"], expected[..., 0], rtol=1e-5)
        np.testing.assert_allclose(predictions["value_velocity"], expected[..., 1:], atol=1e-4)
    assert metrics["loss"] == pytest.approx(loss, rel=1e-5)
    error = np.sqrt(((expected - state[:, 2:])[..., 1:] ** 2).mean())
    assert metrics["rmse[velocity]"] == pytest.approx(error, rel=1e-5)
    mean_error = (metrics["relative_l2[density]"] + metrics["relative_l2[velocity]"]) / 2
    assert metrics["relative_l2"] == pytest.approx(mean_error)


@pytest.mark.ci
def test_static_variables_of_netcdf_are_repeated(tmp_path, rng):
    xarray = pytest.importorskip("xarray")
    height = rng.random((4, 5))
    variables = {
        "t": (("time", "lat", "lon"), rng.random((9, 4, 5))),
        "z": (("lat", "lon"), height),
    }
    xarray.Dataset(variables).to_netcdf(tmp_path / "a.nc", engine="h5netcdf")
    options = ["--feature", "t", "--feature", "z", "--frames", "3", "--out", str(tmp_path / "set")]
    assert main(["shard", str(tmp_path / "a.nc"), *options]) == 0
    with Reader(tmp_path / "set") as reader:
        specs = [FieldSpec.of(name, field) for name, field in reader.fields.items()]
        grid, (_, static) = arrange_fields(specs, {"z": "static"}, 2)
        frames = static.frames(reader.read([(2, 3)])["z"], grid)
    np.testing.assert_array_equal(frames[0, 0, ..., 0], height)


@pytest.mark.parametrize(
    ("shapes", "grid"),
    [
        ([(9, 4, 5, 2), (9, 4, 5)], (4, 5)),
        ([(9, 4, 5, 2), (9, 4, 5, 3)], (4, 5)),
        ([(9, 4, 5, 6), (9, 4, 5, 6, 3, 3)], (4, 5, 6)),
        ([(9, 4), (9, 4)], (4,)),
    ],
)
def test_the_grid_is_what_the_variables_share(shapes, grid):
    assert arrange_fields(list(map(FieldSpec, "ab", shapes)), {}, -1)[0] == grid


@pytest.mark.parametrize(
    ("shape", "kinds", "dimensions", "error", "setting"),
    [
        ((9, 4, 5, 6), {}, -1, ConfigError, "task.dimensions"),
        ((4, 5, 6), {}, -1, DataError, "task.static"),
        ((9, 4, 5, 6), {"b": "static"}, 3, DataError, "task.forcings"),
        ((8, 4, 5, 6), {"b": "forcing"}, 3, DataError, "task.static"),
    ],
)
def test_fields_that_do_not_fit(shape, kinds, dimensions, error, setting):
    with raises(error, setting=setting):
        arrange_fields([FieldSpec("a", (9, 4, 5, 6)), FieldSpec("b", shape)], kinds, dimensions)
