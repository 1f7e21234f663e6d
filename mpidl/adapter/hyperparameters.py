"""Carries changed hyperparameters of `configure_optimizers` into a saved optimizer state.

A parameter group or a scheduler's `state_dict` mixes hyperparameters with values that training
advances. Checkpoints therefore also hold the initial values. A hyperparameter has changed if its
initial value in the resumed job differs from its initial value in the checkpoint.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from mpidl.base.patches import private
from mpidl.errors import ConfigError

Values = dict[str, Any]  # a parameter group, or the `state_dict` of a scheduler
LEARNING_RATES = ("lr", private.LAST_RATE_KEY, "base_lrs")


def plain_values(value: Any) -> Any:
    """Return a copy of the numbers and strings in `value`, with None in place of other objects."""
    if isinstance(value, Mapping):
        return {str(key): plain_values(item) for key, item in value.items() if key != "params"}
    if isinstance(value, list | tuple):
        return [plain_values(item) for item in value]
    if isinstance(value, torch.Tensor | np.generic) and not value.shape:
        return value.item()
    return value if type(value) in (bool, int, float, str) else None


def _differ(first: Any, second: Any) -> bool:
    return repr(plain_values(first)) != repr(plain_values(second))  # NaN equals NaN


def changed_keys(before: Values, now: Values) -> list[str]:
    """Return the common keys whose values differ. Other PyTorch versions have other keys."""
    return [key for key in now if key in before and _differ(before[key], now[key])]


def describe_changes(before: Mapping[str, Values], now: Mapping[str, Values]) -> str:
    """Return a phrase such as "lr = 0.001 instead of 0.01"; empty if nothing has changed."""
    changes = [
        f"{key} = {plain_values(now[title][key])} instead of {before[title][key]}"
        for title in now
        for key in changed_keys(before.get(title, {}), now[title])
        if not key.startswith("_") or title.startswith(("SequentialLR", "ChainedScheduler"))
    ]
    return ", ".join(text[:80] for text in list(dict.fromkeys(changes))[:5])


def scheduled_keys(saved: Values, initial: Values, replayed: Values) -> set[str]:
    """Return the keys of a parameter group that its schedulers set."""
    cycles = "base_momentum" in saved or "base_momentum" in replayed
    keys = {"lr", *changed_keys(initial, replayed), *(("momentum", "betas") if cycles else ())}
    return (keys & replayed.keys()) | (replayed.keys() - saved.keys())


def merge_changes(saved: Values, before: Values, now: Values, title: str) -> None:
    """Update `saved` with the hyperparameters whose initial value was `before` and is `now`.

    A learning rate that training has reduced keeps its relative reduction.

    Raises:
        ConfigError: Training has advanced another value that has changed.
    """
    for key in changed_keys(before, now):
        if not _differ(saved.get(key), before[key]):
            saved[key] = now[key]
        elif key in LEARNING_RATES and np.all(before[key]):
            reduction = np.divide(plain_values(saved[key]), before[key])
            saved[key] = (reduction * plain_values(now[key])).tolist()
        else:
            raise cannot_change(title, key, "training has advanced it")


def cannot_change(title: str, key: str, reason: str) -> ConfigError:
    """Return the error for a hyperparameter that a resumed run cannot change."""
    return ConfigError(
        f"cannot resume with another {key!r} in {title}, because {reason}",
        where="configure_optimizers",
        setting="model.name",
        remedy="restore train.epochs and [model], or start a new run with this checkpoint as "
        "model.weights",
    )
