"""Lets the disk work while a file is being written, so that its last fsync has little to do."""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures import Future
from functools import lru_cache
from pathlib import Path
from typing import Self

from mpidl.base.files.sharedfs.kinds import is_local
from mpidl.base.files.threads import OptionalThread

SYNC_BYTES = 8 << 20  # are written between two early syncs, at least
_is_local = lru_cache(is_local)


class BackgroundSync:
    """Runs one sync at a time in a thread, which needs no core. One thread owns the object.

    Linux may report a failed writeback only once. The owner must therefore call `finish`, or leave
    a `with` block, before it trusts its own fsync.
    """

    def __init__(self, sync: Callable[[], None]) -> None:
        self._sync = sync
        self._running: Future[None] | None = None
        self._has_threads = True

    def start(self) -> bool:
        """Start a sync if none runs, and return whether it has; raise the previous one's error."""
        if not self._has_threads or (self._running and not self._running.done()):
            return False
        self.finish()
        thread = OptionalThread("mpidl-sync")
        self._running = thread.submit(self._sync)
        self._has_threads = not thread.is_foreground
        thread.shutdown(wait=False)
        return True

    def finish(self) -> None:
        """Wait for the running sync, and raise its error."""
        if (running := self._running) is not None:
            self._running = None
            running.result()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *details: object) -> None:
        try:
            self.finish()
        except OSError:
            if kind is None:  # otherwise the block's own error is raised
                raise


class EarlySync(BackgroundSync):
    """Syncs a growing file, if it is on a local disk and no other host writes it.

    On a network file system, each sync would make the file server commit, for all of its clients.
    """

    def __init__(self, path: Path, *, spans_hosts: bool = False) -> None:
        super().__init__(self._sync_file)
        self._path = path
        self._spans_hosts = spans_hosts
        self._unsynced = 0

    def add(self, size: int) -> None:
        """Note that `size` bytes were written. This may raise the error of an earlier sync."""
        self._unsynced += size
        is_due = self._unsynced >= SYNC_BYTES and not self._spans_hosts
        if is_due and _is_local(self._path.absolute().parent) and self.start():
            self._unsynced = 0

    def _sync_file(self) -> None:
        try:  # a separate descriptor lets the writer close its own at any time
            descriptor = os.open(self._path, os.O_RDONLY)
        except OSError:
            return  # the last fsync does the work
        try:
            os.fdatasync(descriptor)
        finally:
            os.close(descriptor)
