"""Moves the batches of a custom step, which may be any Python objects, to a device."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, MutableMapping
from typing import Any

import torch


def move_batch(batch: Any, device: str, *, clone: bool = False) -> Any:
    """Return a batch with its tensors on a device, in new containers.

    Args:
        batch: Tensors in mappings, lists, tuples and dataclasses; other objects are moved by their
            method `to`, if they have one.
        clone: Share no memory with `batch`, which will be used again.
    """

    def move(value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return value.to(device, copy=clone)
        value = copy.deepcopy(value) if clone else value
        is_movable = device != "cpu" and callable(getattr(value, "to", None))
        return value.to(device) if is_movable else value

    return map_leaves(move, batch)


def map_leaves(function: Callable[[Any], Any], value: Any) -> Any:
    """Apply a function to the leaves of nested containers, and keep the types of the containers."""
    if isinstance(value, MutableMapping):
        mapping = copy.copy(value)
        for key, item in value.items():
            mapping[key] = map_leaves(function, item)
        return mapping
    if type(value) in (list, tuple):
        return type(value)(map_leaves(function, item) for item in value)
    if isinstance(value, tuple) and hasattr(value, "_make"):
        return value._make(map_leaves(function, item) for item in value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        record = copy.copy(value)
        for field in dataclasses.fields(value):
            object.__setattr__(record, field.name, map_leaves(function, getattr(value, field.name)))
        return record
    return function(value)
