"""Turns the objects that a loop has created or changed into plain data, and back.

A packed value is a constant, or one of these references:

* ("initial", path): an object that the restarted script has too
* ("view", path): a tensor that shares the memory of an initial one, as in a `state_dict`
* ("named", module, name): a class or a function of `_NAMED`
* ("outer", index): a node of the loop around an epoch
* [index]: an entry in the table of nodes, which keeps shared objects shared

No constructor runs when a node is rebuilt, and a file can name no other code than this.
"""

from __future__ import annotations

import copy
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from itertools import chain
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch.nn import Module, Parameter
from torch.optim import Optimizer

from mpidl.adapter.snapshot import codec, nodes
from mpidl.adapter.snapshot.inplace import restore_into
from mpidl.adapter.snapshot.iterators import is_iterator
from mpidl.adapter.snapshot.known import loaded_class
from mpidl.base.usercode import generators
from mpidl.base.usercode.inspection import (
    ATOMS,
    attributes_of,
    container_base,
    is_a,
    is_function_or_class,
    loaded,
    uses_itself_as_dict,
)
from mpidl.torch.resume import digests, reach
from mpidl.torch.resume.sharded import ShardedTensors
from mpidl.torch.resume.tables import is_pandas_table, list_conversions
from mpidl.torch.resume.walk import Path, ScriptWalk

_NAMED = ("torch.nn.", "torch.optim.", "torch.distributions.", "torch.utils.data.", "torch.amp.")
_BUILTINS = {*nodes.SEQUENCES.values(), *nodes.MAPPINGS.values(), *nodes.BUILTIN_CLASSES.values()}
_PLAIN = {"list": list, "tuple": tuple, "dict": dict}
FEW = 64  # items of a container that a copy includes; further ones are read when it is saved
# A node is a list: its kind, a path at which to reuse an object, and its content.
Node = list[Any]


class UnsavableError(Exception):
    """A value has a part that cannot be saved, which the message describes."""


def _find_named(module: str, name: str) -> Any:
    code = vars(sys.modules.get(module, sys)).get(name)
    if is_function_or_class(code) and (code in _BUILTINS or code.__module__.startswith(_NAMED)):
        return code
    return loaded_class(module, name)


def _memory_key(tensor: Any) -> object:
    """Return a key that is equal for the tensors which show the same memory in the same way."""
    with suppress(RuntimeError, ValueError):  # it is sparse or lazy, or wraps other tensors
        if address := tensor.data_ptr():
            return address, tensor.shape, tensor.stride(), tensor.dtype
    return id(tensor)


