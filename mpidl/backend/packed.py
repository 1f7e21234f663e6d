"""Keeps weights in the packed layouts of the CPU kernels, while the weights are constant."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from mpidl.backend.array import HostArray
from mpidl.backend.host_memory import allocate_aligned

# More would not stay in the last-level cache, and reading it would be little faster than packing.
MOST_BYTES = 32 << 20
TABLE_BYTES = 64 << 10  # at least the size of `packed_cache` in kernels/cpu/packed.c
COPIES = 8  # each weight has two layouts, and Winograd's transform enlarges it four times


class PackedWeights:
    """A cache of packed copies of the weights in two flat buffers, for one thread at a time.

    The cache cannot notice changes, because any view can write to the buffers. Kernels therefore
    use it only within `selected`, and its owner must call `clear` after the weights have changed.
    """

    def __init__(self, library: ctypes.CDLL, values: HostArray, state: HostArray) -> None:
        self._library = library
        self._buffers = values, state
        nbytes = min(COPIES * (values.nbytes + state.nbytes), MOST_BYTES)
        self._memory = allocate_aligned(TABLE_BYTES + nbytes, np.uint8)
        self._ranges = [
            ctypes.c_void_p(number)
            for array in (self._memory, *self._buffers)
            for number in (array.ctypes.data, array.nbytes)
        ]
        library.mpidl_select_packed.restype = ctypes.c_void_p
        self.clear()

    def covers(self, values: HostArray, state: HostArray) -> bool:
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
