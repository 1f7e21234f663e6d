"""Saves and restores a module's Python attributes and other state outside the flat buffers.

A module is restored by constructing it again, so only the differences from a newly constructed
module are saved. They are found by comparison at the time of saving, so it does not matter how or
when the module made the changes.
"""

from __future__ import annotations

import io
import sys
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal
from weakref import WeakValueDictionary

import msgspec
import numpy as np
import torch

from mpidl.errors import UNDECODABLE, CheckpointError
from mpidl.nn.torch.snapshot import codec
from mpidl.nn.torch.snapshot.known import KnownCode, attributes_of, is_function_or_class
from mpidl.usercode import generators
from mpidl.usercode.python_state import Export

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
    """One attribute or container item that was found inside a module.

    Attributes:
        holder: The dict, list or tuple that contains the value; for extra state, the module.
        kind: "value" for data; "stored" for a tensor in the flat buffers; "alias" for an object
            that was already found at the path `first`; "structure" for an object whose contents are
            listed as separate entries.
    """

    holder: Any
    value: Any
    kind: Kind
    first: Path = ()


def display_name(path: Path) -> str:
    """Format an attribute path as a dotted name, such as "encoder.0.running_mean"."""
    return ".".join(str(key) for key in path if key not in _REGISTRIES)


def is_buffer(path: Path) -> bool:
    """Return whether an attribute path refers to a buffer or parameter of a module."""
    return len(path) > 1 and path[-2] in _REGISTRIES[:2]


class Walk:
    """Lists the nested attributes and items of an object by path, parents before children.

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
        """Visit registered tensors and submodules first, so that tensors get their usual names."""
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
        """Return whether a value is plain data that can be serialized as a whole."""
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
    """Return whether to look inside a value for state. Loggers, files and locks are skipped."""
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


class EntryRecord(msgspec.Struct, frozen=True, array_like=True):
    """The serialized form of one attribute. Equal values have equal records.

    Attributes:
        kind: "value" has encoded `data`; "alias" refers to the entry `first`; "deleted" has
            nothing. "stored" and "opaque" only describe the entry and cannot restore it.
    """

    kind: Literal["value", "alias", "deleted", "stored", "opaque"]
    data: bytes = b""
    first: tuple[str | int, ...] = ()


class Change(msgspec.Struct, frozen=True, array_like=True):
    """An attribute whose value differs from its value in a newly constructed module.

    Attributes:
        in_place: The entry is still the object that the constructor made.
    """

    path: tuple[str | int, ...]
    record: EntryRecord
    in_place: bool = False


DELETED = EntryRecord("deleted")
Records = dict[Path, EntryRecord]


class Attributes:
    """Tracks how the attributes of a module or other object differ from their initial values.

    Args:
        root: The newly constructed object.
        stored: Ids of its tensors that the flat buffers hold.
        device: Device of restored tensors that were not on the CPU.
        summarized: Large tensors that are only compared, and so are recorded by a checksum.

    Attributes:
        initial: The records of the newly constructed object.
        unstable: Entries that are always saved, because constructing the object again gives them
            other values.
    """

    def __init__(
        self,
        root: Any,
        stored: Collection[int] = (),
        device: Any = None,
        summarized: Iterable[Any] = (),
    ) -> None:
        self._summarized = {id(tensor): tensor for tensor in summarized}
        self._root = root
        self._device = device
        self.entries = Walk(root, stored).entries
        values = [entry.value for entry in self.entries.values() if entry.kind == "value"]
        self._known = KnownCode(values)
        self.initial = self.records(self.entries)
        self.unstable: frozenset[Path] = frozenset()

    def records(self, entries: dict[Path, Entry]) -> Records:
        """Return the saved form (`EntryRecord`) of each of these attributes."""
        return {path: self._record(entry) for path, entry in entries.items()}

    def _record(self, entry: Entry) -> EntryRecord:
        value = entry.value
        if entry.kind == "stored":
            return EntryRecord("stored")
        if entry.kind == "alias":
            return EntryRecord("alias", first=entry.first)
        if id(value) in self._summarized and value.layout == torch.strided and value.dim():
            words = value.detach().reshape(-1).view(torch.uint8)
            words = (
                words if len(words) % 4 or words.storage_offset() % 4 else words.view(torch.int32)
            )
            checksum = int(words.sum(dtype=torch.int32))
            return EntryRecord("opaque", f"{value.shape}{value.dtype}{checksum}".encode())
        if entry.kind == "value":
            try:
                return EntryRecord("value", codec.encode(value, "", self._known).tobytes())
            except CheckpointError:
                pass
        size = len(value) if isinstance(value, dict | list | tuple | deque | set) else ""
        return EntryRecord("opaque", f"{type(value).__qualname__}{size}".encode())

    def changes(self, stored: Collection[int] = (), root: Any = None) -> list[Change]:
        """Return the attributes that differ from their initial values.

        Args:
            stored: Ids of the tensors that the flat buffers hold now.
            root: Another instance to compare instead of the tracked one.
        """
        entries = Walk(self._root if root is None else root, stored).entries
        now = self.records(entries)
        changes = []
        for path in differing(self.initial, now, self.unstable):
            record = now.get(path, DELETED)
            if record.kind != "stored":
                before, after = self.entries.get(path), entries.get(path)
                same = before is not None and after is not None and before.value is after.value
                same = same and self.entries[path].kind == "value"
                changes.append(Change(path, record, same and is_mutable(entries[path].value)))
        return changes

    def restore(self, changes: Iterable[Change], stored: Collection[int] = ()) -> None:
        """Set the attributes in `changes` to their saved values, and reset all other attributes.

        Raises:
            CheckpointError: The object has no place for a saved value.
        """
        current = {change.path: change for change in self.changes(stored)}
        wanted = {change.path: change for change in changes}
        for path in current.keys() - wanted.keys() - self.unstable:
            wanted[path] = Change(path, self.initial.get(path, DELETED), in_place=True)
        self.apply([change for path, change in wanted.items() if current.get(path) != change])

    def apply(self, changes: Iterable[Change]) -> None:
        """Apply saved attribute changes: first values, then aliases, then PyTorch's extra state."""
        walk = Walk(self._root, {id(e.value) for e in self.entries.values() if e.kind == "stored"})
        for change in sorted(changes, key=_order):
            try:
                self._apply(change, walk)
            except (LookupError, TypeError, ValueError, RuntimeError) as error:
                raise CheckpointError(
                    f"cannot restore the saved value: {type(error).__name__}: {error}",
                    where=display_name(change.path),
                    remedy="use the code and the model options that wrote the checkpoint",
                ) from error

    def _apply(self, change: Change, walk: Walk) -> None:
        path, record = change.path, change.record
        holder, key = walk.holders[path[:-1]], path[-1]
        if record.kind == "deleted":
            holder.pop(key, None)
        elif record.kind == "alias":
            holder[key] = self._resolve(record.first, walk)
        elif record.kind == "value":
            raw = np.frombuffer(record.data, np.uint8)
            value = codec.decode(raw, display_name(path), self._known, self._device)
            if key == EXTRA_STATE and isinstance(walk.entries[path].holder, torch.nn.Module):
                walk.entries[path].holder.set_extra_state(value)
                return
            original = self.entries.get(path) if change.in_place else None
            if (
                original is not None
                and original.kind == "value"
                and _overwrite(original.value, value)
            ):
                value = original.value
            if not (isinstance(holder, tuple) and holder[int(key)] is value):
                holder[key] = value

    def _resolve(self, path: Path, walk: Walk) -> Any:
        return walk.holders[path[:-1]][path[-1]] if path else self._root

    def untracked(self) -> Iterator[str]:
        """Yield the names of attributes that cannot be saved or restored, such as iterators."""
        for path, entry in self.entries.items():
            if path[-1] == EXTRA_STATE and isinstance(entry.holder, torch.nn.Module):
                inherited = type(entry.holder).set_extra_state is torch.nn.Module.set_extra_state
                if inherited or self.initial[path].kind == "opaque":
                    yield display_name(path)
            elif isinstance(entry.value, Iterator) and not isinstance(entry.value, io.IOBase):
                yield display_name(path)

    def is_restorable(self, change: Change) -> bool:
        """Return whether `restore` can apply a change to a newly constructed object."""
        entry = self.entries.get(change.path)
        if entry is not None and isinstance(entry.holder, torch.nn.Module):
            settable = type(entry.holder).set_extra_state is not torch.nn.Module.set_extra_state
            return settable and change.record.kind == "value"
        in_tuple = entry is not None and isinstance(entry.holder, tuple) and not change.in_place
        return change.record.kind != "opaque" and not in_tuple


