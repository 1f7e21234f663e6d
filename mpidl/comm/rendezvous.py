"""A barrier that names missing ranks before they have a watchdog."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

import numpy as np

from mpidl.comm import mpi
from mpidl.comm.mpi import ABORT_LIMIT, PATIENCE, ends_process, say_waiting
from mpidl.errors import LOST
from mpidl.log import logger

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

STAGGER = 2.0  # seconds between the reports of ranks 1, 2 to 3, 4 to 7, ... if rank 0 is missing
FIRST_WARNING = 30.0  # seconds after which a first collective names its missing ranks
PAUSE = 0.005  # polling interval in seconds
NAMED = 20  # maximum number of ranks listed in a message


class _Rendezvous:
    """Tracks which ranks have called `init`, using non-blocking collectives.

    Point-to-point messages are avoided because they could be confused with the user's messages on
    the same communicator. Rank 0 exchanges one byte with every rank. The other ranks only learn
    whether rank 0 has arrived.

    Attributes:
        votes: After `poll`, the minimum of `vote` over the ranks.
    """

    def __init__(self, comm: MPITypes.Intracomm, vote: int = 0) -> None:
        MPI, size, rank = mpi.load(), comm.Get_size(), comm.Get_rank()
        layout = [1] * size, list(range(size)), MPI.BYTE
        self.rank = rank
        self._ones, self._arrived = np.ones(size, np.uint8), np.zeros(size, np.uint8)
        self._called = np.zeros(1, np.uint8)
        self.votes = np.array([vote], np.int32)
        self._requests = [
            comm.Iscatterv((self._ones, *layout) if rank == 0 else None, self._called, root=0),
            comm.Igatherv(self._ones[:1], (self._arrived, *layout) if rank == 0 else None, root=0),
            comm.Iallreduce(MPI.IN_PLACE, self.votes, op=MPI.MIN),
        ]

    def poll(self) -> Iterator[float]:
        """Yield the seconds waited so far, until all ranks have arrived."""
        start = time.monotonic()
        while not mpi.load().Request.Testall(self._requests):
            waited = time.monotonic() - start
            yield waited
            time.sleep(0 if waited < PAUSE else PAUSE)

    @property
    def report_delay(self) -> float:
        """Seconds by which this rank lets lower ranks report first."""
        return STAGGER * max(self.rank.bit_length() - 1, 0)

    @property
    def missing(self) -> list[int]:
        """Ranks that this rank has not seen arrive."""
        known = self._arrived if self.rank == 0 else self._called
        return [int(rank) for rank in np.flatnonzero(known == 0)]

    @property
    def knows_best(self) -> bool:
        """Whether this rank should report missing ranks: it is rank 0, or rank 0 is missing."""
        return self.rank == 0 or not self._called[0]


def barrier_at_start(comm: MPITypes.Intracomm, limit: float) -> None:
    """Block until all ranks of `comm` have called this function.

    Args:
        limit: Seconds after which missing ranks are reported. The job is aborted after `PATIENCE *
            limit` seconds. If 0, return without waiting.
    """
    if comm.Get_size() == 1 or not limit:
        return
    rendezvous = _Rendezvous(comm)
    warned = False
    longest = PATIENCE * limit + rendezvous.report_delay
    for waited in rendezvous.poll():
        if waited > limit and not warned:
            warned = True
            if rendezvous.knows_best and rendezvous.rank <= 1:
                _say_missing(comm, rendezvous.missing, limit, "warning")
        if waited > longest and rendezvous.knows_best:
            _say_missing(comm, rendezvous.missing, PATIENCE * limit, "error")
            with ends_process(ABORT_LIMIT):
                comm.Abort(LOST)


def await_first_collective(comm: MPITypes.Intracomm, timeout: float, *, is_watched: bool) -> bool:
    """Block until all ranks have arrived, and return whether all of them have a watchdog.

    A late rank cannot be told from one that has ended. Without a `timeout`, both get a warning.

    Args:
        is_watched: Whether this rank has a watchdog, which then reports the missing ranks.
    """
    rendezvous = _Rendezvous(comm, is_watched)
    limit = (timeout or FIRST_WARNING) + rendezvous.report_delay
    for waited in rendezvous.poll():
        if waited > limit and rendezvous.knows_best and not is_watched:
            text = (
                f"the first collective has waited for over {limit:g} s for "
                f"{_name_ranks(comm, rendezvous.missing)}, which may have ended\n"
                "  what to do: call each collective on all ranks of its communicator"
            )
            if timeout:
                logger.error(text, rank=rendezvous.rank)
                with ends_process(ABORT_LIMIT):
                    comm.Abort(LOST)
            elif rendezvous.rank <= 1:
                logger.warning(text)
            limit = math.inf
    return bool(rendezvous.votes[0])


def _say_missing(comm: MPITypes.Intracomm, missing: list[int], limit: float, kind: str) -> None:
    who = _name_ranks(comm, missing)
    logger.notice(f"init {say_waiting(limit, who, kind)}", f"{kind} on rank {comm.Get_rank()}")


def _name_ranks(comm: MPITypes.Intracomm, missing: list[int]) -> str:
    MPI, size = mpi.load(), comm.Get_size()
    world = MPI.Group.Translate_ranks(comm.Get_group(), missing, MPI.COMM_WORLD.Get_group())
    part = size < MPI.COMM_WORLD.Get_size()
    names = [
        f"{rank} (rank {world_rank} of the job)" if part else str(rank)
        for rank, world_rank in zip(missing[:NAMED], world[:NAMED], strict=True)
    ]
    more = f" and {len(missing) - NAMED} others" if len(missing) > NAMED else ""
    return f"rank{'s' * (len(missing) > 1)} {', '.join(names)}{more} of {size}"
