"""The allowlist of functions and classes that serialized state may refer to."""

from __future__ import annotations

import argparse
import dataclasses
import enum
import sys
import types
from collections import OrderedDict, defaultdict, deque
from typing import Any

from mpidl.nn.torch.snapshot.nodes import BUILTIN_CLASSES

_CODE = (type, types.FunctionType)


def is_function_or_class(value: Any) -> bool:
    """Return whether a value is a class, or a function that is not bound to an object."""
    if isinstance(value, types.BuiltinFunctionType):
        return value.__self__ is None or isinstance(value.__self__, types.ModuleType | type)
    return isinstance(value, _CODE)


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


def attributes_of(value: Any) -> dict[str, Any]:
    """Return the instance attributes of an object, including the slots of a dataclass."""
    attributes = dict(getattr(value, "__dict__", {}))
    if dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value)]
        attributes |= {name: getattr(value, name) for name in names if hasattr(value, name)}
    return attributes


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
        self._collect(initial, {})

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

    def _add(self, code: Any) -> None:
        if id(code) in self._names:
            return
        name = code.__qualname__
        while name in self._by_name:  # several lambdas of one function
            name += "'"
        self._by_name[name], self._names[id(code)] = code, name

    def _collect(self, value: Any, seen: dict[int, Any]) -> None:
        if id(value) in seen:
            return
        seen[id(value)] = value
        children: list[Any] = []
        if is_function_or_class(value):
            self._add(value)
        elif base_of(type(value)) is enum.Enum:
            self._add(type(value))
        elif base_of(type(value)) or isinstance(value, types.SimpleNamespace | argparse.Namespace):
            self._add(type(value))
            children += attributes_of(value).values()
        if isinstance(value, dict):
            children += [*value, *value.values()]
        elif isinstance(value, list | tuple | set | frozenset | deque):
            children += value
        if isinstance(value, defaultdict):
            children.append(value.default_factory)
        for child in children:
            self._collect(child, seen)
