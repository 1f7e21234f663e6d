"""Lets checks run a user's module without changing the module or any random number generator."""

from __future__ import annotations

import copy
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from mpidl.nn.torch.batch_norm import local_batch_norm
from mpidl.nn.torch.device import PROCESSORS
from mpidl.nn.verify.attributes import (
    GENERATORS,
    HOOKS,
    find_variables,
    get_generator_state,
    set_generator_state,
    user_hooks,
)


class _DetachOnCopy(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Lets `deepcopy` copy computed tensors, such as the weight that weight norm caches."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.Tensor.__deepcopy__:
            tensor = args[0]
            if torch.nn.parameter.is_lazy(tensor):
                return type(tensor)(device=tensor.data.device, dtype=tensor.data.dtype)
            if not tensor.is_leaf:
                return tensor.detach().clone()
        return func(*args, **(kwargs or {}))


@contextmanager
def sandbox(module: Any) -> Iterator[Any]:
    """Yield the module on the CPU, and undo everything that the block does to it.

    Each submodule keeps its identity but works on a deep copy of its attributes. A `deepcopy` of
    the module would not do: closures and hooks would still refer to the original. The hooks of
    mpidl are left out, and batch norm does not communicate. Global generators are seeded inside
    the block, and restored after it.
    """
    if isinstance(module, torch.jit.ScriptModule):
        with PROCESSORS.seeded(0, exact=True):
            yield copy.deepcopy(module).cpu()
        return
    layers = [layer for layer in module.modules() if not isinstance(layer, torch.jit.ScriptModule)]
    originals = [(layer, type(layer), vars(layer)) for layer in layers]
    generators = [
        (value, get_generator_state(value))
        for value in find_variables(module).values()
        if isinstance(value, GENERATORS)
    ]
    memo: dict[int, Any] = {id(layer): layer for layer in layers}
    with _DetachOnCopy():
        copies = [_copy_attributes(layer, memo) for layer in layers]
    try:
        for layer, attributes in zip(layers, copies, strict=True):
            object.__setattr__(layer, "__dict__", attributes)
        with PROCESSORS.seeded(0, exact=True), local_batch_norm():
            yield module.cpu()
    finally:
        for layer, kind, attributes in originals:
            object.__setattr__(layer, "__dict__", attributes)
            object.__setattr__(layer, "__class__", kind)  # a lazy layer changes its class
        for generator, state in generators:
            set_generator_state(generator, state)


def _copy_attributes(layer: Any, memo: dict[int, Any]) -> dict[str, Any]:
    attributes = {}
    for name, value in vars(layer).items():
        if name in HOOKS:
            hooks = user_hooks(layer, name).items()
            attributes[name] = OrderedDict((key, _copy(hook, memo)) for key, hook in hooks)
            memo[id(value)] = attributes[name]  # the handle of a hook refers to its dictionary
        elif name != "_compiled_call_impl":
            attributes[name] = _copy(value, memo)
    return attributes


def _copy(value: Any, memo: dict[int, Any]) -> Any:
    """Return a deep copy, or the value itself if it cannot be copied, like a lock or a file."""
    known = len(memo)
    try:
        return copy.deepcopy(value, memo)
    except Exception:
        for key in list(memo)[known:]:
            if key != id(memo):  # `deepcopy` keeps its temporary objects alive in that entry
                del memo[key]
        return value
