"""Memory of devices that are not there, given out as by CuPy's pool.

A freed block is given out again at once to the next request on the same stream, though queued work
may still name its address; the best fit is taken and split, neighbors grow together again. What is
given out holds garbage (NaN), written in the order of the stream: a use after free and a missing
order between streams show.
"""

from __future__ import annotations

import threading
from bisect import bisect_left, insort
from types import SimpleNamespace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tests.gpu.mock_cupy import device
from tests.gpu.mock_cupy.counters import counters
from tests.gpu.mock_cupy.errors import OUT_OF_MEMORY, CUDARuntimeError
from tests.gpu.mock_cupy.settings import settings

UNIT = 512  # bytes that an allocation is rounded to
_taken: dict[int, int] = {}


class OutOfMemoryError(MemoryError):
    """As CuPy raises it."""


def taken(number: int) -> int:
    """Bytes that all pools have of a device."""
    return _taken.get(number, 0)


def check_room(size: int) -> SimpleNamespace:
    """Mock `cupy.cuda.Memory`: raise if the device is full. The pool then allocates the bytes."""
    number = device.current_device()
    if taken(number) + size > settings.memory:
        raise CUDARuntimeError(OUT_OF_MEMORY)
    return SimpleNamespace(ptr=0, device_id=number)


class Chunk:
    """A part of what was taken from the device in one piece; parts know their neighbors."""

    def __init__(self, arena: Arena, base: NDArray[np.uint8], start: int, size: int) -> None:
        self.arena, self.base, self.start, self.size = arena, base, start, size
        self.before: Chunk | None = None
        self.after: Chunk | None = None

    def split(self, size: int) -> Chunk | None:
        """Keep `size` bytes; returns the rest."""
        if size == self.size:
            return None
        rest = Chunk(self.arena, self.base, self.start + size, self.size - size)
        rest.before, rest.after = self, self.after
        if self.after is not None:
            self.after.before = rest
        self.after, self.size = rest, size
        return rest

    def join(self, after: Chunk) -> None:
        """Take the next part in."""
        self.size += after.size
        self.after = after.after
        if self.after is not None:
            self.after.before = self


class Arena:
    """The free chunks of one stream."""

    def __init__(self) -> None:
        self._free: list[tuple[int, int, Chunk]] = []
        self.freed: list[Chunk] = []  # by the collector, at any moment

    def take(self, size: int) -> Chunk | None:
        """The smallest free chunk of at least `size` bytes."""
        while self.freed:
            self._put(self.freed.pop())
        at = bisect_left(self._free, (size, 0))
        if at == len(self._free):
            return None
        chunk = self._free.pop(at)[2]
        rest = chunk.split(size)
        if rest is not None:
            insort(self._free, (rest.size, id(rest), rest))
        return chunk

    def _put(self, chunk: Chunk) -> None:
        while chunk.after is not None and self._remove(chunk.after):
            chunk.join(chunk.after)
        while chunk.before is not None and self._remove(chunk.before):
            chunk.before.join(chunk)
            chunk = chunk.before
        insort(self._free, (chunk.size, id(chunk), chunk))

    def _remove(self, chunk: Chunk) -> bool:
        at = bisect_left(self._free, (chunk.size, id(chunk)))
        if at < len(self._free) and self._free[at][2] is chunk:
            del self._free[at]
            return True
        return False

    def release(self) -> int:
        """Give whole pieces back to the device; returns their bytes."""
        while self.freed:
            self._put(self.freed.pop())
        whole = [entry for entry in self._free if entry[2].size == entry[2].base.size]
        self._free = [entry for entry in self._free if entry[2].size != entry[2].base.size]
        for _, _, chunk in whole:
            chunk.base.fill(255)
        return sum(size for size, _, _ in whole)


class Memory:
    """A block that is in use; it returns to its arena when nothing refers to it any more."""

    def __init__(self, chunk: Chunk | None, pool: MemoryPool, device_id: int) -> None:
        self.chunk, self.pool, self.device_id = chunk, pool, device_id
        self.size = chunk.size if chunk else 0
        self.ptr = int(chunk.base.ctypes.data) + chunk.start if chunk else 0
        pool.used[device_id] = pool.used.get(device_id, 0) + self.size

    def __del__(self) -> None:
        if self.chunk is not None:
            self.pool.used[self.device_id] -= self.size
            self.chunk.arena.freed.append(self.chunk)


