"""The lock of objects whose calls share one workspace."""

from __future__ import annotations

from threading import RLock


class CopyableLock:
    """A reentrant lock, whose deep copy is a new one."""

    def __init__(self) -> None:
        self._lock = RLock()

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *error: object) -> None:
        self._lock.release()

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return CopyableLock, ()
