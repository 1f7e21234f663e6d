"""Save and restore the state of a module that its `state_dict` omits.

This state consists of non-persistent buffers, buffers that were replaced or resized, plain
attributes of submodules and of the user's own helper objects, and changed `requires_grad` flags.
"""

from __future__ import annotations

from argparse import Namespace
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from mpidl.errors import CheckpointError
from mpidl.nn.torch.snapshot import nodes
from mpidl.nn.torch.snapshot.codec import NodeEncoder
from mpidl.nn.torch.snapshot.inplace import restore_into, restore_item
from mpidl.nn.torch.snapshot.known import KnownCode
from mpidl.usercode.local import is_user_class

Key = tuple[str, Any]  # the path of a dict or list, and a key or index in it
BUFFERS = "._buffers"
MAX_DEPTH = 6
_BOOKKEEPING = frozenset(vars(torch.nn.Module()))
_WRAPPERS = ("mpidl.", "torch.nn.parallel.", "torch._dynamo.", "torch.jit.")
_SETTINGS = (int, float, str, bytes, type(None), Path, torch.device, torch.dtype)


class _Probe(NodeEncoder):
    """Finds out whether a value can be encoded, without copying its tensors."""

    def __init__(self, registered: set[int]) -> None:
        super().__init__(KnownCode())
        self._registered = registered

    def _dense(self, value: Any) -> nodes.TensorNode:
        if _memory_of(value) in self._registered:
            raise CheckpointError("the tensor is a view of a parameter or buffer")
        return nodes.TensorNode(0, "", [], [])


def _memory_of(tensor: Any) -> int:
    if is_lazy(tensor) or tensor.layout != torch.strided or not tensor.numel():
        return id(tensor)
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter):  # may have no storage
        return id(tensor)
    return int(tensor.untyped_storage().data_ptr())


def _shape_of(value: Any) -> Any:
    return value.shape if isinstance(value, torch.Tensor) and not is_lazy(value) else None


def name_of(key: Key) -> str:
    """Return the dotted name of a buffer or attribute."""
    return f"{key[0].removesuffix(BUFFERS)}.{key[1]}"


class _Scan:
    """A listing of the current buffers and attributes of a module and its submodules.

    Attributes:
        owners: The dicts and lists that hold them, by path.
        values: The buffers and attributes that can be encoded.
        opaque: The buffers and attributes that cannot be encoded.
    """

    def __init__(self, module: Any, path: str) -> None:
        self.owners: dict[str, Any] = {}
        self.values: dict[Key, Any] = {}
        self.opaque: dict[Key, Any] = {}
        self.modules = dict(module.named_modules(prefix=path))
        self._registered = set(map(_memory_of, (*module.parameters(), *module.buffers())))
        self._seen: set[int] = set()
        for name, submodule in self.modules.items():
            if isinstance(submodule, torch.jit.ScriptModule):
                continue
            self.owners[name + BUFFERS] = submodule._buffers
            for key, buffer in submodule._buffers.items():
                if not is_lazy(buffer):
                    group = self.values if _can_encode(buffer, set()) else self.opaque
                    group[name + BUFFERS, key] = buffer
            if not type(submodule).__module__.startswith(_WRAPPERS):
                self._visit(vars(submodule), name, 0)

    def _visit(self, owner: Any, path: str, depth: int) -> None:
        if id(owner) in self._seen or depth > MAX_DEPTH:
            return
        self._seen.add(id(owner))
        self.owners[path] = owner
        for key, value in owner.items() if isinstance(owner, dict) else enumerate(owner):
            is_internal = depth == 0 and (key in _BOOKKEEPING or str(key).startswith("_mpidl"))
            if is_internal or type(key) not in (str, int) or isinstance(value, torch.nn.Module):
                continue
            if _can_encode(value, self._registered):
                self.values[path, key] = value
            elif not (isinstance(value, torch.Tensor) and _memory_of(value) in self._registered):
                self.opaque[path, key] = value
                if isinstance(value, dict | list):
                    self._visit(value, f"{path}.{key}", depth + 1)
                elif _is_helper(value):
                    self._visit(vars(value), f"{path}.{key}", depth + 1)


def _is_helper(value: Any) -> bool:
    """Return whether a value is an instance of one of the user's classes that may hold state."""
    elsewhere = (torch.utils.data.Dataset, torch.optim.Optimizer, type)
    if isinstance(value, elsewhere) or not hasattr(value, "__dict__"):
        return False
    kind: type = type(value)
    return is_user_class(kind)


def _can_encode(value: Any, registered: set[int]) -> bool:
    try:
        _Probe(registered).encode(value, "")
    except CheckpointError:
        return False
    return True


@dataclass
class Differences:
    """The attributes that the current program initializes differently from the saved module.

    Attributes:
        restored: Names of the attributes that were set to their saved values.
        kept: Names of the attributes that keep the values set by the current program.
    """

    restored: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)


