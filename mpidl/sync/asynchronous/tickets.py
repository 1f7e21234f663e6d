"""Shared atomic counters for step numbers, update counts and worker clocks."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from mpidl.collectives.api import Window

if TYPE_CHECKING:
    from mpi4py import MPI

TICKETS, UPDATES, OWN = 0, 1, 2


class Tickets:
    """Hands out step numbers and counts parameter updates, with one-sided MPI atomics.

    Args:
        home: The rank that stores the counters.
        everywhere: Also keep a separate update counter on every rank.
        workers: Number of per-worker clocks to keep.

    Attributes:
        budget: Steps of the epoch.
    """

    def __init__(
        self, comm: MPI.Intracomm, home: int = 0, *, everywhere: bool = False, workers: int = 0
    ) -> None:
        self.comm = comm
        self.home = home
        self.rank = comm.Get_rank()
        self.budget = 0
        holds = everywhere or self.rank == home
        self._counters = Window(comm, OWN + workers if holds else 0, np.int64)
        self._workers = workers
        self._clocks = np.zeros(workers, np.int64)

    def open(self, budget: int) -> None:
        """Reset the step counter and the clocks for a new epoch. Collective."""
        self.budget = budget
        self.comm.Barrier()
        if self.rank == self.home:
            for place in (TICKETS, *range(OWN, OWN + self._workers)):
                self._counters.reset(self.home, place)
        self.comm.Barrier()

    def take(self) -> int:
        """Claim the next step number; a value of at least `budget` means that none is left."""
        return self._counters.fetch_and_add(self.home, TICKETS)

    def updates(self, rank: int | None = None) -> int:
        """Return the update counter stored on `rank`; by default on the rank `self.home`."""
        return self._counters.fetch(self.home if rank is None else rank, UPDATES)

    def count_update(self, rank: int | None = None) -> int:
        """Increment the update counter on `rank` (default: `self.home`); return its old value."""
        return self._counters.fetch_and_add(self.home if rank is None else rank, UPDATES)

    def advance(self, by: int = 1) -> None:
        """Add `by` to this rank's count of finished steps (its clock)."""
        self._counters.fetch_and_add(self.home, OWN + self.rank, by)

    def slowest(self) -> int:
        """Return the number of steps that the slowest worker has finished."""
        self._counters.get(self.home, self._clocks, OWN)
        return int(self._clocks.min())
