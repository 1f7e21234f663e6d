"""Lets several hosts write one file without updating the same page."""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from mpidl.base.files.sharedfs.lookup import refresh

PAGE = mmap.PAGESIZE
Fragment = tuple[int, bytes]  # an offset, and bytes that do not fill their page


def find_whole_pages(offset: int, size: int, page: int = PAGE) -> tuple[int, int]:
    """Return the range of `size` bytes that fills whole pages if they are written at `offset`."""
    start = min(-offset % page, size)
    return start, start + (size - start) // page * page


class PageWriter:
    """Writes byte ranges of a preallocated file, while other hosts write other ranges.

    Only whole pages are written. The ends of each range are collected in `fragments`, and a single
    host must pass the fragments of all writers to `write_fragments`. The file must then be verified
    through `open_to_verify`.

    Args:
        is_shared: Whether other hosts write the file. If not, there are no fragments.
    """

    def __init__(self, path: Path, *, is_shared: bool = True) -> None:
        if is_shared:  # the cached name may belong to an earlier file that has been renamed
            refresh(path)
        self.fragments: list[Fragment] = []
        self._page = PAGE if is_shared else 1
        self.descriptor = os.open(path, os.O_WRONLY)

    def write(self, data: memoryview | bytes, offset: int) -> None:
        """Write a one-dimensional buffer of bytes at `offset`."""
        view = memoryview(data)
        start, stop = find_whole_pages(offset, len(view), self._page)
        ends = (offset, view[:start]), (offset + stop, view[stop:])
        self.fragments += [(position, bytes(end)) for position, end in ends if end]
        while start < stop:
            start += os.pwrite(self.descriptor, view[start:stop], offset + start)

    def sync(self) -> None:
        """Force the written pages to the file server's disk."""
        os.fdatasync(self.descriptor)

    def close(self) -> None:
        """Close the file."""
        os.close(self.descriptor)


def write_fragments(path: Path, fragments: Iterable[Fragment]) -> None:
    """Complete a file after all its `PageWriter`s have synced it. Call it on one host only."""
    writer = PageWriter(path, is_shared=False)
    try:
        for offset, data in fragments:
            writer.write(data, offset)
        writer.sync()
    finally:
        writer.close()


@contextmanager
def open_to_verify(path: Path, *, is_shared: bool = True) -> Iterator[int]:
    """Yield a descriptor that reads a synced file; if it is shared, from the file server."""
    if is_shared:
        refresh(path)
    with path.open("rb", buffering=0) as file:
        if is_shared and hasattr(os, "posix_fadvise"):
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        yield file.fileno()
