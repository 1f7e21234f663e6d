"""The worker and the server loop of a one-sided parameter server."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.sync.asynchronous.memory import ADD, GET, MemoryAccess, MessageMemory, WindowMemory
from mpidl.sync.asynchronous.progress import (
    LONG_SLEEP,
    SHORT_SLEEP,
    Condition,
    ProgressEngine,
    RunningTransfer,
    Transfer,
)
from mpidl.sync.asynchronous.tickets import CLOCKS, UPDATES, Tickets

CHECK_SECONDS = 0.005  # between a server's checks for the end of the epoch
FINISHED = 1 << 40  # added to the clock of a worker that has finished the epoch


@dataclass(eq=False)
class OneSidedWorker:
    """Adds the changes of this rank's parameters to the servers' memory, and reads the result.

    Args:
        values: (n,) the model's parameters.
        ranges: The elements [start, stop) of each server. The first server is `tickets.home`.
        bound: Maximum lead over the slowest worker, in steps; None is unbounded.
        overlap: Whether a push and its pull continue during the next pass.
        staleness: The histogram to which each push is added.
    """

    values: NDArray[Any]
    engine: ProgressEngine
    memory: WindowMemory | MessageMemory
    tickets: Tickets
    ranges: Sequence[tuple[int, int]]
    bound: int | None
    overlap: bool
    staleness: Counter[int]

    def __post_init__(self) -> None:
        self._before = np.empty_like(
            self.values
        )  # the parameters of a pass; after it, their change
        # An exchange sends a change from this buffer, and receives the parameters into it.
        self._buffer = np.empty_like(self.values)
        self._exchange: RunningTransfer[int] | None = None
        self._version = 0  # updates that the parameters of the current pass include
        self._clock = 0
        self._look_ahead = 0.0
        self._slowest = 0  # a lower bound

    def next_step(self) -> int | None:
        """Claim a step and set its parameters; return its number, or None if none is left."""
        if self._exchange is None:
            self._exchange = self.engine.start(self._pull())
        if not (self.overlap and self._clock):
            self._receive()
        if self._look_ahead:
            self._before *= self._look_ahead
            self.values += self._before
            self._look_ahead = 0.0
        self._before[...] = self.values
        number = self.tickets.take()
        return number if number < self.tickets.budget else None

    def push(self, look_ahead: float) -> None:
        """Start to send the change of the parameters since `next_step`.

        Args:
            look_ahead: The multiple of this change to add to the parameters of the next pass.
        """
        self._look_ahead = look_ahead
        version = self._version
        np.subtract(self.values, self._before, out=self._before)
        if self.overlap:
            self._receive()
        self._buffer[...] = self._before
        self._clock += 1
        self._exchange = self.engine.start(self._push_and_pull(version))

    def end_epoch(self) -> None:
        """Complete the last push, and let the other workers continue without this rank."""
        if self._exchange is not None:
            self._receive()
        self.tickets.advance(FINISHED)
        self._exchange = None
        self._look_ahead = 0.0
        self._clock = 0
        self._slowest = 0

    def _receive(self) -> None:
        assert self._exchange is not None
        self._version = self.engine.result(self._exchange, "parameters from the servers")
        self.values[...] = self._buffer

    @property
    def _is_ahead(self) -> bool:
        return self.bound is not None and self._clock - self._slowest > self.bound

    def _push_and_pull(self, version: int) -> Transfer[int]:
        """Exchange the buffer, and return the number of updates that it then includes."""
        if self._is_ahead:
            self._slowest = yield from self.tickets.read_slowest()
        must_wait = self._is_ahead
        counting = self.engine.start(self.tickets.add(UPDATES, 1))
        yield from self._access(ADD if must_wait else ADD | GET)
        self.engine.start(self.tickets.add(CLOCKS + self.tickets.rank, 1))
        updates = yield from counting.join()
        self.staleness[updates - version] += 1
        if not must_wait:
            return updates + 1
        while self._is_ahead:
            yield _after(LONG_SLEEP if self.engine.is_threaded else SHORT_SLEEP)
            self._slowest = yield from self.tickets.read_slowest()
        return (yield from self._pull())

    def _pull(self) -> Transfer[int]:
        updates = yield from self.tickets.add(UPDATES, 0)
        yield from self._access(GET)
        return updates

    def _access(self, kind: MemoryAccess) -> Transfer[None]:
        accesses = [
            self.engine.start(self.memory.access(kind, server, self._buffer[start:stop]))
            for server, (start, stop) in enumerate(self.ranges, self.tickets.home)
        ]
        for access in accesses:
            yield from access.join()


def await_update(tickets: Tickets) -> Transfer[bool]:
    """On a server, wait for any worker's update; return False if all workers have finished."""
    updates = yield from tickets.add(UPDATES, 0)
    while (yield from tickets.read_slowest()) < FINISHED:
        yield _after(CHECK_SECONDS)
        if (yield from tickets.add(UPDATES, 0)) != updates:
            return True
    return False


def _after(seconds: float) -> Condition:
    deadline = time.monotonic() + seconds
    return lambda: time.monotonic() >= deadline
