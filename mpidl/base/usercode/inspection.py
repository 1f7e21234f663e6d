"""Looks inside the user's objects without running any of their code.

Containers are read through the methods of their built-in base class, and attributes through the
interpreter's own descriptors. A user-defined `__len__`, `__iter__`, `__getattr__` or property is
therefore never called.
"""

from __future__ import annotations

import enum
import gc
import re
import sys
import types
from collections import OrderedDict, deque
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any

Key = str | int
ATOMS = frozenset({type(None), bool, int, float, str})
_SCALARS: dict[type, Any] = {
    int: int.__int__,
    float: float.__float__,
    complex: complex.__complex__,
    str: str.__str__,
    bytes: bytes.__bytes__,
}
_ATTRIBUTE = "__dict__."  # marks the attributes of a container, to tell them from its items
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


def find_instances(kind: type) -> list[Any]:
    """Return all objects of a class in this process. This takes about 0.1 s."""
    return [value for value in gc.get_objects() if type.__subclasscheck__(kind, type(value))]


def is_function_or_class(value: Any) -> bool:
    """Return whether a value is a class, or a function that is not bound to an object."""
    if type(value) is types.BuiltinFunctionType:
        return value.__self__ is None or is_a(value.__self__, types.ModuleType | type)
    return is_a(value, (type, types.FunctionType))


def plain_scalar(value: Any) -> Any:
    """Convert an instance of a subclass of a number or string to its base class.

    YAML parsers return such instances. Enum members, NumPy scalars and all other values are
    returned unchanged.
    """
    kind = type(value)
    unchanged = bool, enum.Enum, loaded("numpy", "generic")  # `launch` must not import NumPy
    if not issubclass(kind, tuple(_SCALARS)) or issubclass(kind, unchanged):
        return value
    return next(convert(value) for base, convert in _SCALARS.items() if issubclass(kind, base))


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


def leaves_of(value: Any) -> Iterator[Any]:
    """Iterate over the items of nested dicts and sequences that are no such containers."""
    if container_base(value) in (None, set, frozenset):
        yield value
        return
    for _, item in items_of(value):
        yield from leaves_of(item)


def _attribute_storage(value: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the `__dict__` of an object, and the descriptors of its slots by name."""
    attributes: Any = None
    slots: dict[str, Any] = {}
    for members in map(vars, type(value).__mro__):
        if attributes is None and type(members.get("__dict__")) in _DESCRIPTORS:
            attributes = members["__dict__"].__get__(value)
        if "__slots__" in members:
            slots = {k: v for k, v in members.items() if type(v) is _DESCRIPTORS[1]} | slots
    return attributes if is_a(attributes, dict) else {}, slots


def attributes_of(value: Any) -> dict[str, Any]:
    """Return a copy of the instance attributes of an object, including its slots."""
    stored, slots = _attribute_storage(value)
    attributes = dict(dict.items(stored))
    for name, slot in slots.items():
        with suppress(AttributeError):  # the slot is empty
            attributes[name] = slot.__get__(value)
    return attributes


def uses_itself_as_dict(value: Any) -> bool:
    """Return whether a value is a dict whose items are also its attributes."""
    return _attribute_storage(value)[0] is value


def set_attribute(owner: Any, name: str, value: Any) -> None:
    """Set an instance attribute or a slot, even if the object is frozen."""
    stored, slots = _attribute_storage(owner)
    if name in slots:
        slots[name].__set__(owner, value)
    elif type(owner).__dictoffset__:
        dict.__setitem__(stored, name, value)
    else:
        raise LookupError(f"cannot set the attribute {name} of a {type(owner).__name__}")


class ObjectView(dict[Key, Any]):
    """A copy of the items and attributes of an object, with methods that change the object.

    A dict key that is not a string or an integer is replaced by its position, such as "#2". The
    attributes of a container have keys such as "__dict__.best".

    Args:
        base: The class whose methods access the items; by default the built-in base class.
    """

    def __init__(self, owner: Any, base: Any = None) -> None:
        self.owner = owner
        self._base = base or container_base(owner)
        self._keys: dict[Key, Any] = {}
        items = list(base.items(owner) if base else items_of(owner))  # a thread may change them
        for position, (key, item) in enumerate(items):
            name = key if type(key) in (str, int) else f"#{position}"
            self[name], self._keys[name] = item, key
        if not base and not uses_itself_as_dict(owner):
            prefix = _ATTRIBUTE if self._base else ""
            self.update({f"{prefix}{name}": item for name, item in attributes_of(owner).items()})

    @property
    def is_writable(self) -> bool:
        """Whether `assign` can replace an item."""
        return self._base is not tuple

    def assign(self, key: Key, value: Any) -> None:
        """Set an item or attribute of the object. The index after the last one appends to a list.

        Raises:
            LookupError: The object has no place for this key.
        """
        if key in self and self[key] is value:
            return
        if self._is_attribute(key):
            set_attribute(self.owner, str(key).removeprefix(_ATTRIBUTE), value)
        elif not self.is_writable or (key not in self and re.fullmatch(r"#\d+", str(key))):
            raise LookupError(f"cannot set the item {key} of a {type(self.owner).__name__}")
        elif self._base in (list, deque) and key == size_of(self.owner):
            self._base.append(self.owner, value)
        else:
            self._base.__setitem__(self.owner, self._keys.get(key, key), value)
        self[key] = value

    def remove(self, key: Key) -> None:
        """Delete an item or attribute of the object, if it exists."""
        if key not in self or not self.is_writable:
            return
        del self[key]
        stored, slots = _attribute_storage(self.owner)
        if not self._is_attribute(key):
            self._base.__delitem__(self.owner, self._keys.get(key, key))
        elif (name := str(key).removeprefix(_ATTRIBUTE)) in slots:
            slots[name].__delete__(self.owner)
        else:
            dict.__delitem__(stored, name)

    def _is_attribute(self, key: Key) -> bool:
        return self._base is None or str(key).startswith(_ATTRIBUTE)


def is_open(value: Any) -> bool:
    """Return whether a value is a container or an object whose attributes may hold state.

    Scalars, tensors, code and the objects of the standard library, such as loggers, files and
    locks, are not open.
    """
    kind = type(value)
    if issubclass(kind, (dict, list, tuple, deque, loaded("torch.nn", "Module"))):
        return True
    if issubclass(kind, (type, types.ModuleType, enum.Enum, loaded("torch", "Tensor"), *_SCALARS)):
        return False
    module = str(kind.__module__)
    if module.partition(".")[0] in _CLOSED_PACKAGES or module.startswith(_CLOSED_MODULES):
        return kind.__name__ in _NAMESPACES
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
