"""Reports a call that takes long, such as a writer's commit, without ending it."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from mpidl.base.environment import WATCHDOG
from mpidl.base.log import logger
from mpidl.comm import mpi


class StallReporter:
    """A thread that warns once for each `watch` block that lasts too long.

    The threads share only `_deadlines`, whose single operations are atomic.
    """

    def __init__(self, rank: int, remedy: str) -> None:
        self._rank = rank
        self._remedy = remedy
        self._limit = min(mpi.set_limit(None), mpi.LONGEST)
        self._deadlines: dict[str, float] = {}  # by message
        self._closed = threading.Event()
        if self._limit:
            try:
                threading.Thread(target=self._run, name="mpidl-stalls", daemon=True).start()
            except RuntimeError:
                logger.warning(f"rank {rank} cannot start a thread to report a stall")

    @contextmanager
    def watch(self, activity: str, timeouts: int = 1) -> Iterator[None]:
        """Report a `with` block after a multiple of the watchdog's timeout."""
        seconds = timeouts * self._limit
        message = (
            f"rank {self._rank} has spent {seconds:g} s {activity} ({WATCHDOG.name}), and "
            f"continues\n  what to do: {self._remedy}"
        )
        self._deadlines[message] = time.monotonic() + seconds
        try:
            yield
        finally:
            self._deadlines.pop(message, None)

    def _run(self) -> None:
        while not self._closed.wait(self._limit / 10):
            for message, deadline in self._deadlines.copy().items():
                if time.monotonic() > deadline:
                    self._deadlines.clear()  # an enclosing block has the same cause
                    logger.warning(message)
                    break

    def close(self) -> None:
        """End the thread."""
        self._closed.set()
