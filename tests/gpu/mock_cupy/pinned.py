"""Pinned host memory: blocks are given out again as soon as no array is left, as by CuPy's pool."""

from __future__ import annotations

import ctypes
import math
import threading
import weakref
from typing import Any

import numpy as np
from numpy.typing import NDArray

_free: dict[int, list[NDArray[np.uint8]]] = {}
_used: dict[int, int] = {}  # address: bytes
_lock = threading.RLock()


def empty_pinned(shape: Any, dtype: Any = float, order: Any = "C") -> NDArray[Any]:
    """`cupyx.empty_pinned`. The memory holds garbage: a copy under way from its last use shows."""
    kind = np.dtype(dtype)
    extents = (shape,) if np.isscalar(shape) else tuple(shape)
    needed = math.prod(extents) * kind.itemsize  # type: ignore[arg-type]
    if not needed:
        return np.empty(extents, kind)
    size = max(512, 1 << (needed - 1).bit_length())
    with _lock:
        free = _free.setdefault(size, [])
        memory = free.pop() if free else np.empty(size, np.uint8)
        address = int(memory.ctypes.data)
        _used[address] = size
    memory[:needed] = 255
    handle = (ctypes.c_char * needed).from_address(address)
    weakref.finalize(handle, _release, memory, size).atexit = False
    return np.ndarray(extents, kind, buffer=handle, order=order)


def _release(memory: NDArray[np.uint8], size: int) -> None:
    _used.pop(int(memory.ctypes.data), None)
    _free[size].append(memory)


def is_pinned(host: NDArray[Any]) -> bool:
    """Whether the device can read the array without a copy of the host's."""
    address = int(host.ctypes.data)
    return any(start <= address < start + size for start, size in _used.copy().items())