def differing(before: Records, after: Records, always: Collection[Path] = ()) -> list[Path]:
    """Return the attribute paths whose records differ; omit paths nested in a returned path."""
    paths = {p: None for p in after | before if p in always or before.get(p) != after.get(p)}
    return [p for p in paths if not any(p[:end] in paths for end in range(1, len(p)))]


def _order(change: Change) -> tuple[bool, bool]:
    return change.path[-1:] == (EXTRA_STATE,), change.record.kind == "alias"


def _overwrite(target: Any, value: Any) -> bool:
    """Copy a value into `target` in place, and return whether that was possible."""
    if type(target) is not type(value):
        return False
    if generators.kind_of(target):
        generators.load_state(target, generators.state_of(value))
    elif isinstance(target, torch.Tensor):
        target.data = value.data
    elif isinstance(target, np.ndarray):
        if (target.shape, target.dtype) != (value.shape, value.dtype) or not target.flags.writeable:
            return False
        target[...] = value
    elif isinstance(target, list | deque):
        target.clear()
        target.extend(value)
    elif isinstance(target, dict | set):
        target.clear()
        target.update(value)  # type: ignore[arg-type]
    else:
        return False
    return True


class SavedState(msgspec.Struct, frozen=True):
    """The construction seed and the attribute changes that restore a trained module.

    Attributes:
        seed: Seed of the global generators while the module is constructed.
    """

    seed: int = 0
    changes: tuple[Change, ...] = ()


def export_state(attributes: Attributes, changes: Sequence[Change], seed: int = 0) -> Export:
    """Serialize the attribute changes that can be restored, and list the names of the others."""
    kept = tuple(change for change in changes if attributes.is_restorable(change))
    lost = [change for change in changes if not attributes.is_restorable(change)]
    return Export(
        data=msgspec.msgpack.encode(SavedState(seed, kept)) if seed or kept else b"",
        values={display_name(change.path): msgspec.msgpack.encode(change) for change in kept},
        lost=(*attributes.untracked(), *(display_name(change.path) for change in lost)),
    )


def decode_state(data: bytes, where: str) -> SavedState:
    """Parse `Export.data`. Empty data, as in checkpoints of earlier releases, means no changes.

    Raises:
        CheckpointError: The bytes are malformed.
    """
    try:
        return msgspec.msgpack.decode(data, type=SavedState) if data else SavedState()
    except UNDECODABLE as error:
        raise CheckpointError(
            f"cannot read the saved attributes: {error}",
            where=where,
            remedy="use an earlier checkpoint",
        ) from error
