"""Migrates checkpoint metadata from version 1 (mpidl 0.1.0) to version 4 (0.2.0).

The HDF5 datasets are unchanged. Version 1 supported only classification from one input field, and
stored no run state except the loss scale. The state needed to resume with identical results is
added as `numbers`.
"""

from __future__ import annotations

from typing import Any

import msgspec

from mpidl.base.files.decoding import decode_tree
from mpidl.migrations import Tree, settings_1
from mpidl.migrations.data_set_1 import plain_name
from mpidl.migrations.parameters_1 import rename


class Part(msgspec.Struct):
    """Checksum of elements [start, stop) of an HDF5 dataset."""

    dataset: str
    start: int
    stop: int
    sha256: str


class Inputs(msgspec.Struct):
    """The input feature and label of a run."""

    feature: str
    label: str
    field_shape: tuple[int, ...]
    classes: int
    mean: float
    std: float


class Meta(msgspec.Struct):
    """Checkpoint metadata of version 1."""

    step: int
    epoch: int
    epoch_step: int
    config: dict[str, dict[str, Any]]
    inputs: Inputs
    parameters: dict[str, tuple[int, list[int]]]
    metrics: dict[str, float]
    best_accuracy: float
    loss_scale: float = 1.0
    parts: tuple[Part, ...] = ()


def migrate(tree: Tree) -> Tree:
    """Convert version 1 metadata to version 4."""
    old = decode_tree(tree, Meta)
    return {
        "version": 4,
        "step": old.step,
        "epoch": old.epoch,
        "epoch_step": old.epoch_step,
        "config": settings_1.migrate_all(old.config),
        "inputs": _inputs(old.inputs),
        "parameters": {rename(name): place for name, place in old.parameters.items()},
        "metrics": {**old.metrics, "step": _evaluated(old)} if old.metrics else {},
        "best_score": old.best_accuracy if old.best_accuracy >= 0 else None,
        "parts": msgspec.to_builtins(old.parts),
        "numbers": _numbers(old),
    }


def _inputs(inputs: Inputs) -> Tree:
    feature = {
        "name": plain_name(inputs.feature),
        "shape": inputs.field_shape,
        "mean": [inputs.mean],
        "std": [inputs.std],
    }
    target = {
        "fields": [{"name": plain_name(inputs.label), "shape": []}],
        "classes": inputs.classes,
    }
    return {"task": "classification", "features": [feature], "target": target}


def _evaluated(old: Meta) -> int:
    """Return the step of the last evaluation: the run's last step, or the last epoch end."""
    ended = old.config.get("train", {}).get("max_steps") == old.step
    return old.step if ended else old.step - old.epoch_step


def _numbers(old: Meta) -> dict[str, float]:
    """Return the scalar training state of a version 1 checkpoint, under its current names."""
    state = {"begun.by": 1.0}
    if old.config.get("train", {}).get("precision") == "float16":
        state["scaler.scale"] = old.loss_scale
    if old.config.get("sync", {}).get("strategy") == "local_sgd":
        state["strategy.count"] = 0.0  # steps counted anew after each start
    return state
