"""Lists the state that a module or another object holds, by attribute path."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any, Literal
from weakref import WeakValueDictionary

import numpy as np
import torch

from mpidl.adapter.snapshot.codec import can_encode
from mpidl.base.patches.private import (
    BUFFERS_KEY,
    COMPILED_CALL_KEY,
    PARAMETERS_KEY,
    SUBMODULES_KEY,
)
from mpidl.base.usercode import generators
from mpidl.base.usercode.inspection import (
    ATOMS,
    Key,
    ObjectView,
    container_base,
    is_a,
    is_open,
    loaded,
)

Path = tuple[Key, ...]

EXTRA_STATE = "_extra_state"
MAX_DEPTH = 6  # of objects and containers below a registered submodule
REGISTRIES = (PARAMETERS_KEY, BUFFERS_KEY, SUBMODULES_KEY)
# transformers sets this flag when it installs the hooks that collect hidden states. Hooks are not
# saved, so a module that got the flag from a checkpoint would return no hidden states.
HOOKS_INSTALLED = "_output_capturing_hooks_installed"
_ADDED = (COMPILED_CALL_KEY, "_has_synchronized_original", HOOKS_INSTALLED)
# Hooks, the training flag, and attributes that PyTorch, transformers or mpidl add to a module
BOOKKEEPING = frozenset(vars(torch.nn.Module())).union(_ADDED)
# The large, constant tables from which a tokenizer of transformers has built its backend
TOKENIZER_TABLES = ("_vocab", "_vocab_scores", "_merges")

# By id, the optimizers and schedulers of a run. If a module refers to them, it is saved with None.
SAVED_BY_RUN: WeakValueDictionary[int, Any] = WeakValueDictionary()


@dataclass(frozen=True, slots=True)
class Entry:
    """One attribute or container item that was found inside a module.

    Attributes:
        holder: The contents of the object or container that holds the value.
        kind: "value" for data; "stored" for a tensor that is saved elsewhere; "alias" for an object
            that was already found at the path `first`; "structure" for an object whose contents are
            listed as separate entries.
    """

    holder: ObjectView
    value: Any
    kind: Literal["value", "stored", "alias", "structure"]
    first: Path = ()


def display_name(path: Path) -> str:
    """Format an attribute path as a dotted name, such as "encoder.0.running_mean"."""
    return ".".join(str(key) for key in path if key not in REGISTRIES)


def is_buffer(path: Path) -> bool:
    """Return whether an attribute path refers to a buffer or parameter of a module."""
    return len(path) > 1 and path[-2] in REGISTRIES[:2]


def is_mutable(value: Any) -> bool:
    """Return whether a value is data that can change in place, so that its identity matters."""
    kinds = (torch.Tensor, np.ndarray, dict, list, set, deque)
    return is_a(value, kinds) or generators.can_create(value)


class _ExtraState(ObjectView):
    """Exposes a module's `get_extra_state` and `set_extra_state` as one attribute."""

    def __init__(self, module: Any) -> None:
        self.owner = module
        try:
            self[EXTRA_STATE] = module.get_extra_state()
        except Exception as error:  # cannot be encoded, so it is reported as not saved
            self[EXTRA_STATE] = error

    @property
    def is_writable(self) -> bool:
        return type(self.owner).set_extra_state is not torch.nn.Module.set_extra_state

    def assign(self, key: Key, value: Any) -> None:
        self.owner.set_extra_state(value)


class _GeneratorView(ObjectView):
    """Adds the state to the attributes of a custom random generator, which has no encoding."""

    def __init__(self, generator: Any) -> None:
        super().__init__(generator)
        self["__state__"] = generators.state_of(generator)

    def assign(self, key: Key, value: Any) -> None:
        if key == "__state__":
            generators.load_state(self.owner, value)
        else:
            super().assign(key, value)


