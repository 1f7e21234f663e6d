"""Runs whose labels of real numbers lack values, in the training data or in the test data."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.config import build_config
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.sources.source import Source
from mpidl.errors import MpidlError
from mpidl.train.observers.events import RunResult
from mpidl.train.trainer import Trainer
from tests.support.raising import raises

SAMPLES = 60


def write(folder: Path, context: Any, every: int) -> str:
    """A data set without every `every`-th label; 0: with all."""
    x = np.random.default_rng(every).standard_normal((SAMPLES, 3)).astype(np.float32)
    y = x[:, :1] * 3 + 5
    if every:
        y[::every] = np.nan

    def read(low: int, high: int) -> dict[str, Any]:
        return {"x": x[low:high], "y": y[low:high]}

    source = Source(SAMPLES, read, {"y": {"role": "label"}}, missing=True)
    write_dataset(source, folder, WriteOptions(1), context, lambda count: None)
    return str(folder)


def train(tmp_path: Path, context: Any, train: str, test: str, **sections: Any) -> RunResult:
    config: dict[str, Any] = {
        "data": {"train": train, "test": test},
        "model": {"name": "mlp", "hidden": [4]},
        "train": {"epochs": 2, "global_batch": 20, "output": str(tmp_path / "run")},
    }
    trainer = Trainer(build_config(config | sections, "test"), context, observers=[])
    trainer.prepare(overwrite=True)
    return trainer.run()


@pytest.mark.core("2-0")
@pytest.mark.ci
@pytest.mark.parametrize(("here", "there"), [(0, 2), (2, 0), (2, 3)])
def test_the_loss_is_the_mean_over_labels_that_are_there(
    tmp_path: Path, context: Any, here: int, there: int
) -> None:
    folders = [write(tmp_path / name, context, n) for name, n in (("a", here), ("b", there))]
    found = train(tmp_path, context, *folders).quality
    statistics = load_manifest(folders[0]).fields["y"].statistics
    assert statistics is not None
    assert found.loss == pytest.approx((found.metrics["rmse"] / statistics.std) ** 2, rel=1e-5)


def test_a_loss_that_cannot_leave_out_labels_is_refused(tmp_path: Path, context: Any) -> None:
    folder = write(tmp_path / "a", context, 2)
    with raises(MpidlError, match="'y'", setting="loss.name"):
        train(tmp_path, context, folder, folder, loss={"name": "relative_l2"})
