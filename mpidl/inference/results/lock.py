"""Locks an incomplete prediction file in the same way as a run directory.

An flock would not do: it may be local to a node, and on NFS it may outlive a dead node.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from mpidl.base.files import writing
from mpidl.base.files.lock import LockFile, acquire_lock
from mpidl.comm.context import Context
from mpidl.errors import DataError, RunLockError


@contextmanager
def lock_partial(partial: Path, context: Context) -> Iterator[None]:
    """Keep other jobs from writing an incomplete prediction file. Collective.

    Raises:
        DataError: Another job writes the file; on all ranks.
    """
    folder = partial.with_name(f"{partial.name}.lock")

    def unlock(lock: LockFile) -> None:
        lock.release()
        with suppress(OSError):  # `release` keeps a folder that a killed job has created
            folder.rmdir()

    def acquire() -> None:
        try:
            with writing(partial):
                held.callback(unlock, acquire_lock(folder, os.urandom(8).hex()))
        except RunLockError as error:
            raise DataError(
                "another prediction writes this file at the moment",
                file=partial,
                remedy="wait for that prediction to end, or choose another --out",
            ) from error

    with ExitStack() as held:
        context.on_root(acquire, f"locking {partial}")
        yield