class Walk:
    """Lists the nested attributes and items of an object by path, parents before children.

    The only user code that it calls is `get_extra_state`. An object that it fails to read is listed
    as a value, which cannot be encoded.

    Args:
        root: A module or any other object with attributes.
        stored: Ids of the tensors that are saved elsewhere, such as in the flat buffers.

    Attributes:
        holders: The contents of each structure and module registry, by path.
    """

    def __init__(self, root: Any, stored: Collection[int] = ()) -> None:
        self.entries: dict[Path, Entry] = {}
        self.holders: dict[Path, ObjectView] = {}
        self._stored = stored
        self._seen: dict[int, Path] = {id(root): ()}
        if is_open(root):
            self._open(root, (), 0)

    def holder(self, path: Path) -> ObjectView:
        """Return the contents of the object at `path`, even if it is an alias or part of a value.

        Raises:
            KeyError: There is no such object.
        """
        if path and path not in self.holders:
            self.holders[path] = ObjectView(self.holder(path[:-1])[path[-1]])
        return self.holders[path]

    def is_whole(self, value: Any) -> bool:
        """Return whether an object that could be opened is listed as one value instead."""
        return can_encode(
            value, lambda part: id(part) in self._stored or _is_object(part), with_code=True
        )

    def visit_module(self, module: Any, path: Path, depth: int) -> None:
        """List the Python attributes and the extra state of one module."""
        self._visit_all(self.holders[path], path, depth, BOOKKEEPING)
        if type(module).get_extra_state is not torch.nn.Module.get_extra_state:
            extra = _ExtraState(module)
            self.entries[*path, EXTRA_STATE] = Entry(extra, extra[EXTRA_STATE], "value")

    def _open(self, value: Any, path: Path, depth: int) -> None:
        if is_a(value, torch.nn.Module):
            # Registered tensors and submodules come first, so that they get their usual names.
            for module, prefix in list(self._register(value, path)):
                self.visit_module(module, prefix, depth)
        else:
            view = _GeneratorView if _is_custom_generator(value) else ObjectView
            self.holders[path] = view(value)
            tokenizer = loaded("transformers.tokenization_utils_base", "PreTrainedTokenizerBase")
            skipped = TOKENIZER_TABLES if is_a(value, tokenizer) else ()
            self._visit_all(self.holders[path], path, depth, skipped)

    def _register(self, module: Any, prefix: Path) -> Iterator[tuple[Any, Path]]:
        self.holders[prefix] = ObjectView(module)
        yield module, prefix
        for registry in REGISTRIES:
            table = getattr(module, registry)  # a TorchScript module has wrappers instead of dicts
            self.holders[*prefix, registry] = holder = ObjectView(table, type(table))
            for key, value in holder.items():
                path = (*prefix, registry, key)
                if is_a(value, torch.nn.Module) and id(value) not in self._seen:
                    self._seen[id(value)] = path
                    self.entries[path] = Entry(holder, value, "structure")
                    yield from self._register(value, path)
                else:
                    self._visit(holder, path, value, 0)

    def _visit_all(
        self, holder: ObjectView, path: Path, depth: int, skipped: Collection[Key] = ()
    ) -> None:
        for key, value in holder.items():
            if key not in skipped:
                self._visit(holder, (*path, key), value, depth)

    def _visit(self, holder: ObjectView, path: Path, value: Any, depth: int) -> None:
        self.entries[path] = Entry(holder, None if id(value) in SAVED_BY_RUN else value, "value")
        if id(value) in SAVED_BY_RUN or type(value) in ATOMS:
            return
        if id(value) in self._seen:
            self.entries[path] = Entry(holder, value, "alias", self._seen[id(value)])
        elif id(value) in self._stored:
            self._seen[id(value)] = path
            self.entries[path] = Entry(holder, value, "stored")
        elif depth < MAX_DEPTH and self._is_structure(value):
            self._seen[id(value)] = path
            self.entries[path] = Entry(holder, value, "structure")
            try:
                self._open(value, path, depth + 1)
            except Exception:
                self.entries[path] = Entry(holder, value, "value")
        elif is_mutable(value):
            self._seen[id(value)] = path

    def _is_structure(self, value: Any) -> bool:
        return (is_open(value) or _is_custom_generator(value)) and not self.is_whole(value)


def _is_object(value: Any) -> bool:
    return is_open(value) and not container_base(value)


def _is_custom_generator(value: Any) -> bool:
    return bool(generators.kind_of(value)) and not generators.can_create(value)
