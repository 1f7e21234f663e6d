"""PyTorch on the GPU of this rank: the stream, the memory and the arrays of CuPy.

This is all of mpidl that calls `torch.cuda`. The tests without a GPU put `tests/standin/torch_gpu`
in its place.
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
    """The current GPU of CuPy."""

    kind = "cuda"

    def __init__(self, number: int) -> None:
        self._number = number

    @property
    def generators(self) -> tuple[Any, ...]:
        """Also that of the processors, where a module may draw too."""
        return torch.default_generator, torch.cuda.default_generators[self._number]

    @contextmanager
    def working(self) -> Iterator[None]:
        """PyTorch queues its work on CuPy's current stream.

        Autograd has a thread for each GPU. It stays in this one here: hooks send gradients, and
        streams of CuPy and what MPI allows are a thread's own.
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
        """By DLPack, which has nothing to wait for on one stream."""
        return torch.from_dlpack(array)

    def array(self, tensor: Any) -> Array:
        """Likewise."""
        found: Array = cp.from_dlpack(tensor)
        return found


def open_gpu() -> TorchGpu:
    """Let PyTorch use the current GPU of CuPy, and both the same memory.

    Raises:
        BackendError: This PyTorch computes on processors only.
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
    """Let CuPy take its memory from PyTorch: free blocks of one would be lost to the other."""
    allocator = cp.cuda.memory.PythonFunctionAllocator(_allocate, _free)
    cp.get_default_memory_pool().free_all_blocks()
    cp.cuda.set_allocator(allocator.malloc)


def _allocate(size: int, device: int) -> int:
    """Memory for work on CuPy's current stream.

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
