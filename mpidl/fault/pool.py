"""The ranks that are left of a job, with the spares among them."""

from __future__ import annotations

import os
import re
import signal
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from mpidl.collectives import watchdog
from mpidl.comm import mpi, objects
from mpidl.comm.context import Context, renew
from mpidl.comm.monitoring import losses
from mpidl.comm.monitoring.activity import Activity, watched
from mpidl.errors import PlatformError
from mpidl.fault.section import FaultConfig


class Member(msgspec.Struct, frozen=True):
    """A process of the job.

    Attributes:
        process: Rank in `MPI.COMM_WORLD`, which never changes.
        rank: Rank among those that train; -1 for a spare.
        pid: Process ID on its node.
        place: Rank at the start, or that of the rank that it has replaced; -1 for a spare.
    """

    process: int
    rank: int
    host: str
    pid: int
    place: int = -1


def assign_ranks(members: Sequence[Member], spares: int) -> list[Member]:
    """At the start ranks are numbered node by node, and the last ones are the spares.

    Args:
        members: Members of the whole job, in order.
        spares: Number of spare ranks at the start.
    """
    order = _by_node(members)[: len(members) - spares]
    return _number(
        members, [msgspec.structs.replace(m, place=rank) for rank, m in enumerate(order)]
    )


def reassign_ranks(
    before: Sequence[Member],
    present: Sequence[Member],
    fits: Callable[[int], int] = lambda ranks: ranks,
) -> list[Member]:
    """Spares take the places of lost ranks; where there are none left, the others close up.

    Args:
        before: Members at the last assignment.
        present: Members that are left.
        fits: Returns how many of a number of ranks can train together; the others wait as spares.

    Returns:
        Those who are left, in the order of `present`.
    """
    here = {member.process for member in present}
    training = sorted((one for one in before if one.rank >= 0), key=lambda member: member.rank)
    empty = [member for member in training if member.process not in here]
    waiting = [member for member in before if member.rank < 0 and member.process in here]
    taken = {
        gone.process: msgspec.structs.replace(member, place=gone.place)
        for member, gone in zip(waiting, empty, strict=False)
    }
    assigned = [taken.get(member.process, member) for member in training]
    assigned = [member for member in assigned if member.process in here]
    if len(taken) < len(empty):
        assigned = _by_node(assigned)
        assigned = assigned[: fits(len(assigned))]
    return _number(present, assigned)


def lost(before: Sequence[Member], present: Sequence[Member]) -> list[Member]:
    """Who was there and is not any more."""
    here = {member.process for member in present}
    return [member for member in before if member.process not in here]


def _by_node(members: Sequence[Member]) -> list[Member]:
    """The same, those of one node behind each other."""
    first: dict[str, int] = {}
    for index, member in enumerate(members):
        first.setdefault(member.host, index)
    return sorted(members, key=lambda member: first[member.host])


def _number(members: Sequence[Member], assigned: Sequence[Member]) -> list[Member]:
    """Give ranks in the order of `assigned`; the others wait."""
    found = {
        member.process: msgspec.structs.replace(member, rank=rank)
        for rank, member in enumerate(assigned)
    }
    return [
        found.get(member.process) or msgspec.structs.replace(member, rank=-1, place=-1)
        for member in members
    ]


MAPS = Path("/proc/self/maps")


@dataclass(frozen=True)
class LostRanks:
    """What has happened since the work was begun the last time.

    Attributes:
        lost: Members that are gone, with the ranks that they had.
        since: When this rank noticed (`time.monotonic`); None on a rank that was a spare.
        places: For each rank that trains now, which rank of the start it is, or has replaced.
    """

    lost: tuple[Member, ...]
    since: float | None
    places: tuple[int, ...] = ()

    def __str__(self) -> str:
        """For people: "rank 2 (node1)"."""
        return ", ".join(
            f"rank {member.rank} ({member.host})"
            if member.rank >= 0
            else f"a spare ({member.host})"
            for member in self.lost
        )


