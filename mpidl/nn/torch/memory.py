"""Lets this process keep the memory that PyTorch frees: the next step takes as much again.

glibc gives large blocks back to the system, which hands them out anew page by page, filled with
zeros: for a small GPT thousands of page faults a step.
"""

from __future__ import annotations

import ctypes
import os

KEPT = 256 << 20  # bytes: larger blocks are given back
# While a module is sharded: freed buckets would fragment the heap to several times their size.
KEPT_IF_SHARDED = 256 << 10
_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3  # parameters of mallopt, see malloc.h
_CHOSEN = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "GLIBC_TUNABLES")


def keep_memory(limit: int = KEPT) -> bool:
    """Keep freed blocks of up to `limit` bytes, unless the environment configures malloc.

    Returns:
        Whether the C library could be told.
    """
    if any(name in os.environ for name in _CHOSEN):
        return False
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:  # no glibc
        return False
    return bool(mallopt(_TRIM_THRESHOLD, limit) and mallopt(_MMAP_THRESHOLD, limit))
