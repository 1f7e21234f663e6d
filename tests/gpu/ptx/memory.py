"""Device memory: one reserved range of host addresses, with a table of the allocated blocks."""

import bisect
import mmap
from collections import Counter

import numpy as np

SIZE = 1 << 34
PAGE = 4096
# Below HEAP are the kernel's parameters, then its shared memory, then its local memory
SHARED, LOCAL, HEAP = 1 << 16, 1 << 29, 1 << 30
POISON = 0xFF  # NaN in every floating-point type
ANY_DEVICE = -1  # the owner of pinned host memory
_NORESERVE = 0x4000
_mapping = mmap.mmap(-1, SIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _NORESERVE)
WORDS = {size: np.frombuffer(_mapping, f"u{size}") for size in (1, 2, 4, 8)}
BASE = WORDS[1].ctypes.data
# "bytes" that threads load from and store to global memory, and "instructions" that warps execute
counts = Counter()


class Fault(Exception):
    """An error that would end a kernel on a real GPU."""


class Heap:
    """Allocates blocks with a gap after each, and never reuses an address.

    Attributes:
        device: The device of the running kernel. Peer access is off, so it can access only its own
            blocks and those of ANY_DEVICE.
    """

    def __init__(self):
        self._starts, self._ends = [0], [HEAP]
        self._top = HEAP + PAGE
        self._table = None
        self._owners = [ANY_DEVICE]
        self.device = 0
        self.used = 0

    def allocate(self, size, device=0):
        """Return the address of a new block that is filled with POISON."""
        start = self._top
        self._top += (size // PAGE + 2) * PAGE
        assert self._top < SIZE, "the reserved address range is exhausted"
        self._starts.append(start)
        self._ends.append(start + size)
        self._owners.append(device)
        self._table = None
        self.used += size
        WORDS[1][start : start + size] = POISON
        return BASE + start

    def free(self, address):
        index = bisect.bisect_left(self._starts, address - BASE)
        start, end = self._starts.pop(index), self._ends.pop(index)
        self._owners.pop(index)
        self._table = None
        self.used -= end - start
        _mapping.madvise(mmap.MADV_DONTNEED, start, -(-(end - start) // PAGE) * PAGE)

    def owner(self, address):
        """Return the device of the block at an address."""
        return self._owners[bisect.bisect_right(self._starts, address - BASE) - 1]

    def contains(self, offsets, size):
        """Return for each offset from BASE whether `size` bytes there are accessible."""
        if self._table is None:
            self._table = np.array(self._starts), np.array(self._ends), np.array(self._owners)
        starts, ends, owners = self._table
        block = np.searchsorted(starts, offsets, "right") - 1
        is_accessible = (owners == self.device) | (owners == ANY_DEVICE)
        return is_accessible[block] & (offsets >= 0) & (offsets + size <= ends[block])


heap = Heap()
