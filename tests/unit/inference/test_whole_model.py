"""Every way out of mpidl gives the predictions of `predict` for raw inputs."""

import copy
import io
import json
import os
from pathlib import Path
from random import Random

import numpy as np
import pytest

import mpidl
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
)
from tests.support.training.transformed import maps, read, rollout, series, table
from tests.unit.serving.served import serve

pytestmark = pytest.mark.ci

torch = pytest.importorskip("torch")

SEEDS = int(os.environ.get("MPIDL_TEST_WHOLE_MODELS", "9"))
TYPES = {"f": "FP32", "i": "INT64", "u": "UINT8"}
MODULES = """
import torch
from torch import nn

class Flat(nn.Sequential):
    def __init__(self, outputs):
        super().__init__(nn.Flatten(), nn.LazyLinear(5), nn.Tanh(), nn.Linear(5, outputs))

class Last(nn.Sequential):
    def __init__(self, outputs):
        super().__init__(nn.LazyLinear(5), nn.Tanh(), nn.Linear(5, outputs))

class Maps(nn.Sequential):
    def __init__(self, outputs):
        super().__init__(nn.LazyConv2d(3, 3, padding=1), nn.Tanh(), nn.Conv2d(3, outputs, 1))

class Two(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(4, 3)

    def forward(self, x, site):
        return (x * self.table(site[:, 0])).sum(1)
"""


def vectors(rng):
    x = rng.normal([5, -900, 0], [1, 70, 0.01], (60, 3)).astype("f4")
    shard_arrays({"x": x, "y": x[:, :2] ** 2}, 48)
    return {"data": {"robust": True, "ramps": 3}, "task": {"linear_path": True}}


def tags(rng):
    x = rng.normal(7, 2, (60, 4)).astype("f4")
    shard_arrays({"x": x, "y": (x[:, :3] > 7).astype("u1")}, 48)
    return {"task": {"name": "multilabel", "linear_path": True}}


def pixels(rng):
    x = rng.integers(0, 256, (20, 6, 8, 3), "u1")
    shard_arrays({"x": x, "y": x.argmax(-1)}, 16)
    return {"task": {"name": "segmentation"}}


def sites(rng):
    x = rng.normal(7, 2, (40, 3)).astype("f4")
    arrays = {"x": x, "site": rng.integers(0, 4, 40), "y": 50 * x[:, 0]}
    shard_arrays(arrays, 32, "--feature x --feature site --label y")
    return {}


def forced(rng):
    shapes = {"u": (4, 6, 8, 2), "land": (6, 8), "sun": (4,)}
    arrays = {name: rng.normal(9, 3, (12, *shape)).astype("f4") for name, shape in shapes.items()}
    shard_arrays(arrays, 8, "--feature u --feature land --feature sun")
    roles = {"static": ["land"], "forcings": ["sun"], "predict_change": True}
    return {"task": {"name": "rollout", "history": 2, "steps": 1, **roles}}


KINDS = [
    *((kind, "Flat") for kind in (table, series, vectors, tags)),
    *((kind, "Maps") for kind in (maps, pixels, forced)),
    (rollout, "Last"),
    (sites, "Two"),
]


def draw_run(seed):
    """Train a module with a random subset of the transforms that suit its task."""
    kind, module = KINDS[seed % len(KINDS)]
    sections = copy.deepcopy(kind(np.random.default_rng(seed)))
    rng = Random(seed)
    for section, key in mpidl.task.transforms.TRANSFORM_KEYS:
        if rng.random() < 0.3:
            sections.get(section, {}).pop(key, None)
    if kind is maps:
        sections["data"]["layout"] = "axes"
    Path("net.py").write_text(MODULES)
    train(**sections | {"model": {"name": f"net.py:{module}"}, "optim": {"lr": 0.01}})
    return kind, mpidl.load("run")


