"""Each served run uses the code that it was trained with, also after net.py has been edited."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest

from mpidl.cli.main import main
from tests.unit.serving.served import Served, serve

# Both versions have the same parameters, so the wrong code would load without an error
NET = """
from mpidl.nn import Dense

def net(input_shape, outputs):
    return [Dense(8, activation="{activation}"), Dense(outputs)]
"""
SAMPLES = np.random.default_rng(0).normal(size=(16, 3)).astype(np.float32)


def train(run: str, activation: str) -> np.ndarray:
    """Train with a version of net.py and return the probabilities that it predicts."""
    Path("net.py").write_text(NET.format(activation=activation))
    Path("run.toml").write_text(
        'data.train = "data"\nmodel.name = "net.py:net"\n'
        f'train = {{ epochs = 1, global_batch = 8, output = "{run}" }}\n'
    )
    assert not main(["train", "run.toml"])
    assert not main(["predict", run, "a.npz", "--out", f"{run}.h5"])
    with h5py.File(f"{run}.h5") as file:
        return np.array(file["probability"])


@pytest.mark.slow
def test_rolling_back_and_serving_both_versions(
    tmp_path: Path, context: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    np.savez("a.npz", x=SAMPLES, label=np.arange(16) % 2)
    assert not main(["shard", "a.npz", "--out", "data"])
    old, new = train("old", "relu"), train("new", "tanh")
    Path("net.py").write_text("raise RuntimeError('this edit was never trained')")
    models = tmp_path / "models.toml"
    models.write_text('models.m.path = "new"')

    async def check(served: Served, route: str, expected: np.ndarray) -> None:
        tensor = {"name": "x", "datatype": "FP32", "shape": [16, 3], "data": SAMPLES.tolist()}
        body = {"inputs": [tensor], "outputs": [{"name": "probability"}]}
        _, response = await served.call(f"{route}/infer", body)
        np.testing.assert_allclose(response["outputs"][0]["data"], expected.ravel(), atol=1e-6)

    async def test(served: Served) -> None:
        await check(served, "m", new)
        models.write_text('models.m.path = "old"')
        await served.repository.load("m")
        await check(served, "m", old)
        models.write_text('[models.m]\nversions = {1 = "old", 2 = "new"}\nversion_policy = "all"')
        await served.repository.load("m")
        await check(served, "m/versions/1", old)
        await check(served, "m/versions/2", new)

    assert not np.allclose(old, new, atol=1e-3)
    serve(models, context, test)
