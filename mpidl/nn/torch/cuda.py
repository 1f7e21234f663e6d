"""Interoperation of PyTorch and CuPy on this rank's GPU: one stream, one allocator, shared arrays.

No other module calls `torch.cuda`. Tests without a GPU replace this module with
`tests/standin/torch_gpu`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import cupy as cp
import torch

from mpidl.backend import Array
from mpidl.errors import BackendError
from mpidl.nn.torch.device import TorchDevice


class TorchGpu(TorchDevice):
    """The GPU that is CuPy's current device."""

    kind = "cuda"

    def __init__(self, number: int) -> None:
        self._number = number

    @property
    def generators(self) -> tuple[Any, ...]:
        """Return the CPU and GPU generators, since a module may draw from both."""
        return torch.default_generator, torch.cuda.default_generators[self._number]

    @contextmanager
    def working(self) -> Iterator[None]:
        """Make PyTorch enqueue its work on CuPy's current stream.

        Autograd's per-GPU threads are disabled: hooks send gradients, and both CuPy's current
        stream and the right to call MPI are tied to the calling thread.
        """
        pointer = cp.cuda.get_current_stream().ptr
        stream = (
            torch.cuda.ExternalStream(pointer, self._number)
            if pointer  # 0 is the default stream, and would give a new one
            else torch.cuda.default_stream(self._number)
        )
        with (
            torch.cuda.device(self._number),
            torch.cuda.stream(stream),
            torch.autograd.set_multithreading_enabled(False),
        ):
            yield

    def tensor(self, array: Array) -> Any:
        """Wrap an array through DLPack, which needs no synchronization on a shared stream."""
        return torch.from_dlpack(array)

    def array(self, tensor: Any) -> Array:
        """Wrap a tensor as a CuPy array through DLPack."""
        array: Array = cp.from_dlpack(tensor)
        return array


def open_gpu() -> TorchGpu:
    """Set up PyTorch on CuPy's current GPU, with a shared memory allocator.

    Raises:
        BackendError: PyTorch has no CUDA support or finds no GPU.
    """
    if not torch.cuda.is_available():
        raise BackendError(
            f"PyTorch {torch.__version__} finds no GPU, but the run uses one",
            setting="backend.name",
            remedy="install a PyTorch for this version of CUDA (https://pytorch.org), or set "
            'backend.name = "numpy"',
        )
    torch.cuda.init()
    _share_memory()
    return TorchGpu(cp.cuda.Device().id)


@cache
def _share_memory() -> None:
    """Make CuPy allocate from PyTorch's pool, so that both can reuse freed blocks."""
    allocator = cp.cuda.memory.PythonFunctionAllocator(_allocate, _free)
    cp.get_default_memory_pool().free_all_blocks()
    cp.cuda.set_allocator(allocator.malloc)


def _allocate(size: int, device: int) -> int:
    """Allocate memory on CuPy's current stream, and return its address.

    Raises:
        MemoryError: The GPU is full.
    """
    stream = cp.cuda.get_current_stream().ptr
    try:
        return int(torch.cuda.caching_allocator_alloc(size, device, stream))
    except torch.cuda.OutOfMemoryError as error:
        raise MemoryError(str(error).partition("\n")[0]) from error


def _free(pointer: int, device: int) -> None:
    torch.cuda.caching_allocator_delete(pointer)
