"""Writes and reads small checkpoints."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from mpidl import checkpoint as ckpt
from mpidl.data.storage import hdf5


def meta(step: int) -> ckpt.Meta:
    return ckpt.Meta(ckpt.VERSION, step, 0, step, {}, {}, {}, {"accuracy": 0.5}, 0.5)


def read_own(path: Path, rank: int) -> dict[str, Any]:
    """What was a rank's own in the run state of a checkpoint."""
    held = ckpt.read_checkpoint(path).meta.own
    with hdf5.open_file(path) as file:
        return {
            name: file[f"own.{name}"][slice(*one.span(rank))].reshape(shape)
            for name, one in held.items()
            if (shape := one.shapes[rank]) is not None
        }


def save(folder: Path, step: int, context: Any, *, keep: int = 2, best: bool = False) -> Path:
    buffers = {
        "parameters": np.full(1001, step, np.float32),
        "optimizer.momentum": np.arange(1001.0),
    }
    return ckpt.save(folder, meta(step), buffers, context, keep=keep, best=best)
