"""Constructs and test-runs a module under ZeRO stage 3, where no rank holds all of its parameters.

All ranks run the user's constructor with the same seed, so they compute the same tensors. When a
tensor is evicted from memory, each rank keeps only its shard. The shards are all-gathered when the
code accesses the tensor again. The resulting values therefore equal those of an ordinary
construction, whatever the constructor does.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import Parameter
from torch.overrides import TorchFunctionMode

from mpidl.adapter.memory import KEPT_IF_SHARDED, keep_memory, release_mapped_pages
from mpidl.adapter.sharded import pager
from mpidl.adapter.sharded.casts import WeightCasts
from mpidl.adapter.sharded.requests import SHARDING, ShardingProtocol, ShardRequest
from mpidl.adapter.snapshot.walk import Walk
from mpidl.base.patches.private import no_dispatch, no_torch_function

SYNCHRONOUS_LOAD = "HF_DEACTIVATE_ASYNC_LOAD"


class _DirectAccess(TorchFunctionMode):  # type: ignore[misc]
    """Loads evicted tensors for functions that bypass PyTorch's dispatcher, such as `tolist`."""

    def __init__(self, pages: pager.Pager) -> None:
        super().__init__()
        self._pages = pages

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = pager.function_name(func), kwargs or {}
        if name != "data" and pager.reads_values(name):
            storages = pager.storages_in((*args, *kwargs.values()))
            (self._pages.pin if name in pager.EXPORTS else self._pages.use)(storages)
        return func(*args, **kwargs)


