"""Keeps autograd from saving the 16-bit casts of sharded weights, which add up to the whole model.

The backward pass casts such a weight again instead. Hooks are set only on the saved tensors that
are casts: default hooks would turn off autograd's checks of in-place changes, and `torch.func`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeAlias
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from mpidl.adapter.sharded import pager
from mpidl.base.patches import private

Packed: TypeAlias = Tensor | Callable[[], Tensor]
# By the storage of an unmodified cast: the weight, and the dtype to which it was cast
_sources: WeakKeyDictionary[torch.UntypedStorage, tuple[Tensor, torch.dtype]] = WeakKeyDictionary()


def forget_casts() -> None:
    """Treat the existing casts as ordinary tensors from now on."""
    _sources.clear()


def pack_saved(tensor: Tensor) -> Packed:
    """Return what to keep of a saved tensor: for a view of a cast, a function that repeats it."""
    for storage in pager.storages_in([tensor]):
        weight, dtype = _sources.get(storage, (None, None))
        if dtype == tensor.dtype:
            layout = tensor.shape, tensor.stride(), tensor.storage_offset()
            return partial(_cast_again, weight, dtype, layout)
    return tensor.detach()


def unpack_saved(packed: Packed) -> Tensor:
    """Return the tensor that `pack_saved` was given."""
    return packed() if callable(packed) else packed


def _cast_again(weight: Tensor, dtype: torch.dtype, layout: Sequence[Any]) -> Tensor:
    with torch.no_grad():
        return weight.to(dtype).as_strided(*layout)


class WeightCasts:
    """Finds the operations that save a cast of a pager's weights on a GPU, and drops the cast."""

    def __init__(self) -> None:
        self._result: Tensor | None = None  # of the last operation, if it has read a cast
        self._names: list[str] = []  # of its arguments that were casts

    def drop_saved(self) -> None:
        """Drop the casts of the previous operation, whose autograd node exists by now."""
        result = self._result
        self._result = None
        if result is not None and result.grad_fn is not None:
            for name in self._names:
                private.hook_saved_argument(result.grad_fn, name, pack_saved, unpack_saved)

    def note(self, pages: pager.Pager, operation: Any, args: Any, kwargs: Any, result: Any) -> None:
        """Record an operation that has just run and is not a view."""
        if operation is private.cast_operator:
            weight = args[0]
            is_cast = result.element_size() == 2 and result.dtype != weight.dtype
            keeps_layout = kwargs.get("memory_format") in (None, torch.preserve_format)
            is_alike = keeps_layout and result.device == weight.device
            if is_cast and is_alike and not weight.is_cpu and pages.has_page(weight):
                _sources[pager.storages_in([result])[0]] = weight, result.dtype
        elif not _sources:
            return
        elif written := pager.written_storages(operation, args, kwargs):
            for storage in written:
                _sources.pop(storage, None)
        elif isinstance(result, Tensor) and torch.is_grad_enabled():
            named = zip(private.operator_schema(operation).arguments, args, strict=False)
            self._names = [argument.name for argument, value in named if _is_cast(value)]
            self._result = result if self._names else None


def _is_cast(value: object) -> bool:
    return isinstance(value, Tensor) and any(s in _sources for s in pager.storages_in([value]))
