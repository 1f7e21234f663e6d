"""Records all objects that a script can reach when its loop begins, and finds what has changed.

The walk is breadth first, so each object gets its shortest path from a variable. A restarted script
has a like object at that path, so a checkpoint refers to initial objects by their paths.

The items of a long container get no records, but a fingerprint for each chunk. A *quick*
comparison, as at the start of each epoch, omits weights and chunks, and samples large values.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain
from operator import is_
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer

from mpidl.adapter.snapshot.iterators import is_iterator
from mpidl.adapter.snapshot.walk import REGISTRIES, display_name
from mpidl.base.usercode.inspection import ATOMS, container_base, is_a, size_of
from mpidl.torch.resume import digests, reach

Path = tuple[Any, ...]
# Limits of a container's length, times the lengths of the containers around it
LONG, HUGE = 1 << 10, 1 << 17
MISSING = object()  # no value; in a record, also an ignored one


def dotted(path: Path) -> str:
    """Return the name of a variable or of its part, such as "stopper.best"."""
    keys = [key[0] if type(key) is tuple else key for key in path if key != reach.GLOBALS]
    return display_name((str(keys[0]).strip("<>"), *keys[1:]))


def _keyed(items: Any) -> dict[Any, Any]:
    """Return items by their keys in a path: (key,), or ("#2",) for a key that is an object."""
    pairs = items.items() if type(items) is dict else enumerate(items or ())
    return {
        (key if type(key) in (str, int) else f"#{position}",): item
        for position, (key, item) in enumerate(pairs)
    }


def children_of(value: Any) -> dict[Any, Any]:
    """Return the current fields and items of an object, by their keys in a path."""
    return reach.fields_of(value) | _keyed(reach.items_in(value))


def _flat(items: Any) -> Any:
    return [*items, *items.values()] if type(items) is dict else items


def _is_same(first: Any, second: Any) -> bool:
    is_atom = type(first) in ATOMS and type(first) is type(second)
    return first is second or (is_atom and first == second)


@dataclass(eq=False)
class ObjectRecord:
    """An object as it was when the loop began.

    Attributes:
        value: The object; None if it is ignored, since a reference could keep an iterator open.
        fields: Its attributes or variables; None if they are not compared.
        items: A copy of its items, if it is a container.
        summary: The fingerprint of a leaf.
        chunks: The fingerprints of the contents of a long container's items.
        touched: The keys of those items whose contents may have changed.
        sample: The fingerprint of some rows of a large leaf.
        weight: Its length times the lengths of the containers around it.
        length: The number of its items or elements, which may depend on the number of ranks.
        hooks: The number of the script's gradient hooks, if it is a tensor.
        owner: The outermost module or optimizer, if the object is among its tensors or tables.
        is_given: Whether it is, or was reached through, an argument of `State`.
        is_leaf: Whether `summary` covers the whole object.
        changed: The keys that have changed at any time, since a value may return to its initial
            state. None stands for the whole object.
        is_unseen: Whether a quick comparison has missed its change.
    """

    value: Any
    path: Path
    parent: ObjectRecord | None = None
    fields: dict[Any, Any] | None = None
    items: Any = None
    summary: object = None
    sample: object = None
    weight: int = 1
    length: int = 0
    hooks: int | None = None
    owner: ObjectRecord | None = None
    is_given: bool = False
    is_leaf: bool = False
    is_unseen: bool = False
    chunks: list[bytes] = field(default_factory=list)
    touched: dict[Any, None] = field(default_factory=dict)
    changed: set[Any] = field(default_factory=set)

    @property
    def is_long(self) -> bool:
        """Return whether its items have no records."""
        return self.items is not None and self.weight > LONG

    @property
    def is_trained(self) -> bool:
        """Return whether it is a weight or an optimizer's state, and not a layer or a rate."""
        if self.owner is None:
            return False
        return self.is_leaf or self.path[len(self.owner.path)] == "state"

    @property
    def members(self) -> list[Any]:
        """Return the initial items without their keys."""
        return list(self.items.values()) if type(self.items) is dict else self.items  # type: ignore[no-any-return]

    @cached_property
    def keyed(self) -> dict[Any, Any]:
        """Return the initial items by their keys in a path."""
        return _keyed(self.items)

    @cached_property
    def keys_by_id(self) -> dict[int, Any]:
        """Return the keys of the initial items."""
        return {id(item): key for key, item in self.keyed.items()}


@dataclass(frozen=True)
class ScriptChange:
    """A difference from the records.

    Attributes:
        action: "assign" or "delete" the last key of the path, or "update" its object in place.
        record: The record of the updated object, or of the holder of that key.
    """

    action: str
    path: Path
    value: Any
    record: ObjectRecord


