"""Options of strategies as earlier releases took them (see `mpidl.former`)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mpidl.former.names import warn
from mpidl.migrations import settings_1

CHOOSING = {"mode", "transport"}  # they chose among several strategies of one name


def rename_options(name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """The section [sync] of a strategy and its options, by their names of now."""
    given = {"strategy": name, **options}
    own = {key: given.pop(key) for key in CHOOSING & options.keys()}
    found: dict[str, Any] = settings_1.rename({"sync": {**given, **({name: own} if own else {})}})
    if own or found["sync"] != given:
        new = ", ".join(f"{key}={value!r}" for key, value in found["sync"].items())
        old = ", ".join(options)
        warn(f"options of {name} ({old}) are outdated since mpidl 0.2.0: use {new}")
    return dict(found["sync"])
