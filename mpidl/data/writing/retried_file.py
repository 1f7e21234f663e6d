"""A file that stays open between a writer's calls, and whose calls outlast an outage."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from mpidl.base.files import sharedfs, writing
from mpidl.base.files.early_sync import EarlySync
from mpidl.base.files.outages import retry_io


class RetriedFile:
    """A file that is opened or created on first use, and opened again after an error.

    Args:
        early: Syncs the file while it grows. Its errors count as those of `sync`.
    """

    def __init__(self, path: Path, early: EarlySync | None = None) -> None:
        self.path = path
        self._early = early
        self._descriptor = -1
        self._has_failed = False  # since the last sync

    def write(self, data: bytes | memoryview, offset: int) -> None:
        """Write all of `data`."""
        self._retry(partial(self._write_at, data, offset))
        if self._early:
            self._retry(partial(self._early.add, len(data)))

    def truncate(self, size: int) -> None:
        """Set the size of the file."""
        self._retry(lambda: os.ftruncate(self._descriptor, size))

    def sync(self, unsynced: Sequence[tuple[int, int]], verify: Callable[[], object]) -> None:
        """Make all writes durable, and visible to other hosts.

        After an error, Linux may have marked unwritten pages as clean, so that a second fsync
        succeeds without them. They are then written again from the cache.

        Args:
            unsynced: The offset and size of each small range that was written since the last sync.
            verify: Reads those ranges, and raises an error if the cache has dropped any page.
        """

        def attempt() -> None:
            for offset, size in unsynced if self._has_failed else ():
                self._write_at(os.pread(self._descriptor, size, offset), offset)
            os.fsync(self._descriptor)
            if self._early:
                self._early.finish()
            if self._has_failed:
                verify()
            self._has_failed = False

        self._retry(attempt)

    def close(self) -> None:
        """Close the file. What was not synced is no longer needed, so errors are ignored."""
        if self._descriptor >= 0:
            with suppress(OSError):
                os.close(self._descriptor)
        self._descriptor = -1

    def delete(self) -> None:
        """Close the file, and delete it if possible. Its folder is removed later in any case."""
        self.close()
        with suppress(OSError):
            self.path.unlink()

    def _write_at(self, data: bytes | memoryview, offset: int) -> None:
        done = 0
        while done < len(data):
            done += os.pwrite(self._descriptor, data[done:], offset + done)

    def _retry(self, action: Callable[[], None]) -> None:
        def attempt() -> None:
            with writing(self.path):
                try:
                    if self._descriptor < 0:
                        sharedfs.refresh(self.path)
                        self._descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o666)
                    action()
                except OSError:
                    self._has_failed = True
                    self.close()  # a stale handle never works again
                    raise

        retry_io(attempt)