@dataclass(frozen=True)
class WalkLimits:
    """What a walk omits. All but the names are ids.

    Attributes:
        ignored: The dotted names to omit.
        given: The arguments of `State`, which it restores before the walk begins.
        saved: The objects that are saved elsewhere, but whose contents may not be.
        closed: The objects that are saved elsewhere with all their contents.
        sources: The iterables whose position is saved.
        outer: The objects that another walk has recorded.
        script: The global variables among the roots; None to enter no class and no function.
        skipped: The variables that another walk watches.
        compares_given: If False, the `given` objects are recorded only to refer to them.
    """

    ignored: Collection[str] = ()
    given: Collection[int] = ()
    saved: Collection[int] = ()
    closed: Collection[int] = ()
    sources: Collection[int] = ()
    outer: Collection[int] = ()
    script: dict[str, Any] | None = None
    skipped: Collection[str] = ()
    compares_given: bool = True


class ScriptWalk:
    """The objects that some variables lead to.

    Args:
        view: Returns the current variables.

    Attributes:
        records: By the id of their object, parents first.
        unchecked: The names of the objects whose changes cannot be seen.
    """

    def __init__(self, view: Callable[[], dict[str, Any]], limits: WalkLimits) -> None:
        self._view: Callable[[], dict[str, Any]] = lambda: {
            name: it for name, it in view().items() if name not in limits.skipped
        }
        self._limits = limits
        self.root = ObjectRecord(None, ())
        self.records: dict[int, ObjectRecord] = {}
        self.unchecked: set[str] = set()
        self._alive: list[Any] = []
        self._ignored_places: set[tuple[int, Any]] = set()  # the id of a holder, and a key
        self._ignored_ids: set[int] = set()
        for name in limits.ignored:
            for holder, key, value in self.look_up(name):
                self._ignored_places.add((id(holder), key))
                self._ignored_ids |= set() if type(value) in ATOMS else {id(value)}
        self._ignored_records: dict[int, ObjectRecord] = {}
        self._queue = deque([self.root])
        while self._queue:
            self._open(self._queue.popleft())
        self._known = {*self.records, *limits.outer, *limits.closed, *self._ignored_ids}
        for record in self.records.values():
            if record.is_long and record.fields is not None:
                record.chunks = digests.digest_chunks(record.members, self._known, self._alive)

    def look_up(self, name: str) -> list[tuple[Any, Any, Any]]:
        """Return the holder, the key and the current value of each place with a dotted name."""
        places = []
        pending = [(None, self._view(), name)]
        while pending:
            holder, children, rest = pending.pop()
            for key, value in children.items():
                word = dotted((key,)) if key not in REGISTRIES else ""
                if word == rest:
                    places.append((holder, key, value))
                elif not word or rest.startswith(f"{word}."):
                    pending.append((value, children_of(value), rest.removeprefix(f"{word}.")))
        return places

    def is_ignored(self, record: ObjectRecord, key: Any) -> bool:
        """Return whether `ignore` names a field or an item."""
        names = self._limits.ignored
        is_variable = type(record.value) is FunctionType and key in names  # of a closure
        is_placed = (id(record.value), key) in self._ignored_places
        return bool(names) and (is_variable or is_placed or dotted((*record.path, key)) in names)

    def _open(self, record: ObjectRecord) -> None:
        value, limits = record.value, self._limits
        is_saved = id(value) in limits.saved or (record.is_given and not limits.compares_given)
        if id(value) in limits.closed or (reach.is_constant(type(value)) and record.path):
            return
        if record.path and reach.is_leaf(value):
            if is_a(value, torch.Tensor) and limits.compares_given:
                record.hooks = digests.count_hooks(value)
            if not is_saved:
                self._summarize(record)
            return
        is_script = is_a(value, ModuleType) and vars(value) is limits.script
        if is_script or (reach.is_code(value) and limits.script is None):
            return
        fields = reach.fields_of(value) if record.path else self._view()
        record.items = reach.items_in(value)
        if record.items is not None:
            record.length = len(record.items)
            record.weight *= 1 if record.owner else max(record.length, 1)
        has_paths = not (record.is_long or is_a(value, (set, frozenset)))
        for key, child in chain(fields.items(), record.keyed.items() if has_paths else ()):
            if not self._add(record, key, child) and key in fields:
                fields[key] = MISSING
        record.fields = None if is_saved else fields

    def _add(self, parent: ObjectRecord, key: Any, value: Any) -> bool:
        """Record a field or an item, and return False if it is ignored."""
        if type(value) in ATOMS or id(value) in self.records or id(value) in self._limits.outer:
            return True
        record = ObjectRecord(value, (*parent.path, key), parent, weight=parent.weight)
        if (
            reach.is_ignored(value)
            or id(value) in self._ignored_ids
            or self.is_ignored(parent, key)
        ):
            record.value = None
            self._ignored_records.setdefault(id(value), record)
            if not (parent.path or reach.is_code(value) or callable(value) or is_iterator(value)):
                self.unchecked |= set() if reach.is_internal(type(value)) else {dotted(record.path)}
            return False
        record.is_given = id(value) in self._limits.given or parent.is_given
        if is_a(parent.value, torch.nn.Module) and key in REGISTRIES:
            record.owner = parent.owner or parent
        elif is_a(parent.value, Optimizer) and key in ("state", "param_groups"):
            record.owner = parent
        elif container_base(parent.value):
            record.owner = parent.owner
        if is_a(value, (torch.nn.Module, Optimizer)) or reach.is_code(value):
            record.weight = 1
            record.is_given &= not reach.is_code(value)
        self.records[id(value)] = record
        self._queue.append(record)
        return True

    def _summarize(self, record: ObjectRecord) -> None:
        value = record.value
        record.is_leaf = True
        record.summary = digests.fingerprint(value, self._limits.sources)
        if is_a(value, (torch.Tensor, np.ndarray)) and record.summary:
            record.length = math.prod(value.shape)
        if digests.is_large(value) and not record.owner:
            record.sample = digests.sample_fingerprint(value)
        if record.summary is None and not is_iterator(value):
            self.unchecked.add(dotted(record.path))

    @cached_property
    def _long_containers(self) -> dict[int, ObjectRecord]:
        """Return the long container that each of their initial items belongs to."""
        by_item: dict[int, ObjectRecord] = {}
        for record in self.records.values():
            is_ordered = record.is_long and not is_a(record.value, (set, frozenset))
            if is_ordered and not ATOMS.issuperset(map(type, record.members)):
                by_item |= dict.fromkeys(map(id, record.members), record)
        return by_item

    def path_of(self, value: Any) -> Path | None:
        """Return the path at which a restarted script has an initial object, or None."""
        record = self.records.get(id(value))
        if record is not None:
            return None if self._is_displaced(record) else record.path
        if (record := self._long_containers.get(id(value))) is not None:
            is_lost = record.is_given and (None in record.changed or self._is_displaced(record))
            return None if is_lost else (*record.path, record.keys_by_id[id(value)])
        record = self._ignored_records.get(id(value))
        return record.path if record is not None and reach.is_ignored(value) else None

    def _is_displaced(self, record: ObjectRecord) -> bool:
        """Return whether `State` will have put a later object at the path of an initial one."""
        parent = record.parent
        if parent is None or not parent.is_given:
            return False
        is_moved = parent.fields is not None and not parent.changed.isdisjoint(
            (None, record.path[-1])
        )
        if is_moved and children_of(parent.value).get(record.path[-1]) is not record.value:
            return True
        return self._is_displaced(parent)

    def _initial_child(self, record: ObjectRecord | None, key: Any) -> Any:
        if record is None:
            return MISSING
        return (record.keyed if type(key) is tuple else record.fields or {}).get(key, MISSING)

    def find(self, path: Path) -> Any:
        """Return the initial object at a path.

        Raises:
            LookupError: The script has no such object.
        """
        value = None
        record: ObjectRecord | None = self.root
        for key in path:
            if (child := self._initial_child(record, key)) is MISSING:
                child = (self._view() if record is self.root else children_of(value))[key]
            value, record = child, self.records.get(id(child))
        return value

    def initial_length(self, path: Path) -> int:
        """Return the `length` of the initial object at a path, or 0 if it has no record."""
        record: ObjectRecord | None = self.root
        for key in path:
            record = self.records.get(id(self._initial_child(record, key)))
        return 0 if record is None else record.length

    def note_update(self, path: Path, value: Any) -> bool:
        """Mark an initial object as changed. Return False if it is ignored or saved elsewhere."""
        if (record := self.records.get(id(value))) is not None:
            record.changed.add(None)
            return record.is_leaf or record.fields is not None
        for end in range(len(path) - 1, 0, -1):
            if (record := self.records.get(id(self.find(path[:end])))) is not None:
                if record.is_long:
                    record.touched[path[end]] = None
                return record.is_long
        return False

    def find_changes(self, *, is_quick: bool) -> list[ScriptChange]:
        """Return all that differs from the records, or has differed at an earlier call."""
        changes: list[ScriptChange] = []
        for record in (self.root, *self.records.values()):
            if record.fields is not None:
                changes += self._compare_holder(record, is_quick)
            elif record.is_leaf and not (is_quick and record.owner):
                self._compare_leaf(record, is_quick)
        # A module is saved whole, since its constant tensors may have been drawn without a seed.
        leaves = [record for record in self.records.values() if record.is_leaf]
        trained = {record.owner for record in leaves if record.changed}
        for record in leaves:
            is_weight = record.owner is not None and is_a(record.value, torch.Tensor)
            if record.changed or (is_weight and record.owner in trained):
                changes.append(ScriptChange("update", record.path, record.value, record))
        return [
            change
            for change in changes
            if not (is_quick and change.record.is_trained) and not self._is_displaced(change.record)
        ]

    def _compare_leaf(self, record: ObjectRecord, is_quick: bool) -> None:
        value = record.value
        if record.changed or record.summary is None:
            return
        is_large = digests.is_large(value)
        if is_large and not record.owner and digests.sample_fingerprint(value) != record.sample:
            record.changed.add(None)
            return
        now = None if is_quick and is_large else digests.fingerprint(value, self._limits.sources)
        if now not in (None, record.summary):
            record.changed.add(None)
            record.is_unseen = is_large

    def _compare_holder(self, record: ObjectRecord, is_quick: bool) -> Iterator[ScriptChange]:
        before = record.fields or {}
        now = reach.fields_of(record.value) if record.path else self._view()
        items = None if record.items is None else self._compare_items(record, is_quick)
        if items is not None:
            before = before | record.keyed
            now |= _keyed(items)
        if None in record.changed:
            yield ScriptChange("update", record.path, record.value, record)
        if record.is_long:
            yield from self._compare_contents(record, is_quick)
        for key, child in now.items():
            is_changed = key in record.changed or not _is_same(child, before.get(key, MISSING))
            if is_changed and not (self.is_ignored(record, key) or reach.is_ignored(child)):
                record.changed.add(key)
                yield ScriptChange("assign", (*record.path, key), child, record)
        for key in (before.keys() | record.changed) - now.keys() if record.path else ():
            is_key = key is not None and (items is not None or type(key) is not tuple)
            was_ignored = before.get(key) is MISSING or reach.is_ignored(before.get(key))
            if is_key and not (was_ignored or self.is_ignored(record, key)):
                record.changed.add(key)
                yield ScriptChange("delete", (*record.path, key), None, record)

    def _compare_contents(self, record: ObjectRecord, is_quick: bool) -> Iterator[ScriptChange]:
        """Yield updates of the initial items of a long container whose chunks have changed."""
        chunks = [] if is_quick else digests.digest_chunks(record.members, self._known, [])
        if chunks and chunks != record.chunks:
            record.is_unseen = True
            for position, key in enumerate(record.keyed):
                if chunks[position // digests.CHUNK] != record.chunks[position // digests.CHUNK]:
                    record.touched[key] = None
        for key in record.touched:
            yield from self._update_all(record.keyed[key], (*record.path, key), record)

    def _compare_items(self, record: ObjectRecord, is_quick: bool) -> dict[Any, Any] | None:
        """Note whether a container must be saved whole, or return its items to compare by key."""
        value, before = record.value, record.items
        if None in record.changed:
            return None
        is_same = (value.size if reach.holds_objects(value) else size_of(value)) == len(before)
        if is_same and record.weight > HUGE and type(value) is list:
            step = len(before) // 16 + 1
            is_same = all(map(is_, value[::step], before[::step]))
        is_sampled = is_same and record.weight > HUGE
        if is_quick and is_sampled:
            return None
        items = reach.items_in(value)
        if type(items) is dict and not record.is_long and len(items) <= LONG:
            # Item by item, so that the script may edit the constant ones
            kept = [key for key in before if key in items]
            has_names = all(type(key) in (str, int) for key in (*before, *items))
            if has_names and list(items)[: len(kept)] == kept:
                return items
        if not (is_same and all(map(is_, _flat(items), _flat(before)))):
            record.changed.add(None)
            record.is_unseen = is_sampled
        return None

    def _update_all(self, item: Any, path: Path, record: ObjectRecord) -> Iterator[ScriptChange]:
        """Yield the updates that save an item of a long container, whose changes are unknown."""
        if id(item) in self._known or reach.is_constant(type(item)) or reach.is_code(item):
            return
        if is_a(item, tuple):
            for key, member in _keyed(reach.items_in(item)).items():
                yield from self._update_all(member, (*path, key), record)
        elif not (reach.is_ignored(item) or is_a(item, frozenset)):
            yield ScriptChange("update", path, item, record)