def ask_server(raw):
    """Return the outputs of a server of the run, by name."""
    outputs = {}
    inputs = [
        {
            "name": name,
            "shape": x.shape,
            "datatype": TYPES[x.dtype.kind],
            "data": x.ravel().tolist(),
        }
        for name, x in raw.items()
    ]
    for tensor in inputs:
        tensor["data"] = [None if np.isnan(value) else value for value in tensor["data"]]

    async def ask(served):
        status, body = await served.call("run/infer", {"inputs": inputs})
        assert status == 200, body
        outputs.update({y["name"]: np.reshape(y["data"], y["shape"]) for y in body["outputs"]})

    serve(Path("run"), mpidl.init(), ask)
    return outputs


@pytest.mark.ci("1", "2")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_predict_the_whole_module_onnx_and_the_server_agree(seed):
    runtime = pytest.importorskip("onnxruntime")
    kind, run = draw_run(seed)
    command("predict run data/validation --out predicted.npz")
    predicted = np.load("predicted.npz")
    name = "value" if "value" in predicted else "probability"
    expected = predicted[name]
    stored = read("validation")
    raw = {field.name: stored[field.name] for field in run.predictor.spec.features}

    def check(actual):
        np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=1e-4)

    check(ask_server(raw)[name])
    if kind in (rollout, forced):
        expected = expected[:, 0]
        raw["u"] = raw["u"][:, :2]
    if kind is forced:  # which has no ONNX form
        raw["sun"] = raw["sun"][:, 2:3]
    else:
        command("export run --out model.onnx")
        check(runtime.InferenceSession("model.onnx").run([name], raw)[0])
    check(run.to_torch()(*map(torch.tensor, raw.values())).detach())


def test_the_whole_module_is_an_ordinary_one(rng, capsys):
    x = rng.normal(50, 9, (40, 3)).astype("f4")
    network = torch.nn.Sequential(torch.nn.Linear(3, 1))
    run = mpidl.fit(x, 100 * x[:, 0], model=network, epochs=1)
    assert "run.module" in "".join(capsys.readouterr())
    assert run.module is run.module and capsys.readouterr().err.count("to_torch") == 1
    file = io.BytesIO()
    torch.save(run.to_torch(), file)
    assert b"mpidl" not in file.getvalue()
    whole = run.to_torch()
    rows = torch.tensor(x, requires_grad=True)
    whole(rows).sum().backward()
    slope = run.predict(x + np.float32([1, 0, 0])) - run.predict(x)
    np.testing.assert_allclose(rows.grad[:, 0], slope, rtol=1e-2)
    assert all(weight.grad is not None for weight in whole.parameters())
    with pytest.raises(RuntimeError):
        whole(rows[:, :1])


@pytest.mark.parametrize("is_private", [False, True])
def test_safetensors_have_the_scales_unless_the_data_are_private(rng, is_private):
    safetensors = pytest.importorskip("safetensors")
    vectors(rng)
    train(**{"privacy": {"clip": 1, "noise": 1}} if is_private else {})
    command("export run a.safetensors")
    about = json.loads(safetensors.safe_open("a.safetensors", "np").metadata()["preprocessing"])
    assert Path("run/ranges.bin").exists() != is_private
    if is_private:
        assert "mean" not in about["inputs"][0] | about["targets"][0]
    else:
        np.testing.assert_allclose(about["targets"][0]["mean"], read("train")["y"].mean(0), 1e-5)


@pytest.mark.parametrize("data", [{}, {"robust": True, "flag_missing": True, "ramps": 2}])
def test_the_whole_module_resolves_timestamps(data):
    x = 1.7e9 + 30 * np.random.default_rng(0).normal(size=(40, 3))
    y = x[:, 0] - 1.7e9
    x[::7, 1] = np.nan
    np.savez("times.npz", x=x, y=y)
    command("shard times.npz --missing mean --out times")
    Path("line.py").write_text("import torch\ndef build(): return torch.nn.LazyLinear(1)")
    run = mpidl.fit("times", model="line.py:build", epochs=1, data=data, verbose=False)
    actual = run.to_torch()(torch.tensor(x)).detach().numpy()
    np.testing.assert_allclose(actual, run.predict(x), atol=1e-3)
