"""Completes the `model` section of stored settings with the options that it omits.

Up to 0.14.0, checkpoints, run files and exported weights omitted an option that a model had gained
after its first release, if the option had the value that matches the model's first behavior.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mpidl.usercode.code import CAUSAL_LM, CLASSIFIER, IMAGE_CLASSIFIER

# By model: the options that a file may omit, with the values that it then means
ADDED: Mapping[str, Mapping[str, Any]] = {
    "fno": {"coordinates": False, "stencil": 1, "pad_mode": "zeros"},
    "gpt": {"context": 0, "eos_token_id": ()},
    CAUSAL_LM: {"legacy_loss": True, "recompute": False, "padding_free": False},
    CLASSIFIER: {"recompute": False},
    IMAGE_CLASSIFIER: {"recompute": False},
}


def add_omitted_options(model: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored `model` section with all options that it omits."""
    return {**ADDED.get(str(model.get("name")), {}), **model}
