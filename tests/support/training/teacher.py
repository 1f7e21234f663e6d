"""The data and model for tests of distillation."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from mpidl.comm.context import init
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source

COUNT = 24
MLP = {"name": "mlp", "hidden": [8]}


def write(folder: Path, arrays: dict[str, np.ndarray], columns: str = "") -> str:
    def read(low: int, high: int) -> dict[str, Any]:
        return {name: array[low:high] for name, array in arrays.items()}

    source = Source(COUNT, read, {"x": {"columns": tuple(columns)}})
    write_dataset(source, folder, WriteOptions(1), init(), lambda note: None)
    return str(folder)


def samples(task: str, rng: np.random.Generator) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
    """A data set and the model for a task."""
    if task == "language_model":
        tokens = rng.integers(0, 9, (COUNT, 9)).astype(np.uint16)
        return {"tokens": tokens}, {"name": "gpt", "width": 16, "depth": 1, "heads": 2}
    if task == "segmentation":
        x = rng.standard_normal((COUNT, 16, 16)).astype(np.float32)
        return {"x": x, "label": (x > 0).astype(np.uint8)}, {"name": "unet", "size": "tiny"}
    x = rng.standard_normal((COUNT, 6)).astype(np.float32)
    label = x[:, :3] > 0 if task == "multilabel" else x[:, 0] > 0
    return {"x": x, "label": label.astype(np.uint8)}, MLP
