"""Allocates the memory of sharded tensors only while operations use them.

A page is a tensor storage that can be evicted, which resizes it to zero bytes. The tensors on a
page remain the same Python objects, and so do the views that autograd has saved. A
`TorchDispatchMode` sees the arguments of every operation below autograd and loads their pages. It
therefore does not matter which code reads a parameter, how often, or in which pass.
"""

from __future__ import annotations

import ctypes
import threading
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import Parameter

from mpidl.adapter.sharded.requests import STAGE_2, ShardingProtocol
from mpidl.base.patches import private
from mpidl.base.patches.dispatch import EagerDispatchMode
from mpidl.base.patches.untraced import untraced
from mpidl.errors import ConfigError

RESIDENT_BUCKETS = 2  # in memory besides what the current operation needs
SMALL = 64  # a tensor below this fraction of a bucket stays in memory
METADATA = frozenset(
    {
        *("shape", "size", "ndim", "dim", "numel", "nelement", "__len__", "stride", "dtype"),
        *("storage_offset", "element_size", "itemsize", "nbytes", "device", "layout"),
        *("requires_grad", "requires_grad_", "grad", "grad_fn", "register_hook"),
        private.VERSION_ATTRIBUTE,
    }
)
# After these, other code holds the address of a tensor and can access its memory directly.
EXPORTS = frozenset({"numpy", "__array__", "__dlpack__", "data_ptr", "untyped_storage", "storage"})


def is_pageable(nbytes: int, requests: ShardingProtocol) -> bool:
    """Return whether a tensor is large enough to be sharded on its own."""
    return nbytes * SMALL >= requests.bucket_bytes


def function_name(function: Any) -> str:
    """Return the name of a `func` passed to `__torch_function__`; for a property, its name."""
    name = getattr(function, "__name__", "")
    return getattr(function.__self__, "__name__", "") if name in ("__get__", "__set__") else name


def reads_values(name: str) -> bool:
    """Return whether the tensor function `name` may read tensor data, not just metadata."""
    return name not in METADATA and not (name.startswith("is_") and name != "is_nonzero")


