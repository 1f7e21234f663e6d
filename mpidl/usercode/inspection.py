"""Looks inside the user's objects without running any of their code.

Containers are read through the methods of their built-in base class, and attributes through the
interpreter's own descriptors. A user-defined `__len__`, `__iter__`, `__getattr__` or property is
therefore never called.
"""

from __future__ import annotations

import sys
import types
from collections import OrderedDict, deque
from collections.abc import Iterator, MutableMapping
from functools import partial
from typing import Any

ATOMS = frozenset({type(None), bool, int, float, str})
_CONTAINERS = (OrderedDict, dict, list, tuple, deque, set, frozenset)
_DESCRIPTORS = (types.GetSetDescriptorType, types.MemberDescriptorType)
_NAMESPACES = ("SimpleNamespace", "Namespace", "UserDict", "UserList", "ChainMap")
_CLOSED_PACKAGES = sys.stdlib_module_names | {"mpi4py", "h5py", "numpy"}
_CLOSED_MODULES = ("torch._", "torch.fx", "torch.jit")


def is_a(value: Any, kind: Any) -> bool:
    """Return `isinstance(value, kind)` without reading `__class__`, which proxies override."""
    return issubclass(type(value), kind)


def loaded(module: str, name: str) -> Any:
    """Return a class of a module if it is imported. Otherwise return (), which matches nothing."""
    return getattr(sys.modules.get(module), name, ())


def is_function_or_class(value: Any) -> bool:
    """Return whether a value is a class, or a function that is not bound to an object."""
    if type(value) is types.BuiltinFunctionType:
        return value.__self__ is None or is_a(value.__self__, types.ModuleType | type)
    return is_a(value, (type, types.FunctionType))


def container_base(value: Any) -> Any:
    """Return the built-in container class that a value is an instance of, or None."""
    kind = type(value)
    if not issubclass(kind, _CONTAINERS):
        return None
    return next(base for base in _CONTAINERS if issubclass(kind, base))


def size_of(value: Any) -> int:
    """Return the number of items of a built-in container, or 0 for any other value."""
    base = container_base(value)
    return int(base.__len__(value)) if base else 0


def items_of(value: Any) -> Iterator[tuple[Any, Any]]:
    """Iterate over the (key or position, item) pairs of a built-in container, if it is one."""
    base = container_base(value)
    if base is None:
        return iter(())
    return iter(base.items(value)) if issubclass(base, dict) else enumerate(base.__iter__(value))


class _Slotted(MutableMapping[str, Any]):
    """A view of the attributes of an object that has `__slots__`, and possibly a `__dict__`."""

    def __init__(self, owner: Any, slots: dict[str, Any], others: dict[str, Any]) -> None:
        self._owner, self._slots, self._others = owner, slots, others

    def __getitem__(self, name: str) -> Any:
        try:
            return self._slots[name].__get__(self._owner)
        except (KeyError, AttributeError):  # not a slot, or an empty one
            return self._others[name]

    def __setitem__(self, name: str, value: Any) -> None:
        if name in self._slots:
            self._slots[name].__set__(self._owner, value)
        else:
            self._others[name] = value

    def __delitem__(self, name: str) -> None:
        if name in self._slots:
            self._slots[name].__delete__(self._owner)
        else:
            del self._others[name]

    def __iter__(self) -> Iterator[str]:
        return iter([*self._others, *filter(self.__contains__, self._slots)])

    def __len__(self) -> int:
        return sum(1 for _ in self)


def attributes_of(value: Any) -> MutableMapping[str, Any]:
    """Return the instance attributes of an object, including its slots, as a writable mapping."""
    attributes: Any = None
    slots: dict[str, Any] = {}
    for members in map(vars, () if is_a(value, type) else type(value).__mro__):
        if attributes is None and type(members.get("__dict__")) in _DESCRIPTORS:
            attributes = members["__dict__"].__get__(value)
        if "__slots__" in members:
            slots = {k: v for k, v in members.items() if type(v) is _DESCRIPTORS[1]} | slots
    attributes = attributes if is_a(attributes, dict) else {}
    return _Slotted(value, slots, attributes) if slots else attributes


def is_open(value: Any) -> bool:
    """Return whether a value is a container or an object whose attributes may hold state.

    Tensors, code, enum members and the objects of the standard library, such as loggers, files and
    locks, are not open.
    """
    kind = type(value)
    if issubclass(kind, (dict, list, tuple, deque, loaded("torch.nn", "Module"))):
        return True
    if issubclass(kind, (type, types.ModuleType, loaded("torch", "Tensor"))):
        return False
    module = str(kind.__module__)
    if module.partition(".")[0] in _CLOSED_PACKAGES or module.startswith(_CLOSED_MODULES):
        return kind.__name__ in _NAMESPACES
    if is_a(value, loaded("enum", "Enum")):
        return False
    return bool(kind.__dictoffset__) or any("__slots__" in vars(base) for base in kind.__mro__)


def captured_by(value: Any) -> dict[str, Any]:
    """Return the objects that a function, a bound method or a `functools.partial` refers to."""
    if is_a(value, partial):
        return {name: vars(partial)[name].__get__(value) for name in ("func", "args", "keywords")}
    if type(value) in (types.MethodType, types.BuiltinMethodType, types.MethodWrapperType):
        return {"__self__": value.__self__}
    if type(value) is not types.FunctionType:
        return {}
    captured = {"__defaults__": value.__defaults__, "__kwdefaults__": value.__kwdefaults__}
    for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
        try:
            captured[name] = cell.cell_contents
        except ValueError:  # not assigned yet
            continue
    return captured
