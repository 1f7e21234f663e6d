"""Host memory for the CPU kernels: aligned arrays, a pool of short-lived ones, packed weights."""

from __future__ import annotations

import ctypes
import math
import weakref
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from operator import attrgetter
from threading import Lock

import numpy as np
from numpy.typing import DTypeLike

from mpidl.backend.array import Array, HostArray

CACHE_LINE = 64  # NumPy aligns to 16 bytes, so every AVX-512 access would touch two cache lines
POOLED_BYTES = 64 << 10  # smaller arrays are not worth the search
# More packed weights would not stay in the last-level cache, and would save little time.
PACKED_BYTES = 32 << 20
TABLE_BYTES = 64 << 10  # at least the size of `packed_cache` in kernels/cpu/packed.c
COPIES = 8  # each weight has two layouts, and Winograd's transform enlarges it four times
_SIZE = attrgetter("memory.size")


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
            # Of equal buffers, the one that was used last is the most likely to be in the cache.
            free = [buffer for buffer in reversed(self._buffers) if buffer.user() is None]
            free.sort(key=_SIZE)
            memory = None
            if free:  # take the smallest that fits, or replace the largest
                chosen = free[min(bisect_left(free, nbytes, key=_SIZE), len(free) - 1)]
                self._buffers.remove(chosen)
                memory = chosen.memory
            if memory is None or memory.size < nbytes:
                memory = allocate_aligned(nbytes, np.uint8)
            # NumPy makes views refer to this array, because its own base is not an array.
            array = np.frombuffer(memory.data, dtype, math.prod(shape))
            self._buffers.append(_Buffer(memory, weakref.ref(array)))
        return array.reshape(shape)

    def untracked(self, value: object) -> object:
        """Return an alias of a borrowed array that keeps its memory allocated, but not reserved.

        Any other value is returned unchanged.
        """
        if not isinstance(value, np.ndarray) or value.base is None or not value.size:
            return value
        with self._lock:
            for buffer in self._buffers:
                if buffer.user() is value.base:
                    offset = value.ctypes.data - buffer.memory.ctypes.data
                    return np.ndarray(
                        value.shape, value.dtype, buffer.memory, offset, value.strides
                    )
        return value


class PackedWeights:
    """A cache of packed copies of the weights in two flat buffers, for one thread at a time.

    The cache cannot notice changes, because any view can write to the buffers. Kernels therefore
    use it only within `selected`, and its owner must call `clear` after the weights have changed.
    """

    def __init__(self, library: ctypes.CDLL, values: HostArray, state: HostArray) -> None:
        self._library = library
        self._buffers = values, state
        nbytes = min(COPIES * (values.nbytes + state.nbytes), PACKED_BYTES)
        self._memory = allocate_aligned(TABLE_BYTES + nbytes, np.uint8)
        self._ranges = [
            ctypes.c_void_p(number)
            for array in (self._memory, *self._buffers)
            for number in (array.ctypes.data, array.nbytes)
        ]
        library.mpidl_select_packed.restype = ctypes.c_void_p
        self.clear()

    def covers(self, values: Array, state: Array) -> bool:
        """Return whether the cache was created for these buffers."""
        return values is self._buffers[0] and state is self._buffers[1]

    def clear(self) -> None:
        """Discard all packed copies."""
        self._library.mpidl_clear_packed(*self._ranges)

    @contextmanager
    def selected(self) -> Iterator[None]:
        """Let the kernels that this thread calls read and fill the cache."""
        previous = self._library.mpidl_select_packed(self._ranges[0])
        try:
            yield
        finally:
            self._library.mpidl_select_packed(ctypes.c_void_p(previous))
