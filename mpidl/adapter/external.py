"""Keeps the frozen parameters of a module outside the flat buffers, in their own dtype.

These external parameters are read-only. They stay in the memory that the constructor gave them,
which may be a mapped file. With ZeRO stage 3 and in sharded inference, each rank keeps one block of
the bytes of each large tensor, and a `WeightPager` gathers a tensor when an operation reads it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.adapter.device import TorchDevice
from mpidl.adapter.memory import release_mapped_pages
from mpidl.adapter.sharded import pager
from mpidl.adapter.sharded.casts import WeightCasts, forget_casts
from mpidl.adapter.sharded.requests import STAGE_2, ShardingProtocol, ShardRequest
from mpidl.adapter.tensors import flat_bytes, flat_view, from_numpy, host_bytes
from mpidl.adapter.tracking.attributes import summarize_tensor
from mpidl.adapter.tracking.factory import move_module
from mpidl.backend import Array
from mpidl.errors import ConfigError, FrozenWeightsError


class ExternalWeights:
    """The external parameters of a module. Call `take` and then `attach` before any pass.

    Args:
        tensors: The parameters by their names in the module. Their values are not read.
        prefix: What precedes these names in the model, such as "torch1.".
        requests: The protocol of the ranks that shard the tensors; None keeps them whole.

    Attributes:
        values: The tensors by their names in the model. Sharded tensors have empty storages.
        sharded: The names of the sharded tensors.
        has_half: Whether any tensor has 16 bits.
        parameters: The parameters of the module, which share the storages of `values`.
        pages: Gathers the sharded tensors for a module that has no trainable parameters.
    """

    pages: WeightPager

    def __init__(
        self,
        tensors: Mapping[str, Any],
        prefix: str,
        device: TorchDevice,
        requests: ShardingProtocol | None,
    ) -> None:
        self._prefix, self._device, self._requests = prefix, device, requests
        self._module: Any = None
        self._blocks: dict[str, Any] = {}
        self._summaries: list[Any] | None = None
        self._passes = 0
        self.values: dict[str, Any] = {}
        self.parameters: dict[str, Any] = {}
        self.sharded: list[str] = []
        self.has_half = any(tensor.element_size() == 2 for tensor in tensors.values())
        for path, tensor in tensors.items():
            is_sharded = requests is not None and pager.is_pageable(tensor.nbytes, requests)
            place = device.kind if is_sharded else "meta"
            value = torch.empty(tensor.shape, dtype=tensor.dtype, device=place)
            self.values[prefix + path] = value
            if is_sharded:
                value.untyped_storage().resize_(0)
                self.sharded.append(prefix + path)
        if requests is not None:
            requests.servers[ShardRequest.EXTERNAL] = self._serve

    def take(self, initial: dict[str, Any], read: Callable[[Any], Any] | None) -> None:
        """Remove the external tensors from `initial`, and keep their values.

        Args:
            initial: The tensors of a new module, by their names in the module.
            read: Gathers a tensor of a module that was constructed sharded. Collective.
        """
        for name in self.values:
            tensor = initial.pop(name.removeprefix(self._prefix))
            self._set(name, read(tensor) if read else tensor)

    def attach(self, module: Any) -> None:
        """Make a new instance of the module use these tensors, and move it to the device."""
        self._module, self.parameters = module, {}
        for path, parameter in module.named_parameters():
            if (name := self._prefix + path) in self.values:
                self.parameters[name] = parameter
                parameter.data = self.values[name]
        move_module(module, self._device.kind)
        if self._requests is not None:
            self.pages = WeightPager(self._requests, self)
            self.pages.guard(True)

    def list_unmanaged(self) -> list[Any]:
        """Return the parameters of the attached module that are not among these tensors."""
        managed = set(map(id, self.parameters.values()))
        return [tensor for tensor in self._module.parameters() if id(tensor) not in managed]

    def value(self, name: str) -> Array:
        """Return a float32 or float64 copy of a tensor that is not sharded."""
        assert name not in self.sharded
        tensor = self.values[name]
        dtype = torch.promote_types(tensor.dtype, torch.float32)
        return self._device.array(tensor.to(dtype, copy=True))

    def assign(self, name: str, values: Array) -> None:
        """Set a tensor, or this rank's block of it, from a host or device array of any dtype."""
        previous = self.values[name]
        with self._device.working():
            if isinstance(values, np.ndarray):
                self._set(name, from_numpy(values))
            else:
                self._set(name, self._device.tensor(values).clone())
        if name not in self.sharded:
            release_mapped_pages(previous)

    def _set(self, name: str, tensor: Any) -> None:
        like, self._summaries = self.values[name], None
        tensor = tensor.detach().to(like.dtype).reshape(like.shape)
        if name in self.sharded:
            block = flat_bytes(tensor)[self._block(like.nbytes)]
            self._blocks[name] = block.to(self._device.kind, copy=True)
            return
        self.values[name] = tensor.to(self._device.kind).contiguous()
        if name in self.parameters:
            self.parameters[name].data = self.values[name]

    def describe(self, name: str) -> tuple[tuple[int, ...], str]:
        """Return the shape of a tensor and the name of its dtype."""
        return tuple(self.values[name].shape), str(self.values[name].dtype).removeprefix("torch.")

    def find_saved_range(self, name: str, share: tuple[int, int]) -> tuple[int, int]:
        """Return the bytes of a tensor that this rank saves: its shard, or else its `share`."""
        if name not in self._blocks or self._requests is None:
            return share
        ranks = self._requests.ranks
        return ranks.block(self.values[name].nbytes) if ranks.saves else (0, 0)

    def read_block(self, name: str, start: int, stop: int) -> NDArray[np.uint8]:
        """Return the bytes [start, stop) of a tensor; if it is sharded, this rank's block."""
        with self._device.working():
            block = self._blocks.get(name)
            return host_bytes(flat_bytes(self.values[name])[start:stop] if block is None else block)

    # --- changes ---
    def summarize(self) -> list[bytes]:
        """Return a checksum of each tensor that is not sharded."""
        with self._device.working():
            return [
                summarize_tensor(p)
                for name, p in self.parameters.items()
                if name not in self._blocks
            ]

    def watch(self) -> None:
        """Record the checksums that `check` compares with, unless they are known."""
        if self._summaries is None:
            self._summaries = self.summarize()

    def count_pass(self) -> None:
        """Call `check` after the 1st, 2nd, 4th, ... training pass, to find a change early."""
        self._passes += 1
        if self._passes & (self._passes - 1) == 0:
            self.check()

    def check(self) -> None:
        """Raise FrozenWeightsError if the module has modified or replaced an external parameter."""
        for name in self._find_changed():
            raise FrozenWeightsError(f"the module modifies the frozen parameter {name}")

    def _find_changed(self) -> Iterator[str]:
        current = {self._prefix + path: p for path, p in self._module.named_parameters()}
        for name, parameter in self.parameters.items():
            is_moved = pager.storages_in([parameter]) != pager.storages_in([self.values[name]])
            if current.get(name) is not parameter or (is_moved and name in self._blocks):
                yield name
        if self._summaries is not None:
            names = (name for name in self.parameters if name not in self._blocks)
            pairs = zip(names, self._summaries, self.summarize(), strict=True)
            yield from (name for name, before, now in pairs if before != now)

    # --- sharding ---
    def _block(self, size: int) -> slice:
        assert self._requests is not None
        return slice(*self._requests.ranks.block(size))

    def _serve(self, index: int, size: int, is_local: bool) -> None:
        assert self._requests is not None
        value, block = self.values[self.sharded[index]], self._blocks[self.sharded[index]]
        whole = flat_view(value if is_local else block.new_empty(value.nbytes))
        whole[self._block(value.nbytes)] = flat_view(block)
        self._requests.ranks.all_gather(whole)