class _DevicePager(pager.Pager):
    """Holds GPU copies of the pages of a `ConstructionPager` while operations use them."""

    def __init__(self, host: pager.Pager, device: str) -> None:
        super().__init__(host.requests)
        self._host = host
        self._device = device
        self._sources: list[torch.Tensor] = []
        self._casts = WeightCasts()

    def mirror(self, source: torch.Tensor) -> torch.Tensor:
        """Return a GPU tensor that has the values of a host tensor whenever it is used."""
        tensor = torch.empty(source.shape, dtype=source.dtype, device=self._device)
        self._sources.append(source)
        self.add(tensor.untyped_storage().resize_(0), tensor.nbytes)
        return tensor

    def run(self, operation: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        self._casts.drop_saved()
        self.pin(pager.written_storages(operation, args, kwargs))
        self.use(pager.storages_in((*args, *kwargs.values())))
        result = operation(*args, **kwargs)
        if not operation.is_view:
            self._casts.note(self, operation, args, kwargs, result)
        return result

    def _fill(self, number: int, storage: Any) -> None:
        source = self._sources[number]
        self._host.use(pager.storages_in([source]))
        with no_torch_function(), no_dispatch():
            target = source.new_empty(0, device=storage.device)
            target.set_(storage, 0, source.shape).copy_(source)

    def _free(self, number: int, storage: Any) -> None:
        storage.resize_(0)


class ConstructionPager(pager.Pager):
    """Shards a module's parameters during its construction and test passes (ZeRO stage 3).

    Attributes:
        changes_parameters: Whether a test pass before the run has written to a trainable parameter.
    """

    def __init__(self, requests: ShardingProtocol) -> None:
        super().__init__(requests)
        self._blocks: WeakKeyDictionary[Any, NDArray[np.uint8]] = WeakKeyDictionary()
        self._trainable: WeakSet[Any] = WeakSet()
        self.changes_parameters = False
        requests.servers[ShardRequest.PAGE] = self._serve
        keep_memory(KEPT_IF_SHARDED)

    def construct(self, make: Callable[[], Any]) -> Any:
        """Call `make`, and shard the parameters of the module that it returns. Collective."""
        first = len(self._sizes)
        if first:
            gc.collect()  # disposable instances have reference cycles
        with self.reading("constructing the module"), loading_in_this_thread():
            self.requests.is_strict = True
            try:
                module = make()
                self._keep_parameters(module, first)
            finally:
                self.requests.is_strict = False
        return module

    @contextmanager
    def reading(self, activity: str) -> Iterator[None]:
        """Return a context in which sharded parameters are gathered on access. Collective."""
        with self.active(activity), _DirectAccess(self):
            yield

    @contextmanager
    def trying(self, module: Any) -> Iterator[None]:
        """Return a context manager for test passes of a module. All ranks must enter it."""
        with self.reading("trying the module"):
            trainable = [tensor for tensor in module.parameters() if tensor.requires_grad]
            trainable = [tensor for tensor in trainable if type(tensor) is Parameter]
            before = pager.storages_in(trainable)
            self._trainable = WeakSet(before)
            with discarding_gradients(module):
                yield
            self.changes_parameters |= before != pager.storages_in(trainable)

    @contextmanager
    def on_device(self, module: torch.nn.Module, device: str) -> Iterator[None]:
        """Put a module's parameters on a GPU for a while; large ones on demand. Collective."""
        pages = _DevicePager(self, device)
        with self.reading("trying the module"), ExitStack() as undo:
            tensors = list(filter(pager.is_plain_parameter, module.parameters()))
            is_large = self.is_large(tensors)
            for tensor in tensors:
                with no_torch_function(), no_dispatch():  # which would gather the tensor
                    source = tensor.data
                    copy = pages.mirror(source) if is_large and self.has_page(tensor) else None
                # Other ranks may request this rank's shard of `source` until the block ends.
                undo.callback(setattr, tensor, "data", source)
                tensor.data = source.to(device) if copy is None else copy
            with pages.active("trying the module"), _DirectAccess(pages):
                yield
                # Attributes that view a parameter are read when the test passes are undone.
                entries = Walk(module, set(map(id, tensors))).entries.values()
                pages.pin(pager.storages_in(e.value for e in entries if e.kind == "value"))

    def adopt(self, module: Any) -> None:
        """Shard the parameters that were created unseen, for example by `from_pretrained`.

        They are views of a mapped file, or another thread loaded them. Call this in `construct`.
        """
        for tensor in module.parameters():
            is_plain = pager.is_plain_parameter(tensor) and tensor.is_cpu
            is_large = is_plain and pager.is_pageable(tensor.nbytes, self.requests)
            if is_large and not self.has_page(tensor):
                tensor.data = tensor.data.clone()

    def is_large(self, tensors: Iterable[Any]) -> bool:
        """Return whether these parameters take more memory than one ZeRO bucket."""
        dense = (tensor for tensor in tensors if tensor.layout == torch.strided)
        return sum(int(tensor.nbytes) for tensor in dense) > self.requests.bucket_bytes

    def find_obstacle(self, module: Any) -> str:
        """Return why ZeRO stage 3 cannot gather a new module's parameters on demand, or ""."""
        trainable = [tensor for tensor in module.parameters() if tensor.requires_grad]
        if self.changes_parameters:
            return "its forward pass changes parameters"
        if not all(id(tensor) in self.parameters for tensor in trainable):
            return "it has sparse parameters, or parameters of a tensor subclass"
        if len({tensor.dtype.to_real() for tensor in trainable}) > 1:
            return "its parameters have several dtypes"
        return ""

    def read(self, tensor: Any) -> Any:
        """Gather a sharded parameter and return a copy of it. Collective."""
        with self.active("initializing the module"):
            return tensor.clone()

    def release(self, module: Any, device: Any) -> dict[str, Any]:
        """Replace a module's parameter data with placeholders, and return the old data by name."""
        values = {}
        for name, tensor in module.named_parameters():
            if self.parameters.pop(id(tensor), None) is not None:
                tensor.__class__ = Parameter
                values[name] = tensor.detach()
                tensor.data = tensor.new_zeros((), device=device).expand(tensor.shape)
        return values

    def run(self, operation: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        inputs = pager.storages_in((*args, *kwargs.values()))
        self.use(inputs)
        result = operation(*args, **kwargs)
        for value in args if self.requests.is_strict and not operation.is_view else ():
            if type(value) in (torch.Tensor, Parameter) and pager.storages_in([value]):
                with no_torch_function():
                    release_mapped_pages(value)
        if not self.requests.is_strict:
            written = pager.written_storages(operation, args, kwargs)
            self.changes_parameters |= any(storage in self._trainable for storage in written)
        elif isinstance(result, torch.Tensor) and result.layout != torch.strided:
            self.pin(inputs)  # a sparse tensor refers to its values
        else:
            outputs = pager.storages_in([result])
            for storage in outputs:
                is_new = storage not in inputs and storage not in self._numbers
                is_large = pager.is_pageable(storage.nbytes(), self.requests)
                if is_new and is_large and storage.device.type == "cpu":
                    self.add(storage)
            self.use(outputs)
        return result

    def _keep_parameters(self, module: Any, first: int) -> None:
        """Keep all storages from page number `first` on in memory, except those of parameters."""
        kept = set()
        if isinstance(module, torch.nn.Module):
            saved = set(map(id, module.state_dict(keep_vars=True).values()))
            parameters = {
                id(tensor): tensor
                for tensor in module.parameters()
                if pager.is_plain_parameter(tensor)
                and (tensor.requires_grad or id(tensor) in saved)
            }
            entries = Walk(module, parameters).entries.values()
            others = pager.storages_in(entry.value for entry in entries if entry.kind == "value")
            kept = set(pager.storages_in(parameters.values())).difference(others)
            self.parameters.update(parameters)

        def remaining() -> list[Any]:
            pages = (self._storages.get(number) for number in range(first, len(self._sizes)))
            return [storage for storage in pages if storage is not None and storage not in kept]

        if remaining():
            gc.collect()  # all ranks must find the same pages
        for storage in remaining():
            self.pin([storage])

    def _free(self, number: int, storage: Any) -> None:
        if not storage.resizable():
            del self._storages[self._numbers.pop(storage)]
            return
        self._sizes[number] = storage.nbytes()
        self._blocks[storage] = pager.host_bytes(storage)[self._block(storage.nbytes())].copy()
        storage.resize_(0)

    def _fill(self, number: int, storage: Any) -> None:
        self.requests.ask(ShardRequest.PAGE, number, storage.nbytes())
        del self._blocks[storage]

    def _block(self, size: int) -> slice:
        return slice(*self.requests.ranks.block(size))

    def _serve(self, number: int, size: int, is_local: bool) -> None:
        storage, block = self._storages.get(number), self._block(size)
        whole = pager.host_bytes(storage) if is_local else np.zeros(size, np.uint8)
        if storage is None or self._sizes[number] != size:
            self.requests.report_divergence()
        elif storage in self._blocks:
            whole[block] = self._blocks[storage]
        else:
            whole[block] = pager.host_bytes(storage)[block]
        self.requests.ranks.all_gather(whole)


def construction_pager() -> ConstructionPager | None:
    """Return the `ConstructionPager` of the model being built, or None without ZeRO stage 3."""
    requests = SHARDING.get()
    if requests is not None and requests.pager is None:
        requests.pager = ConstructionPager(requests)
    return None if requests is None else requests.pager


@contextmanager
def loading_in_this_thread() -> Iterator[None]:
    """Make transformers convert weights in the calling thread, where the pager sees the results."""
    is_unset = SYNCHRONOUS_LOAD not in os.environ
    os.environ.setdefault(SYNCHRONOUS_LOAD, "1")
    try:
        yield
    finally:
        if is_unset:
            del os.environ[SYNCHRONOUS_LOAD]


@contextmanager
def discarding_gradients(module: Any) -> Iterator[None]:
    """Replace each parameter gradient of a `with` block with a placeholder that needs no memory."""
    with ExitStack() as hooks:
        for tensor in module.parameters():
            if tensor.requires_grad and type(tensor) is Parameter:
                hooks.enter_context(tensor.register_hook(partial(_forget_gradient, tensor)))
                hooks.enter_context(tensor.register_post_accumulate_grad_hook(_shrink_gradient))
        yield


def _forget_gradient(tensor: Any, gradient: Any) -> None:
    tensor.grad = None


def _shrink_gradient(tensor: Any) -> None:
    if tensor.grad is not None:
        tensor.grad = torch.zeros((), dtype=tensor.dtype, device=tensor.device).expand(tensor.shape)
