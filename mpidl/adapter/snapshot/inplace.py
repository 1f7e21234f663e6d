"""Restore a value into the objects that a program already holds references to."""

from __future__ import annotations

from collections import deque
from typing import Any

import numpy as np
import torch

from mpidl.base.usercode import generators
from mpidl.base.usercode.inspection import (
    attributes_of,
    container_base,
    items_of,
    plain_scalar,
    set_attribute,
)


def restore_into(present: Any, saved: Any) -> Any:
    """Copy `saved` into `present` in place and return it; if that is impossible, return `saved`."""
    if isinstance(present, torch.Tensor) and isinstance(saved, torch.Tensor):
        return _into_tensor(present, saved)
    if type(present) is not type(saved):
        return restore_item(present, saved)
    if generators.kind_of(present):
        generators.load_state(present, generators.state_of(saved))
    elif isinstance(present, np.ndarray):
        if (present.shape, present.dtype) != (saved.shape, saved.dtype) or not _writable(present):
            return saved
        present[...] = saved
    elif type(present) is tuple and len(present) == len(saved):
        return tuple(map(restore_item, present, saved))
    elif (base := container_base(present)) not in (None, tuple, frozenset):
        _into_container(present, saved, base)
    else:
        return saved
    return present


def _into_container(present: Any, saved: Any, base: Any) -> None:
    before = dict(items_of(present))
    items = {key: restore_item(before.get(key), item) for key, item in items_of(saved)}
    base.clear(present)
    for key, item in items.items():
        if issubclass(base, dict):
            base.__setitem__(present, key, item)
        else:
            (set.add if base is set else base.append)(present, item)
    for name, item in attributes_of(saved).items():
        set_attribute(present, name, item)


def _writable(array: Any) -> bool:
    return bool(array.flags.writeable) and (array.size < 2 or 0 not in array.strides)


def restore_item(present: Any, saved: Any) -> Any:
    """Return the restored form of `saved`, reusing the objects that must keep their identity.

    These are the random generators and trainable tensors in `present`, which are updated in place.
    """
    if isinstance(present, torch.Tensor) and isinstance(saved, torch.Tensor):
        # An optimizer may refer to a trainable tensor; other tensors may alias unrelated ones.
        return _into_tensor(present, saved) if saved.requires_grad else saved.to(present.device)
    if (plain := plain_scalar(present)) is not present:  # keep its class if it has not changed
        return present if type(plain) is type(saved) and plain == saved else saved
    if type(present) is type(saved) and generators.kind_of(present):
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
