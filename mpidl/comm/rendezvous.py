"""A barrier that names missing ranks before they have a watchdog."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Iterator
from enum import IntEnum
from typing import TYPE_CHECKING

import numpy as np

from mpidl.base.log import logger
from mpidl.comm import mpi, objects
from mpidl.comm.activity import meeting_of
from mpidl.comm.hangs.missing_ranks import (
    DEADLOCK_REMEDY,
    NAMED,
    explain_setup,
    format_missing_ranks,
)
from mpidl.comm.hangs.stacks import ThreadStack, at_line
from mpidl.comm.mpi import ABORT_LIMIT, DEFAULT_LIMIT, PATIENCE, ends_process, say_waiting
from mpidl.errors import LOST, CollectiveError

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

STAGGER = 2.0  # seconds between the reports of ranks 1, 2 to 3, 4 to 7, ... if rank 0 is missing
FIRST_WARNING = 30.0  # seconds after which a first collective names its missing ranks
PAUSE = 0.005  # polling interval in seconds


class Purpose(IntEnum):
    """What follows a rendezvous. The messages of different purposes would not match."""

    CONTEXT = 0
    GROUP = 1
    STOP = 2


class _Rendezvous:
    """Tracks which ranks have called `init`, using non-blocking collectives.

    Point-to-point messages are avoided because they could be confused with the user's messages on
    the same communicator. Rank 0 exchanges one byte with every rank. The other ranks only learn
    whether rank 0 has arrived.

    Attributes:
        votes: After `poll`, its first element is the minimum of `vote` over the ranks.
    """

    def __init__(self, comm: MPITypes.Intracomm, purpose: Purpose, vote: int = 0) -> None:
        MPI, size, rank = mpi.load(), comm.Get_size(), comm.Get_rank()
        layout = [1] * size, list(range(size)), MPI.BYTE
        self.rank = rank
        self._comm = comm
        self._ones, self._arrived = np.ones(size, np.uint8), np.zeros(size, np.uint8)
        self._called = np.zeros(1, np.uint8)
        self.votes = np.array([vote, purpose, -purpose], np.int32)
        self._requests = [
            comm.Iscatterv((self._ones, *layout) if rank == 0 else None, self._called, root=0),
            comm.Igatherv(self._ones[:1], (self._arrived, *layout) if rank == 0 else None, root=0),
            comm.Iallreduce(MPI.IN_PLACE, self.votes, op=MPI.MIN),
        ]

    def poll(self) -> Iterator[float]:
        """Yield the seconds waited so far, until all ranks have arrived.

        Raises:
            CollectiveError: On all ranks, if they have come for different purposes.
        """
        start = time.monotonic()
        while not mpi.load().Request.Testall(self._requests):
            waited = time.monotonic() - start
            yield waited
            time.sleep(0 if waited < PAUSE else PAUSE)
        if self.votes[1] != -self.votes[2]:
            places = objects.allgather(self._comm, f"is in {_name_call()}{_at_this_line()}", str)
            lines = format_missing_ranks(dict(enumerate(places)))
            what = "\n  ".join(["the ranks disagree on the collective", *lines])
            setup = explain_setup(objects.allgather(self._comm, _name_call(), str))
            raise CollectiveError(what, remedy=setup or DEADLOCK_REMEDY, agreed=True)

    @property
    def report_delay(self) -> float:
        """Seconds by which this rank lets lower ranks report first."""
        return STAGGER * max(self.rank.bit_length() - 1, 0)

    @property
    def missing(self) -> list[int]:
        """Ranks that this rank has not seen arrive."""
        if self.rank:
            return [] if self._requests[0].Test() else [0]
        # MPI leaves the buffer of an incomplete gather undefined, but no other collective shows
        # who has arrived. The result only chooses the names in a message.
        return [int(rank) for rank in np.flatnonzero(self._arrived == 0)]

    @property
    def knows_best(self) -> bool:
        """Whether this rank should report missing ranks: it is rank 0, or rank 0 is missing."""
        return self.rank == 0 or bool(self.missing)


def barrier_at_start(comm: MPITypes.Intracomm, limit: float) -> None:
    """Block until all ranks of `comm` have called this function.

    Args:
        limit: Seconds after which missing ranks are reported. The job is aborted after `PATIENCE *
            limit` seconds. 0 disables both, and may differ between the ranks.
    """
    if comm.Get_size() == 1:
        return
    limit = limit or math.inf
    with meeting_of(comm, "rendezvous").during(_name_call()):
        rendezvous = _Rendezvous(comm, Purpose.CONTEXT)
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


def await_first_collective(
    comm: MPITypes.Intracomm, purpose: Purpose, timeout: float, *, is_watched: bool
) -> bool:
    """Block until all ranks have arrived, and return whether all of them have a watchdog.

    A late rank cannot be told from one that has ended. Without a `timeout`, both get a warning.

    Args:
        is_watched: Whether this rank has a watchdog, which then reports the missing ranks.
    """
    rendezvous = _Rendezvous(comm, purpose, is_watched)
    limit = (timeout or FIRST_WARNING) + rendezvous.report_delay
    if purpose is Purpose.STOP:  # it follows a step of a solver, and has no timeout
        timeout = 0.0
        limit = DEFAULT_LIMIT
    for waited in rendezvous.poll():
        if waited > limit and rendezvous.knows_best and not is_watched:
            remedy = "call each collective on all ranks of its communicator"
            text = (
                f"the first collective has waited for over {limit:g} s for "
                f"{_name_ranks(comm, rendezvous.missing)}, which may have ended{_at_this_line()}\n"
                f"  what to do: {explain_setup([_name_call()]) or remedy}"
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
    call = _name_call()
    text = say_waiting(limit, _name_ranks(comm, missing) + _at_this_line(), kind, call)
    logger.notice(f"{call} {text}", f"{kind} on rank {comm.Get_rank()}")


def _name_call() -> str:
    name = ThreadStack(sys._getframe()).entry_point
    return "init" if name in ("", "main") else name


def _at_this_line() -> str:
    return at_line(ThreadStack(sys._getframe()).user_line)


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
