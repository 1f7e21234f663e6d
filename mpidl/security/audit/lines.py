"""A file of lines, each of which is written whole or not at all."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path

from mpidl.errors import DataError, os_remedy, strerror


class writing_log:
    """Turns errors of the operating system in this block into our own."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, OSError):
            code = error.errno or 0
            raise DataError(
                f"the audit log cannot be written: {strerror(code)}",
                file=self._path,
                remedy=os_remedy(code),
            ) from error


class Lines:
    """A file that lines are added to.

    What is left of a line that could not be written is cut off, so that the next one stands where
    it should: a disk that was full for a while does not make an honest log look forged.

    Args:
        path: The file to append to.
        size: Bytes that are right; what follows is cut off.

    Raises:
        DataError: It cannot be written.
    """

    def __init__(self, path: Path, handle: int, size: int) -> None:
        self.path = path
        self.handle = handle
        self._size = size
        with writing_log(path):
            os.ftruncate(handle, size)
        self._is_torn = False

    def append(self, line: bytes, *, sync: bool = False) -> None:
        """Add a line.

        Args:
            line: The line, with its line feed.
            sync: Also force it to disk.

        Raises:
            DataError: It cannot be written; the file is as before.
        """
        with writing_log(self.path):
            self._cut()
            self._is_torn = True
            try:
                if os.write(self.handle, line) != len(line):
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                if sync:
                    os.fsync(self.handle)
            except OSError:
                with suppress(OSError):  # then before the next line
                    self._cut()
                raise
            self._is_torn = False
            self._size += len(line)

    def _cut(self) -> None:
        if self._is_torn:
            os.ftruncate(self.handle, self._size)
            self._is_torn = False

    def sync(self) -> None:
        """Force all of it to disk.

        Raises:
            DataError: It cannot be written.
        """
        with writing_log(self.path):
            os.fsync(self.handle)

    def close(self) -> None:
        """Let the file go."""
        os.close(self.handle)