class _ShardedView(torch.Tensor):  # type: ignore[misc]
    """The class given to parameter views between passes, so that reading them raises an error."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = function_name(func)
        with private.no_subclass_function():
            if not reads_values(name):
                return func(*args, **(kwargs or {}))
            if name == "detach":  # for the names and shapes of `state_dict`
                return torch.empty(args[0].shape, dtype=args[0].dtype, device="meta")
        raise ConfigError(
            f"with ZeRO stage 3, parameters have values only in forward and backward passes, but "
            f"{name} was called on a parameter outside of these passes",
            setting="sync.stage",
            remedy="use the parameter in forward or in the step, keep only clones of it, or "
            f"{STAGE_2}",
        )


class _ShardedParameter(_ShardedView, Parameter):  # type: ignore[misc]
    """The class given to sharded parameters between passes, while their memory is freed."""


def is_plain_parameter(tensor: Any) -> bool:
    """Return whether a tensor is a dense `Parameter`, possibly sharded, and not a subclass."""
    return type(tensor) in (Parameter, _ShardedParameter) and tensor.layout == torch.strided


def storages_in(values: Iterable[Any]) -> list[Any]:
    """Return the storages among the arguments or results of an operation."""
    storages = []
    with private.no_torch_function():
        for value in values:
            if isinstance(value, torch.Tensor):
                if value.layout == torch.strided and private.has_storage(value):
                    storages.append(value.untyped_storage())
            elif isinstance(value, list | tuple):
                storages += storages_in(value)
            elif isinstance(value, torch.UntypedStorage):
                storages.append(value)
    return storages


def written_storages(operation: Any, args: Any, kwargs: dict[str, Any]) -> list[Any]:
    """Return the storages that an operation changes in place."""
    schema = private.operator_schema(operation)
    if not schema.is_mutable:
        return []
    given = dict(zip((argument.name for argument in schema.arguments), args, strict=False)) | kwargs
    written = [a.name for a in schema.arguments if a.alias_info and a.alias_info.is_write]
    return storages_in(given.get(name) for name in written)


def host_bytes(storage: Any) -> NDArray[np.uint8]:
    """Return a CPU storage as a NumPy byte array, without making it unresizable."""
    memory = (ctypes.c_uint8 * storage.nbytes()).from_address(storage.data_ptr())
    return np.frombuffer(memory, np.uint8)


class _Interception(EagerDispatchMode):
    def __init__(self, pager: Pager) -> None:
        super().__init__()
        self._pager = pager

    @untraced
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(kind.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__ for kind in types):
            return NotImplemented  # a tensor subclass first, whose inner operations return here
        return self._pager.run(func, args, kwargs or {})


class Pager(ABC):
    """Keeps the most recently used pages (evictable tensor storages) in memory.

    Attributes:
        parameters: The parameters whose values cannot be read outside `active`, by id.
        views: The views of these parameters, by id.
    """

    def __init__(self, requests: ShardingProtocol) -> None:
        self.requests = requests
        self.parameters: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self.views: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self._budget = RESIDENT_BUCKETS * requests.bucket_bytes
        self._numbers: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        self._storages: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self._sizes: list[int] = []
        # Oldest first. A dead page stays until it is evicted, because ranks collect garbage at
        # different times but must evict the same pages.
        self._resident: dict[int, int] = {}
        self._threads: set[int] = set()  # those inside `active`

    @abstractmethod
    def _fill(self, number: int, storage: Any) -> None:
        """Restore the contents of an evicted storage, after its memory has been reallocated."""

    @abstractmethod
    def _free(self, number: int, storage: Any) -> None:
        """Evict a storage, releasing its memory."""

    @abstractmethod
    def run(self, operation: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        """Load any evicted tensors among an operation's arguments, and run the operation."""

    def add(self, storage: Any, nbytes: int = 0) -> None:
        """Register a storage as a page. If it is evicted already, `nbytes` is its full size."""
        number = self._numbers[storage] = len(self._sizes)
        self._storages[number] = storage
        self._sizes.append(nbytes or storage.nbytes())
        if not nbytes:
            self._resident[number] = storage.nbytes()

    def use(self, storages: Iterable[Any]) -> None:
        """Load these storages if they are evicted, evicting others to stay within the budget."""
        needed = {self._numbers[storage]: None for storage in storages if storage in self._numbers}
        if not needed:
            return
        missing = [number for number in needed if self._resident.pop(number, None) is None]
        self._resident |= {number: self._sizes[number] for number in needed}
        self.trim(self._budget, needed)
        try:
            while missing:
                storage = self._storages[missing[0]]
                if not storage.nbytes():
                    storage.resize_(self._sizes[missing[0]])
                self._fill(missing[0], storage)
                del missing[0]
        finally:  # the module may catch an out-of-memory error, and use the pages again
            for number in missing:
                self._resident.pop(number, None)

    def trim(self, limit: int | None = None, kept: Collection[int] = ()) -> None:
        """Evict the least recently used storages until at most `limit` bytes are in memory."""
        excess = sum(self._resident.values()) - (self._budget if limit is None else limit)
        for number in list(self._resident) if excess > 0 else ():
            if excess <= 0 or number in kept:
                break
            excess -= self._resident.pop(number)
            if (storage := self._storages.get(number)) is not None:
                self._free(number, storage)

    def pin(self, storages: list[Any]) -> None:
        """Keep these storages in memory permanently, so that they are never evicted."""
        self.use(storages)
        for storage in storages:
            if storage in self._numbers:
                del self._storages[self._numbers.pop(storage)]

    def has_page(self, tensor: Any) -> bool:
        """Return whether a tensor's storage is registered with this pager and can be evicted."""
        return any(storage in self._numbers for storage in storages_in([tensor]))

    def keep(self, outputs: Any) -> Any:
        """Return nested outputs, with copies of the tensors that would be evicted."""
        if not any(map(self.has_page, private.tree_leaves(outputs))):
            return outputs
        return private.tree_map(lambda leaf: leaf.clone() if self.has_page(leaf) else leaf, outputs)

    def guard(self, is_on: bool) -> None:
        """If `is_on`, make reading a parameter or its views raise an error; else allow it again."""
        for parameter in list(self.parameters.values()):
            parameter.__class__ = _ShardedParameter if is_on else Parameter
        for view in list(self.views.values()):
            if type(view) in (torch.Tensor, _ShardedView):
                view.__class__ = _ShardedView if is_on else torch.Tensor

    @contextmanager
    def active(self, activity: str) -> Iterator[None]:
        """Return a context in which evicted tensors are loaded on demand. Collective; reentrant.

        A dispatch mode belongs to one thread, so each thread that runs the module must enter this
        context. Only one of them may run at a time.
        """
        if (thread := threading.get_ident()) in self._threads:
            yield
            return
        if not self._threads:
            self.guard(False)
        self._threads.add(thread)
        try:
            with self.requests.serving(activity), _Interception(self):
                yield
        finally:
            self._threads.remove(thread)
            if not self._threads:
                self.guard(True)
                self.trim(0)
