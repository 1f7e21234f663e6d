"""A model is trained on fields of one size, and tested and used on those of another."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.config import build_config
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.errors import MpidlError
from mpidl.inference.inputs.samples import follow_samples
from mpidl.inference.predict import Predictor
from mpidl.train.trainer import Trainer
from tests.support.raising import raises

MODELS = {
    "fno": {"name": "fno", "width": 8, "modes": 3, "depth": 2},
    "unet": {"name": "unet", "size": "tiny"},
    "resnet": {"name": "resnet", "size": "tiny"},
    "cnn": {"name": "cnn"},
}


def store(folder: Path, context: Any, size: tuple[int, int], *, classes: bool) -> np.ndarray:
    """Smooth fields on a grid; the label is their square, or where they are large."""
    rng, (rows, columns) = np.random.default_rng(0), (np.arange(n) / n for n in size)
    a, b = rng.standard_normal((2, 48, 1, 1, 1))
    waves = np.sin(2 * np.pi * rows)[:, None, None], np.cos(2 * np.pi * columns)[None, :, None]
    x = (a * waves[0] + b * waves[1]).astype("f4")
    y = (a[:, 0, 0, 0] > 0).astype(int) if classes else x**2
    source = Source(
        48, lambda low, high: {"x": x[low:high], "y": y[low:high]}, {"y": {"role": "label"}}
    )
    write_dataset(source, folder, WriteOptions(1), context, lambda count: None)
    return x


def two_grids(tmp_path: Path, context: Any, name: str) -> tuple[Any, Any, bool]:
    """Return the settings, the test samples, and whether the labels are classes."""
    classes = name in ("resnet", "cnn")
    store(tmp_path / "train", context, (16, 16), classes=classes)
    x = store(tmp_path / "test", context, (24, 32), classes=classes)
    tree = {
        "data": {"train": str(tmp_path / "train"), "test": str(tmp_path / "test")},
        "model": MODELS[name],
        "optim": {"name": "adam", "lr": 0.01},
        "train": {"epochs": 8, "global_batch": 8, "output": str(tmp_path / "run")},
    }
    return tree, x, classes


def test_a_model_with_a_fixed_grid_rejects_another(tmp_path: Path, context: Any) -> None:
    tree, _, _ = two_grids(tmp_path, context, "cnn")
    with raises(MpidlError, match="convolutional", file=tmp_path / "test"):
        Trainer(build_config(tree, "test"), context, observers=[])


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in MODELS if name != "cnn"])
def test_other_grids(tmp_path: Path, context: Any, name: str) -> None:
    tree, x, classes = two_grids(tmp_path, context, name)
    trainer = Trainer(build_config(tree, "test"), context, observers=[])
    trainer.prepare()
    result = trainer.run()
    trainer.close()
    metrics = result.quality.metrics
    if name != "unet":  # which sees the same waves in other numbers of pixels
        assert metrics["accuracy"] > 0.8 if classes else metrics["relative_l2"] < 0.5
    predictor = Predictor(tmp_path / "run", context)
    follow_samples(predictor, [tmp_path / "test"], context)
    found = predictor.predict({"x": x})
    assert found["label"].shape == (48,) if classes else found["value"].shape == x.shape
    np.savez(tmp_path / "raw.npz", x=x[:, :16, :16])
    follow_samples(predictor, [tmp_path / "raw.npz"], context)
    assert predictor.model.input_shape == (16, 16, 1)
