"""Runs with frozen parameters begin from others, and others from them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.config import build_config
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.errors import MpidlError
from mpidl.inference.predict import Predictor
from mpidl.train.trainer import Trainer
from tests.support.raising import raises

NET = {"name": "resnet", "size": "tiny"}


def train(
    folder: Path, context: Any, name: str, *, steps: int = 4, **model: Any
) -> ckpt.Checkpoint:
    """The last checkpoint of a run."""
    more = {"resume": True} if (folder / name).exists() else {}
    tree = {
        "data": {"train": str(folder / "data")},
        "model": NET | model,
        "train": {"global_batch": 8, "output": str(folder / name), "max_steps": steps, "epochs": 9},
    }
    trainer = Trainer(build_config(tree, "test"), context, observers=[])
    trainer.prepare(**more)
    trainer.run()
    trainer.close()
    return ckpt.read_checkpoint(ckpt.list_checkpoints(folder / name / "checkpoints")[0])


def parameters(saved: ckpt.Checkpoint) -> dict[str, np.ndarray]:
    values = saved.buffers["parameters"]
    return {
        name: values[start : start + int(np.prod(shape))]
        for name, (start, shape) in saved.meta.parameters.items()
    }


@pytest.mark.ci
def test_fine_tuning_in_steps(tmp_path: Path, context: Any) -> None:
    """A whole net, then its last layer alone, then all of it again."""
    rng = np.random.default_rng(0)
    x, y = rng.standard_normal((32, 8, 8, 1)).astype("f4"), rng.integers(0, 3, 32)
    source = Source(
        32, lambda low, high: {"x": x[low:high], "y": y[low:high]}, {"y": {"role": "label"}}
    )
    write_dataset(source, tmp_path / "data", WriteOptions(1), context, lambda count: None)
    first = train(tmp_path, context, "first")
    frozen = {"weights": str(first.path), "frozen": ["conv*", "batch*", "residual*"]}
    second = train(tmp_path, context, "second", **frozen)
    assert first.meta.parameters == second.meta.parameters
    before, after = parameters(first), parameters(second)
    changed = [name for name in before if not np.array_equal(before[name], after[name])]
    assert changed == ["dense1.weight", "dense1.bias"]
    # as in PyTorch, running statistics go on
    assert not np.array_equal(first.buffers["state"], second.buffers["state"])
    predictor = Predictor(second.path, context)
    np.testing.assert_array_equal(predictor.model.parameters.values, second.buffers["parameters"])
    with raises(MpidlError, setting="model.frozen"):
        train(tmp_path, context, "second", weights=str(first.path), steps=6)
    third = parameters(train(tmp_path, context, "third", weights=str(second.path), steps=1))
    assert all(not np.array_equal(third[name], after[name]) for name in after)
