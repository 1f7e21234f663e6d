"""A file object through which HDF5 writes plain or encrypted files."""

from __future__ import annotations

import fcntl
import io
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from mpidl.storage import SealedWriter, SealingKey


class _PlainFile:
    """An unencrypted file open for writing, with the interface of the encrypting `SealedWriter`."""

    def __init__(self, path: Path | str, mode: str) -> None:
        self.file = os.open(path, os.O_RDWR | (os.O_CREAT if mode == "w" else 0), 0o666)

    @property
    def size(self) -> int:
        return os.fstat(self.file).st_size

    def start(self) -> None:
        os.ftruncate(self.file, 0)

    def read_into(self, memory: Any, offset: int) -> int:
        return os.preadv(self.file, [memory], offset)

    def write(self, data: Any, offset: int) -> None:
        rest = memoryview(data).cast("B")
        while rest:
            count = os.pwrite(self.file, rest, offset)
            rest, offset = rest[count:], offset + count

    def truncate(self, size: int) -> None:
        os.ftruncate(self.file, size)

    def finish(self) -> None:
        """Do nothing: a plain file needs no trailer."""

    def close(self) -> None:
        if self.file >= 0:
            os.close(self.file)
        self.file = -1


class WrittenFile(io.RawIOBase):
    """A file object for h5py that records write errors instead of raising them.

    HDF5 crashes if a flush fails. The first error is therefore kept in `error`, and later writes
    are dropped. The file is locked against other writers if the file system supports locks.

    Args:
        mode: "r+" or "w".
        seal: Key to encrypt the file with, in mode "w".
    """

    def __init__(self, path: Path | str, mode: str, seal: SealingKey | None = None) -> None:
        try:
            self._target = _open(path, mode, seal)
        except BaseException:
            super().close()  # or the finalizer would close a target that does not exist
            raise
        self._position = 0
        self.error: OSError | None = None
        _lock(self._target)
        if mode == "w":
            try:
                self._target.start()
            except OSError:
                self.close()  # its lock would refuse a retry
                raise

    def _write(self, action: Callable[[], None]) -> None:
        if self.error is None:
            try:
                action()
            except OSError as error:
                self.error = error

    @property
    def size(self) -> int:
        return self._target.size

    def read_at(self, offset: int, size: int) -> NDArray[np.uint8]:
        """Read written bytes back, or raise the `OSError` of an earlier write."""
        if self.error is not None:
            raise self.error
        data = np.empty(size, np.uint8)
        if self._target.read_into(data.data, offset) != size:
            raise OSError("the file is shorter than what was written to it")
        return data

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        if whence == os.SEEK_END:
            offset += self._target.size
        elif whence == os.SEEK_CUR:
            offset += self._position
        self._position = offset
        return self._position

    def tell(self) -> int:
        return self._position

    def readinto(self, memory: Any) -> int:
        count = self._target.read_into(memory, self._position)
        self._position += count
        return count

    def write(self, data: Any) -> int:
        """Write all of `data` and return its size. After a failed write, discard it instead."""
        size, offset = memoryview(data).nbytes, self._position
        self._write(lambda: self._target.write(data, offset))
        self._position += size
        return size

    def truncate(self, size: int | None = None) -> int:
        wanted = self._position if size is None else size
        self._write(lambda: self._target.truncate(wanted))
        return wanted

    def commit(self) -> None:
        """Finalize the file after HDF5 has closed it, or raise the `OSError` of a failed write."""
        self._write(self._target.finish)
        if self.error is not None:
            raise self.error

    def close(self) -> None:
        """Close the file, which releases its lock."""
        if not self.closed:
            super().close()
            self._target.close()


def _open(path: Path | str, mode: str, seal: SealingKey | None) -> _PlainFile | SealedWriter:
    if seal is None:
        return _PlainFile(path, mode)
    if mode != "w":
        raise ValueError("an encrypted (sealed) file cannot be modified: mode must be 'w'")
    from mpidl.storage import SealedWriter

    return SealedWriter(path, seal)


def _lock(target: _PlainFile | SealedWriter) -> None:
    """Lock an open file against other writers, if the file system supports locks.

    HDF5_USE_FILE_LOCKING=FALSE disables the lock, as it does in HDF5.

    Raises:
        BlockingIOError: Another process holds the lock.
    """
    if os.environ.get("HDF5_USE_FILE_LOCKING", "").upper() in ("FALSE", "0"):
        return
    try:
        fcntl.flock(target.file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        target.close()
        raise
    except OSError:
        pass
