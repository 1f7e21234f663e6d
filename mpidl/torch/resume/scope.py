"""Saves and restores what a loop has changed in one set of variables.

When the loop begins, `Scope` records each variable's value and checksum. A checkpoint has only the
values that differ from this record. A restarted script creates the others itself, so its user may
edit them. An object that was changed in place is restored in place, because other variables may
refer to it. A variable that was assigned another object is assigned again.
"""

from __future__ import annotations

import copy
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch

from mpidl.adapter.snapshot import codec
from mpidl.adapter.snapshot.inplace import restore_into
from mpidl.adapter.snapshot.iterators import has_advanced, position_of
from mpidl.adapter.snapshot.known import KnownCode, base_of
from mpidl.base.accelerator.gpus import current_gpu
from mpidl.base.usercode.inspection import (
    ATOMS,
    ObjectView,
    container_base,
    is_a,
    is_function_or_class,
    size_of,
)
from mpidl.errors import CheckpointError
from mpidl.torch.resume.changes import ValueKind, classify_value, digest_of, is_scalar, memory_key
from mpidl.torch.resume.contents import LoopContents, explain_unsavable
from mpidl.torch.resume.files import Entries
from mpidl.torch.resume.sharded import ShardedTensors, replace_items

Path = tuple[Any, ...]
MAX_DEPTH = 6
LARGE = 16 << 20  # bytes of a value that is saved only when it must be
_WEIGHT = "tensor of a module"


def dotted(path: Path) -> str:
    """Return the name of a variable or of its part, such as "stopper.best"."""
    return ".".join(map(str, path))


@dataclass
class Watched:
    """A value as it was when the loop began.

    Attributes:
        summary: Its checksum, the position of an iterator, or the id of an ignored object.
        length: The number of its items or elements, which may depend on the number of ranks.
    """

    value: Any
    kind: ValueKind
    summary: Any = None
    size: float = math.inf
    length: int = 0
    children: dict[Any, Watched] = field(default_factory=dict)
    contents: LoopContents | None = None


@dataclass
class ValueChange:
    """How to restore one value. Checkpoints store all fields but `content`.

    Attributes:
        action: "update" in place, "assign", "load" a `state_dict`, "copy" the module `source` and
            load into the copy, "refer" to the object `source`, or "delete".
        modes: For a copy, whether each submodule trains, and then each parameter.
    """

    action: str
    content: Any = None
    source: str = ""
    length: int = 0
    is_large: bool = False
    modes: list[bool] = field(default_factory=list)


@dataclass(frozen=True)
class ScopeRules:
    """What a scope saves.

    Attributes:
        package: The top-level package of the script.
        ignored: The dotted names to omit.
        saved: The objects that are saved elsewhere, by a name that is the same after a restart.
        sources: The ids of the iterables whose position is saved.
        keeps_new: Returns whether to save a variable that the loop has created.
        is_temporary: Returns whether the loop may assign a variable what cannot be saved.
        keeps_tensors: Also save the modules and small tensors that have not changed.
        requires_new: Raise if a variable that the loop has created cannot be saved.
    """

    package: str
    ignored: Collection[str]
    saved: dict[str, Any]
    sources: Collection[int] = ()
    keeps_new: Callable[[str, Any], bool] = lambda name, value: True
    is_temporary: Callable[[str, ValueKind], bool] = lambda name, kind: False
    keeps_tensors: bool = False
    requires_new: bool = False


