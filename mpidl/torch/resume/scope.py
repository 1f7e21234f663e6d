"""Saves and restores what a loop has changed in all that one set of variables leads to.

A checkpoint has only what differs from the start of the loop. A restarted script creates the rest
itself, so its user may edit that. An object that was changed in place is restored in place, because
other objects may refer to it. A variable that was assigned another object is assigned again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
import torch

from mpidl.adapter.snapshot import codec
from mpidl.base.accelerator.gpus import current_gpu
from mpidl.base.usercode.inspection import ATOMS, container_base, is_a, plain_scalar
from mpidl.errors import CheckpointError
from mpidl.torch.resume import digests, reach
from mpidl.torch.resume.files import Entries
from mpidl.torch.resume.frames import FrameReference
from mpidl.torch.resume.liveness import Need
from mpidl.torch.resume.packing import UnsavableError, ValuePacker, ValueUnpacker
from mpidl.torch.resume.sharded import ShardedTensors
from mpidl.torch.resume.walk import Path, ScriptChange, ScriptWalk, WalkLimits, dotted

CHANGES = ": changes"  # follows the prefix in the name of an entry
_RESTORE_ERRORS = (LookupError, RuntimeError, ValueError, TypeError, AttributeError)


def is_scalar(value: Any) -> bool:
    """Return whether a value is None, a string, or a number of Python, NumPy or PyTorch."""
    if type(value) is torch.Tensor:
        return bool(value.dim() == 0)
    return type(plain_scalar(value)) in ATOMS or is_a(value, np.generic)


@dataclass
class SavedVariables:
    """The variables in the checkpoint that was loaded last.

    Attributes:
        unfit: The names that were not restored, because their size depends on the number of ranks.
        unpacker: Has the new objects of the loop, to which the running epoch may refer.
    """

    entries: Entries = field(default_factory=dict)
    shards: ShardedTensors = field(default_factory=lambda: ShardedTensors({}))
    same_ranks: bool = True
    unfit: list[str] = field(default_factory=list)
    unpacker: ValueUnpacker | None = None


@dataclass
class PackedChanges:
    """The changes of a scope at one moment.

    Attributes:
        rows: For each change: its action, path and packed value, the initial length of its object,
            and whether the start of a resumed epoch gets it.
        lost: By name, what cannot be saved although a restart needs it.
        omitted: The names of other changes that cannot be saved, and of unchecked objects.
    """

    packer: ValuePacker
    rows: list[tuple[str, Path, Any, int, bool]] = field(default_factory=list)
    lost: dict[str, str] = field(default_factory=dict)
    omitted: set[str] = field(default_factory=set)

    def encode(self, prefix: str, shards: ShardedTensors) -> Entries:
        """Return the entry of a checkpoint."""
        self.packer.finish()
        tree = self.rows, self.packer.list_nodes(prefix, shards)
        return {prefix + CHANGES: codec.encode_parts(tree, prefix)}


class Scope:
    """The variables of a frame or the attributes of an object, and all that they lead to.

    Args:
        view: Returns their current values as a dict with the method `assign`.
        others: Further roots, which the script does not assign.
        need: Returns how certainly a restart reads a variable before it assigns it.
        outer: The scope of the loop around this one.

    Attributes:
        inner: The scope of the running epoch. A restart runs the epoch's start again, and the
            objects that this creates must become those that this scope has saved.
    """

    def __init__(
        self,
        view: Callable[[], Any],
        others: dict[str, Any],
        limits: WalkLimits,
        need: Callable[[str], Need],
        outer: Scope | None = None,
    ) -> None:
        self.view = view
        self.ignored = limits.ignored
        self._need = need
        self.walk = ScriptWalk(lambda: view() | others, limits)
        self._walks = [self.walk] if outer is None else [self.walk, outer.walk]
        self.inner: Scope | None = None

    def assume_changed(self, *, only_tensors: bool) -> None:
        """Save all values from now on, or all modules and small tensors."""
        for record in (self.walk.root, *self.walk.records.values()):
            if type(record.value) in (torch.Tensor, torch.nn.Parameter) and record.is_leaf:
                if record.owner or not (only_tensors and digests.is_large(record.value)):
                    record.changed.add(None)
            elif not (only_tensors or record.is_given) and record.fields is not None:
                is_mutable = record.items is not None and not is_a(record.value, (tuple, frozenset))
                record.changed |= {None} if is_mutable else record.fields.keys() - {reach.CLASS}
            elif not only_tensors and record.is_leaf and codec.can_encode(record.value):
                record.changed.add(None)

    def pack(
        self, *, is_quick: bool = False, copies: bool = False, outer: PackedChanges | None = None
    ) -> PackedChanges:
        """Return what has changed. See `ScriptWalk` and `ValuePacker` for the arguments."""
        find_place = self.inner.walk.path_of if self.inner else lambda value: None
        packed = PackedChanges(
            ValuePacker(
                self._walks, find_place, copies=copies, outer=outer.packer if outer else None
            )
        )
        packed.omitted |= self.walk.unchecked
        for change in self.walk.find_changes(is_quick=is_quick):
            name, record = dotted(change.path), change.record
            need = self._need_of(change)
            is_new = change.action == "assign" and change.path[-1] not in (record.fields or ())
            if need == Need.NONE and is_new and not is_scalar(change.value):
                continue
            if reach.is_library_closure(change.value):
                continue
            try:
                value = packed.packer.add(change.value, name, is_update=change.action == "update")
            except UnsavableError as error:
                if need == Need.CERTAIN:
                    packed.lost[name] = str(error)
                elif need == Need.POSSIBLE:
                    packed.omitted.add(name)
                continue
            is_early = record.is_trained or record.is_unseen
            length = self.walk.initial_length(change.path)
            packed.rows.append((change.action, change.path, value, length, is_early))
        for record in self.walk.records.values():
            if record.hooks is not None and digests.count_hooks(record.value) != record.hooks:
                packed.lost[dotted(record.path)] = "a new gradient hook"
        return packed

    def _need_of(self, change: ScriptChange) -> Need:
        holder = change.record
        if change.action == "assign" and not holder.path:
            return self._need(change.path[-1])
        if change.action == "assign" and type(holder.value) is FrameReference:
            return holder.value.need(change.path[-1])  # type: ignore[no-any-return]
        if is_a(vars(type(holder.value)).get(change.path[-1]), cached_property):
            return Need.NONE
        return Need.CERTAIN

    def restore(self, prefix: str, saved: SavedVariables, *, only_early: bool = False) -> None:
        """Apply the result of `pack`, if the checkpoint has it. A missing name is unchanged.

        Args:
            only_early: Apply only the changes that the copy of an epoch's start omits.
        """
        if prefix + CHANGES not in saved.entries:
            return
        rows, table = codec.decode_parts(
            saved.entries[prefix + CHANGES], prefix, None, current_gpu()
        )
        find_place = self.inner.walk.find if self.inner else None
        unpacker = ValueUnpacker(table, self._walks, saved.shards, find_place, saved.unpacker)
        if self.inner is not None:
            saved.unpacker = unpacker
        for action, path, value, length, is_early in rows:
            if (only_early and not is_early) or is_named(path, self.ignored):
                continue
            if not saved.same_ranks and length != self.walk.initial_length(path):
                saved.unfit.append(dotted(path))  # such as this rank's part of the samples
                continue
            with explain_restore(path):
                self._apply(action, path, value, unpacker)

    def _apply(self, action: str, path: Path, packed: Any, unpacker: ValueUnpacker) -> None:
        try:
            target = self.walk.find(path if action == "update" else path[:-1])
        except LookupError:  # the script no longer has this object
            return
        key = path[-1]
        if action == "update":
            if self.walk.note_update(path, target):
                unpacker.update(target, packed)
            return
        record = self.walk.records.get(id(target)) if len(path) > 1 else self.walk.root
        if record is None or record.fields is None or self.walk.is_ignored(record, key):
            return
        record.changed.add(key)
        value = unpacker.unpack(packed)
        if record is self.walk.root:
            variables = self.view()
            # The start of an epoch may just have computed a new number, such as the time.
            if key in record.fields or key not in variables or not is_scalar(value):
                variables.assign(key, value)
        elif type(key) is tuple and action == "assign":
            container_base(target).__setitem__(target, key[0], value)
        elif type(key) is tuple:
            container_base(target).pop(target, key[0], None)
        elif action == "assign":
            reach.set_field(target, key, value)
        else:
            reach.remove_field(target, key)


def is_named(path: Path, names: Collection[str]) -> bool:
    """Return whether a path, or the path of an object around it, has one of some dotted names."""
    return bool(names) and any(dotted(path[: end + 1]) in names for end in range(len(path)))


@contextmanager
def explain_restore(path: Path) -> Iterator[None]:
    """Return a context that turns a failure to restore a value into a CheckpointError."""
    try:
        yield
    except _RESTORE_ERRORS as error:
        raise CheckpointError(
            f"cannot restore {dotted(path)}: {type(error).__name__}: {error}",
            where="mpidl.torch.State",
            remedy="create it as before; or to keep its initial value, pass "
            f'ignore=["{dotted(path)}"] to State',
        ) from error
