"""Reads bytes at file offsets, whether the file is plain, encrypted or still being staged."""

from __future__ import annotations

import fcntl
import io
import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from mpidl.data.schema.ranges import Indices
from mpidl.data.storage.locations import Bytes
from mpidl.data.storage.native import read_exactly, read_rows
from mpidl.data.storage.row_readers import RowReader, SealedRows
from mpidl.data.storage.staged_copy import ArrivingFile, read_arriving_rows
from mpidl.storage import MAGIC, open_encrypted, refuse_plain

FD_SETSIZE = 1024
ReadBytes = Callable[[int, int], Bytes]  # (offset, size) -> exactly these bytes, or an OSError


class FileBytes:
    """The plaintext of an open file. Any thread may read.

    Args:
        arriving: The file's staging state; reads then wait for their bytes.

    Attributes:
        size: Bytes of plaintext.
        read_rows: Reads many ranges in one call.
    """

    def __init__(self, path: Path, arriving: ArrivingFile | None = None) -> None:
        self._arriving = arriving
        self.descriptor = _open_descriptor(path)
        # A finalizer, so that a reader that is never closed does not leak the descriptor
        self._finalizer = weakref.finalize(self, os.close, self.descriptor)
        self._finalizer.atexit = False  # a daemon thread may still be reading at exit
        self.read_rows: RowReader = partial(read_rows, self.descriptor)
        if arriving is not None:
            arriving.wait(0, len(MAGIC))
            self.read_rows = partial(read_arriving_rows, self.descriptor, arriving)
        self.is_sealed = os.pread(self.descriptor, len(MAGIC), 0) == MAGIC
        if not self.is_sealed:
            refuse_plain(path)
            self.size = os.lseek(self.descriptor, 0, os.SEEK_END)
            return
        if arriving is not None:
            arriving.wait_done()
        self._finalizer.detach()
        self._sealed = open_encrypted(path, self.descriptor)
        self.size = self._sealed.size
        self.read_rows = SealedRows(self._sealed).read_rows

    def read(self, offset: int, size: int) -> Bytes:
        """Return `size` bytes from `offset` on."""
        check_extent(offset, size, self.size)
        if self.is_sealed:
            return self.read_ranges(np.array([offset]), np.array([offset + size]))
        data = np.empty(size, np.uint8)
        if self._arriving is not None:
            self._arriving.wait(offset, offset + size)
        read_exactly(self.descriptor, data.data, offset)
        return data

    def read_ranges(self, starts: Indices, stops: Indices) -> Bytes:
        """Return the concatenation of byte ranges, which are read in one call without the GIL."""
        check_extent(int(starts.min()), int(stops.max() - starts.min()), self.size)
        data = np.empty(int((stops - starts).sum()), np.uint8)
        ranges = np.stack([starts, stops], axis=1)
        self.read_rows(ranges, np.zeros(1, np.int64), data[:, None], chunk_rows=self.size)
        return data

    def close(self) -> None:
        self._finalizer()
        if self.is_sealed:
            self._sealed.close()


def check_extent(offset: int, size: int, end: int) -> None:
    """Raise `OSError` if a byte range is not within a file of `end` bytes."""
    if not 0 <= offset <= offset + size <= end:
        raise OSError(f"the file ends at byte {end}, but has data up to byte {offset + size}")


def _open_descriptor(path: Path) -> int:
    """Open a file, leaving low descriptors to code that calls select(), which takes no others."""
    descriptor = os.open(path, os.O_RDONLY)
    if FD_SETSIZE // 2 <= descriptor < FD_SETSIZE:
        with suppress(OSError):  # the process may have no higher descriptors
            moved = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, FD_SETSIZE)
            os.close(descriptor)
            return moved
    return descriptor


class OffsetStream(io.RawIOBase):
    """A file object of `size` bytes, through which h5py reads from a `ReadBytes` function."""

    def __init__(self, read: ReadBytes, size: int) -> None:
        self._read = read
        self._size = size
        self._position = 0

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def tell(self) -> int:
        return self._position

    def readinto(self, memory: Any) -> int:
        view = memoryview(memory).cast("B")
        count = max(0, min(len(view), self._size - self._position))
        if count:
            view[:count] = self._read(self._position, count).data
        self._position += count
        return count
