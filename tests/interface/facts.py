"""Public names as facts that can be stored and compared."""

from __future__ import annotations

import importlib
import json
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

Facts = dict[str, Any]
Interface = dict[str, Facts]  # "kind name" -> what is known of it


def look_up(place: str) -> Any:
    """Return the object at "module:name", or None if it does not exist."""
    module, _, name = place.partition(":")
    try:
        return getattr(importlib.import_module(module), name)
    except (ImportError, AttributeError):
        return None


def text_of(value: Any) -> str:
    """A default that reads the same in every process, on every machine."""
    if isinstance(value, type) or callable(value):
        return getattr(value, "__qualname__", "...")
    if isinstance(value, Path) and value.absolute() == Path(sys.prefix):
        return "the environment in use"
    if type(value).__module__.startswith("mpidl"):
        if isinstance(value, int | float):  # NumPy gives a subclass another dtype than a number
            return f"{type(value).__name__}({value + 0})"
        return f"{type(value).__name__}(...)"  # a section, which may get more settings
    return re.sub(r" at 0x[0-9a-f]+", "", repr(value))


def shorten(interface: Interface) -> Iterator[tuple[str, Facts]]:
    """Leave out what a class has from another one in the list, which "like" then names."""
    classes: dict[str, str] = {}
    for name, facts in interface.items():
        if facts.get("is") == "class":
            classes.setdefault(name.rpartition(":")[2], name)
    for name, facts in interface.items():
        left = {key: value for key, value in facts.items() if key != "bases"}
        above = next((classes[base] for base in facts.get("bases", ()) if base in classes), name)
        if above != name:
            known = interface[above]["members"]
            own = {key: call for key, call in facts["members"].items() if known.get(key, 0) != call}
            left |= {"like": above, "members": own}
        yield name, left


def expand(interface: Interface, name: str) -> Facts:
    """The opposite of `shorten`, for one name."""
    facts = interface[name]
    if "like" not in facts:
        return facts
    return facts | {"members": expand(interface, facts["like"])["members"] | facts["members"]}


def encode(interface: Interface) -> dict[str, str]:
    """Return the shortened facts of each name as JSON."""
    return {name: json.dumps(facts, separators=(",", ":")) for name, facts in shorten(interface)}


def decode(entries: Mapping[str, str]) -> Interface:
    """Invert `encode`."""
    short = {name: json.loads(facts) for name, facts in entries.items()}
    return {name: expand(short, name) for name in short}
