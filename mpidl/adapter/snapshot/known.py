"""The allowlist of functions and classes that serialized state may refer to."""

from __future__ import annotations

import argparse
import dataclasses
import enum
import sys
import types
from collections import OrderedDict, defaultdict
from typing import Any

import torch

from mpidl.adapter.snapshot.nodes import BUILTIN_CLASSES
from mpidl.base.usercode.inspection import (
    ATOMS,
    attributes_of,
    is_a,
    is_function_or_class,
    items_of,
)

_LEAVES = ATOMS | {torch.Tensor, torch.nn.Parameter}  # most values of a state, and without code


def base_of(cls: type) -> type | None:
    """Return the supported built-in type (Enum, tuple, dict, list) that `cls` derives from.

    Returns:
        `object` for a dataclass; None if instances of the class cannot be saved.
    """
    if issubclass(cls, enum.Enum):
        return enum.Enum
    if issubclass(cls, tuple):
        return tuple if hasattr(cls, "_fields") else None
    if issubclass(cls, defaultdict):
        return None
    for base in (OrderedDict, dict, list):
        if issubclass(cls, base):
            return base
    return object if dataclasses.is_dataclass(cls) else None


def loaded_class(module: str, name: str) -> type | None:
    """Return an enum or named tuple class of a module that is already imported, or None.

    Instances of these classes are restored without running any of their code.
    """
    owner: Any = sys.modules.get(module)
    for part in name.split("."):
        owner = vars(owner).get(part) if isinstance(owner, types.ModuleType | type) else None
    return owner if isinstance(owner, type) and base_of(owner) in (enum.Enum, tuple) else None


class KnownCode:
    """An allowlist of the functions and classes that occur in a program's initial state.

    A saved state stores only their names, and names are looked up only in this list. A file
    therefore cannot make the program call any other code.

    Args:
        initial: A value that the program builds in the same way whenever it starts.
    """

    def __init__(self, initial: Any = None) -> None:
        self._by_name: dict[str, Any] = dict(BUILTIN_CLASSES)
        self._names = {id(code): name for name, code in self._by_name.items()}
        self._copies: list[type] = []  # keeps their ids unique
        pending, seen = [initial], {}
        while pending:
            value = pending.pop()
            if type(value) not in _LEAVES and id(value) not in seen:
                seen[id(value)] = value
                pending += reversed(self._collect(value))

    def name_of(self, code: Any) -> str:
        """Return the stored name of a function or class, or "" if it is not known."""
        return self._names.get(id(code), "")

    def resolve(self, name: str) -> Any:
        """Return the function or class with a stored name.

        Raises:
            ValueError: The name is not known.
        """
        if name not in self._by_name:
            raise ValueError(f"the program's initial state has no function or class {name!r}")
        return self._by_name[name]

    def accept_copies(self, value: Any) -> None:
        """Accept the classes in `value` that another import of the same code has defined."""
        for name, code in KnownCode(value)._by_name.items():
            if is_a(code, type) and name in self._by_name:
                self._names.setdefault(id(code), name)
                self._copies.append(code)

    def _add(self, code: Any) -> None:
        if id(code) in self._names:
            return
        name = code.__qualname__
        while name in self._by_name:  # several lambdas of one function
            name += "'"
        self._by_name[name], self._names[id(code)] = code, name

    def _collect(self, value: Any) -> list[Any]:
        """Add a function or class, or the class of a value. Return the parts of the value."""
        children: list[Any] = []
        base = base_of(type(value))
        if is_function_or_class(value):
            self._add(value)
        elif base or is_a(value, types.SimpleNamespace | argparse.Namespace):
            self._add(type(value))
            children += () if base is enum.Enum else attributes_of(value).values()
        if is_a(value, dict):
            children += [key for key, _ in items_of(value)]
        children += [item for _, item in items_of(value)]
        return [*children, value.default_factory] if type(value) is defaultdict else children
