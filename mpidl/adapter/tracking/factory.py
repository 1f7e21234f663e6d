"""Construct independent, reproducible instances of a user's module."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from functools import partial
from inspect import ismodule
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from mpidl.adapter.binding import is_trainable
from mpidl.adapter.device import PROCESSORS, Seeding, seed_of
from mpidl.adapter.lightning.classes import is_lightning
from mpidl.adapter.sharded.construction import construction_pager
from mpidl.adapter.sharded.pager import is_plain_parameter
from mpidl.adapter.snapshot.walk import EXTRA_STATE, Path, Walk, is_buffer, is_mutable
from mpidl.adapter.tracking.attributes import Attributes
from mpidl.base.accelerator.gpus import current_gpu, generator_of
from mpidl.base.patches import private
from mpidl.base.usercode.construction import construction_options
from mpidl.nn.frozen import matches_any_pattern

HALF = (torch.float16, torch.bfloat16)
REAL = (*HALF, torch.float32, torch.float64)
LARGE = 8 << 20  # bytes of parameters from which a module is constructed only once
WIDE = (torch.float64, torch.complex128)


def named_tensors(module: Any) -> dict[str, Any]:
    """Return the parameters and buffers of a module by name, each once."""
    return dict((*module.named_parameters(), *module.named_buffers()))


def move_module(module: Any, device: str) -> None:
    """Move a module to a device, and keep its shared buffers shared."""
    for tensor in named_tensors(module).values():
        if not is_lazy(tensor):
            tensor.data = tensor.data.to(device)
    module.to(device)


def has_lazy_tensors(module: Any) -> bool:
    """Return whether a module has lazy parameters or buffers that are not yet initialized."""
    return any(map(is_lazy, named_tensors(module).values()))


def is_large(module: Any) -> bool:
    """Return whether a module's parameters take at least `LARGE` bytes, and none is lazy."""
    if not isinstance(module, torch.nn.Module) or has_lazy_tensors(module):
        return False
    size: int = sum(tensor.numel() * tensor.element_size() for tensor in module.parameters())
    return size >= LARGE


def is_large_and_new(module: Any) -> bool:
    """Return whether a module is large, and no global or class variable holds a part of it."""
    if not is_large(module):
        return False
    parts = set(map(id, (*module.modules(), *module.parameters(), *module.buffers())))
    classes = {kind for part in module.modules() for kind in type(part).__mro__}
    namespaces = map(vars, (*filter(ismodule, list(sys.modules.values())), *classes))
    return all(parts.isdisjoint(map(id, list(names.values()))) for names in namespaces)


def flat_tensors(module: Any) -> dict[str, Any]:
    """Return a module's trainable parameters and dense `state_dict` tensors, by name."""
    persistent = module.state_dict(keep_vars=True)
    return {
        name: tensor
        for name, tensor in named_tensors(module).items()
        if is_trainable(tensor) or (name in persistent and tensor.layout == torch.strided)
    }


def real_parameters(module: Any) -> dict[str, Any]:
    """Return the plain, dense floating-point parameters of a module's `state_dict`, by name."""
    saved = module.state_dict(keep_vars=True)
    return {
        name: tensor
        for name, tensor in module.named_parameters()
        if name in saved and is_plain_parameter(tensor) and tensor.dtype in REAL
    }


