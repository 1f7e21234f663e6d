"""A small project whose runs have callbacks."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.checkpoint import list_checkpoints, read_checkpoint
from mpidl.cli.main import main
from mpidl.config import build_config
from mpidl.train.observers.metrics import MetricsObserver
from mpidl.train.trainer import Trainer

STEPS = 4  # of an epoch
NET = """
import torch

class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(
            torch.nn.Linear(3, 8), torch.nn.BatchNorm1d(8), torch.nn.ReLU(), torch.nn.Linear(8, 3)
        )

class Counting(Net):
    calls = 0

    def forward(self, x):
        self.calls += self.training
        return super().forward(x + torch.randn_like(x) * self.training) * (1 + self.calls / 100)

class Job(Counting):
    def training_step(self, batch):
        return torch.nn.functional.cross_entropy(self(batch["x"]), batch["y"].long())
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    y = np.arange(8 * STEPS) % 3
    np.savez(
        "a.npz", x=(np.eye(3)[y] + np.random.default_rng(0).random((len(y), 3))).astype("f4"), y=y
    )
    assert main(["shard", "a.npz", "--out", "data"]) == 0


def train(*callbacks: Any, output: str = "run", epochs: int = 3, **sections: Any) -> Any:
    tree = {
        "data": {"train": "data", "validation": "data"},
        "model": {"name": "mlp", "hidden": [4]},
    }
    observer = sections.pop("observer", None)
    tree |= sections
    tree["train"] = {"epochs": epochs, "global_batch": 8, "output": output} | tree.get("train", {})
    config = build_config(tree, "test")
    metrics = MetricsObserver(Path(output), config.train.log_every)
    trainer = Trainer(config, observers=[metrics], callbacks=callbacks)
    trainer.observers += filter(None, [observer])
    try:
        trainer.prepare(auto_resume=True)
        return trainer.run()
    finally:
        trainer.close()


def newest(run: str = "run") -> Any:
    return read_checkpoint(list_checkpoints(Path(run, "checkpoints"))[0])


def assert_same_weights(first: str, second: str) -> None:
    one, other = newest(first).buffers, newest(second).buffers
    assert one.keys() == other.keys()
    for name in one:
        np.testing.assert_array_equal(one[name], other[name])


class Hooks:
    def __init__(self, **hooks: Any) -> None:
        vars(self).update(hooks)
