"""Save and restore the state of a module that its `state_dict` omits.

This state consists of non-persistent buffers, buffers that were replaced or resized, plain
attributes of submodules and of the objects that they refer to, and changed `requires_grad` flags.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from mpidl.adapter.snapshot.codec import can_encode
from mpidl.adapter.snapshot.inplace import restore_into, restore_item
from mpidl.adapter.snapshot.iterators import has_advanced, is_iterator, position_of
from mpidl.adapter.snapshot.walk import BOOKKEEPING, Entry, Path, Walk, is_buffer
from mpidl.base.patches import private
from mpidl.base.patches.untraced import COMPILER_PACKAGE
from mpidl.base.usercode.inspection import (
    ObjectView,
    is_a,
    is_function_or_class,
    items_of,
    plain_scalar,
)

Place = tuple[str, Any]  # the dotted name of an object or container, and a key in it
BUFFERS = f".{private.BUFFERS_KEY}"
WRAPPERS = ("mpidl.", "torch.nn.parallel.", COMPILER_PACKAGE, "torch.jit.")
_SAVED_ELSEWHERE = (torch.utils.data.Dataset, torch.utils.data.DataLoader, torch.optim.Optimizer)
_SETTINGS = (int, float, str, bytes, type(None), PurePath, torch.device, torch.dtype)


def _memory_of(tensor: Any) -> int:
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter)  # others may have no storage
    if not is_plain or tensor.layout != torch.strided or not tensor.numel():
        return id(tensor)
    return int(tensor.untyped_storage().data_ptr())


def _shape_of(value: Any) -> Any:
    return value.shape if is_a(value, torch.Tensor) and not is_lazy(value) else None


def name_of(place: Place) -> str:
    """Return the dotted name of a buffer or attribute."""
    return f"{place[0].removesuffix(BUFFERS)}.{place[1]}"


class _Scan(Walk):
    """Lists the current buffers and attributes of a module, by their places in a checkpoint.

    Attributes:
        values: The buffers and attributes that can be encoded.
        opaque: The entries of the others, and of the objects that are saved item by item.
    """

    def __init__(self, module: Any, name: str, ignored: Collection[str]) -> None:
        self._name, self._ignored = name, BOOKKEEPING.union(ignored)
        self._registered = set(map(_memory_of, (*module.parameters(), *module.buffers())))
        super().__init__(module, set(map(id, module.parameters())))
        self._paths = {self._dotted(path): path for path in reversed(self.holders)}
        self.values: dict[Place, Any] = {}
        self.opaque: dict[Place, Entry] = {}
        for path, entry in self.entries.items():
            place, value = (self._dotted(path[:-1]), path[-1]), entry.value
            if self._is_registered(value) and path[-2:-1] != (private.BUFFERS_KEY,):
                continue
            if can_encode(value) if is_buffer(path) else can_encode(value, self._is_registered):
                self.values[place] = value
            elif not is_a(value, torch.nn.parameter.UninitializedTensorMixin):
                self.opaque[place] = entry

    def _dotted(self, path: Path) -> str:
        return ".".join(str(key) for key in (self._name, *path) if key != private.SUBMODULES_KEY)

    def _is_registered(self, value: Any) -> bool:
        return is_a(value, torch.Tensor) and _memory_of(value) in self._registered

    def is_whole(self, value: Any) -> bool:
        """Return whether a value can be encoded as a whole, or must not be saved at all."""
        is_internal = str(type(value).__module__).startswith("mpidl.")
        is_skipped = is_internal or is_a(value, _SAVED_ELSEWHERE)
        return is_skipped or can_encode(value, self._is_registered)

    def visit_module(self, module: Any, path: Path, depth: int) -> None:
        """List the attributes of a module that is no wrapper. `state_dict` has its extra state."""
        if not type(module).__module__.startswith(WRAPPERS):
            prefixes = "_mpidl", private.COMPOSABLE_PREFIX
            internal = {key for key in self.holders[path] if str(key).startswith(prefixes)}
            self._visit_all(self.holders[path], path, depth, self._ignored | internal)

    def find(self, name: str) -> ObjectView:
        """Return the contents of the object with a dotted name.

        Raises:
            LookupError: There is no such object.
        """
        if name not in self._paths:
            parent, _, key = name.rpartition(".")
            is_index = key not in self.find(parent or self._name) and key.isdecimal()
            self._paths[name] = (*self._paths[parent], int(key) if is_index else key)
        return self.holder(self._paths[name])


@dataclass
class Differences:
    """The attributes that the current program initializes differently from the saved module.

    Attributes:
        restored: The attributes that were set to their saved values, each with a function that
            returns whether it still has that value.
        kept: Names of the attributes that keep the values set by the current program.
    """

    restored: dict[str, Callable[[], bool]] = field(default_factory=dict)
    kept: list[str] = field(default_factory=list)


class HiddenState:
    """Saves and restores the buffers and attributes that a module's `state_dict` omits.

    Args:
        module: The module as the program builds it at every start.
        path: Name of the module in messages.
        ignored: Names of module attributes that are not saved.
    """

    def __init__(self, module: Any, path: str, ignored: Collection[str] = ()) -> None:
        self._module, self._path, self._ignored = module, path, ignored
        self._initial = _Scan(module, path, ignored)
        self._shapes = {place: _shape_of(value) for place, value in self._initial.values.items()}
        self._outlines = {place: _outline(value) for place, value in self._initial.values.items()}
        self._trainable = self._flags()
        opaque = self._initial.opaque.items()
        self._positions = {p: position_of(it.value) for p, it in opaque if is_iterator(it.value)}

    def _flags(self) -> dict[str, bool]:
        return {name: tensor.requires_grad for name, tensor in self._module.named_parameters()}

    def _is_replaced(self, place: Place, value: Any) -> bool:
        if place not in self._initial.values:
            return True
        initial = self._initial.values[place]
        if initial is not value and type(value) in (int, float, str):
            return type(initial) is not type(value) or initial != value
        return initial is not value or self._shapes[place] != _shape_of(value)

    def capture(self) -> tuple[dict[str, Any], list[str]]:
        """Return the state that `state_dict` omits, and the names of what cannot be saved."""
        scan = _Scan(self._module, self._path, self._ignored)
        modules = dict(self._module.named_modules(prefix=self._path))
        values, transient, deleted = {}, [], []
        for place, value in scan.values.items():
            replaced, persistent = self._is_replaced(place, value), False
            if place[0].endswith(BUFFERS) and place[0].removesuffix(BUFFERS) in modules:
                owner = modules[place[0].removesuffix(BUFFERS)]
                persistent = place[1] not in private.non_persistent_names(owner)
                transient += [] if persistent else [place]
            if replaced or not (persistent or getattr(value, "grad_fn", None)):
                values[place] = replaced, value, None if replaced else self._outlines.get(place)
        for place in self._initial.values:
            with suppress(LookupError):  # its owner was replaced or deleted
                if place not in scan.values and place[1] not in scan.find(place[0]):
                    deleted.append(place)
        flags = self._flags().items()
        changed = {name: flag for name, flag in flags if self._trainable.get(name, flag) != flag}
        omitted = [name_of(p) for p, entry in scan.opaque.items() if self._is_lost(p, entry)]
        saved = {"values": values, "transient": transient, "trainable": changed, "deleted": deleted}
        return saved, omitted

    def _is_lost(self, place: Place, entry: Entry) -> bool:
        """Return whether constructing the module fails to recreate an unserializable attribute."""
        initial, value = self._initial.opaque.get(place), entry.value
        if is_iterator(value):
            return has_advanced(self._positions.get(place, []), position_of(value))
        if initial is None:
            return not callable(value)  # wrappers and hooks add functions to a module
        if entry.kind == "structure" and not is_a(value, tuple):  # it is saved item by item
            return type(initial.value) is not type(value) and not callable(value)
        return initial.value is not value and (is_function_or_class(value) or not callable(value))

    def restore(
        self, saved: dict[str, Any], *, same_ranks: bool, settings: Collection[str] = ()
    ) -> Differences:
        """Apply the result of `capture`; call it before `load_state_dict`.

        Tensors, arrays and numeric attributes of modules are restored even if training has not
        changed them, because `__init__` may have drawn them at random. Other values that training
        has not changed are treated as settings, and keep their current values.

        Args:
            same_ranks: Whether the world size is the same as when the state was saved. If not,
                unchanged integers also keep their current values, because they may be the rank or
                the world size.
            settings: Dotted names of numeric attributes that are known not to be drawn.
        """
        scan, differences = _Scan(self._module, self._path, self._ignored), Differences()
        for place, (replaced, value, outline) in saved["values"].items():
            name = name_of(place)
            try:
                holder = scan.find(place[0])
                present: Any = holder.get(place[1]) if replaced else holder[place[1]]
                if replaced:
                    are_tensors = is_a(value, torch.Tensor) and is_a(present, torch.Tensor)
                    holder.assign(place[1], value.to(present.device) if are_tensors else value)
                elif place in scan.opaque or _shape_of(present) != _shape_of(value):
                    differences.kept.append(name)
                else:
                    if is_a(holder.owner, torch.nn.Module) and _may_be_drawn(value, same_ranks):
                        if _outline(value) == outline != _outline(present):
                            if name in settings:
                                continue
                            is_unchanged = partial(_holds, holder.owner, place[1], outline)
                            differences.restored[name] = is_unchanged
                        outline = None
                    holder.assign(place[1], _merge(name, present, value, outline, differences.kept))
            except LookupError:
                differences.kept.append(name)
        for owner, key in reversed(saved.get("deleted", ())):  # the last items of a list first
            with suppress(LookupError):
                scan.find(owner).remove(key)
        for owner, key in saved["transient"]:
            with suppress(LookupError):
                private.non_persistent_names(scan.find(owner.removesuffix(BUFFERS)).owner).add(key)
        for name, tensor in self._module.named_parameters():
            if name in saved["trainable"]:
                tensor.requires_grad = saved["trainable"][name]
        return differences


def _holds(module: object, key: str, outline: object) -> bool:
    return bool(_outline(vars(module).get(key)) == outline)


def _may_be_drawn(value: Any, same_ranks: bool) -> bool:
    """Return whether a value consists of numbers that `__init__` may have drawn at random."""
    if isinstance(value, list | tuple):
        return all(type(item) in (int, float) for item in value)
    if type(value) is float:  # a short number was typed, and may have been edited
        return value != float(f"{value:.6g}")
    return type(value) is int and same_ranks


def _fields_of(value: Any) -> Any:
    """Return the dict that holds the items of a dict or namespace, or None for other values."""
    if isinstance(value, SimpleNamespace | Namespace):
        return vars(value)
    return value if isinstance(value, dict) else None


def _outline(value: Any) -> Any:
    """Summarize the settings (numbers, strings, paths) in a value, to detect later changes.

    The summary is `(repr(value),)` for a setting or a sequence of settings, a dict of summaries for
    a dict or namespace, and None for any other value.
    """
    if (items := _fields_of(value)) is not None:
        return {key: _outline(item) for key, item in items.items() if type(key) in (str, int)}
    if type(value) in (list, tuple):
        value = type(value)(map(plain_scalar, value))
    parts = [item for _, item in items_of(value)] if is_a(value, list | tuple) else [value]
    is_setting = all(is_a(part, _SETTINGS) for part in parts)
    return (repr(plain_scalar(value)),) if is_setting else None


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
    items, saved_items = _fields_of(present), _fields_of(saved)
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
