"""Data splits and a reference loss for tests of validation."""

from __future__ import annotations

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main

SIZES = {"train": 96, "validation": 30, "test": 45}


def samples(count, seed, *, flipped=False, width=4):
    x = np.random.default_rng(seed).normal(size=(count, width)).astype("f4")
    return x, ((x[:, 0] > 0) ^ flipped).astype("i8")


def shard(name, x, y):
    np.savez(f"{name}.npz", x=x, y=y)
    assert main(["shard", f"{name}.npz", "--out", f"data/{name}", "--shards", "1"]) == 0


@pytest.fixture(autouse=True)
def splits(tmp_path, monkeypatch, context):
    """The validation labels are flipped, so the first epoch is the best and the last the worst."""
    monkeypatch.chdir(tmp_path)
    for seed, (name, count) in enumerate(SIZES.items()):
        shard(name, *samples(count, seed, flipped=name == "validation"))


def cross_entropy(checkpoint, split):
    with np.load(f"{split}.npz") as data:
        probabilities = mpidl.load(checkpoint).predict_proba(data["x"])
        return -np.log(probabilities[np.arange(len(data["y"])), data["y"]]).mean()
