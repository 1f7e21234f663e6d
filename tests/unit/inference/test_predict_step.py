"""The `predict_step` of a module that was trained for a built-in task."""

from pathlib import Path

import numpy as np
import pytest

from mpidl.errors import ConfigError
from mpidl.inference.predict import Predictor
from tests.support.raising import raises
from tests.support.training.outcome import (  # noqa: F401
    command,
    in_temporary_folder,
    shard_arrays,
    train,
)

pytest.importorskip("torch")
pytestmark = pytest.mark.ci

NETS = """
from torch import nn


class Vector(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(3, 4), nn.Dropout(0.5), nn.Linear(4, 2))

    def forward(self, x):
        return self.body(x)

    def predict_step(self, batch):
        return {"own": self(batch["a"]), "value": list(batch["a"])}


class Image(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(3, 2, (4, 5)), nn.Flatten())

    def forward(self, x):
        return self.body(x)

    def predict_step(self, batch):
        return {"own": self(batch["a"])}


class Pair(Vector):
    def forward(self, a, b):
        return self.body(a) * b

    def predict_step(self, batch):
        return {"own": self(**batch)}


class Words(Vector):
    def predict_step(self, batch):
        return ["word"] * len(batch["a"])
"""


def train_module(name, shapes, rng, kernels="pytorch"):
    Path("nets.py").write_text(NETS)
    inputs = {key: rng.normal(5, 2, (24, *shape)).astype("f4") for key, shape in shapes.items()}
    features = " ".join(f"--feature {key}" for key in inputs)
    shard_arrays(inputs | {"y": rng.normal(size=(24, 2))}, 16, f"{features} --label y")
    train(model={"name": f"nets.py:{name}", "kernels": kernels})
    np.savez("new.npz", **inputs)
    return inputs


@pytest.mark.parametrize(
    ("name", "shapes", "kernels"),
    [
        ("Vector", {"a": (3,)}, "pytorch"),
        ("Vector", {"a": (3,)}, "mpidl"),
        ("Image", {"a": (4, 5, 3)}, "pytorch"),
        ("Pair", {"a": (3,), "b": (2,)}, "pytorch"),
    ],
)
def test_the_step_gets_the_inputs_of_training(name, shapes, kernels, rng):
    inputs = train_module(name, shapes, rng, kernels)
    command("predict run new.npz --out default.npz --batch-size 5")
    command("predict run new.npz --out task.npz --output predictions,raw")
    default, task = np.load("default.npz"), np.load("task.npz")
    assert "own" not in task and ("step_value" in default) == (name == "Vector")
    np.testing.assert_allclose(default["value"], task["value"], atol=1e-5)
    np.testing.assert_allclose(default["own"], task["raw"], atol=1e-5)
    np.testing.assert_allclose(Predictor("run").predict(inputs)["own"], task["raw"], atol=1e-5)


def test_outputs_without_a_fixed_shape_are_rejected(rng):
    inputs = train_module("Words", {"a": (3,)}, rng)
    with raises(ConfigError, match="one shape"):
        Predictor("run").predict(inputs)
