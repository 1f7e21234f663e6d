"""Runs commands in this process, on a small dataset and a trained model."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.cli.main import main

CONFIG = """
[data]
train = "{folder}/data"
[model]
name = "{model}"
{options}
[optim]
name = "adam"
lr = 0.01
[train]
epochs = {epochs}
global_batch = 20
output = "{folder}/run"
"""
Run = Callable[..., tuple[int, dict[str, Any], str]]


@pytest.fixture
def mpidl(capsys: pytest.CaptureFixture[str]) -> Run:
    """mpidl(ARGUMENT, ...) -> (exit status, the JSON object, stderr)."""

    def run(*args: Any) -> tuple[int, dict[str, Any], str]:
        status = main([*map(str, args), "--json"])
        out, err = capsys.readouterr()
        assert "Traceback" not in err, err
        return status, json.loads(out.splitlines()[-1]) if status == 0 else {}, err

    return run


def series(samples: int, seed: int = 0) -> dict[str, np.ndarray]:
    """Waves (12, 2) of three frequencies with random phases."""
    rng = np.random.default_rng(seed)
    y = rng.integers(0, 3, samples)
    phase = np.arange(12) * (y[:, None] + 1) * 0.6 + rng.uniform(0, 6.28, (samples, 1))
    return {"x": np.stack([np.sin(phase), np.cos(phase)], -1).astype(np.float32), "y": y}


def configure(
    folder: Path, model: str = "mlp", options: str = 'size = "tiny"', epochs: int = 1
) -> Path:
    path = folder / "run.toml"
    path.write_text(CONFIG.format(folder=folder, model=model, options=options, epochs=epochs))
    return path


def vectors(samples: int = 60) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(1)
    y = rng.integers(0, 3, samples)
    return {"x": rng.normal(y[:, None], 0.3, (samples, 5)).astype(np.float32), "y": y}


@pytest.fixture
def trained(tmp_path: Path, mpidl: Run) -> Path:
    """A folder with a.npz, data/ and a finished run/."""
    np.savez(tmp_path / "a.npz", **vectors(3000))
    mpidl("shard", tmp_path / "a.npz", "--out", tmp_path / "data")
    assert mpidl("train", configure(tmp_path, options="hidden = [64, 64]"))[0] == 0
    return tmp_path
