"""Connects a PyTorch module to ZeRO stage 3, which gathers its parameters bucket by bucket."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, cast

import numpy as np
import torch

from mpidl.adapter.binding.gradients import Gradients, as_real
from mpidl.adapter.binding.parameters import ParameterBinding
from mpidl.adapter.device import TorchDevice
from mpidl.adapter.external import WeightPager, change_error
from mpidl.adapter.sharded import pager
from mpidl.adapter.sharded.requests import ShardingProtocol
from mpidl.base.patches.devices import add_each
from mpidl.base.patches.private import no_dispatch
from mpidl.nn.parameters import FlatParameters
from mpidl.nn.usage import Tracking

OPEN_BUCKETS = 2  # of gradients; a third is opened only after the oldest has been reduced


class _BucketPager(WeightPager):
    """A `Pager` that also loads and frees the trainable parameters, one bucket at a time.

    Args:
        tensors: The trainable parameters by their names in the model.
    """

    def __init__(
        self,
        requests: ShardingProtocol,
        tensors: Mapping[str, Any],
        parameters: FlatParameters,
        device: TorchDevice,
    ) -> None:
        super().__init__(requests, parameters.external)
        self._first = len(self.names)  # the page of the first bucket
        self._flat, self._device = parameters, device
        self._shards = cast(Any, parameters.storage)
        self._budget = pager.RESIDENT_BUCKETS * self._shards.layout.nbytes
        self._windows: list[Any] = []
        self.buckets = self._shards.layout.buckets
        self.members: list[dict[str, Any]] = [{} for _ in self.buckets]
        self.bucket_of = {name: self._shards.layout.bucket_index(name) for name in tensors}
        for name, tensor in tensors.items():
            self.members[self.bucket_of[name]][name] = tensor
            self.parameters[id(tensor)] = tensor
        dtype = getattr(torch, parameters.dtype.name)
        for bucket, members in zip(self.buckets, self.members, strict=True):
            window = torch.empty(bucket.stop - bucket.start, dtype=dtype, device=device.kind)
            for name, tensor in members.items():
                slot = parameters.slots[name]
                view = window[slot.start - bucket.start : slot.stop - bucket.start]
                view = view.view(slot.spec.shape)
                tensor.data = torch.view_as_complex(view) if tensor.is_complex() else view
            self._windows.append(window)
            self.names.append(bucket.name)
            self.add(window.untyped_storage())
            self.trim(0)
        self.guard(True)

    def check_assignments(self) -> None:
        """Reject parameters whose `.data` has been replaced."""
        for number, members in enumerate(self.members, self._first):
            for name, tensor in members.items():
                if pager.storages_in([tensor]) != [self._storages[number]]:
                    raise change_error(name)

    def _fill(self, number: int, storage: Any) -> None:
        if (index := number - self._first) < 0:
            super()._fill(number, storage)
        elif self._flat.ops.xp is np:
            self._shards.fetch(index, pager.host_bytes(storage).view(self._flat.dtype))
        else:
            self._shards.fetch(index, self._device.array(self._windows[index]))


class _BucketGradients(Gradients):
    """Accumulates gradients in ZeRO buckets; they may arrive in any order, and repeatedly."""

    pages: _BucketPager

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._open: dict[int, set[str]] = {}  # the parameters that each bucket still waits for
        self._terms: dict[str, torch.Tensor] = {}  # a GPU adds these gradients with one kernel

    def finish(self, *, counts: bool) -> None:
        if counts:
            self.unused = self.unused & self._waiting
        self._clear()
        for number in list(self._open):
            self._send(number)

    def _take(self, index: int, tensor: Any) -> None:
        if not self._in_backward:
            self._stray.add(index)
            return
        gradient, tensor.grad = tensor.grad, None
        if gradient is None:
            return
        self._waiting.discard(index)
        if self._ready is None:
            return
        name = self._names[index]
        number = self.pages.bucket_of[name]
        if number not in self._open:
            self.pages.trim()
            if len(self._open) == OPEN_BUCKETS:
                self._send(next(iter(self._open)))
            self._open[number] = set(self.pages.members[number])
        if name in self._terms:
            self._add_terms()
        self._terms[name] = as_real(gradient)
        if gradient.is_cpu:
            self._add_terms()
        self._open[number].discard(name)
        if not self._open[number]:
            self._send(number)

    def _add_terms(self) -> None:
        if self._terms:
            with no_dispatch():
                targets = [self._device.tensor(self._parameters.gradient(n)) for n in self._terms]
            add_each(targets, list(self._terms.values()))
            self._terms.clear()

    def _send(self, number: int) -> None:
        self._add_terms()
        del self._open[number]
        assert self._ready is not None
        with no_dispatch():  # the pager would slow down each operation, although none reads a page
            self._ready(self.pages.buckets[number].start, self.pages.buckets[number].stop)


class ShardedBinding(ParameterBinding):
    """Binds a module whose parameters are gathered when an operation reads them."""

    _gradient_class = _BucketGradients
    _gradients: _BucketGradients

    def __init__(
        self,
        module: Any,
        prefix: str,
        parameters: FlatParameters,
        device: TorchDevice,
        requests: ShardingProtocol,
    ) -> None:
        self._requests = parameters.requests = requests
        super().__init__(module, prefix, parameters, device)

    def gathering(self) -> AbstractContextManager[None]:
        self.before_forward()
        return self._gradients.pages.active("running the module")

    def before_collective(self) -> None:
        self._requests.barrier()

    def keep(self, outputs: Any) -> Any:
        return self._gradients.pages.keep(outputs)

    def before_forward(self) -> None:
        storage = self._parameters.storage
        if storage is not self._storage and storage.gathers_in_passes:
            self._storage = storage
            tensors = dict(zip(self.names, self._tensors, strict=False))
            pages = _BucketPager(self._requests, tensors, self._parameters, self._device)
            self._gradients.pages = pages

    def track(self, tracking: Tracking) -> None:
        super().track(replace(tracking, changes=False))

    def _end_pass(self) -> None:
        self._gradients.pages.check_assignments()


class ReadOnlyBinding(ParameterBinding):
    """Binds a module for sharded inference, in which all of its parameters are external."""

    def _adopt(self, module: Any) -> None:
        trainable = [tensor for tensor in module.parameters() if tensor.requires_grad]
        super()._adopt(module)
        for tensor in trainable:  # the flag identifies the submodule that was trained
            tensor.requires_grad_()

    def gathering(self) -> AbstractContextManager[None]:
        return cast(WeightPager, self._parameters.external.pages).active("running the module")

    def keep(self, outputs: Any) -> Any:
        return self._parameters.external.pages.keep(outputs)