class MemoryPointer:
    """An address within a block, which it keeps."""

    def __init__(self, mem: Any, offset: int) -> None:
        self.mem, self.ptr = mem, mem.ptr + offset
        self.device_id: int = mem.device_id

    @property
    def device(self) -> Any:
        """Where it lies."""
        from tests.gpu.mock_cupy.streams import Device

        return Device(self.device_id)

    def __add__(self, offset: int) -> MemoryPointer:
        return MemoryPointer(self.mem, self.ptr - self.mem.ptr + offset)


class MemoryPool:
    """`cupy.cuda.MemoryPool`: free blocks for each device and stream."""

    def __init__(self, allocator: Any = None) -> None:
        self._allocator = allocator or check_room
        self._arenas: dict[tuple[int, int], Arena] = {}
        self._lock = threading.RLock()
        self._total: dict[int, int] = {}
        self.used: dict[int, int] = {}

    def malloc(self, size: int) -> MemoryPointer:
        """A block on the current device, in the order of the current stream."""
        number = device.current_device()
        if not size:
            return MemoryPointer(Memory(None, self, number), 0)
        counters.allocations += 1
        rounded = -(-size // UNIT) * UNIT
        with self._lock:
            key = number, device.queue_of().pointer
            arena = self._arenas.setdefault(key, Arena())
            chunk = arena.take(rounded) or self._fresh(arena, rounded, number)
            return MemoryPointer(Memory(chunk, self, number), 0)

    def _fresh(self, arena: Arena, size: int, number: int) -> Chunk:
        try:
            self._allocator(size)
        except CUDARuntimeError:
            self.free_all_blocks()
        if taken(number) + size > settings.memory:
            raise OutOfMemoryError(
                f"Out of memory allocating {size:,} bytes (allocated so far: {taken(number):,})."
            )
        whole = np.empty(size + UNIT, np.uint8)
        start = -int(whole.ctypes.data) % UNIT
        self._count(size, number)
        return Chunk(arena, whole[start : start + size], 0, size)

    def _count(self, size: int, number: int) -> None:
        _taken[number] = taken(number) + size
        self._total[number] = self._total.get(number, 0) + size

    def free_all_blocks(self, stream: Any = None) -> None:
        """Give free blocks of the current device back, which waits for the device."""
        number = device.current_device()
        with self._lock:
            arenas = [arena for (owner, _), arena in self._arenas.items() if owner == number]
            for queue in list(device.gpu().queues.values()):
                device.advance(queue, queue.issued)
            self._count(-sum(arena.release() for arena in arenas), number)

    def set_limit(self, size: int) -> None:
        """Accept only "no limit"."""
        assert size == 0

    def used_bytes(self) -> int:
        """Bytes in use on the current device."""
        return self.used.get(device.current_device(), 0)

    def total_bytes(self) -> int:
        """Bytes taken from the current device."""
        return self._total.get(device.current_device(), 0)

    def free_bytes(self) -> int:
        """Bytes taken and not in use."""
        return self.total_bytes() - self.used_bytes()


class _Allocator(threading.local):
    malloc: Any = None


default = MemoryPool()
_allocator = _Allocator()


class using_allocator:
    """Other memory for what this thread allocates within the block."""

    def __init__(self, malloc: Any) -> None:
        self._malloc = malloc

    def __enter__(self) -> None:
        self._before, _allocator.malloc = _allocator.malloc, self._malloc

    def __exit__(self, *error: object) -> None:
        _allocator.malloc = self._before


def allocate(size: int) -> MemoryPointer:
    """By the allocator of this thread."""
    pointer: MemoryPointer = (_allocator.malloc or default.malloc)(size)
    return pointer


def host_bytes(pointer: MemoryPointer, size: int) -> NDArray[np.uint8]:
    """The memory at an address; it does not keep the block from being given out again."""
    chunk = pointer.mem.chunk
    if chunk is None:
        return np.empty(0, np.uint8)
    start = pointer.ptr - int(chunk.base.ctypes.data)
    view: NDArray[np.uint8] = chunk.base[start : start + size]
    return view