class ModuleFactory:
    """Constructs modules with seeded global generators.

    Attributes:
        cast: The dtype that all floating-point tensors are converted to; None keeps them.
        converted: Names of the tensors whose dtype the last construction changed.
        first_pass: Runs a module once, which creates its lazy parameters.
        copies: Whether the result of `make` is copied, because it reuses existing tensors or
            submodules.
        shared: Entries that all instances have in common, such as a global tensor.
        is_lazy: The module is constructed with lazy parameters.
        pager: Shards the parameters of new instances among the ranks; None: each rank has all.
        options: The options that were in effect when the factory was created.
    """

    def __init__(self, make: Callable[[], Any]) -> None:
        self._make = make
        self.cast: Any = None
        self.converted: tuple[str, ...] = ()
        self.first_pass: Callable[[Any], Any] | None = None
        self.copies = False
        self.is_lazy = False
        self.shared: Collection[Path] = ()
        self.pager = construction_pager()
        self.options = construction_options()

    def create(self, seed: int) -> Any:
        """Construct a new module. Collective with ZeRO stage 3, which shards its parameters."""
        if self.pager is None:
            return self.create_whole(seed)
        return self.pager.construct(partial(self._create, seed, self.pager))

    def trying(self, module: Any) -> AbstractContextManager[None]:
        """Return a context manager for test passes of `module`. Collective with ZeRO stage 3."""
        return nullcontext() if self.pager is None else self.pager.trying(module)

    def create_whole(self, seed: int) -> Any:
        """Construct a new module that is not sharded."""
        return self._create(seed, None)

    def find_external(self, module: Any) -> dict[str, Any]:
        """Return the parameters of a new module that stay outside the flat buffers, by name."""
        return real_parameters(module) if self.options.shards_all else self._find_frozen(module)

    def select_frozen(self, module: torch.nn.Module) -> set[int]:
        """Return the ids of the parameters that `model.frozen` names."""
        return {
            id(tensor)
            for name, tensor in module.named_parameters(remove_duplicate=False)
            if matches_any_pattern(name, self.options.frozen)
        }

    def _find_frozen(self, module: Any) -> dict[str, Any]:
        """Return the frozen parameters if they are to be external, else nothing."""
        choice = self.options.external
        if choice is False or has_lazy_tensors(module):
            return {}
        selected = self.select_frozen(module)
        frozen = {
            name: tensor
            for name, tensor in real_parameters(module).items()
            if not tensor.requires_grad
            or (id(tensor) in selected and name not in self.options.flat)
        }
        is_sharded = self.pager is not None and self.pager.is_large(frozen.values())
        has_half = not self.cast and any(tensor.dtype in HALF for tensor in frozen.values())
        return frozen if choice or is_sharded or has_half else {}

    def _create(self, seed: int, pager: Any) -> Any:
        gpu = current_gpu()  # a constructor may create its parameters there
        generators = (*PROCESSORS.generators, *([] if gpu is None else [generator_of(gpu)]))
        with Seeding(generators, seed_of([seed]), exact=True):
            module = deepcopy(self._make()) if self.copies else self._make()
            if is_lightning(module):
                from mpidl.adapter.lightning.adapter import attach_trainer

                attach_trainer(module)
            separate(module, [path for path in self.shared if is_buffer(path)])
            if pager is not None and is_large(module):
                pager.adopt(module)
            self._convert(module)
            self.is_lazy = has_lazy_tensors(module)
            if self.first_pass is not None and self.is_lazy:
                materialize(module, self.first_pass)
        return module

    def _convert(self, module: Any) -> None:
        """Convert 16-bit parameters to float32, except external frozen ones."""
        before = {name: tensor.dtype for name, tensor in named_tensors(module).items()}
        half = {name: tensor for name, tensor in module.named_parameters() if tensor.dtype in HALF}
        frozen = self._find_frozen(module) if half and not self.cast else {}
        for tensor in frozen.values():
            tensor.requires_grad_(False)
        if self.cast == torch.float64:
            module.double()
        elif not frozen.keys().isdisjoint(half):
            for tensor in [half[name] for name in half if name not in frozen]:
                tensor.data = tensor.data.float()
        elif self.cast or half:
            module.float()
        after = named_tensors(module)
        if self.options.conservative and not self.cast:  # the caller has chosen a float32 base
            after = {name: tensor for name, tensor in after.items() if tensor.requires_grad}
        self.converted = tuple(name for name in after if after[name].dtype != before.get(name))


def share_parts(first: Any, second: Any) -> bool:
    """Return whether two modules have a parameter, or a submodule with buffers, in common."""
    parts = {id(part) for part in first.modules() if private.buffer_table(part)} | {id(first)}
    parts |= set(map(id, first.parameters()))
    return any(id(part) in parts for part in (*second.modules(), *second.parameters()))


def shared_paths(first: Any, second: Any) -> list[Path]:
    """Return the attribute paths at which two modules refer to the same mutable object."""
    others = Walk(second).entries
    return [
        path
        for path, entry in Walk(first).entries.items()
        if path in others
        and entry.holder.owner is not others[path].holder.owner
        and entry.holder.is_writable
        and path[-1] != EXTRA_STATE
        and is_mutable(entry.value)
        and _identity(entry.value) == _identity(others[path].value)
    ]


def _identity(value: Any) -> int:
    is_dense = type(value) is torch.Tensor and value.layout == torch.strided
    return (value.data_ptr() if is_dense else 0) or id(value)


def separate(module: Any, paths: Collection[Path]) -> None:
    """Replace the module's attributes at `paths` with deep copies, so they are no longer shared."""
    entries = Walk(module).entries if paths else {}
    values = [entries[path] for path in paths if path in entries and entries[path].kind == "value"]
    copies = {id(entry.value): _copy(entry.value) for entry in values}
    for path, entry in entries.items():
        if (path in paths or entry.first in paths) and entry.holder.is_writable:
            entry.holder.assign(path[-1], copies.get(id(entry.value), entry.value))


def _copy(value: Any) -> Any:
    try:
        return deepcopy(value)
    except (TypeError, RuntimeError):  # it contains a lock, a file, or the result of autograd
        return value


def materialize(module: Any, first_pass: Callable[[Any], Any], device: str = "cpu") -> None:
    """Initialize a module's lazy parameters with a forward pass, and undo its other effects."""
    lazy = [
        part
        for part in module.modules()
        if any(map(is_lazy, (*part.parameters(recurse=False), *part.buffers(recurse=False))))
    ]
    holders = set(map(id, lazy))  # with attributes such as `in_features`
    attributes = Attributes(module, (), device)
    first_pass(module)
    created = []
    for change in attributes.changes():
        entry, path = attributes.entries.get(change.path), change.path
        was_lazy = is_buffer(path) and attributes.initial.get(path, change.record).kind == "opaque"
        if was_lazy or (entry is not None and id(entry.holder.owner) in holders):
            created.append(change)
    attributes.restore(created)
