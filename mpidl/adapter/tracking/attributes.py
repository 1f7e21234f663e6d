"""Saves and restores a module's Python attributes and other state outside the flat buffers.

A module is restored by constructing it again, so only the differences from a newly constructed
module are saved. They are found by comparison at the time of saving, so it does not matter how or
when the module made the changes.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, Literal

import msgspec
import numpy as np
import torch

from mpidl.adapter.snapshot import codec
from mpidl.adapter.snapshot.inplace import restore_into
from mpidl.adapter.snapshot.iterators import has_advanced, is_iterator, position_of
from mpidl.adapter.snapshot.known import KnownCode
from mpidl.adapter.snapshot.walk import (
    EXTRA_STATE,
    HOOKS_INSTALLED,
    Entry,
    Path,
    Walk,
    display_name,
    is_mutable,
)
from mpidl.base.files.decoding import decode_msgpack
from mpidl.base.usercode.inspection import is_a, items_of, size_of
from mpidl.base.usercode.python_state import Export
from mpidl.errors import UNDECODABLE, CheckpointError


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
SMALL_ARRAY = 1 << 18  # bytes
_HASH = "_original_object_hash"  # of transformers' `GenerationConfig`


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
        structures = [entry.value for entry in self.entries.values() if entry.kind == "structure"]
        self._known = KnownCode([*values, *structures])
        self.initial = self.records(self.entries)
        self.unstable: frozenset[Path] = frozenset()
        entries = self.entries.items()
        self._positions = {p: position_of(it.value) for p, it in entries if is_iterator(it.value)}

    def records(self, entries: dict[Path, Entry]) -> Records:
        """Return the saved form (`EntryRecord`) of each of these attributes."""
        return {path: self._record(entry) for path, entry in entries.items()}

    def checksum(self) -> int:
        """Return a checksum of the initial values, except those that depend on PYTHONHASHSEED."""
        return sum(
            zlib.crc32(record.data)
            for path, record in self.initial.items()
            if not (is_a(self.entries[path].value, (set, frozenset)) or path[-1:] == (_HASH,))
        )

    def small_arrays(self) -> tuple[Change, ...]:
        """Return the initial values of the small tensors and arrays outside the flat buffers."""
        return tuple(
            Change(path, record, in_place=True)
            for path, record in self.initial.items()
            if record.kind == "value"
            and len(record.data) <= SMALL_ARRAY
            and is_a(self.entries[path].value, (torch.Tensor, np.ndarray))
        )

    def _record(self, entry: Entry) -> EntryRecord:
        value = entry.value
        if entry.kind == "stored":
            return EntryRecord("stored")
        if entry.kind == "alias":
            return EntryRecord("alias", first=entry.first)
        if id(value) in self._summarized and value.layout == torch.strided and value.dim():
            return EntryRecord("opaque", summarize_tensor(value))
        if entry.kind == "value":
            return self._encode(value)
        # Items with these keys can be added or deleted one by one. Other items cannot.
        is_dict = is_a(value, dict)
        fixed = [key for key, _ in items_of(value) if not (is_dict and type(key) in (str, int))]
        return EntryRecord("opaque", f"{type(value).__qualname__} of {len(fixed)}".encode())

    def _encode(self, value: Any) -> EntryRecord:
        try:
            return EntryRecord("value", codec.encode(value, "", self._known).tobytes())
        except Exception:  # `export_state` reports the value as lost if it has changed
            return EntryRecord("opaque", f"{type(value).__qualname__}{size_of(value)}".encode())

    def changes(self, stored: Collection[int] = (), root: Any = None) -> list[Change]:
        """Return the attributes that differ from their initial values.

        Args:
            stored: Ids of the tensors that the flat buffers hold now.
            root: Another instance to compare instead of the tracked one.
        """
        entries = Walk(self._root if root is None else root, stored).entries
        if root is not None:
            self._known.accept_copies([entry.value for entry in entries.values()])
        now = self.records(entries)
        changes = []
        for path in differing(self.initial, now, self.unstable):
            record = now.get(path, DELETED)
            before, after = self.entries.get(path), entries.get(path)
            if (
                after is not None
                and after.kind == "structure"
                and codec.can_encode(after.value, lambda part: id(part) in stored, with_code=True)
            ):
                record = self._encode(after.value)  # such as a list of dataclasses that has grown
            if record.kind != "stored":
                same = before is not None and after is not None and before.value is after.value
                same = same and self.entries[path].kind in ("value", "structure")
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
        # A file may contain the marker of the hooks, which only applies to the writing process.
        if record.kind in ("stored", "opaque") or path[-1] == HOOKS_INSTALLED:
            return
        is_extra = path[-1] == EXTRA_STATE and path in walk.entries
        holder = walk.entries[path].holder if is_extra else walk.holder(path[:-1])
        if record.kind == "deleted":
            holder.remove(path[-1])
        elif record.kind == "alias":
            first = record.first
            holder.assign(path[-1], walk.holder(first[:-1])[first[-1]] if first else self._root)
        else:
            raw = np.frombuffer(record.data, np.uint8)
            value = codec.decode(raw, display_name(path), self._known, self._device)
            if change.in_place and not is_extra and path in self.entries:
                value = _overwrite(self.entries[path], value)
            holder.assign(path[-1], value)

    def untracked(self) -> Iterator[str]:
        """Yield the names of the modules' extra state that cannot be saved or restored."""
        for path, entry in self.entries.items():
            is_usable = entry.holder.is_writable and self.initial[path].kind != "opaque"
            if path[-1] == EXTRA_STATE and not is_usable:
                yield display_name(path)

    def advanced_iterators(self) -> Iterator[str]:
        """Yield the names of the iterators that have advanced since the object was constructed."""
        for path, position in self._positions.items():
            if has_advanced(position, position_of(self.entries[path].value)):
                yield display_name(path)

    def has_initial_value(self, path: Path) -> bool:
        """Return whether the constructor has set an attribute to anything but None."""
        return path in self.entries and self.entries[path].value is not None

    def is_restorable(self, change: Change) -> bool:
        """Return whether `restore` can apply a change to a newly constructed object."""
        entry = self.entries.get(change.path)
        in_place = change.in_place and change.path[-1] != EXTRA_STATE
        has_place = entry is None or entry.holder.is_writable or in_place
        return has_place and change.record.kind != "opaque"


