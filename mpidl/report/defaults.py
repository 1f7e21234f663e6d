"""Which settings of a run somebody has chosen."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Any

from mpidl.config import build_config
from mpidl.config.load import WRITER
from mpidl.errors import MpidlError
from mpidl.options import full_names
from mpidl.own.allowed import distrust
from mpidl.own.code import is_code

# Settings that choose which others there are
CHOICES = ("optim.name", "sync.strategy", "loss.name", "task.name")


def changed_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Those with another value than the default, by name.

    Args:
        settings: All of a run, by name.
    """
    names = [name for name in (*CHOICES, "model.name") if isinstance(settings.get(name), str)]
    names = [name for name in names if not is_code(settings[name])]  # a report runs no user code
    usual = _defaults({name: settings[name] for name in names}) | _defaults({}, CHOICES)
    found = {}
    for name, value in settings.items():
        changed = plain_value(usual.get(name)) != plain_value(value)
        is_own = changed or name in ("model.name", "data.train")
        if is_own and not name.startswith(f"{WRITER}."):
            found[name] = value
    return found


def _defaults(chosen: Mapping[str, str], wanted: Collection[str] = ()) -> dict[str, Any]:
    """All settings of a run that says no more; `wanted`: only these."""
    tree: dict[str, dict[str, Any]] = {"data": {"train": "data"}}
    for name, value in chosen.items():
        section, _, key = name.partition(".")
        tree.setdefault(section, {})[key] = value
    try:
        found = dict(full_names(build_config(distrust(tree), "defaults").to_tree()))
    except MpidlError:  # chosen in a release that knew other names
        return {}
    return {name: value for name, value in found.items() if not wanted or name in wanted}


def plain_value(value: Any) -> str:
    """A value as it stands in a configuration."""
    return value if isinstance(value, str) else json.dumps(value, default=str)
