"""Builds each built-in model, with samples for it."""

from __future__ import annotations

from typing import Any

import numpy as np

from mpidl.backend import Ops
from mpidl.models import build_layers
from mpidl.nn import CrossEntropy, Model, MSELoss

# input shape, classes (or fields), learning rate
TASKS: dict[str, tuple[tuple[int, ...], int, float]] = {
    "cnn": ((8, 8, 1), 4, 1e-2),
    "cnn1d": ((16, 2), 4, 1e-2),
    "fno": ((16, 16, 2), 1, 1e-2),
    "gpt": ((12,), 11, 3e-3),
    "gpt_moe": ((12,), 11, 3e-3),
    "lstm": ((12,), 11, 1e-2),
    "mlp": ((8, 8, 1), 4, 1e-2),
    "resnet": ((16, 16, 3), 4, 1e-2),
    "resnet18": ((16, 16, 3), 4, 1e-2),
    "resnet50": ((16, 16, 3), 4, 1e-2),
    "unet": ((16, 16, 2), 1, 1e-2),
    "vit": ((16, 16, 3), 4, 3e-3),
}
FIELDS = ("fno", "unet")


def samples(name: str, count: int, rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    shape, classes, _ = TASKS[name]
    if len(shape) == 1:
        text = rng.integers(0, classes, (count, shape[0] + 1))
        text[:, 0] = np.arange(count) % classes
        return text[:, :-1].copy(), text[:, 1:].copy()
    x = rng.standard_normal((count, *shape)).astype(np.float32)
    if name in FIELDS:
        return x, np.sin(x[..., :1] + np.roll(x[..., 1:], 1, axis=1)).astype(np.float32)
    return x, rng.integers(0, classes, count)


def make(name: str, ops: Ops, dtype: Any = np.float32) -> tuple[Model, Any]:
    shape, classes, _ = TASKS[name]
    model = Model(build_layers(name, shape, classes, {"size": "tiny"}), shape, ops, dtype=dtype)
    model.parameters.initialize(3)
    return model, MSELoss(ops) if name in FIELDS else CrossEntropy(ops)