class ValuePacker:
    """Packs values that may share objects.

    Args:
        walks: Their objects are packed as paths. A path begins with the index of its walk.
        find_place: Returns a path at which a restart will have made the same object, or None.
        copies: Whether the result must stay as it is while the loop continues. Parameters and the
            items of long containers are exempt.
        outer: A packer whose nodes this one refers to, instead of repeating them.
    """

    def __init__(
        self,
        walks: list[ScriptWalk],
        find_place: Callable[[Any], Path | None] = lambda value: None,
        *,
        copies: bool = False,
        outer: ValuePacker | None = None,
    ) -> None:
        self._shared = {} if outer is None else outer._done
        self._walks = walks
        self._find_place = find_place
        self._copies = copies
        self._conversions = list_conversions()
        self._nodes: list[Node] = []
        self._done: dict[int, tuple[int, Any]] = {}  # keeps objects alive, so ids stay unique
        self._postponed: list[list[Any]] = []
        self._large: list[tuple[Node, Any]] = []
        self._labels: list[str] = []  # of each node, the name of the variable that it came with

    @cached_property
    def _weights(self) -> dict[object, Any]:
        records = chain(*(walk.records.values() for walk in self._walks))
        tensors = (it.value for it in records if it.owner and is_a(it.value, torch.Tensor))
        return {_memory_key(tensor): tensor for tensor in tensors}

    def add(self, value: Any, label: str, *, is_update: bool = False) -> Any:
        """Return a packed value, or with `is_update` the packed content of an initial object.

        Raises:
            UnsavableError: Nothing was added.
        """
        sizes = len(self._nodes), len(self._done), len(self._postponed)
        try:
            packed = self._add_node(value, None) if is_update else self._pack(value)
        except (UnsavableError, RecursionError) as error:
            del self._nodes[sizes[0] :], self._postponed[sizes[2] :]
            while len(self._done) > sizes[1]:
                self._done.popitem()
            raise UnsavableError(error) from None
        self._labels += [f"{label} {index}" for index in range(len(self._nodes) - sizes[0])]
        return packed

    def _path_of(self, value: Any) -> Path | None:
        for index, walk in enumerate(self._walks):
            if (path := walk.path_of(value)) is not None:
                return index, *path
        return None

    def _pack(self, value: Any) -> Any:
        cls = type(value)
        if cls in ATOMS or (reach.is_constant(cls) and codec.can_encode(value)):
            return value
        if (path := self._path_of(value)) is not None:
            return "initial", path
        if id(value) in self._shared:
            return "outer", self._shared[id(value)][0]
        if id(value) in self._done:
            return [self._done[id(value)][0]]
        if reach.is_ignored(value) or reach.is_library_closure(value):
            return None
        if is_function_or_class(value):
            if _find_named(str(value.__module__), value.__qualname__) is not value:
                raise UnsavableError(f"the new function or class {value.__qualname__}")
            return "named", value.__module__, value.__qualname__
        if cls is torch.Tensor and (path := self._path_of(self._weights.get(_memory_key(value)))):
            return "view", path
        self._done[id(value)] = len(self._nodes), value
        return self._add_node(value, self._find_place(value))

    def _add_node(self, value: Any, place: Path | None) -> list[int]:
        node: Node = ["value", place, value]
        packed = [len(self._nodes)]
        self._nodes.append(node)
        cls = type(value)
        is_array = cls is np.ndarray and not value.dtype.hasobject
        if cls in _PLAIN.values():
            node[::2] = cls.__name__, self._pack_items(value)
        elif is_a(value, torch.Tensor) or is_array or cls is bytearray:
            is_plain = is_array or cls is torch.Tensor or cls is _sharded_class()
            if not (is_plain or codec.can_encode(value)):
                raise UnsavableError(f"a tensor of the class {cls.__qualname__}")
            if self._copies and cls in (torch.Tensor, np.ndarray, bytearray):
                self._copy(node)
        elif generators.kind_of(value):
            is_standard = generators.can_create(value)
            node[::2] = "generator", (generators.state_of(value), is_standard)
            if not (is_standard or self._path_of(value)):
                raise UnsavableError(f"a new {cls.__qualname__}")
        elif kind := next((key for key, it in self._conversions.items() if cls is it[0]), ""):
            node[::2] = kind, self._pack(self._conversions[kind][1](value))
        elif is_pandas_table(value) and is_a(value, loaded("pandas", "Index")):
            node[::2] = "Index", self._pack(self._conversions["Index"][1](value))
        elif is_iterator(value) and reach.is_leaf(value):
            raise UnsavableError("the position of an iterator")
        elif not reach.is_transparent(cls) or reach.is_internal(cls):
            raise UnsavableError(f"an object of the class {cls.__qualname__}")
        else:
            self._take_apart(value, node)
        return packed

    def _copy(self, node: Node) -> None:
        value = node[2]
        if is_a(value, torch.Tensor):
            node[2] = value.detach().clone().requires_grad_(value.is_leaf and value.requires_grad)
        else:
            node[2] = copy.copy(value)
        if digests.is_large(value):
            self._large.append((node, value))

    def _take_apart(self, value: Any, node: Node) -> None:
        fields = reach.fields_of(value)
        if is_a(value, Module) or reach.saves_position(value):  # a new one needs all attributes
            fields = attributes_of(value)
        fields.pop(reach.CLASS, None)
        fields = {
            name: self._pack(item)
            for name, item in fields.items()
            if not reach.is_library_closure(item)  # such as a scheduler's wrapper around `step`
        }
        option = value.maxlen if is_a(value, deque) else uses_itself_as_dict(value)
        node[::2] = "object", [self._pack(type(value)), option, fields, self._pack_items(value)]

    def _pack_items(self, value: Any) -> list[Any]:
        """Return the packed items of a container; for a dict, its keys and values in turn."""
        items = reach.items_in(value) or []
        if type(items) is dict:
            items = list(chain.from_iterable(items.items()))
        if self._copies and len(items) > FEW:
            self._postponed.append(items)
        elif not ATOMS.issuperset(map(type, items)):
            return list(map(self._pack, items))
        return items

    def release_unchanged(self) -> None:
        """Replace the copies of large arrays by their originals, if these are still the same."""
        for node, original in self._large:
            if digests.sample_fingerprint(node[2]) == digests.sample_fingerprint(original):
                node[2] = original
        self._large = []

    def finish(self) -> None:
        """Pack what a copy has postponed, and release the records."""
        self._copies = False
        while self._postponed:
            items = self._postponed.pop()
            for index, item in enumerate(items):
                if type(item) not in ATOMS:
                    items[index] = None
                    with suppress(UnsavableError):  # a commit reports it
                        items[index] = self.add(item, "item")
        self._walks, self._done, self._shared = [], {}, {}
        self._find_place = lambda value: None

    def list_nodes(self, prefix: str, shards: ShardedTensors) -> list[Node]:
        """Return the table of nodes, whose sharded tensors `shards` saves."""
        cls = _sharded_class()
        return [
            [*node[:2], shards.extract(node[2], f"{prefix} {label}")]
            if type(node[2]) is cls
            else node
            for node, label in zip(self._nodes, self._labels, strict=True)
        ]


def _sharded_class() -> Any:
    return loaded("torch.distributed.tensor", "DTensor")


