"""The lock of objects whose calls share one workspace."""

from __future__ import annotations

import os
from threading import RLock
from weakref import WeakSet

_locks: WeakSet[CopyableLock] = WeakSet()


class CopyableLock:
    """A reentrant lock, whose deep copy is a new one."""

    def __init__(self) -> None:
        self._lock = RLock()
        _locks.add(self)

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *error: object) -> None:
        self._lock.release()

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return CopyableLock, ()


def _replace_orphaned_locks() -> None:
    """Replace the locks whose holders are threads that a fork has not copied."""
    for each in _locks:
        if each._lock.acquire(blocking=False):
            each._lock.release()
        else:
            each._lock = RLock()


os.register_at_fork(after_in_child=_replace_orphaned_locks)
