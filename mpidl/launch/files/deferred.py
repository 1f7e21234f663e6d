"""Keeps `open(path, "wb")` from emptying a checkpoint before `torch.save` can replace it safely."""

from __future__ import annotations

import io
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

_HEAD_BYTES = 512  # includes the name of an archive's first entry


def is_torch_archive(path: str) -> bool:
    """Return whether a path is a regular file that `torch.save` has written."""
    with suppress(OSError, ValueError):
        if Path(path).is_file():
            with io.FileIO(path) as file:
                head = file.read(_HEAD_BYTES)
            return head.startswith(b"PK") and b"/data.pkl" in head
    return False


def _version(file: str | int) -> tuple[int, ...]:
    status = os.stat(file)  # noqa: PTH116 (it may be a descriptor)
    return status.st_ino, status.st_mtime_ns, status.st_size


class DeferredFile(io.FileIO):
    """An existing file in mode "wb" that is emptied only when it is first used, or closed."""

    _old: tuple[int, ...] = ()  # the version of the content that is yet to be dropped

    def __init__(self, name: str) -> None:
        super().__init__(name, "wb", opener=lambda path, flags: os.open(path, flags & ~os.O_TRUNC))
        self._path = str(Path(name).absolute())
        self._old = _version(super().fileno())

    @property
    def is_untouched(self) -> bool:
        """Return whether the path still has the content that it had when it was opened."""
        return Path(self._path).exists() and _version(self._path) == self._old

    @contextmanager
    def detached(self) -> Iterator[str]:
        """Yield the path for a save, and then refer to the file that is there."""
        self._old = ()
        self._redirect(os.devnull)
        try:
            yield self._path
        finally:
            self._redirect(self._path)

    def _redirect(self, path: str) -> None:
        descriptor = os.open(path, os.O_WRONLY)
        os.dup2(descriptor, super().fileno(), inheritable=False)
        os.close(descriptor)

    def _empty(self) -> None:
        old, self._old = self._old, ()
        if old and _version(super().fileno()) == old:  # or else another writer has filled it
            super().truncate(0)

    def write(self, content: Any, /) -> int:
        """Empty the file if that is due, and write."""
        self._empty()
        return super().write(content)

    def truncate(self, size: int | None = None, /) -> int:
        """Empty the file if that is due, and resize it."""
        self._empty()
        return super().truncate(size)

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        """Empty the file if that is due, and set the position."""
        self._empty()
        return super().seek(offset, whence)

    def fileno(self) -> int:
        """Empty the file if that is due, and return its descriptor."""
        self._empty()
        return super().fileno()

    def close(self) -> None:
        """Empty the file if that is due, and close it."""
        try:
            self._empty()
        finally:
            super().close()
