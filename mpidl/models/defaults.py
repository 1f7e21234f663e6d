"""Defaults of model options that were added in a later release than the model.

Files of earlier releases lack these options and imply the old behavior. New files omit an option
that has its old value, so that earlier releases can still read them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mpidl.usercode.code import CAUSAL_LM, CLASSIFIER, IMAGE_CLASSIFIER

# The options that each model gained in 0.3.0 or later, with the values that match the old behavior
ADDED: Mapping[str, Mapping[str, Any]] = {
    "fno": {"coordinates": False, "stencil": 1, "pad_mode": "zeros"},
    "gpt": {"context": 0, "eos_token_id": ()},
    CAUSAL_LM: {"legacy_loss": True, "recompute": False, "padding_free": False},
    CLASSIFIER: {"recompute": False},
    IMAGE_CLASSIFIER: {"recompute": False},
}


# Defaults for new runs. Programs that call a model function directly keep the old defaults.
BEGUN: Mapping[str, Mapping[str, Any]] = {
    "fno": {"coordinates": True},
    CAUSAL_LM: {"legacy_loss": False},
}


def add_new_defaults(model: Mapping[str, Any]) -> dict[str, Any]:
    """Return the [model] section with the defaults for new runs filled in."""
    return {**BEGUN.get(str(model.get("name")), {}), **model}


def add_former_defaults(model: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored [model] section, with missing options set to their legacy defaults."""
    return {**ADDED.get(str(model.get("name")), {}), **model}


def shorten(model: Mapping[str, Any]) -> dict[str, Any]:
    """Return the [model] section for saving, omitting options that have their legacy defaults."""
    added = ADDED.get(str(model.get("name")), {})
    return {
        key: value
        for key, value in model.items()
        if key not in added or as_option(value) != added[key]
    }


def as_option(value: Any) -> Any:
    """Convert a stored setting to the type of its option: a JSON or TOML array becomes a tuple."""
    return tuple(value) if isinstance(value, list) else value
