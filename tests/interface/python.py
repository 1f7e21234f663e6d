"""Names to import: how functions and classes are called, and what objects have."""

from __future__ import annotations

import ast
import inspect
import sys
from collections.abc import Mapping
from functools import cache
from typing import Any

from tests.interface import declared
from tests.interface.facts import Facts, Interface, look_up, text_of

KINDS = {
    inspect.Parameter.POSITIONAL_ONLY: "/",
    inspect.Parameter.VAR_POSITIONAL: "*",
    inspect.Parameter.KEYWORD_ONLY: "k",
    inspect.Parameter.VAR_KEYWORD: "**",
}
Signature = list[list[str]]  # of each parameter: its name, its kind, and the default if it has one


def signature(thing: Any) -> Signature | None:
    """The parameters of a function or class; None where it has none that Python knows."""
    try:
        found = inspect.signature(thing).parameters.values()
    except (TypeError, ValueError):
        return None
    empty = inspect.Parameter.empty
    return [
        [one.name, KINDS.get(one.kind, "")]
        + ([] if one.default is empty else [text_of(one.default)])
        for one in found
        if one.name != "self" and not (one.name.startswith("_") and one.default is not empty)
    ]


def describe(thing: Any) -> Facts:
    """What can be done with a name."""
    if inspect.ismodule(thing):
        return {"is": "module"}
    if isinstance(thing, type):
        bases = [base.__name__ for base in thing.__mro__[1:]]
        return {"is": "class", "call": signature(thing), "members": members(thing), "bases": bases}
    if callable(thing) and not isinstance(thing, Mapping):
        return {"is": "function", "call": signature(thing)}
    if isinstance(thing, Mapping):
        return {
            "is": "table",
            "keys": sorted(key if isinstance(key, str) else text_of(key) for key in thing),
        }
    plain = isinstance(thing, str | int | float | bool | tuple)
    return {"is": "value", "value": text_of(thing)} if plain else {"is": "value"}


def members(kind: type[Any]) -> dict[str, Signature | None]:
    """Methods with their parameters, and attributes, of a class and its objects."""
    own = [base for base in kind.__mro__ if base.__module__.startswith("mpidl")]
    found: dict[str, Signature | None] = {}
    for base in own:
        for name, member in vars(base).items():
            raw = getattr(member, "__func__", member)
            if not name.startswith("_"):
                found.setdefault(name, signature(raw) if inspect.isfunction(raw) else None)
    for base in own:  # what only objects have
        for name in (*vars(base).get("__annotations__", {}), *assigned(base)):
            if not name.startswith("_"):
                found.setdefault(name, None)
    return dict(sorted(found.items()))


@cache
def _classes(module: str) -> dict[str, ast.ClassDef]:
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    return {node.name: node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)}


@cache
def assigned(kind: type[Any]) -> tuple[str, ...]:
    """Attributes that the methods of a class give its objects."""
    node = _classes(kind.__module__).get(kind.__name__)
    return tuple(
        found.attr
        for found in (ast.walk(node) if node is not None else ())
        if isinstance(found, ast.Attribute)
        and isinstance(found.ctx, ast.Store)
        and isinstance(found.value, ast.Name)
        and found.value.id == "self"
    )


def collect() -> Interface:
    """Describe the declared names that exist, with their declared members."""
    interface = {}
    for place in filter(declared.is_importable, sorted(declared.places("documented"))):
        if (value := look_up(place)) is None:
            continue
        facts = describe(value)
        if "members" in facts:
            public = declared.members_of(value)
            facts["members"] = {
                key: call for key, call in facts["members"].items() if key in public
            }
        interface[f"python {place}"] = facts
    return interface
