"""Options of models that came with a later release than the model itself.

Files of the releases before do not have them, and mean what the model was then. So a file that
has a model of that kind leaves them out, and earlier releases read it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

# Model -> its options since 0.3.0, with the values that it had before
ADDED: Mapping[str, Mapping[str, Any]] = {
    "fno": {"coordinates": False},
    "gpt": {"context": 0, "eos_token_id": ()},
}


# What runs begin with where their files do not say it; programs that build models keep the former
BEGUN: Mapping[str, Mapping[str, Any]] = {"fno": {"coordinates": True}}


def add_new_defaults(model: Mapping[str, Any]) -> dict[str, Any]:
    """The section [model] of a run, with what new runs begin with."""
    return {**BEGUN.get(str(model.get("name")), {}), **model}


def add_former_defaults(model: Mapping[str, Any]) -> dict[str, Any]:
    """The section [model] of a file, with all options that make the model what it was.

    Args:
        model: The section, of any release.
    """
    return {**ADDED.get(str(model.get("name")), {}), **model}


def shorten(model: Mapping[str, Any]) -> dict[str, Any]:
    """The section [model] for a file: the opposite of `add_former_defaults`."""
    added = ADDED.get(str(model.get("name")), {})
    return {
        key: value
        for key, value in model.items()
        if key not in added or as_option(value) != added[key]
    }


def as_option(value: Any) -> Any:
    """Convert a stored setting to the type of its option: a JSON or TOML array becomes a tuple."""
    return tuple(value) if isinstance(value, list) else value
