"""The options of a new run that differ from the defaults of the model's function."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

# The functions keep their own defaults, because the weights that a custom loop has saved depend on
# them.
RUN_DEFAULTS: Mapping[str, Mapping[str, Any]] = {"fno": {"coordinates": True}}


def add_new_defaults(model: Mapping[str, Any]) -> dict[str, Any]:
    """Return the [model] section with the defaults for new runs filled in."""
    return {**RUN_DEFAULTS.get(str(model.get("name")), {}), **model}


def as_option(value: Any) -> Any:
    """Convert a stored setting to the type of its option: a JSON or TOML array becomes a tuple."""
    return tuple(value) if isinstance(value, list) else value
