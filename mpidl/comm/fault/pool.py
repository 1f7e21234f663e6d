"""Tracks the surviving ranks of a job, and assigns them to training or spare roles."""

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

from mpidl.comm import losses, mpi, objects
from mpidl.comm.activity import Activity, watched
from mpidl.comm.context import Context, renew
from mpidl.comm.fault import FaultConfig
from mpidl.comm.hangs import watchdog
from mpidl.errors import PlatformError


class Member(msgspec.Struct, frozen=True):
    """A process of the job.

    Attributes:
        process: Rank in `MPI.COMM_WORLD`, which never changes.
        rank: Rank among the training processes; -1 for a spare.
        pid: Process ID on its node.
        place: The training rank that this process had at the start; -1 for a spare. A spare that
            replaces a failed process inherits the value of that process.
    """

    process: int
    rank: int
    host: str
    pid: int
    place: int = -1


def assign_ranks(members: Sequence[Member], spares: int) -> list[Member]:
    """Assign the initial ranks node by node. The last `spares` members become spares."""
    order = _by_node(members)[: len(members) - spares]
    return _number(
        members, [msgspec.structs.replace(m, place=rank) for rank, m in enumerate(order)]
    )


def reassign_ranks(
    before: Sequence[Member],
    present: Sequence[Member],
    fits: Callable[[int], int] = lambda ranks: ranks,
) -> list[Member]:
    """Replace failed ranks with spares, and renumber the survivors if the spares run out.

    Args:
        before: Members at the last assignment.
        present: Surviving members.
        fits: Function that returns how many of n ranks can train together. The rest become spares.

    Returns:
        The surviving members with their new ranks, in the order of `present`.
    """
    alive = {member.process for member in present}
    training = sorted((old for old in before if old.rank >= 0), key=lambda member: member.rank)
    empty = [member for member in training if member.process not in alive]
    waiting = [member for member in before if member.rank < 0 and member.process in alive]
    taken = {
        gone.process: msgspec.structs.replace(member, place=gone.place)
        for member, gone in zip(waiting, empty, strict=False)
    }
    assigned = [taken.get(member.process, member) for member in training]
    assigned = [member for member in assigned if member.process in alive]
    if len(taken) < len(empty):
        assigned = _by_node(assigned)
        assigned = assigned[: fits(len(assigned))]
    return _number(present, assigned)


def lost(before: Sequence[Member], present: Sequence[Member]) -> list[Member]:
    """Return the members of `before` that are missing from `present`."""
    here = {member.process for member in present}
    return [member for member in before if member.process not in here]


def _by_node(members: Sequence[Member]) -> list[Member]:
    """Return the members grouped by node, otherwise keeping their order."""
    first: dict[str, int] = {}
    for index, member in enumerate(members):
        first.setdefault(member.host, index)
    return sorted(members, key=lambda member: first[member.host])


def _number(members: Sequence[Member], assigned: Sequence[Member]) -> list[Member]:
    """Number the members in `assigned` consecutively, and make all other members spares."""
    numbered = {
        member.process: msgspec.structs.replace(member, rank=rank)
        for rank, member in enumerate(assigned)
    }
    return [
        numbered.get(member.process) or msgspec.structs.replace(member, rank=-1, place=-1)
        for member in members
    ]


MAPS = Path("/proc/self/maps")


@dataclass(frozen=True)
class LostRanks:
    """The rank failures since training last started.

    Attributes:
        lost: Failed members, with the ranks that they had.
        since: `time.monotonic()` when this rank detected the failure; None if this rank was a
            spare.
        places: For each rank that now trains, the initial rank whose role it has.
    """

    lost: tuple[Member, ...]
    since: float | None
    places: tuple[int, ...] = ()

    def __str__(self) -> str:
        """List the failed ranks, such as "rank 2 (node1)"."""
        return ", ".join(
            f"rank {member.rank} ({member.host})"
            if member.rank >= 0
            else f"a spare ({member.host})"
            for member in self.lost
        )


class Pool:
    """All surviving ranks of a job, including spares.

    Args:
        fits: Function that returns how many of n ranks can train together; 0 if none.
        patience: Function that returns how many seconds ranks may take to regroup after a failure.

    Attributes:
        comm: Communicator of all surviving ranks.
        members: Members at the last call of `assign`.
        since: `time.monotonic()` when this rank detected the last failure.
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
        """Context of all surviving ranks, including spares."""
        comm = self.comm
        return replace(self._context, comm=comm, rank=comm.Get_rank(), size=comm.Get_size())

    def assign(self) -> LostRanks | None:
        """Assign training and spare roles. Collective.

        Returns:
            The failures since the previous call, or None on the first call.
        """
        local = Member(mpi.load().COMM_WORLD.Get_rank(), -1, socket.gethostname(), os.getpid())
        present = objects.allgather(self.comm, local, Member)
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
        assigned = [
            (member.rank, index) for index, member in enumerate(self.members) if member.rank >= 0
        ]
        return [index for _, index in sorted(assigned)]

    def connect(self, loss: LostRanks | None) -> Context | None:
        """Create the context of the training ranks. Collective.

        Args:
            loss: Result of `assign`.

        Returns:
            The context, or None on a spare.

        Raises:
            PlatformError: On all training ranks, if too few are left.
        """
        if loss is None and self.training == list(range(self._context.size)):
            return self._context
        rank = self.members[self.comm.Get_rank()].rank
        MPI = mpi.load()
        comm = self.comm.Split(0 if rank >= 0 else MPI.UNDEFINED, rank)
        if comm == MPI.COMM_NULL:
            return None
        context = renew(comm)  # before the check, because errors are reported through it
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
        """Return the other ranks of `comm` on this node; empty until roles are assigned."""
        if not self._assigned:
            return []
        this_rank, host = self.comm.Get_rank(), socket.gethostname()
        return [
            rank
            for rank, peer in enumerate(self.members)
            if peer.host == host and rank != this_rank
        ]

    def end(self, ranks: list[int]) -> None:
        """Kill the given ranks of `comm`, if they run on this node."""
        self.end_ranks([self.members[rank].process for rank in ranks])

    def end_ranks(self, processes: list[int]) -> None:
        """Kill the given ranks if they are on this node. SIGKILL also ends stopped processes.

        Args:
            processes: Ranks in `MPI.COMM_WORLD`.
        """
        host = socket.gethostname()
        for member in self.members:
            if member.process in processes and member.host == host:
                with suppress(ProcessLookupError):
                    os.kill(member.pid, signal.SIGKILL)

    def shrink(self) -> None:
        """Replace `comm` with a communicator of the surviving ranks. Collective."""
        mpi.never_finalize()
        watchdog.stop()
        losses.allow_waits()
        self._adopt(self.comm.Shrink())


def remove_segments(processes: set[int]) -> None:
    """Delete the shared-memory files that failed ranks left on this node.

    Open MPI names them /dev/shm/sm_segment.HOST.USER.JOB.RANK. They are found among this process's
    memory mappings, because every rank of a node maps them all.

    Args:
        processes: The failed ranks in `MPI.COMM_WORLD`.
    """
    with suppress(OSError):
        mapped = set(re.findall(r"/\S*/sm_segment\.\S+\.\d+$", MAPS.read_text(), re.MULTILINE))
        for path in mapped:
            if int(path.rpartition(".")[2]) in processes:
                Path(path).unlink(missing_ok=True)