class Scope:
    """The variables of a frame, or the attributes of an object.

    Args:
        view: Returns their current values as a dict with the method `assign`.
        skipped: Variables that another scope watches, or that have no meaning yet.

    Attributes:
        objects: The mutable objects that existed at the start, by dotted name.
    """

    def __init__(
        self, view: Callable[[], Any], rules: ScopeRules, skipped: Collection[str] = ()
    ) -> None:
        self._view: Callable[[], Any] | None = view
        self._rules = rules
        self._skipped = skipped
        self.objects = dict(rules.saved)
        self._names = {id(value): name for name, value in self.objects.items()}
        self._code: list[Any] = []
        self._changed: set[Path] = set()  # a value that returns to its initial state stays here
        self._changes: dict[Path, ValueChange] = {}
        self._weights = self._find_weights()
        variables = {name: value for name, value in view().items() if name not in skipped}
        self.watched = self._watch_all(variables, ())
        self._known = KnownCode(self._code)
        self._weights = self._find_weights()
        for path, watched in self.leaves():
            self._summarize(path, watched)

    def leaves(
        self, children: dict[Any, Watched] | None = None, path: Path = ()
    ) -> Iterator[tuple[Path, Watched]]:
        """Yield the watched values that are not saved item by item."""
        for key, watched in (self.watched if children is None else children).items():
            if watched.kind == ValueKind.STRUCTURE:
                yield from self.leaves(watched.children, (*path, key))
            else:
                yield (*path, key), watched

    def _watch_all(self, values: dict[Any, Any], path: Path) -> dict[Any, Watched]:
        return {
            key: self._watch(value, (*path, key))
            for key, value in values.items()
            if dotted((*path, key)) not in self._rules.ignored
        }

    def _watch(self, value: Any, path: Path) -> Watched:
        kind = classify_value(value, self._rules.package)
        if kind == ValueKind.IGNORED:  # a reference could keep the loop's own iterator open
            return Watched(None, kind, id(value))
        if type(value) in ATOMS:
            return Watched(value, kind)
        if id(value) in self._names or len(path) > MAX_DEPTH:
            return Watched(value, ValueKind.OPAQUE)
        if not is_a(value, (tuple, np.generic)):  # equal constants may or may not be one object
            self.objects[dotted(path)] = value
            self._names[id(value)] = dotted(path)
        if is_a(value, type):
            self._code.append(value)
        elif base_of(type(value)) or type(value) is defaultdict:
            self._code.append(value.default_factory if type(value) is defaultdict else type(value))
        if kind == ValueKind.STRUCTURE:
            return Watched(value, kind, children=self._watch_all(ObjectView(value), path))
        if is_a(value, torch.nn.Module) and self._wraps_saved_module(value):
            return Watched(value, ValueKind.OPAQUE)
        return Watched(value, kind)

    def _wraps_saved_module(self, module: Any) -> bool:
        tensors = [*module.parameters(), *module.buffers()]
        return bool(tensors) and all(memory_key(tensor) in self._weights for tensor in tensors)

    def _modules(self) -> dict[str, Any]:
        roots = {name: it for name, it in self.objects.items() if is_a(it, torch.nn.Module)}
        return {
            path: module
            for name, root in roots.items()
            for path, module in root.named_modules(prefix=name)
        }

    def _find_weights(self) -> dict[Any, tuple[str, Any]]:
        """Return the name and the tensor of each parameter and buffer, by `memory_key`."""
        weights: dict[Any, tuple[str, Any]] = {}
        for name, module in self.objects.items():
            if is_a(module, torch.nn.Module):
                for path, tensor in (*module.named_parameters(name), *module.named_buffers(name)):
                    weights.setdefault(memory_key(tensor), (path, tensor))
        return weights

    def _summarize(self, path: Path, watched: Watched) -> None:
        value = watched.value
        if watched.kind == ValueKind.PART:
            watched.contents = self._contents_of(path, value)
            watched.summary = digest_of(watched.contents.summarize(), {})[0]
        elif watched.kind == ValueKind.PLAIN:
            watched.summary, watched.size = digest_of(value, self._weights)
            is_array = type(value) in (torch.Tensor, np.ndarray)
            watched.length = math.prod(value.shape) if is_array else size_of(value)
        elif watched.kind == ValueKind.ITERATOR:
            watched.summary = position_of(value, self._rules.sources)

    def _contents_of(self, path: Path, part: Any) -> LoopContents:
        return LoopContents({dotted(path): part}, ignored=self._rules.ignored)

    def assume_changed(self) -> None:
        """Save all values from now on."""
        self._changed.update(path for path, _ in self.leaves())

    def find_changes(self, limit: float = math.inf) -> dict[Path, ValueChange]:
        """Return what has changed; once the scope is closed, what had changed at the last call.

        Args:
            limit: Size in bytes above which objects are not examined.

        Raises:
            CheckpointError: A changed value cannot be saved.
        """
        if self._view is not None:
            self._weights = self._find_weights()
            self._changes = dict(self._compare(self._view(), self.watched, (), limit))
            self._changed.update(self._changes)
        return self._changes

    def _compare(
        self, values: dict[Any, Any], children: dict[Any, Watched], parent: Path, limit: float
    ) -> Iterator[tuple[Path, ValueChange]]:
        for key, value in values.items():
            path = (*parent, key)
            watched = children.get(key)
            if dotted(path) in self._rules.ignored or (not parent and key in self._skipped):
                continue
            change = None
            if watched is None:
                if parent or self._rules.keeps_new(key, value):
                    change = self._replace(path, value, None)
            elif watched.kind == ValueKind.IGNORED and id(value) == watched.summary:
                continue
            elif watched.kind == ValueKind.STRUCTURE and self._is_same_structure(
                value, watched.value
            ):
                yield from self._compare(ObjectView(value), watched.children, path, limit)
            elif type(value) in ATOMS and type(value) is type(watched.value):
                if value != watched.value or path in self._changed:
                    change = ValueChange("assign", value)
            elif value is not watched.value:
                change = self._replace(path, value, watched)
            elif watched.size <= limit:
                change = self._examine(path, watched)
            if change is not None:
                yield path, change
        for key in reversed(children) if parent else ():
            if key not in values:
                yield (*parent, key), ValueChange("delete")

    def _is_same_structure(self, value: Any, initial: Any) -> bool:
        """Return whether a value is the initial object, or a new instance of its class."""
        is_new = id(value) not in self._names and not container_base(value)
        return value is initial or (is_new and type(value) is type(initial))

    def _examine(self, path: Path, watched: Watched) -> ValueChange | None:
        """Return the change of an object that its variable still refers to."""
        value = watched.value
        keeps_tensors = self._rules.keeps_tensors
        is_changed = path in self._changed
        if watched.contents is not None:
            summary = watched.contents.summarize
            if is_changed or keeps_tensors or digest_of(summary(), {})[0] != watched.summary:
                return ValueChange("load", watched.contents, is_large=True)
        elif watched.kind == ValueKind.PLAIN:
            is_large = watched.size > LARGE
            is_changed |= keeps_tensors and type(value) is torch.Tensor and not is_large
            if is_changed or digest_of(value, self._weights)[0] != watched.summary:
                return ValueChange("update", value, length=watched.length, is_large=is_large)
        elif watched.kind == ValueKind.ITERATOR:
            position = position_of(value, self._rules.sources)
            if has_advanced(watched.summary, position):
                raise explain_unsavable(dotted(path), "the position of an iterator")
        return None

    def _replace(self, path: Path, value: Any, watched: Watched | None) -> ValueChange | None:
        """Return the change of a variable that refers to another object than at the start."""
        kind = classify_value(value, self._rules.package)
        if kind == ValueKind.IGNORED:
            return None
        if id(value) in self._names:
            return ValueChange("refer", source=self._names[id(value)])
        if is_a(value, torch.nn.Module) and (change := self._copy_module(path, value)):
            return change
        is_data = kind != ValueKind.PART and not is_function_or_class(value)
        if is_data and codec.can_encode(self._mark_weights(value), with_code=True):
            return ValueChange("assign", value, length=watched.length if watched else 0)
        is_optional = watched is None and not self._rules.requires_new
        if len(path) == 1 and (is_optional or self._rules.is_temporary(path[0], kind)):
            return None
        raise explain_unsavable(dotted(path), f"a new {type(value).__qualname__}")

    def _copy_module(self, path: Path, module: Any) -> ValueChange | None:
        """Return how to recreate a module from one that existed at the start, if that can be."""
        modules = self._modules()
        for name, known in modules.items():
            if known is module:
                return ValueChange("refer", source=name)
        for name, known in modules.items():
            if type(known) is type(module) and _layout(known) == _layout(module):
                modes = [part.training for part in module.modules()]
                modes += [tensor.requires_grad for tensor in module.parameters()]
                return ValueChange("copy", self._contents_of(path, module), name, 0, True, modes)
        return None

    def _mark_weights(self, value: Any) -> Any:
        """Replace the tensors of modules by their names, as in `best = model.state_dict()`."""

        def mark(item: Any, _: str) -> Any:
            if is_a(item, torch.Tensor) and (weight := self._weights.get(memory_key(item))):
                return {_WEIGHT: weight[0], "is_view": item is not weight[1]}
            return item

        return replace_items(value, "", mark)

    def _insert_weights(self, value: Any) -> Any:
        by_name = dict(self._weights.values())

        def insert(item: Any, _: str) -> Any:
            if type(item) is not dict or _WEIGHT not in item:
                return item
            tensor = by_name[item[_WEIGHT]]
            return tensor.detach() if item["is_view"] else tensor

        return replace_items(value, "", insert)

    def capture(self, prefix: str, shards: ShardedTensors, limit: float = math.inf) -> Entries:
        """Encode the changes, as entries whose names begin with `prefix`."""
        entries: Entries = {}
        index = {}
        for path, change in self.find_changes(limit).items():
            name = dotted(path)
            parts: Entries = {}
            if change.action in ("update", "assign"):
                parts = self._encode(name, change.content, shards)
                change.is_large |= sum(array.size for array in parts[name]) > LARGE
            elif change.action in ("load", "copy") and limit == math.inf:
                parts = self._encode(name, change.content, shards)
            if limit == math.inf or not change.is_large:
                entries |= {f"{prefix} {key}": arrays for key, arrays in parts.items()}
                index[path] = vars(change) | {"content": None}
        return entries | {prefix: codec.encode_parts(index, prefix)}

    def _encode(self, name: str, content: Any, shards: ShardedTensors) -> Entries:
        if isinstance(content, LoopContents):
            content.require_attributes()
        try:
            if isinstance(content, LoopContents):
                return content.capture({}, shards)
            tree = shards.extract(self._mark_weights(content), name)
            return {name: codec.encode_parts(tree, name, self._known)}
        except CheckpointError as error:
            raise explain_unsavable(name, error.what.removeprefix("cannot save ")) from error

    def restore(self, prefix: str, saved: SavedVariables, *, only_large: bool = False) -> None:
        """Apply the result of `capture`, if the checkpoint has it. A missing name is unchanged."""
        if prefix not in saved.entries or self._view is None:
            return
        self._weights = self._find_weights()
        entries = {name.removeprefix(f"{prefix} "): it for name, it in saved.entries.items()}
        for path, fields in codec.decode_parts(saved.entries[prefix], prefix).items():
            change = ValueChange(**fields)
            names = {dotted(path[: end + 1]) for end in range(len(path))}
            if names.isdisjoint(self._rules.ignored) and (change.is_large or not only_large):
                try:
                    self._apply(path, change, entries, saved)
                except (LookupError, RuntimeError, ValueError) as error:
                    raise CheckpointError(
                        f"cannot restore {dotted(path)}: {type(error).__name__}: {error}",
                        where="mpidl.torch.State",
                        remedy="create it as before; or to keep its initial value, pass "
                        f'ignore=["{dotted(path)}"] to State',
                    ) from error

    def _apply(
        self, path: Path, change: ValueChange, entries: Entries, saved: SavedVariables
    ) -> None:
        assert self._view is not None
        holder = self._view()
        children = self.watched
        for key in path[:-1]:
            if key not in holder or key not in children:  # the script no longer has this object
                return
            holder = ObjectView(holder[key])
            children = children[key].children
        key = path[-1]
        watched = children.get(key)
        is_resized = watched is not None and watched.length != change.length
        if is_resized and not saved.same_ranks and change.action in ("update", "assign"):
            saved.unfit.append(dotted(path))  # such as this rank's part of the samples
            return
        self._changed.add(path)
        if change.action == "delete":
            holder.remove(key)
        elif change.action == "refer":
            holder.assign(key, (self._modules() | self.objects)[change.source])
        elif change.action == "copy":
            module = copy.deepcopy(self._modules()[change.source])
            saved.load(self._contents_of(path, module), entries)
            _set_modes(module, change.modes)
            holder.assign(key, module)
        elif change.action == "load":
            if watched and watched.contents:
                saved.load(watched.contents, entries)
        else:
            tree = codec.decode_parts(
                entries[dotted(path)], dotted(path), self._known, current_gpu()
            )
            value = self._insert_weights(saved.shards.insert(tree))
            if watched and change.action == "update":
                value = restore_into(watched.value, value)
            # The start of an epoch may just have computed a new number, such as the time.
            if watched or len(path) > 1 or key not in holder or not is_scalar(value):
                holder.assign(key, value)

    def close(self, *, keep: bool) -> None:
        """Release the variables. With `keep`, later checkpoints repeat the latest changes."""
        for _, watched in () if keep else self.leaves():
            if watched.contents is not None:
                watched.contents.close()
        self._view = None
        self.watched = {}
        self.objects = {}


@dataclass
class SavedVariables:
    """The variables in the checkpoint that was loaded last.

    Attributes:
        unfit: The names that were not restored, because their size depends on the number of ranks.
    """

    entries: Entries = field(default_factory=dict)
    shards: ShardedTensors = field(default_factory=lambda: ShardedTensors({}))
    same_ranks: bool = True
    unfit: list[str] = field(default_factory=list)

    def load(self, contents: LoopContents, entries: Entries) -> None:
        """Restore a module, an optimizer or a scheduler."""
        contents.restore(entries, {}, self.shards, same_ranks=self.same_ranks)


def _layout(module: Any) -> list[Any]:
    tensors = [*module.named_parameters(), *module.named_buffers()]
    return [*map(type, module.modules()), *((name, it.shape, it.dtype) for name, it in tensors)]


def _set_modes(module: Any, modes: list[bool]) -> None:
    flags = iter(modes)
    for part in module.modules():
        part.training = next(flags)
    for tensor in module.parameters():
        tensor.requires_grad = next(flags)