def change_error(where: str) -> ConfigError:
    """Return the error for a pass that writes to a sharded parameter."""
    return ConfigError(
        "with ZeRO stage 3 or sharded inference, a forward or backward pass must not change the "
        "parameters of the module",
        where=where,
        setting="sync.stage",
        remedy=STAGE_2,
    )


class WeightPager(pager.Pager):
    """A `Pager` for read-only parameters. Its first pages are the sharded external tensors.

    Attributes:
        names: The name of each page, for messages.
    """

    def __init__(self, requests: ShardingProtocol, external: ExternalWeights | None) -> None:
        super().__init__(requests)
        self.names: list[str] = []
        self._casts = WeightCasts()
        for name in external.sharded if external else ():
            assert external is not None
            self.add(external.values[name].untyped_storage(), external.values[name].nbytes)
            self.parameters[id(external.parameters[name])] = external.parameters[name]
            self.names.append(name)
        self.trim(0)

    def run(self, operation: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        self._casts.drop_saved()
        for storage in pager.written_storages(operation, args, kwargs):
            if storage in self._numbers:
                raise change_error(self.names[self._numbers[storage]])
        self.use(pager.storages_in((*args, *kwargs.values())))
        result = operation(*args, **kwargs)
        if operation.is_view:
            views = result if isinstance(result, list | tuple) else [result]
            self.views.update({id(view): view for view in views if self.has_page(view)})
        else:
            self._casts.note(self, operation, args, kwargs, result)
        return result

    @contextmanager
    def active(self, activity: str) -> Iterator[None]:
        if not self._threads:
            forget_casts()  # the module may have kept one, whose weight has been updated since
        with super().active(activity):
            yield
            self._casts.drop_saved()

    def _fill(self, number: int, storage: Any) -> None:
        self.requests.ask(ShardRequest.EXTERNAL, number)

    def _free(self, number: int, storage: Any) -> None:
        if storage.resizable():  # not after the module has called `numpy` on a parameter
            storage.resize_(0)