class HiddenState:
    """Saves and restores the buffers and attributes that a module's `state_dict` omits.

    Args:
        module: The module as the program builds it at every start.
        path: Name of the module in messages.
    """

    def __init__(self, module: Any, path: str) -> None:
        self._module, self._path = module, path
        self._initial = _Scan(module, path)
        self._shapes = {key: _shape_of(value) for key, value in self._initial.values.items()}
        self._outlines = {key: _outline(value) for key, value in self._initial.values.items()}
        self._trainable = self._flags()

    def _flags(self) -> dict[str, bool]:
        return {name: tensor.requires_grad for name, tensor in self._module.named_parameters()}

    def _is_replaced(self, key: Key, value: Any) -> bool:
        if key not in self._initial.values:
            return True
        initial = self._initial.values[key]
        if type(value) in (int, float, str):
            return type(initial) is not type(value) or initial != value
        return initial is not value or self._shapes[key] != _shape_of(value)

    def capture(self) -> tuple[dict[str, Any], list[str]]:
        """Return the state that `state_dict` omits, and the names of attributes that cannot be
        saved.
        """
        scan = _Scan(self._module, self._path)
        values, transient = {}, []
        for key, value in scan.values.items():
            replaced, persistent = self._is_replaced(key, value), False
            if key[0].endswith(BUFFERS):
                owner = scan.modules[key[0].removesuffix(BUFFERS)]
                persistent = key[1] not in owner._non_persistent_buffers_set
                transient += [] if persistent else [key]
            if replaced or not (persistent or getattr(value, "grad_fn", None)):
                values[key] = replaced, value, None if replaced else self._outlines[key]
        flags = self._flags().items()
        changed = {name: flag for name, flag in flags if self._trainable.get(name, flag) != flag}
        omitted = [
            name_of(key)
            for key, value in scan.opaque.items()
            if not callable(value) and not self._is_rebuilt(key, value, scan)
        ]
        return {"values": values, "transient": transient, "trainable": changed}, omitted

    def _is_rebuilt(self, key: Key, value: Any, scan: _Scan) -> bool:
        """Return whether constructing the module recreates this unserializable attribute."""
        if name_of(key) in scan.owners:  # its content is saved item by item
            return name_of(key) in self._initial.owners
        return self._initial.opaque.get(key) is value

    def restore(self, saved: dict[str, Any], *, same_ranks: bool) -> Differences:
        """Apply the result of `capture`; call it before `load_state_dict`.

        Tensors, arrays and numeric attributes of modules are restored even if training has not
        changed them, because `__init__` may have drawn them at random. Other values that training
        has not changed are treated as settings, and keep their current values.

        Args:
            same_ranks: Whether the world size is the same as when the state was saved. If not,
                unchanged integers also keep their current values, because they may be the rank or
                the world size.
        """
        scan, differences = _Scan(self._module, self._path), Differences()
        for key, (replaced, value, outline) in saved["values"].items():
            owner, present = scan.owners.get(key[0]), scan.values.get(key)
            if owner is None or (isinstance(owner, list) and key[1] >= len(owner)):
                differences.kept.append(name_of(key))
            elif replaced:
                if isinstance(value, torch.Tensor) and isinstance(present, torch.Tensor):
                    value = value.to(present.device)
                owner[key[1]] = value
            elif key in scan.values and _shape_of(present) == _shape_of(value):
                if key[0] in scan.modules and _may_be_drawn(value, same_ranks):
                    if _outline(value) == outline != _outline(present):
                        differences.restored.append(name_of(key))
                    outline = None
                owner[key[1]] = _merge(name_of(key), present, value, outline, differences.kept)
            else:
                differences.kept.append(name_of(key))
        for path, name in saved["transient"]:
            if path in scan.owners:
                scan.modules[path.removesuffix(BUFFERS)]._non_persistent_buffers_set.add(name)
        for name, tensor in self._module.named_parameters():
            if name in saved["trainable"]:
                tensor.requires_grad = saved["trainable"][name]
        return differences


def _may_be_drawn(value: Any, same_ranks: bool) -> bool:
    """Return whether a value consists of numbers that `__init__` may have drawn at random."""
    if isinstance(value, list | tuple):
        return all(type(item) in (int, float) for item in value)
    return type(value) is float or (type(value) is int and same_ranks)


def _items_of(value: Any) -> Any:
    """Return the dict that holds the items of a dict or namespace, or None for other values."""
    if isinstance(value, SimpleNamespace | Namespace):
        return vars(value)
    return value if isinstance(value, dict) else None


def _outline(value: Any) -> Any:
    """Summarize the settings (numbers, strings, paths) in a value, to detect later changes.

    The summary is `(repr(value),)` for a setting or a sequence of settings, a dict of summaries for
    a dict or namespace, and None for any other value.
    """
    if (items := _items_of(value)) is not None:
        return {key: _outline(item) for key, item in items.items() if type(key) in (str, int)}
    parts = value if isinstance(value, list | tuple) else [value]
    return (repr(value),) if all(isinstance(part, _SETTINGS) for part in parts) else None


def _merge(name: str, present: Any, saved: Any, initial: Any, kept: list[str]) -> Any:
    """Restore `saved` into `present`, but keep the current settings that training did not change.

    The user may have edited such a setting on purpose, for example the number of epochs.

    Args:
        initial: The `_outline` of the value before training, in the program that saved it.
        kept: Receives the names of the values that differ and are not restored.
    """
    if isinstance(initial, tuple) and _outline(saved) == initial:
        kept += [name] if _outline(present) != initial else []
        return present
    if not isinstance(initial, dict) or type(present) is not type(saved):
        return restore_into(present, saved)
    items, saved_items = _items_of(present), _items_of(saved)
    merged = {
        key: _merge(f"{name}.{key}", items[key], item, initial[key], kept)
        if key in items and initial.get(key) is not None
        else restore_item(items.get(key), item)
        for key, item in saved_items.items()
    }
    added = {key: item for key, item in items.items() if key not in initial and key not in merged}
    items.clear()
    for key, item in (merged | added).items():
        items[key] = item
    return present
