"""Enumerate everything that an object holds: attributes, buffers, container items, extra state."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any, Literal
from weakref import WeakValueDictionary

import numpy as np
import torch

from mpidl.nn.torch.snapshot import generators
from mpidl.nn.torch.snapshot.known import attributes_of, is_function_or_class

Path = tuple[str | int, ...]
Kind = Literal["value", "stored", "alias", "structure"]

EXTRA_STATE = "_extra_state"
MAX_DEPTH = 6  # of objects and containers below a registered submodule
ATOMS = (type(None), bool, int, float, str)

# By id, the optimizers and schedulers of a run. If a module refers to them, it is saved with None.
SAVED_BY_RUN: WeakValueDictionary[int, Any] = WeakValueDictionary()

_REGISTRIES = ("_parameters", "_buffers", "_modules")
# Hooks, the training flag, and attributes that PyTorch or mpidl add to a module
_IGNORED = frozenset(vars(torch.nn.Module())) | {
    "_compiled_call_impl",
    "_has_synchronized_original",
}
_COLLECTIONS = (list, tuple, set, frozenset, deque)
_NAMESPACES = ("SimpleNamespace", "Namespace")
_CLOSED_PACKAGES = sys.stdlib_module_names | {"mpi4py", "h5py", "numpy"}


@dataclass(frozen=True, slots=True)
class Entry:
    """One value that an object holds.

    Attributes:
        holder: The dict, list or tuple that contains the value; for extra state, the module.
        kind: "value" is data; "stored" is a tensor of the flat buffers; "alias" is an object that
            was reached before at `first`; "structure" is an object whose contents are entries.
    """

    holder: Any
    value: Any
    kind: Kind
    first: Path = ()


def display_name(path: Path) -> str:
    """Return a path as the user would write it, such as "encoder.0.running_mean"."""
    return ".".join(str(key) for key in path if key not in _REGISTRIES)


def is_buffer(path: Path) -> bool:
    """Return whether a path leads to a buffer or a parameter of a module."""
    return len(path) > 1 and path[-2] in _REGISTRIES[:2]


class Walk:
    """The entries of an object by path, parents before their children.

    Args:
        root: A module or any other object with attributes.
        stored: Ids of the tensors that the flat buffers hold.

    Attributes:
        holders: The dict, list or tuple that contains the children of each path.
    """

    def __init__(self, root: Any, stored: Collection[int] = ()) -> None:
        self.entries: dict[Path, Entry] = {}
        self.holders: dict[Path, Any] = {}
        self._stored = stored
        self._seen: dict[int, Path] = {id(root): ()}
        if isinstance(root, torch.nn.Module):
            self._modules(root, (), 0)
        elif _is_open(root):
            self._items(vars(root), (), 0)

    def _modules(self, root: Any, path: Path, depth: int) -> None:
        """Visit the registries first, so that every tensor's first path is its usual name."""
        for module, prefix in list(self._register(root, path)):
            self.holders[prefix] = attributes = vars(module)
            for key, value in list(attributes.items()):
                if key not in _IGNORED:
                    self._visit(attributes, (*prefix, key), value, depth)
            if type(module).get_extra_state is not torch.nn.Module.get_extra_state:
                entry = Entry(module, module.get_extra_state(), "value")
                self.entries[*prefix, EXTRA_STATE] = entry

    def _register(self, module: Any, prefix: Path) -> Iterator[tuple[Any, Path]]:
        yield module, prefix
        for registry in _REGISTRIES:
            self.holders[*prefix, registry] = holder = getattr(module, registry)
            for key, value in list(holder.items()):
                path = (*prefix, registry, key)
                if isinstance(value, torch.nn.Module) and id(value) not in self._seen:
                    self._seen[id(value)] = path
                    self.entries[path] = Entry(holder, value, "structure")
                    yield from self._register(value, path)
                else:
                    self._visit(holder, path, value, 0)

    def _items(self, holder: Any, path: Path, depth: int) -> None:
        self.holders[path] = holder
        for key, value in list(holder.items() if isinstance(holder, dict) else enumerate(holder)):
            if type(key) in (str, int):
                self._visit(holder, (*path, key), value, depth)

    def _visit(self, holder: Any, path: Path, value: Any, depth: int) -> None:
        if id(value) in SAVED_BY_RUN:
            self.entries[path] = Entry(holder, None, "value")
        elif type(value) in ATOMS or is_function_or_class(value):
            self.entries[path] = Entry(holder, value, "value")
        elif id(value) in self._seen:
            self.entries[path] = Entry(holder, value, "alias", self._seen[id(value)])
        elif id(value) in self._stored:
            self._seen[id(value)] = path
            self.entries[path] = Entry(holder, value, "stored")
        elif self._is_data(value, depth) or depth >= MAX_DEPTH or not _is_open(value):
            if is_mutable(value):
                self._seen[id(value)] = path
            self.entries[path] = Entry(holder, value, "value")
        else:
            self._seen[id(value)] = path
            self.entries[path] = Entry(holder, value, "structure")
            if isinstance(value, torch.nn.Module):
                self._modules(value, path, depth + 1)
            else:
                is_container = isinstance(value, dict | list | tuple)
                self._items(value if is_container else vars(value), path, depth + 1)

    def _is_data(self, value: Any, depth: int) -> bool:
        """Return whether a value can be saved as a whole, without breaking any reference."""
        if type(value) in ATOMS or is_function_or_class(value):
            return True
        if id(value) in self._stored or depth > MAX_DEPTH:
            return False
        if isinstance(value, dict):
            items = [*value, *value.values(), *attributes_of(value).values()]
        elif isinstance(value, _COLLECTIONS):
            items = list(value)
        else:
            return not _is_open(value)
        return all(self._is_data(item, depth + 1) for item in items)


def is_mutable(value: Any) -> bool:
    """Return whether a value is data that can change in place, so that its identity matters."""
    kinds = (torch.Tensor, np.ndarray, dict, list, set, deque)
    return isinstance(value, kinds) or bool(generators.kind_of(value))


def _is_open(value: Any) -> bool:
    """Return whether the contents of a value are searched; loggers, files and locks are not."""
    if isinstance(value, dict | list | tuple | torch.nn.Module):
        return True
    if (
        isinstance(value, torch.Tensor)
        or is_function_or_class(value)
        or hasattr(type(value), "__members__")
    ):
        return False
    kind = type(value)
    is_closed = kind.__module__.partition(".")[0] in _CLOSED_PACKAGES
    is_closed |= kind.__module__.startswith(("torch._", "torch.fx", "torch.jit"))
    return hasattr(value, "__dict__") and (not is_closed or kind.__name__ in _NAMESPACES)
