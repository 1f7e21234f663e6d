"""Background thread that overlaps communication with the backward pass."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable

from mpidl.comm import mpi


class CommunicationThread:
    """Runs submitted jobs in order on a background thread.

    `drain` raises the first error; the jobs after it are skipped.

    One thread calls `submit` and `drain`. Whatever a job uses (its bucket, the group, the
    compressor) belongs to the communication thread from `submit` until `drain` returns.

    Args:
        enter: Called in the new thread before its first job, to select its GPU.
    """

    def __init__(self, enter: Callable[[], None] | None = None) -> None:
        self._enter = enter
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._done = threading.Semaphore(0)
        self._pending = 0
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._work, name="mpidl-exchange", daemon=True)
        self._thread.start()
        mpi.before_finalize(self.close)

    def submit(self, job: Callable[[], None]) -> None:
        """Enqueue a job; returns immediately."""
        self._pending += 1
        self._jobs.put(job)

    def drain(self) -> None:
        """Wait until all submitted jobs are done; raise the first error among them."""
        while self._pending:  # counted one by one: Ctrl-C can interrupt the wait
            self._done.acquire()
            self._pending -= 1
        if self._error is not None:
            error, self._error = self._error, None
            raise error

    def close(self) -> None:
        """End the thread after the jobs that are queued."""
        if self._thread.is_alive():
            self._jobs.put(None)
            self._thread.join(timeout=5)

    def _work(self) -> None:
        enter = self._enter
        while (job := self._jobs.get()) is not None:
            try:
                if self._error is None:
                    if enter is not None:  # inside the try, so that `drain` raises its error
                        enter()
                        enter = None
                    job()
            except BaseException as error:
                self._error = error
            finally:
                self._done.release()