def summarize_tensor(tensor: Any) -> bytes:
    """Return the shape, the dtype and a checksum of a dense tensor, without copying it."""
    words = tensor.detach().reshape(-1).view(torch.uint8)
    words = words if len(words) % 4 or words.storage_offset() % 4 else words.view(torch.int32)
    return f"{tensor.shape}{tensor.dtype}{int(words.sum(dtype=torch.int32))}".encode()


def differing(before: Records, after: Records, always: Collection[Path] = ()) -> list[Path]:
    """Return the attribute paths whose records differ; omit paths nested in a returned path."""
    paths = {p: None for p in after | before if p in always or before.get(p) != after.get(p)}
    return [p for p in paths if not any(p[:end] in paths for end in range(1, len(p)))]


def _order(change: Change) -> tuple[bool, bool]:
    return change.path[-1:] == (EXTRA_STATE,), change.record.kind == "alias"


def _overwrite(initial: Entry, value: Any) -> Any:
    """Copy a value into the object that the constructor made, if possible. Return the result."""
    target = initial.value
    if initial.kind not in ("value", "structure") or type(target) is not type(value):
        return value
    if not isinstance(target, torch.Tensor):
        return restore_into(target, value)
    target.data = value.data  # the shape and the dtype may have changed
    return target


class SavedState(msgspec.Struct, frozen=True, omit_defaults=True):
    """The construction seed and the attribute changes that restore a trained module.

    Attributes:
        seed: Seed of the global generators while the module is constructed.
        constants: Initial values that may be unseeded: the module was constructed once, by one
            rank, so nothing was compared. They are restored if two constructions differ.
    """

    seed: int = 0
    changes: tuple[Change, ...] = ()
    constants: tuple[Change, ...] = ()


def export_state(
    attributes: Attributes,
    changes: Sequence[Change],
    seed: int = 0,
    constants: tuple[Change, ...] = (),
) -> Export:
    """Serialize the attribute changes that can be restored, and list the names of the others."""
    kept = tuple(change for change in changes if attributes.is_restorable(change))
    lost = [change for change in changes if not attributes.is_restorable(change)]
    # An object that only `forward` creates, such as a distribution, is a result rather than state.
    carried = [change.path for change in lost if attributes.has_initial_value(change.path)]
    saved = SavedState(seed, kept, constants)
    return Export(
        data=msgspec.msgpack.encode(saved) if saved != SavedState() else b"",
        values={display_name(change.path): msgspec.msgpack.encode(change) for change in kept},
        lost=(*attributes.untracked(), *(display_name(change.path) for change in lost)),
        advanced=(*attributes.advanced_iterators(), *map(display_name, carried)),
    )


def decode_state(data: bytes, where: str) -> SavedState:
    """Parse `Export.data`. Empty data means no changes.

    Raises:
        CheckpointError: The bytes are malformed.
    """
    try:
        return decode_msgpack(data, SavedState) if data else SavedState()
    except UNDECODABLE as error:
        raise CheckpointError(
            f"cannot read the saved attributes: {error}",
            where=where,
            remedy="use an earlier checkpoint",
        ) from error
