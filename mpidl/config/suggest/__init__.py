"""Suggests a configuration for a dataset, with the reason for each setting.

The rules are pure functions of `Facts`; `mpidl init` collects those and writes the result.
`mpidl.fit` trains with the result of `suggest`, which `mpidl init` refines further.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from mpidl.base.files import write_comment, write_value
from mpidl.config.suggest.data import suggest_augmentation, suggest_data, suggest_loss, suggest_task
from mpidl.config.suggest.facts import Block, Facts, Setting, power_below
from mpidl.config.suggest.model import suggest_local_model, suggest_model
from mpidl.config.suggest.training import (
    PRECISION,
    suggest_micro_batches,
    suggest_optimizer,
    suggest_training,
)


def write_toml(blocks: Sequence[Block], header: Sequence[str]) -> str:
    """Return the sections as TOML, with a comment above each setting.

    Args:
        header: Lines of the comment at the top of the file.
    """
    lines = [line for text in header for line in write_comment(text)]
    for block in blocks:
        active = any(setting.active for setting in block.settings)
        lines.append("")
        if block.name:
            lines.append(f"{'' if active else '# '}[{block.name}]")
        for setting in block.settings:
            lines += write_comment(setting.why)
            line = f"{setting.key} = {write_value(setting.value)}"
            lines.append(line if setting.active else f"# {line}")
    return "\n".join(lines) + "\n"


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
    """Suggest a configuration for a module with `training_step`; optional keys are commented out.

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
        Setting("global_batch", max(batch, parts), "batch size, summed over all ranks"),
        suggest_micro_batches(parts),
        PRECISION,
        Setting("output", f"runs/{name}", "run directory for checkpoints, metrics and the report"),
    )
    return [
        Block("data", (*sets, collate, workers)),
        Block("model", (Setting("name", model, "its training_step computes the loss"),)),
        Block("task", (Setting("best", "loss", "the term that selects best.h5", False),)),
        Block("optim", extras if has_optimizers else rule + extras),
        Block("train", train),
    ]


@dataclass(frozen=True)
class Suggestion:
    """A suggested configuration.

    Attributes:
        ranks: Suggested number of ranks.
    """

    blocks: tuple[Block, ...]
    ranks: int
    model: str


def suggest(
    facts: Facts, name: str, model: str = "", *, is_sized: bool = False, halo: int | None = None
) -> Suggestion:
    """Suggest all sections of a configuration for a dataset.

    Args:
        name: Name of the run.
        model: Name of the requested model; "" chooses a model from the data.
        is_sized: See `suggest_model`.
        halo: If given, the model is a local one with this halo.

    Raises:
        ConfigError: There are fewer samples than ranks.
    """
    if halo is None:
        chosen = suggest_model(facts, model, is_sized=is_sized)
    else:
        chosen = suggest_local_model(facts, halo)
    kind = chosen.value("name")
    train, plan = suggest_training(facts, kind, name)
    optim = suggest_optimizer(facts, chosen, plan, train.value("epochs"))
    blocks = (
        suggest_data(facts),
        suggest_task(facts),
        chosen,
        suggest_loss(facts),
        optim,
        train,
        suggest_augmentation(facts),
    )
    return Suggestion(tuple(block for block in blocks if block), plan.ranks, kind)


def suggest_module(facts: Facts, name: str, model: str) -> Suggestion:
    """Suggest a configuration for a user's module that has no `training_step`."""
    usual = suggest(facts, name, model)
    why = "further keys of this section go to its constructor"
    tensors = Setting("tensors", ["NAME"], "one scale and no shift, for equivariance", False)
    loss = Setting("name", "loss.py:NAME", "your own loss, in place of the task's", False)
    # The run itself finds out how the module expects its inputs.
    data = [
        replace(each, why="the module's inputs") if each.key == "feature" else each
        for each in usual.blocks[0].settings
        if each.key not in ("normalize", "layout")
    ]
    replaced = {
        "model": (Setting("name", model, why),),
        "data": (*data, tensors),
        "loss": (loss,),
    }
    # Whether an augmentation or a class weight suits the module is for its author to say.
    kept = {block.name: block.settings for block in usual.blocks if block.name != "augment"}
    blocks = tuple(Block(*item) for item in (kept | replaced).items())
    return Suggestion(blocks, usual.ranks, model)


__all__ = ["Block", "Facts", "Suggestion", "suggest", "write_toml"]