class ValueUnpacker:
    """Rebuilds the values of a `ValuePacker`.

    Args:
        find_place: Returns the object at a path that the packer's `find_place` has returned.
    """

    def __init__(
        self,
        table: list[Node],
        walks: list[ScriptWalk],
        shards: ShardedTensors,
        find_place: Callable[[Path], Any] | None,
        outer: ValueUnpacker | None,
    ) -> None:
        self._outer = outer
        self._table = table
        self._walks = walks
        self._shards = shards
        self._find_place = find_place
        self._conversions = list_conversions()
        self._done: dict[int, Any] = {}

    def unpack(self, packed: Any) -> Any:
        """Return the value of a packed one."""
        if type(packed) is list:
            (index,) = packed
            if index not in self._done:
                place, present = self._table[index][1], None
                if place is not None and self._find_place is not None:
                    with suppress(LookupError):
                        present = self._find_place(place)
                self._done[index] = self._build(index, present)
            return self._done[index]
        if type(packed) is not tuple:
            return packed
        if packed[0] == "outer" and self._outer is not None:
            return self._outer.unpack([packed[1]])
        if packed[0] == "named":
            if (code := _find_named(*packed[1:])) is None:
                raise LookupError(f"the script has not imported {'.'.join(packed[1:])}")
            return code
        value = self._walks[packed[1][0]].find(packed[1][1:])
        return value.detach() if packed[0] == "view" else value

    def update(self, present: Any, packed: Any) -> None:
        """Give an initial object the content that was packed with `is_update`."""
        value = self._build(packed[0], present)
        if value is not present and is_a(present, torch.Tensor) and is_a(value, torch.Tensor):
            if torch.nn.parameter.is_lazy(present):
                present.materialize(value.shape)
            present.data = value.detach().to(present.device)
        elif value is not present:
            raise ValueError(f"expected a {type(value).__name__} of the saved shape")

    def _build(self, index: int, present: Any) -> Any:
        """Return the object of a node, which is `present` if that can hold its content."""
        kind, _, content = self._table[index]
        if kind in _PLAIN:
            return self._assemble(index, present, _PLAIN[kind], None, {}, content)
        if kind == "object":
            return self._assemble(index, present, *content)
        if kind == "generator":
            if generators.kind_of(present) != content[0]["kind"]:
                return generators.create(content[0])
            generators.load_state(present, content[0])
            return present
        if kind == "value":
            return _restore_array(present, self._shards.insert(content))
        value = self._conversions[kind][2](self.unpack(content))
        if type(present) is type(value) and kind in ("DataFrame", "Series"):
            type(value).__init__(present, value)
            return present
        return restore_into(present, value) if kind == "objects" else value

    def _assemble(
        self, index: int, present: Any, cls: Any, option: Any, fields: Any, items: Any
    ) -> Any:
        cls = self.unpack(cls)
        if not (is_a(cls, type) and reach.is_transparent(cls)):
            raise ValueError("expected a class that keeps its state in attributes")
        value = present
        if issubclass(cls, (tuple, frozenset)):
            base: Any = tuple if issubclass(cls, tuple) else frozenset
            value = base.__new__(cls, map(self.unpack, items))
        elif type(present) is not cls:
            value = _create_blank(cls, option)
        self._done[index] = value
        if value is present:
            for name, item in reach.fields_of(value).items():
                if name not in (*fields, reach.CLASS) and not reach.is_library_closure(item):
                    reach.remove_field(value, name)
        for name, item in fields.items():
            reach.set_field(value, name, self.unpack(item))
        if (base := container_base(value)) not in (None, tuple, frozenset):
            _refill(value, base, list(map(self.unpack, items)))
        if value is not present and is_a(value, Optimizer):
            Optimizer.__setstate__(value, {})  # installs the step hooks in its class
        return value


def _restore_array(present: Any, saved: Any) -> Any:
    if not (is_a(present, torch.Tensor) and is_a(saved, torch.Tensor)):
        if type(present) is type(saved) is bytearray:
            present[:] = saved
            return present
        return restore_into(present, saved)
    if torch.nn.parameter.is_lazy(present) or present.dtype != saved.dtype:
        return saved
    if present.is_leaf and type(saved) in (torch.Tensor, Parameter):
        present.requires_grad_(saved.requires_grad)
    return restore_into(present, saved)


def _create_blank(cls: type, option: Any) -> Any:
    natives = SimpleNamespace, defaultdict, OrderedDict, dict, list, deque, set, object
    base: Any = next(base for base in natives if issubclass(cls, base))
    value = base.__new__(cls)
    if base is deque:
        deque.__init__(value, (), option)
    elif option:
        object.__setattr__(value, "__dict__", value)
    return value


def _refill(container: Any, base: Any, items: list[Any]) -> None:
    base.clear(container)
    if issubclass(base, dict):
        for key, item in zip(items[::2], items[1::2], strict=True):
            base.__setitem__(container, key, item)
    else:
        (set.update if base is set else base.extend)(container, items)
