"""Implements `copy.deepcopy` of a model, whose arrays are views of a few flat buffers."""

from __future__ import annotations

import weakref
from copy import deepcopy
from typing import TYPE_CHECKING, TypeVar

from mpidl.errors import ConfigError
from mpidl.nn.runtime import ActivationPool
from mpidl.nn.storage import WholeStorage

if TYPE_CHECKING:
    from mpidl.nn.model import Model
    from mpidl.nn.parameters import FlatParameters

M = TypeVar("M", bound="Model")
P = TypeVar("P", bound="FlatParameters")


def copy_model(model: M, memo: dict[int, object]) -> M:
    """Return a model with its own weights, the same backend and `comm`, and no passes."""
    if not _is_self_contained(model.parameters):
        raise ConfigError(
            "a model cannot be copied if it is sharded or contains a PyTorch module",
            remedy="close the distributed optimizer first, or copy the module itself",
        )
    runtime = model.runtime
    clone = type(model).__new__(type(model))
    passes = ActivationPool(model.ops)
    replacements = [
        (model, clone),
        (model._passes, passes),
        (model._packed, None),
        (runtime.activations, passes.free[0]),
        (runtime.model, weakref.ref(clone)),
        (runtime._ranks, runtime._ranks),
        (runtime.reduce, None),
        (runtime.ready, None),
        (runtime._find_rank_weight, None),
    ]
    memo.update((id(old), new) for old, new in replacements)
    deepcopy(model.parameters, memo)  # before any layer that holds their views
    vars(clone).update(deepcopy(vars(model), memo))
    clone.parameters._updates.on_change = clone.runtime._note_update
    if runtime.reduce is not None and runtime._ranks is None:  # the ranks of a training run
        clone.runtime._leave_loop(clone)
    elif runtime._ranks is not None:
        runtime._ranks.attach(clone)
    return clone


def copy_parameters(parameters: P, memo: dict[int, object]) -> P:
    """Return parameters with their own buffers, on the same backend."""
    parameters.ops._use_device()
    clone = memo[id(parameters)] = type(parameters).__new__(type(parameters))
    if _is_self_contained(parameters):
        _copy_views(parameters, memo)
    vars(clone).update(deepcopy(parameters.__getstate__(), memo))
    return clone


def _is_self_contained(parameters: FlatParameters) -> bool:
    return not parameters.bindings and parameters.values.size == parameters.length


def _copy_views(parameters: FlatParameters, memo: dict[int, object]) -> None:
    """Enter the views of the flat buffers into `memo`. A copy of a view would be detached."""
    old = parameters.storage
    gradients = parameters.ops.xp.zeros(parameters.length + parameters.spare.size, parameters.dtype)
    new = WholeStorage(old.values.copy(), gradients)
    new.gradients[: old.gradients.size] = old.gradients
    memo[id(old)] = new
    memo[id(parameters._copied)] = {}
    memo[id(parameters.spare)] = new.message[parameters.length :]
    for name in ("values", "gradients", "message"):
        memo[id(getattr(old, name))] = getattr(new, name)
    if isinstance(old, WholeStorage):  # a custom layer may hold the views that it caches
        for slot in parameters.slots.values():
            memo[id(old.value(slot))] = new.value(slot)
            memo[id(old.gradient(slot))] = new.gradient(slot)