class Pool:
    """All ranks that are left.

    Args:
        fits: Returns how many of a number of ranks can train together; 0 if none.
        patience: Seconds that ranks may take to come together after a loss.

    Attributes:
        comm: Communicator of all ranks that are left.
        members: Members at the last call of `assign`.
        since: When this rank noticed the last loss (`time.monotonic`).
    """

    def __init__(
        self,
        context: Context,
        config: FaultConfig,
        fits: Callable[[int], int],
        patience: Callable[[], float],
    ) -> None:
        self.config = config
        self.patience = patience
        self.members: list[Member] = []
        self.since: float | None = None
        self._fits = fits
        self._context = context
        self._assigned = False
        self._adopt(context.comm.Clone())

    def _adopt(self, comm: Any) -> None:
        self.comm = watched(comm, Activity(comm, "all ranks and spares"))
        self._assigned = False

    @property
    def everyone(self) -> Context:
        """All that are left, as ranks of one job."""
        comm = self.comm
        return replace(self._context, comm=comm, rank=comm.Get_rank(), size=comm.Get_size())

    def assign(self) -> LostRanks | None:
        """Decide who trains. Collective.

        Returns:
            What was lost since the last time; None at the start.
        """
        own = Member(mpi.load().COMM_WORLD.Get_rank(), -1, socket.gethostname(), os.getpid())
        present = objects.allgather(self.comm, own, Member)
        loss = None
        if self.members:
            gone = tuple(lost(self.members, present))
            remove_segments({member.process for member in gone})
            members = reassign_ranks(
                self.members, present, lambda ranks: self._fits(ranks) or ranks
            )
            places = {member.rank: member.place for member in members if member.rank >= 0}
            loss = LostRanks(gone, self.since, tuple(places[rank] for rank in sorted(places)))
        else:
            members = assign_ranks(present, self.config.spares)
        self.members, self._assigned = members, True
        return loss

    @property
    def training(self) -> list[int]:
        """The ranks of `comm` that train, in their new order."""
        assigned = [(one.rank, index) for index, one in enumerate(self.members) if one.rank >= 0]
        return [index for _, index in sorted(assigned)]

    def connect(self, loss: LostRanks | None) -> Context | None:
        """Bring those together who train. Collective.

        Args:
            loss: Result of `assign`.

        Returns:
            They; None on a spare.

        Raises:
            PlatformError: They are too few; on all of them.
        """
        if loss is None and self.training == list(range(self._context.size)):
            return self._context
        rank = self.members[self.comm.Get_rank()].rank
        MPI = mpi.load()
        comm = self.comm.Split(0 if rank >= 0 else MPI.UNDEFINED, rank)
        if comm == MPI.COMM_NULL:
            return None
        context = renew(comm)  # before the check: errors are told by way of it
        self._check(context.size, loss)
        return context

    def _check(self, training: int, loss: LostRanks | None) -> None:
        fits = loss is None or self._fits(training) == training
        if training >= self.config.min_ranks and fits:
            return
        what = f"{training} rank(s) would train" + (f" without {loss}" if loss else "")
        why = f"fault.min_ranks is {self.config.min_ranks}" if fits else "the model needs more"
        raise PlatformError(  # no RankLostError: nothing more was lost
            f"{what}, and {why}",
            remedy="start more ranks, or resume the run with --resume",
            agreed=True,
        )

    def neighbors(self) -> list[int]:
        """The other ranks of `comm` on this node; none before they are known."""
        if not self._assigned:
            return []
        own, host = self.comm.Get_rank(), socket.gethostname()
        return [rank for rank, one in enumerate(self.members) if one.host == host and rank != own]

    def end(self, ranks: list[int]) -> None:
        """Kill ranks of this node, by their numbers in `comm`."""
        self.end_ranks([self.members[rank].process for rank in ranks])

    def end_ranks(self, processes: list[int]) -> None:
        """Kill ranks of this node that others wait for too long: stopped ones do not end otherwise.

        Args:
            processes: Ranks in `MPI.COMM_WORLD`.
        """
        host = socket.gethostname()
        for member in self.members:
            if member.process in processes and member.host == host:
                with suppress(ProcessLookupError):
                    os.kill(member.pid, signal.SIGKILL)

    def shrink(self) -> None:
        """Go on with the ranks that are left. Collective."""
        mpi.never_finalize()
        watchdog.stop()
        losses.allow_waits()
        self._adopt(self.comm.Shrink())


def remove_segments(processes: set[int]) -> None:
    """Remove what lost ranks have left in the shared memory of this node.

    Open MPI names their segments /dev/shm/sm_segment.HOST.USER.JOB.RANK, and every rank of the node
    has mapped them.

    Args:
        processes: Ranks in `MPI.COMM_WORLD`.
    """
    with suppress(OSError):
        mapped = set(re.findall(r"/\S*/sm_segment\.\S+\.\d+$", MAPS.read_text(), re.MULTILINE))
        for path in mapped:
            if int(path.rpartition(".")[2]) in processes:
                Path(path).unlink(missing_ok=True)
