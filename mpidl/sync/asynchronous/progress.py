"""The progress engine of asynchronous strategies, which communicates while a rank computes.

Over TCP, MPI moves data only during MPI calls, and its blocking calls spin. Communication is
therefore written as generators ("transfers") that make only nonblocking calls. One thread polls
them all, and sleeps between polls.
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass
from functools import cache
from typing import Any, Generic, TypeVar

import numpy as np

from mpidl.base.log import logger
from mpidl.collectives import Group
from mpidl.comm import mpi
from mpidl.comm.context import Context
from mpidl.comm.polling import drive_mpi

T = TypeVar("T")
Condition = Callable[[], bool]
# A transfer yields what it waits for: MPI requests in the expected order of completion, or a
# condition that may stay false for long.
Transfer = Generator[list[Any] | Condition, None, T]

# Seconds between polls
SHORT_SLEEP = 5e-5  # of a thread that waits for a transfer
BUSY_SLEEP = 1e-3  # of the engine's thread, while requests are pending
LONG_SLEEP = 4e-3  # of the engine's thread otherwise
CROWDED_SLEEP = 0.05  # at most, of a waiting thread on a node with far more ranks than cores
BARRIER = 0  # tag, below those of collectives
TESTS = 2  # failed tests per poll; MPI may move only one fragment of a message in each call


@dataclass(eq=False)
class RunningTransfer(Generic[T]):
    """A started transfer.

    Attributes:
        awaited: The value that the transfer has yielded last.
        result: Its return value, once `is_done` is set.
    """

    transfer: Transfer[T]
    awaited: list[Any] | Condition
    is_done: bool = False
    result: T | None = None

    def advance(self) -> bool:
        """Run the transfer until it has to wait; return whether it has advanced."""
        has_advanced = False
        while not self.is_done and self._is_ready():
            has_advanced = True
            try:
                self.awaited = next(self.transfer)
            except StopIteration as end:
                self.result = end.value
                self.is_done = True
        return has_advanced

    def join(self) -> Transfer[T]:
        """Wait for this transfer within another transfer, and return its result."""
        if not self.is_done:
            yield lambda: self.is_done
        return self.result  # type: ignore[return-value]

    def _is_ready(self) -> bool:
        if not isinstance(self.awaited, list):
            return self.awaited()
        misses = 0
        while self.awaited and misses < TESTS:
            if self.awaited[0].Test():
                del self.awaited[0]
            else:
                misses += 1
        return not self.awaited


class ProgressEngine:
    """Runs a strategy's transfers, on a thread from `open` to `close`. Creation is collective.

    Transfers run one at a time under a lock, on the engine's thread or on the thread that
    awaits a transfer. The first error of any transfer is raised by all later calls.

    Args:
        overlap: Use a thread even on a single node.
        exposes_memory: Whether ranks access each other's parameters. With encrypted messages, that
            needs a thread even on a single node.

    Attributes:
        is_threaded: If False, transfers advance only in `start` and in waits.
        services: Each `open` starts these endless transfers, which answer other ranks.
        cleanups: Called when the group is freed, after the thread has ended.
    """

    def __init__(
        self, context: Context, group: Group, *, overlap: bool = False, exposes_memory: bool = False
    ) -> None:
        self.group = group
        is_required = exposes_memory and group.protected  # `open_parameter_memory` enforces it
        is_wanted = is_required or overlap or group.node_count > 1
        self.is_threaded = is_wanted and all(
            context.allgather_object(context.threads_allowed, bool)
        )
        if is_wanted and not (self.is_threaded or is_required) and context.is_root:
            _report_missing_threads()
        self._is_crowded = context.local_size > 2 * (os.cpu_count() or 1)
        self.services: list[Callable[[], Transfer[None]]] = []
        group.is_lockstep = False
        self._running: list[RunningTransfer[Any]] = []
        self._started: deque[RunningTransfer[Any]] = deque()  # since the last poll
        self._lock = threading.Lock()
        self._wake = threading.Event()
        self._thread: threading.Thread | None = None
        self._unawaited = threading.Event()
        self._unawaited.set()
        self._error: Exception | None = None
        self.cleanups: list[Callable[[], None]] = []
        group.cleanups.append(self._free)

    def _free(self) -> None:
        self.close()
        while self.cleanups:
            self.cleanups.pop()()

    @property
    def is_open(self) -> bool:
        """Whether the thread is running."""
        return self._thread is not None

    def open(self) -> None:
        """Start the services and the thread, if the engine is threaded."""
        if not self.is_threaded or self.is_open:
            return
        for service in self.services:
            self.start(service())
        self._thread = threading.Thread(target=self._work, name="mpidl-progress", daemon=True)
        _open_engines().add(self)
        self._thread.start()

    def finish(self) -> None:
        """Answer other ranks until all have completed their transfers, then close. Collective."""
        if self.is_open:
            with self.group.during("the end of the epoch"):
                self.wait(self._is_idle)
                self.start(self._barrier())
                self.wait(self._is_idle)
            self.close()

    def _is_idle(self) -> bool:
        with self._lock:
            return len(self._running) + len(self._started) <= len(self.services)

    def _barrier(self) -> Transfer[None]:
        """Wait for all ranks. An encrypted communicator has no `Ibarrier`."""
        group = self.group
        outgoing, incoming = np.zeros((2, 1), np.uint8)
        for power in range((group.size - 1).bit_length()):
            yield [
                group.comm.Irecv(incoming, (group.rank - (1 << power)) % group.size, BARRIER),
                group.comm.Isend(outgoing, (group.rank + (1 << power)) % group.size, BARRIER),
            ]

    def close(self) -> None:
        """End the thread and the services."""
        if (thread := self._thread) is not None:
            self._thread = None
            self._wake.set()
            thread.join()
            self._running = []
            self._started.clear()

    def start(self, transfer: Transfer[T]) -> RunningTransfer[T]:
        """Hand a transfer to the thread. Without a thread, run it until it has to wait."""
        if self._error is not None:
            raise self._error
        running = RunningTransfer(transfer, [])
        if self.is_open:
            self._started.append(running)  # without the lock, which a poll can hold for long
            self._wake.set()
            return running
        running.advance()
        if not running.is_done:
            self._started.append(running)
        return running

    def run(self, transfer: Transfer[T], what: str) -> T:
        """Start a transfer and return its result. `what` names it in the watchdog's report."""
        return self.result(self.start(transfer), what)

    def result(self, running: RunningTransfer[T], what: str) -> T:
        """Wait for a transfer and return its result. `what` names it in the watchdog's report."""
        if not running.is_done:
            with self.group.during(what):
                self.wait(lambda: running.is_done)
        return running.result  # type: ignore[return-value]

    def wait(self, condition: Condition, *, spin: bool = False) -> None:
        """Poll the transfers until `condition` holds.

        Args:
            spin: Do not sleep between polls, unless the node has far more ranks than cores.
        """
        pause = LONG_SLEEP
        self._unawaited.clear()
        try:
            while not condition():
                if self.poll():
                    continue
                if not any(isinstance(running.awaited, list) for running in self._running):
                    drive_mpi()  # no request was tested, and a condition may make no MPI call
                if self._is_crowded:  # polls would take the cores from the awaited ranks
                    time.sleep(pause)
                    pause = min(2 * pause, CROWDED_SLEEP)
                elif not spin:
                    time.sleep(SHORT_SLEEP)
        finally:
            self._unawaited.set()

    def poll(self) -> bool:
        """Advance all transfers; return whether any has advanced."""
        with self._lock:
            if self._error is not None:
                raise self._error
            try:
                advanced = [running.advance() for running in self._running]
                while self._started:
                    self._running.append(self._started.popleft())
                    advanced.append(self._running[-1].advance())
            except Exception as error:
                self._error = error
                raise
            self._running = [running for running in self._running if not running.is_done]
        return any(advanced)

    def _work(self) -> None:
        try:
            while self.is_open and self._error is None:
                self._unawaited.wait()  # a waiting thread polls by itself
                self._wake.clear()
                is_busy = self.poll()
                is_busy |= any(isinstance(running.awaited, list) for running in self._running)
                if self._running:
                    self._wake.wait(BUSY_SLEEP if is_busy else LONG_SLEEP)
                elif self.is_open:
                    self._wake.wait()
        except Exception as error:
            self._error = error
        finally:
            _open_engines().discard(self)


def run_local(transfer: Transfer[T]) -> T:
    """Run a transfer that never waits, such as an access to this rank's memory, on this thread."""
    try:
        next(transfer)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a local transfer must not wait")


@cache
def _open_engines() -> set[ProgressEngine]:
    """Return the engines whose threads must end before MPI is finalized, as after an error."""
    engines: set[ProgressEngine] = set()

    def close_all() -> None:
        for engine in list(engines):
            engine.close()

    mpi.before_finalize(close_all)
    mpi.stop_in_finalize(close_all)
    return engines


@cache
def _report_missing_threads() -> None:
    logger.notice(
        "MPI does not provide MPI_THREAD_MULTIPLE, so asynchronous strategies communicate only "
        "between passes, and a slow node can delay the others"
    )
