"""Host memory for the CPU kernels: aligned arrays, and a pool for short-lived ones."""

from __future__ import annotations

import math
import weakref
from dataclasses import dataclass
from threading import Lock

import numpy as np
from numpy.typing import DTypeLike

from mpidl.backend.array import HostArray

CACHE_LINE = 64  # NumPy aligns to 16 bytes, so every AVX-512 access would touch two cache lines
POOLED_BYTES = 64 << 10  # smaller arrays are not worth the search


def allocate_aligned(count: int, dtype: DTypeLike) -> HostArray:
    """Return an uninitialized vector that starts on a cache line."""
    nbytes = count * np.dtype(dtype).itemsize
    memory = np.empty(nbytes + CACHE_LINE, np.uint8)
    start = -memory.ctypes.data % CACHE_LINE
    return memory[start : start + nbytes].view(dtype)


@dataclass(eq=False)
class _Buffer:
    """Pooled memory, and a weak reference to the array that all of its current views refer to."""

    memory: HostArray
    user: weakref.ref[HostArray]


class HostPool:
    """Reuses the memory of an array once no reference to it, or to a view of it, is left.

    The gradients of all layers then share a few buffers, which lowers the peak memory and keeps
    them in the cache. A lock makes the pool safe for several threads.
    """

    def __init__(self) -> None:
        self._buffers: list[_Buffer] = []
        self._lock = Lock()

    def borrow(self, shape: tuple[int, ...], dtype: DTypeLike) -> HostArray | None:
        """Return an uninitialized array, or None if it is too small to be pooled."""
        nbytes = math.prod(shape) * np.dtype(dtype).itemsize
        if nbytes < POOLED_BYTES:
            return None
        with self._lock:
            free = [buffer for buffer in self._buffers if buffer.user() is None]
            free.sort(key=lambda buffer: buffer.memory.size)
            memory = None
            if free:  # take the smallest that fits, or replace the largest
                chosen = next((each for each in free if each.memory.size >= nbytes), free[-1])
                self._buffers.remove(chosen)
                memory = chosen.memory
            if memory is None or memory.size < nbytes:
                memory = allocate_aligned(nbytes, np.uint8)
            # NumPy makes views refer to this array, because its own base is not an array.
            array = np.frombuffer(memory.data, np.uint8, nbytes)
            self._buffers.append(_Buffer(memory, weakref.ref(array)))
        return array.view(dtype).reshape(shape)
