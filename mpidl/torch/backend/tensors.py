"""The tensors that the backend accepts, and stream synchronization for GPU tensors."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from mpidl.adapter.tensors import BYTE, numpy_dtype
from mpidl.base.accelerator.capture import ignoring_captures
from mpidl.base.accelerator.gpus import device_module
from mpidl.distributed.arrays import awaited
from mpidl.errors import CollectiveError

_REAL = (
    *("float16", "bfloat16", "float32", "float64", "int8", "int16", "int32", "int64"),
    *("uint8", "uint16", "uint32", "uint64"),
)
# The element type with which each dtype is reduced. Complex numbers are pairs of floats.
ELEMENTS: dict[Any, np.dtype[Any]] = {
    **{getattr(torch, name): numpy_dtype(name) for name in _REAL},
    torch.bool: BYTE,
    torch.complex32: np.dtype(np.float16),
    torch.complex64: np.dtype(np.float32),
    torch.complex128: np.dtype(np.float64),
}


class ProcessGroupError(CollectiveError, RuntimeError):
    """A `torch.distributed` call failed. This is a RuntimeError, as with PyTorch's backends."""


def check_dense(tensor: Any, what: str) -> None:
    """Raise ProcessGroupError unless the tensor is dense and its memory is accessible."""
    if tensor.layout is not torch.strided or tensor.is_nested or tensor.is_quantized:
        raise ProcessGroupError(
            f"{what} supports only dense tensors, got layout {tensor.layout} and {tensor.dtype}",
            remedy="convert the tensor with to_dense() or dequantize()",
        )
    if not awaited(tensor).data_ptr() and tensor.numel():
        raise ProcessGroupError(
            f"{what} cannot access the memory of a {type(tensor).__name__} on {tensor.device}",
            remedy="pass a plain tensor with data, such as the to_local() of a DTensor",
        )


def is_integral(tensor: Any) -> bool:
    """Return whether a tensor holds integers."""
    return not (tensor.is_floating_point() or tensor.is_complex())


class StreamOrder:
    """Makes an operation on accelerator tensors run after the work on the caller's current stream.

    Create this object in the calling thread. Any thread can then run the operation inside `with
    order.entered():`.

    Args:
        tensor: An accelerator tensor of the operation.
        side: Stream on which the operation runs; by default the caller's current stream.

    Attributes:
        stream: The stream on which the operation runs.
    """

    def __init__(self, tensor: Any, side: Any = None) -> None:
        self.tensor = tensor
        self._module = device_module(tensor.device)
        current = self._module.current_stream(tensor.device)
        self.stream = current if side is None else side
        self._ready = None if side is None else current.record_event()

    @contextmanager
    def entered(self, *, synchronize: bool = True) -> Iterator[None]:
        """Make the stream current inside a `with` block.

        Args:
            synchronize: Whether to block at the end until the stream has completed its work.
        """
        if self._ready is not None:
            self.stream.wait_event(self._ready)
        with self._module.stream(self.stream):
            yield
        if synchronize:
            with ignoring_captures():  # this may be the backend's thread
                self.stream.synchronize()

    def follow(self, event: Any) -> None:
        """Make the calling thread's current stream wait for an event."""
        self._module.current_stream(self.tensor.device).wait_event(event)
