"""Trains on a table, and predicts with the result."""

import json
from pathlib import Path

import numpy as np
import pytest

ROWS = np.arange(48)
CONFIG = """
[data]
train = "data"
[model]
{model}
[train]
max_steps = 2
global_batch = 8
output = "run"
"""
MLP = 'name = "mlp"\nhidden = [4]'


@pytest.fixture
def run(mpidl, tmp_path, monkeypatch):
    """Return a function that runs a command in an empty directory and requires success."""
    monkeypatch.chdir(tmp_path)

    def run_command(*arguments):
        status, result, messages = mpidl(*arguments)
        assert status == 0, messages
        return result

    return run_command


def train(run, *arguments, command="shard", model=MLP, planned=True):
    """Create the dataset `data` and train `run`; unless `planned`, in the format of 0.2.0."""
    run(command, *arguments, "--out", "data")
    if not planned:
        manifest = json.loads(Path("data/manifest.json").read_text())
        del manifest["plan"]
        Path("data/manifest.json").write_text(json.dumps(manifest | {"version": 3}))
        Path("data/manifest.sha256").unlink()
    Path("run.toml").write_text(CONFIG.format(model=model))
    run("train", "run.toml")


def predict(run, *arguments, model="run"):
    run("predict", model, *arguments, "--out", "out.npz", "--overwrite")
    with np.load("out.npz") as archive:
        return archive["probability" if "probability" in archive else "value"]


def write_table(path="a.csv", **columns):
    rows = [",".join(map(str, row)) for row in zip(*columns.values(), strict=True)]
    Path(path).write_text("\n".join([",".join(columns), *rows]) + "\n")
