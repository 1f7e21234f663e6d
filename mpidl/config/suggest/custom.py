"""The configuration that `mpidl init` writes for a module with a custom step."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mpidl.config.suggest.facts import Block, Setting, power_below

GLOBAL_BATCH = 32


def suggest_custom(
    data: Mapping[str, Any],
    model: str,
    name: str,
    ranks: int,
    samples: int,
    *,
    has_optimizers: bool,
) -> list[Block]:
    """Return the sections of a custom step, with its most used settings as comments.

    Args:
        data: The settings "train", and "validation" and "test" if there are such datasets.
        name: Name of the run.
        samples: Length of the training data; 0 if it is unknown.
        has_optimizers: The module defines `configure_optimizers`.
    """
    roles = {
        "train": "a stored dataset, data.py:NAME, or the number of samples of a job without data",
        "validation": "evaluated after each epoch; selects best.h5",
        "test": "evaluated once, after training",
    }
    sets = [
        Setting(key, data.get(key, "data.py:NAME"), why, key in data) for key, why in roles.items()
    ]
    collate = Setting("collate", "data.py:collate", "joins a list of samples into a batch", False)
    workers = Setting("workers", 2, "processes per rank that read a custom dataset ahead", False)
    rule = (
        Setting("name", "adamw", "a starting point: mpidl knows nothing of the step's loss"),
        Setting("lr", 1e-3, "the peak learning rate"),
    )
    extras = (
        Setting("clip_norm", 1.0, "gradient clipping", False),
        Setting("ema", 0.999, "evaluate and predict with a moving average of the weights", False),
    )
    batch = min(GLOBAL_BATCH, power_below(samples or GLOBAL_BATCH))
    parts = max(4, 1 << (ranks - 1).bit_length())
    train = (
        Setting("epochs", 10, "passes over the training data"),
        Setting("global_batch", max(batch, parts), "samples of a step over all ranks"),
        Setting(
            "micro_batches", parts, f"1 to {parts} ranks, as powers of two, give the same bits"
        ),
        Setting("output", f"runs/{name}", "checkpoints, metrics and curves go there"),
    )
    return [
        Block("data", (*sets, collate, workers)),
        Block("model", (Setting("name", model, "its training_step computes the loss"),)),
        Block("task", (Setting("best", "loss", "the term that selects best.h5", False),)),
        Block("optim", extras if has_optimizers else rule + extras),
        Block("train", train),
    ]
