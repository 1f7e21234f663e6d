"""Keeps a rank's own weights from the creation of a `DistributedOptimizer` to its first step.

Unlike Horovod's optimizer, `DistributedOptimizer` broadcasts the first rank's parameters. A program
written for Horovod may afterwards name another root, and expects that root's own values:

    optimizer = DistributedOptimizer(...)  # `saving`: rank 0's weights overwrite rank 1's
    broadcast_parameters(model.state_dict(), root_rank=1)  # `restore` on rank 1, then `forget`
    optimizer.step()  # `clear`
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from mpidl.adapter.tensors import assign, flat_bytes
from mpidl.base.patches import private
from mpidl.distributed.arrays import TensorBuffer


class _Original(NamedTuple):
    """A tensor's value before a broadcast, and the fingerprint of the value that replaced it."""

    value: torch.Tensor
    replacement: tuple[object, ...]


class OriginalWeights:
    """The values that this rank's parameters had before an optimizer's broadcast.

    They are found by memory address, because a `state_dict` holds other tensor objects than the
    optimizer does, which share the parameters' memory.
    """

    def __init__(self) -> None:
        self._by_address: dict[int, _Original] = {}

    @contextmanager
    def saving(self, tensors: Iterable[Any]) -> Iterator[None]:
        """Return a context that saves the old values of any tensors overwritten inside it."""
        copies = [(t, t.detach().to("cpu", copy=True)) for t in tensors if is_dense(t)]
        yield
        for tensor, value in copies:
            if not torch.equal(flat_bytes(tensor).cpu(), flat_bytes(value)):
                self._by_address[tensor.data_ptr()] = _Original(value, _fingerprint(tensor))

    def restore(self, tensors: Iterable[Any]) -> None:
        """Write the saved values back, except to tensors that the program has changed since."""
        for tensor in filter(is_dense, tensors):
            original = self._by_address.pop(tensor.data_ptr(), None)
            if original is not None and original.replacement == _fingerprint(tensor):
                assign(tensor, original.value)

    def forget(self, tensors: Iterable[Any]) -> None:
        """Discard the saved values of these tensors."""
        for tensor in filter(is_dense, tensors):
            self._by_address.pop(tensor.data_ptr(), None)

    def clear(self) -> None:
        """Discard all saved values."""
        self._by_address.clear()


# `broadcast_parameters` gets no optimizer, so all optimizers of a process share this object.
original_weights = OriginalWeights()


def is_dense(tensor: Any) -> bool:
    """Return whether a value is a plain strided tensor that was not made in inference mode."""
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter)
    return is_plain and tensor.layout == torch.strided and not tensor.is_inference()


def _fingerprint(tensor: Any) -> tuple[object, ...]:
    """Return a tensor's shape, version and checksum, to detect writes (even through `.data`)."""
    buffer = TensorBuffer(tensor, host=True)
    return tensor.shape, private.tensor_version(tensor), zlib.crc32(buffer.array.data)
