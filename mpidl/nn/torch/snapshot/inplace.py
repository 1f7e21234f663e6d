"""Restore a value into the objects that a program already holds references to."""

from __future__ import annotations

from collections import deque
from typing import Any

import numpy as np
import torch

from mpidl.usercode import generators


def restore_into(present: Any, saved: Any) -> Any:
    """Copy `saved` into `present` in place and return it; if that is impossible, return `saved`."""
    if isinstance(present, torch.Tensor) and isinstance(saved, torch.Tensor):
        return _into_tensor(present, saved)
    if type(present) is not type(saved):
        return saved
    if generators.kind_of(present):
        generators.load_state(present, generators.state_of(saved))
    elif isinstance(present, np.ndarray):
        if (present.shape, present.dtype) != (saved.shape, saved.dtype) or not _writable(present):
            return saved
        present[...] = saved
    elif isinstance(present, dict):
        items = [(key, restore_item(dict.get(present, key), item)) for key, item in saved.items()]
        if hasattr(saved, "__dict__") and vars(saved):
            return saved
        present.clear()
        for key, item in items:
            present[key] = item
    elif type(present) in (list, deque):
        olds = [*present, *[None] * len(saved)]
        present.clear()
        present.extend(map(restore_item, olds, saved))
    elif type(present) is set:
        present.clear()
        present.update(saved)
    elif type(present) is tuple and len(present) == len(saved):
        return tuple(map(restore_item, present, saved))
    else:
        return saved
    return present


def _writable(array: Any) -> bool:
    return bool(array.flags.writeable) and (array.size < 2 or 0 not in array.strides)


def restore_item(present: Any, saved: Any) -> Any:
    """Return the restored form of `saved`, reusing the objects that must keep their identity.

    These are the random generators and trainable tensors in `present`, which are updated in place.
    """
    if isinstance(present, torch.Tensor) and isinstance(saved, torch.Tensor):
        # An optimizer may refer to a trainable tensor; other tensors may alias unrelated ones.
        return _into_tensor(present, saved) if saved.requires_grad else saved.to(present.device)
    if generators.kind_of(present):
        return restore_into(present, saved)
    if type(present) is type(saved) and isinstance(saved, dict):
        for key in saved.keys() & present.keys():
            saved[key] = restore_item(present[key], saved[key])
    elif type(present) is type(saved) and type(saved) in (list, tuple):
        return type(saved)([*map(restore_item, present, saved), *saved[len(present) :]])
    return saved


def _into_tensor(present: Any, saved: Any) -> Any:
    dense = present.layout == saved.layout == torch.strided
    expanded = dense and present.numel() > 1 and 0 in present.stride()
    if not dense or expanded or present.shape != saved.shape or present.is_inference():
        return saved.to(present.device)
    if present.is_floating_point() != saved.is_floating_point():
        return saved.to(present.device)
    present.detach().copy_(saved)
    return present


def undo_casts(loaded: Any, saved: Any) -> None:
    """Restore the types in an optimizer state that `Optimizer.load_state_dict` has converted.

    That method casts every tensor to the dtype of its parameter, and rebuilds every iterable from
    its items.
    """
    if not isinstance(saved, dict):
        return
    for key in saved.keys() & loaded.keys():
        value = saved[key]
        if isinstance(value, torch.Tensor):
            if value.dtype != loaded[key].dtype:
                loaded[key] = value.to(loaded[key].device)
        elif isinstance(value, deque):
            loaded[key] = deque(loaded[key], value.maxlen)
        elif isinstance(value, str):
            loaded[key] = value
