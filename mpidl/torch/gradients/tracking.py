"""Finds the parameters of a module and of optimizers, including those that are added later."""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

import torch

from mpidl.adapter.binding.gradients import add_gradient_hook
from mpidl.base.patches import private

_LAZY = (torch.nn.UninitializedParameter, torch.nn.UninitializedBuffer)


class Listener(Protocol):
    """Receives the gradients of parameters."""

    def on_gradient(self, tensor: Any) -> None:
        """Handle a gradient that autograd has accumulated into `tensor.grad`."""


@dataclass
class _Ownership:
    tensor: Any  # keeps the `id` unique
    listener: Listener
    hook: Any


# Kept outside the parameters, whose attributes would be pickled with them.
_owners: dict[int, _Ownership] = {}


def owner_of(tensor: Any) -> Any:
    """Return the listener that receives the gradients of a tensor, or None."""
    ownership = _owners.get(id(tensor))
    return None if ownership is None else ownership.listener


def is_lazy(tensor: Any) -> bool:
    """Return whether a tensor belongs to a lazy layer that has not run yet."""
    return isinstance(tensor, _LAZY)


def optimized_tensors(optimizer: Any) -> Iterator[Any]:
    """Yield the parameters of all groups of an optimizer."""
    for group in optimizer.param_groups:
        yield from group["params"]


class TrackedParameters:
    """Tracks the parameters of a module and of its optimizers, and hooks into their gradients.

    A parameter that was ever part of an optimizer stays tracked. Each parameter has a hook that
    passes its gradient to one listener. Frozen parameters get the hook too, so they can be unfrozen
    at any time.

    Args:
        listener: Receives the gradients.
        module: A `torch.nn.Module`, or None if there are only optimizers.
        names: Names for the parameters of optimizers, by `id`.

    Attributes:
        named: The tracked parameters by name.
        layers: The module and its submodules, by `id`.
        optimizers: Weak references to the optimizers.
        new: The parameters and buffers, by name, that have not been broadcast yet.
        replacements: How often the parameter of each name has been replaced by a new object.
        on_layers_changed: Called after layers were added, removed or materialized.
    """

    def __init__(self, listener: Listener, module: Any, names: dict[int, str]) -> None:
        self.module = module
        self.named: dict[str, Any] = {}
        self.layers: dict[int, Any] = {}
        self.optimizers: list[weakref.ref[Any]] = []
        self.new: dict[str, Any] = {}
        self.replacements: Counter[str] = Counter()
        self.on_layers_changed: Callable[[], None] = lambda: None
        self._listener, self._names = listener, names
        self._optimized: dict[int, Any] = {}
        self._identities: list[int] | None = None
        self._complete_layers: set[int] = set()

    def add_optimizer(self, optimizer: Any) -> None:
        """Register an optimizer, so that the next `scan` tracks its parameters."""
        if all(reference() is not optimizer for reference in self.optimizers):
            self.optimizers.append(weakref.ref(optimizer))
            self._identities = None

    def buffers(self) -> dict[str, Any]:
        """Return the buffers of the module by name."""
        named = () if self.module is None else self.module.named_buffers()
        return {name: buffer for name, buffer in named if not is_lazy(buffer)}

    def take_over(self) -> None:
        """Rescan all parameters, replacing the gradient hooks of any other listener."""
        self.named, self._complete_layers = {}, set()
        self._update(steal=True)
        self._identities = None

    def scan(self) -> None:
        """Update the tracked parameters if the module or an optimizer has changed."""
        identities: list[int] = []
        if self.module is not None:
            _collect_identities(self.module, identities)
        for reference in self.optimizers:
            if (optimizer := reference()) is not None:
                for group in optimizer.param_groups:
                    identities += map(id, group["params"])
        if identities != self._identities:
            has_lazy = self._update(steal=False)
            self._identities = None if has_lazy else identities

    def _update(self, *, steal: bool) -> bool:
        """Track the current parameters, and return whether any is not yet materialized (lazy)."""
        candidates = self._candidates()
        previous = {id(tensor) for tensor in self.named.values()}
        named = {}
        for name, tensor in candidates.items():
            if is_lazy(tensor):
                continue
            if id(tensor) not in previous:
                if not steal and owner_of(tensor) not in (None, self._listener):
                    continue
                self._listen(tensor)
                self.new[name] = tensor
                self.replacements[name] += name in self.named
            named[name] = tensor
        for key in previous - {id(tensor) for tensor in named.values()}:
            if key in _owners and _owners[key].listener is self._listener:
                _release(key)
        self.named = named
        self._update_layers()
        return any(map(is_lazy, candidates.values()))

    def _candidates(self) -> dict[str, Any]:
        # Parameters outlive their optimizer here, because ranks collect garbage at different times.
        for reference in self.optimizers:
            if (optimizer := reference()) is not None:
                self._optimized |= {id(tensor): tensor for tensor in optimized_tensors(optimizer)}
        candidates = {} if self.module is None else dict(self.module.named_parameters())
        in_module = set(map(id, candidates.values()))
        for index, (key, tensor) in enumerate(self._optimized.items()):
            if key not in in_module:
                name = self._names.get(key, f"parameter{index}")
                candidates[f"{name}#{index}" if name in candidates else name] = tensor
        return candidates

    def _update_layers(self) -> None:
        layers = {} if self.module is None else dict(self.module.named_modules())
        complete = set()
        for prefix, layer in layers.items():
            buffers = dict(layer.named_buffers(prefix, recurse=False))
            if any(map(is_lazy, (*layer.parameters(recurse=False), *buffers.values()))):
                continue
            complete.add(id(layer))
            if id(layer) not in self._complete_layers:
                self.new |= buffers
        has_changed = complete != self._complete_layers or len(layers) != len(self.layers)
        self.layers = {id(layer): layer for layer in layers.values()}
        self._complete_layers = complete
        if has_changed:
            self.on_layers_changed()

    def _listen(self, tensor: Any) -> None:
        _release(id(tensor))
        hook = None
        is_differentiable = tensor.is_floating_point() or tensor.is_complex()
        if is_differentiable and tensor.is_leaf and not tensor.is_inference():
            hook = add_gradient_hook(tensor, self._listener.on_gradient)
        _owners[id(tensor)] = _Ownership(tensor, self._listener, hook)


def _release(key: int) -> None:
    ownership = _owners.pop(key, None)
    if ownership is not None and ownership.hook is not None:
        ownership.hook.remove()


def _collect_identities(module: torch.nn.Module, identities: list[int]) -> None:
    """Append the `id` of each submodule and parameter of `module` to `identities`.

    This runs in every step, so it avoids the slower `Module.parameters`.
    """
    identities.append(id(module))
    identities += map(id, private.parameter_table(module).values())
    for child in private.submodule_table(module).values():
        if child is not None:
            _collect_identities(child, identities)
