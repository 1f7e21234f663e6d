"""Tuning of glibc's malloc, so that memory freed by PyTorch is reused in the next step.

By default glibc returns large blocks to the operating system. Allocating them again costs thousands
of page faults per step, even for a small GPT.
"""

from __future__ import annotations

import ctypes
import gc
import mmap
import os
from contextlib import suppress
from typing import Any

import numpy as np

KEPT = 256 << 20  # bytes: larger blocks are given back
# While a module is sharded: freed buckets would fragment the heap to several times their size.
KEPT_IF_SHARDED = 256 << 10
_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3  # parameters of mallopt, see malloc.h
_OLD_MAXIMUM = 32 << 20  # up to glibc 2.34, a larger mmap threshold is rejected
_HUGE = 4 << 20  # bytes
_CHOSEN = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "GLIBC_TUNABLES")
# The top three bits of an entry of /proc/self/pagemap: present, swapped, and backed by a file
_PAGE_KIND, _RESIDENT_FILE = 61, 0b101


def keep_memory(limit: int = KEPT) -> bool:
    """Make glibc's malloc reuse freed blocks of up to `limit` bytes instead of releasing them.

    Does nothing if environment variables already configure malloc.

    Returns:
        Whether the thresholds were set.
    """
    if any(name in os.environ for name in _CHOSEN):
        return False
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:  # no glibc
        return False
    # Setting only the trim threshold would freeze the other one, which glibc raises by itself.
    is_set = mallopt(_MMAP_THRESHOLD, limit) or mallopt(_MMAP_THRESHOLD, min(limit, _OLD_MAXIMUM))
    return bool(is_set and mallopt(_TRIM_THRESHOLD, limit))


def release_memory() -> None:
    """Collect garbage, and return the memory that malloc has kept to the operating system."""
    gc.collect()  # the collector counts objects, so large arrays in cycles could stay for long
    trim_heap()


def trim_heap() -> None:
    """Return the memory that malloc has kept to the operating system."""
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)


def populate_pages(array: np.ndarray) -> None:
    """Map the pages of uninitialized bytes now. Large arrays get huge pages, as in NumPy."""
    if array.size >= _HUGE and hasattr(mmap, "MADV_HUGEPAGE"):  # the kernel may refuse it
        skipped = -array.ctypes.data % mmap.PAGESIZE
        start, size = map(ctypes.c_size_t, (array.ctypes.data + skipped, array.size - skipped))
        ctypes.CDLL(None).madvise(start, size, mmap.MADV_HUGEPAGE)
    array[:: mmap.PAGESIZE] = 0


def release_mapped_pages(tensor: Any) -> None:
    """If a tensor is an unmodified part of a mapped file, remove its pages from resident memory.

    `from_pretrained` maps a whole file, and all pages that have been read would stay resident until
    the last of its tensors is freed. No values change: a later access reads the file again.
    """
    if not (tensor.is_cpu and tensor.is_contiguous()) or tensor.untyped_storage().resizable():
        return
    first = -(-tensor.data_ptr() // mmap.PAGESIZE)
    count = (tensor.data_ptr() + tensor.nbytes) // mmap.PAGESIZE - first
    with suppress(OSError), open("/proc/self/pagemap", "rb", buffering=0) as file:
        flags = np.frombuffer(os.pread(file.fileno(), 8 * max(count, 0), 8 * first), np.uint64)
        kinds = flags >> np.uint64(_PAGE_KIND)
        if 0 < count == len(kinds) and np.isin(kinds, (0, _RESIDENT_FILE)).all() and kinds.any():
            start, size = (ctypes.c_size_t(n * mmap.PAGESIZE) for n in (first, count))
            ctypes.CDLL(None).madvise(start, size, mmap.MADV_DONTNEED)
