"""Exports keep the precision of the preprocessing, and their check notices if they do not."""

import copy
import shutil
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.inference.export import tasks
from mpidl.inference.export.graph import OnnxGraph
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
)

onnxruntime = pytest.importorskip("onnxruntime")


def run_onnx(x):
    return onnxruntime.InferenceSession("m.onnx").run(["value"], {"x": x})[0]


def test_narrow_ramps_are_exact_and_checked_without_data(rng, monkeypatch, capsys):
    progress = rng.uniform(-28, 16, 400)
    x = np.float32(0.2 / (1 + np.exp(-progress)))[:, None]
    shard_arrays({"x": x, "y": np.sin(progress)}, 360)
    train(data={"robust": True, "ramps": 16}, train={"global_batch": 360})
    shutil.rmtree("data")
    command("export run m.onnx")
    np.testing.assert_allclose(run_onnx(x), mpidl.load_model("run")(x), atol=1e-5)
    store = OnnxGraph.typed_constant
    monkeypatch.setattr(
        OnnxGraph, "typed_constant", lambda graph, x, dtype: store(graph, np.float32(x), dtype)
    )
    assert main(["export", "run", "rounded.onnx"])
    assert "quantiles" in capsys.readouterr().err


NETWORK = """
from torch import nn

def net():
    return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
"""


@pytest.mark.ci
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_whole_module_follows_the_dtype_of_its_network(rng):
    torch = pytest.importorskip("torch")
    x = rng.normal(size=(24, 3)).astype("f4")
    shard_arrays({"x": x, "y": x[:, :1]}, 16)
    Path("net.py").write_text(NETWORK)
    train(model={"name": "net.py:net"})
    run = mpidl.load("run")
    double, half, replaced = run.to_torch().double(), run.to_torch(), run.to_torch()
    half.network.half()
    replaced.network = torch.nn.Sequential(replaced.network)  # its parameters have other names
    expected = run.predict(x)
    rows = torch.tensor(x)
    assert torch.equal(torch.jit.script(run.to_torch())(rows), replaced(rows))
    assert torch.equal(torch.export.export(half, (rows,)).module()(rows), half(rows))
    for module, dtype in (double, torch.float64), (half, torch.float32), (replaced, torch.float32):
        for each in (module, copy.deepcopy(module)):
            y = each(torch.tensor(x, dtype=dtype)).detach()
            assert y.dtype == dtype
            np.testing.assert_allclose(y.reshape(expected.shape), expected, atol=0.01)


@pytest.mark.parametrize(("stored", "offset"), [("f8", 1e9), ("f8", 0), ("f4", 0)])
def test_all_routes_impute_as_training_does(rng, monkeypatch, capsys, stored, offset):
    x = (offset + rng.exponential(size=(40, 2))).astype(stored)
    x[::3, 0] = np.nan
    shard_arrays({"x": x, "y": rng.normal(size=40)}, 32, "--missing mean")
    train(data={"robust": True})
    expected = mpidl.load("run").predict("data/train")
    command("export run m.onnx --input-dtype float64")
    x = x[:32].astype("f8")
    np.savez("new.npz", x=x)
    loaded = mpidl.load_model("run")
    results = [loaded(x), run_onnx(x), mpidl.load("run").predict("new.npz")]
    if not offset:
        np.savez("single.npz", x=x.astype("f4"))
        results.append(mpidl.load("run").predict("single.npz"))
    for actual in results:
        np.testing.assert_allclose(actual, expected, atol=1e-5)
    monkeypatch.setattr(tasks, "_impute", lambda graph, x, field, dtype: graph.as_dtype(x, dtype))
    assert main(["export", "run", "unfilled.onnx"])
    assert "missing values" in capsys.readouterr().err
