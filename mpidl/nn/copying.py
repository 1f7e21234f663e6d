"""Implements `copy.deepcopy` of a model, whose arrays are views of a few flat buffers."""

from __future__ import annotations

import weakref
from copy import deepcopy
from typing import TYPE_CHECKING, TypeVar

from mpidl.errors import ConfigError
from mpidl.nn.runtime import ActivationPool

if TYPE_CHECKING:
    from mpidl.nn.model import Model

M = TypeVar("M", bound="Model")


def copy_model(model: M, memo: dict[int, object]) -> M:
    """Return a model with its own weights, the same backend and `comm`, and no passes."""
    if not model.parameters._is_self_contained:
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
