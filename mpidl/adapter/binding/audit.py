"""Finds the parameters that a pass writes to, without holding a copy of all of them."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from mpidl.adapter.sharded import pager
from mpidl.base.patches.private import tree_leaves


class WriteAudit(TorchFunctionMode):  # type: ignore[misc]
    """Copies the parameters that each operation uses, and keeps the copies of those it changes.

    Args:
        tensors: Contiguous parameters.
        originals: Receives host copies by index in `tensors`. A parameter whose memory is exposed,
            for example to NumPy, is always added.
    """

    def __init__(self, tensors: Sequence[Any], originals: dict[int, Any]) -> None:
        super().__init__()
        self._tensors, self._originals = tensors, originals
        self._ranges = sorted((t.data_ptr(), i) for i, t in enumerate(tensors) if t.numel())

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.compiler.is_compiling() or not pager.reads_values(pager.function_name(func)):
            return func(*args, **kwargs)
        used = {self._find(value) for value in tree_leaves((args, kwargs))} - self._originals.keys()
        copies = {i: self._tensors[i].detach().clone() for i in used if i is not None}
        try:
            return func(*args, **kwargs)
        finally:
            is_exposed = pager.function_name(func) in pager.EXPORTS
            for index, copy in copies.items():
                if is_exposed or not torch.equal(copy, self._tensors[index].detach()):
                    self._originals[index] = copy.cpu()

    def _find(self, value: Any) -> int | None:
        """Return the index of the parameter that `value` is, or is a view of."""
        if not isinstance(value, torch.Tensor) or not pager.storages_in([value]):
            return None
        address = value.data_ptr()
        if place := bisect_right(self._ranges, address, key=lambda entry: entry[0]):
            start, index = self._ranges[place - 1]
            if address < start + self._tensors[index].nbytes:
                return index
        return None
