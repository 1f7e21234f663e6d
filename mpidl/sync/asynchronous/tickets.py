"""Shared atomic counters for step numbers, update counts and worker clocks."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

import numpy as np

from mpidl.sync.asynchronous.memory import GET, MessageMemory, WindowMemory
from mpidl.sync.asynchronous.progress import ProgressEngine, RunningTransfer, Transfer, run_local

if TYPE_CHECKING:
    from mpi4py import MPI

TICKETS, UPDATES, CLOCKS = range(3)  # offsets of the counters
MAX_PREFETCH = 8  # step numbers that a rank may claim in advance


class Tickets:
    """Hands out step numbers and counts parameter updates. Creation is collective.

    Args:
        home: The rank that stores the counters.
        node: Share the counters among these ranks of one node, instead of the engine's ranks.
        everywhere: Also keep a separate update counter on every rank.
        workers: Number of per-worker clocks to keep.

    Attributes:
        budget: Steps of the epoch.
    """

    def __init__(
        self,
        engine: ProgressEngine,
        home: int = 0,
        *,
        node: MPI.Intracomm | None = None,
        everywhere: bool = False,
        workers: int = 0,
    ) -> None:
        self.comm = engine.group.comm if node is None else node
        self.home = home
        self.rank = self.comm.Get_rank()
        self.budget = 0
        self._engine = engine
        self._workers = workers
        length = CLOCKS + workers if everywhere or self.rank == home else 0
        self._uses_messages = engine.is_threaded and node is None
        self._counters = (
            MessageMemory(engine, length, np.int64)
            if self._uses_messages
            else WindowMemory(engine, self.comm, length, np.int64)
        )
        self._claims: deque[RunningTransfer[int]] = deque()

    def open(self, budget: int) -> None:
        """Reset the step counter and the clocks for a new epoch. Collective."""
        self.budget = budget
        self._claims.clear()
        self.comm.Barrier()
        if self.rank == self.home:
            counters = np.zeros(CLOCKS + self._workers, np.int64)
            counters[UPDATES] = self.updates()
            self._counters.fill(counters)
        self.comm.Barrier()

    def take(self) -> int:
        """Claim the next step number; a value of at least `budget` means that none is left.

        Between nodes, a number is claimed during the previous pass, or several passes ahead if
        passes are shorter than a round trip.
        """
        if not self._uses_messages or self.rank == self.home:
            return self._add_now(TICKETS, 1)
        claims = self._claims
        if not claims or (not claims[0].is_done and len(claims) < MAX_PREFETCH):
            claims.append(self._engine.start(self.add(TICKETS, 1)))
        while claims:  # claims can overtake each other, so a later one may still be valid
            number = self._engine.result(claims.popleft(), "a step number")
            if number < self.budget:
                claims.append(self._engine.start(self.add(TICKETS, 1)))
                return number
        return self.budget

    def claim(self, count: int) -> int:
        """Claim `count` consecutive numbers, and return the first. They may exceed `budget`."""
        return self._add_now(TICKETS, count)

    def cancel(self) -> None:
        """Claim all remaining step numbers of the epoch."""
        self._add_now(TICKETS, self.budget)

    def taken(self) -> int:
        """Return how many step numbers have been claimed in this epoch."""
        return self._add_now(TICKETS, 0)

    def updates(self, rank: int | None = None) -> int:
        """Return the update counter stored on `rank`; by default on the rank `self.home`."""
        return self._add_now(UPDATES, 0, rank)

    def count_update(self, rank: int | None = None, *, by: int = 1) -> int:
        """Increment the update counter on `rank` (default: `self.home`); return its old value."""
        return self._add_now(UPDATES, by, rank)

    def advance(self, by: int = 1) -> None:
        """Add `by` to this rank's count of finished steps (its clock)."""
        self._add_now(CLOCKS + self.rank, by)

    def slowest(self) -> int:
        """Return the number of steps that the slowest worker has finished."""
        return self._engine.run(self.read_slowest(), "the workers' clocks")

    def _add_now(self, counter: int, increment: int, rank: int | None = None) -> int:
        adding = self.add(counter, increment, rank)
        if self._uses_messages and self.rank != (self.home if rank is None else rank):
            return self._engine.run(adding, "a shared counter")
        return run_local(adding)

    # --- nonblocking operations ---
    def add(self, counter: int, increment: int, rank: int | None = None) -> Transfer[int]:
        """Add to a counter on `rank` (default: `self.home`), and return its previous value."""
        return self._counters.fetch_and_add(self.home if rank is None else rank, counter, increment)

    def read_slowest(self) -> Transfer[int]:
        """Return the smallest clock."""
        clocks = np.empty(self._workers, np.int64)
        yield from self._counters.access(GET, self.home, clocks, CLOCKS)
        return int(clocks.min())
