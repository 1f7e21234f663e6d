"""Flat NumPy or CuPy views of PyTorch tensors, and stream synchronization for GPU tensors."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from mpidl.collectives.reduction import BFLOAT16
from mpidl.distributed import devices
from mpidl.errors import CollectiveError

BYTE = np.dtype(np.uint8)
# The element type with which each dtype is reduced. Complex numbers are pairs of floats.
ELEMENTS: dict[Any, np.dtype[Any]] = {
    **{
        getattr(torch, name): np.dtype(name)
        for name in (
            *("float16", "float32", "float64", "int8", "int16", "int32", "int64"),
            *("uint8", "uint16", "uint32", "uint64"),
        )
    },
    torch.bfloat16: BFLOAT16,
    torch.bool: BYTE,
    torch.complex32: np.dtype(np.float16),
    torch.complex64: np.dtype(np.float32),
    torch.complex128: np.dtype(np.float64),
}
# Host tensors are viewed by address: `Tensor.numpy` would make their storage unresizable, and FSDP
# frees parameters by resizing it.
_MEMORY = ctypes.c_char * (1 << 46)


class ProcessGroupError(CollectiveError, RuntimeError):
    """A `torch.distributed` call failed. This is a RuntimeError, as with PyTorch's backends."""


def check_dense(tensor: Any, what: str) -> None:
    """Raise ProcessGroupError unless the tensor is dense and its memory is accessible."""
    if tensor.layout is not torch.strided or tensor.is_nested or tensor.is_quantized:
        raise ProcessGroupError(
            f"{what} supports only dense tensors, got layout {tensor.layout} and {tensor.dtype}",
            remedy="convert the tensor with to_dense() or dequantize()",
        )
    if not _unwrapped(tensor).data_ptr() and tensor.numel():
        raise ProcessGroupError(
            f"{what} cannot access the memory of a {type(tensor).__name__} on {tensor.device}",
            remedy="pass a plain tensor with data, such as the to_local() of a DTensor",
        )


def _unwrapped(tensor: Any) -> Any:
    """Wait for an `AsyncCollectiveTensor` and unwrap it; return other tensors unchanged."""
    return tensor.trigger_wait() if hasattr(tensor, "trigger_wait") else tensor


class TensorBuffer:
    """The elements of a dense tensor as a flat array that the collectives accept.

    The array views the tensor's memory if possible, and is otherwise a copy. It is valid only while
    this object exists. Call `store` after modifying it.

    Args:
        tensor: Tensor that `check_dense` accepts.
        dtype: Element type of the array. The default views any tensor as bytes.
        load: Whether the array must contain the tensor's values.
        host: Whether the array must be in host memory, even if CuPy can read the tensor.

    Attributes:
        array: (n,) NumPy or CuPy array.
    """

    __slots__ = ("_dense", "_staged", "_tensor", "array")

    def __init__(
        self, tensor: Any, dtype: np.dtype[Any] = BYTE, *, load: bool = True, host: bool = False
    ) -> None:
        dense = self._tensor = tensor if type(tensor) is torch.Tensor else _unwrapped(tensor)
        self._staged: devices.StagedTensor | None = None
        if not dense.is_cpu and (host or not devices.is_read_by_cupy(dense)):
            self._staged = devices.StagedTensor(dense, load=load)
            dense = self._staged.host
        elif not dense.is_contiguous() or dense.is_conj() or dense.is_neg():
            dense = dense.detach().clone(memory_format=torch.contiguous_format)
        self._dense = dense
        nbytes = dense.nbytes
        if not nbytes:
            self.array: Any = np.empty(0, dtype)
        elif dense.is_cpu:
            memory: Any = _MEMORY.from_address(dense.data_ptr())
            self.array = np.frombuffer(memory, dtype, nbytes // dtype.itemsize)
        else:
            import cupy

            self.array = cupy.from_dlpack(flat_bytes(dense)).view(dtype)

    def store(self) -> None:
        """Copy the array back into the tensor, unless it is a view."""
        if self._staged is not None:
            self._staged.store()
        elif self._dense is not self._tensor:
            assign(self._tensor, self._dense)


def assign(target: Any, source: Any) -> None:
    """Copy `source` into `target` without autograd, even if `target` is an inference tensor."""
    with torch.inference_mode() if target.is_inference() else torch.no_grad():
        target.copy_(source)


def flat_bytes(tensor: Any) -> Any:
    """Return a tensor's elements as a flat uint8 tensor, which is a view if it is contiguous."""
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)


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
        self._module = devices.stream_module(tensor)
        current = self._module.current_stream(tensor.device)
        self.stream = current if side is None else side
        self._ready = None if side is None else current.record_event()

    @contextmanager
    def entered(self, *, synchronize: bool = True) -> Iterator[None]:
        """Make the stream current in PyTorch and CuPy inside a `with` block.

        Args:
            synchronize: Whether to block at the end until the stream has completed its work.
        """
        if self._ready is not None:
            self.stream.wait_event(self._ready)
        with self._module.stream(self.stream), devices.stream_of(self.tensor):
            yield
        if synchronize:
            self.stream.synchronize()

    def follow(self, event: Any) -> None:
        """Make the calling thread's current stream wait for an event."""
        self._module.current_stream(self.tensor.device).wait_event(event)
