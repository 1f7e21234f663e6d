"""Completes the `model` section of stored settings with the options that it omits.

Up to 0.14.0, checkpoints, run files and exported weights omitted an option that a model had gained
after its first release, if the option had the value that matches the model's first behavior.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

# By model: the options that a file may omit, with the values that it then means
ADDED: Mapping[str, Mapping[str, Any]] = {
    "fno": {"coordinates": False, "stencil": 1, "pad_mode": "zeros"},
    "gpt": {"context": 0, "eos_token_id": ()},
    "mpidl.finetune.modules:CausalLM": {
        "legacy_loss": True,
        "recompute": False,
        "padding_free": False,
    },
    "mpidl.finetune.modules:Classifier": {"recompute": False},
    "mpidl.finetune.modules:ImageClassifier": {"recompute": False},
}


def add_omitted_options(model: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored `model` section with all options that it omits."""
    return {**ADDED.get(str(model.get("name")), {}), **model}
