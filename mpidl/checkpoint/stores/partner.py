"""Snapshots in the memory of ranks, each with a copy on another node, for ranks lost in mid-run.

After Zheng, Shi, Kale (2004), FTC-Charm++: in-memory checkpoints of which each process holds its
own and that of a partner ("buddy").
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from mpidl.checkpoint.snapshot.snapshot import Contents, Snapshot
from mpidl.comm import mpi, objects
from mpidl.comm.context import Context
from mpidl.errors import CheckpointError
from mpidl.former import with_former_names
from mpidl.log import logger

T = TypeVar("T")


class SnapshotKey(NamedTuple):
    """Names the snapshot of one rank.

    Attributes:
        ranks: How many ranks have the state together.
        rank: Which of them has this part.
        losses: How many times ranks were lost before: the others are numbered anew each time.
    """

    step: int
    ranks: int
    rank: int
    losses: int = 0

    def state(self) -> tuple[int, int, int]:
        """Alike for all snapshots of a state, and larger for newer ones."""
        return self.losses, self.step, self.ranks


def find_holders(
    mine: Iterable[SnapshotKey], context: Context
) -> tuple[dict[SnapshotKey, list[int]], list[SnapshotKey]]:
    """Which ranks have which snapshots. Collective.

    Args:
        mine: The snapshots that this rank can read.
        context: The ranks that ask; others than those that have made the snapshots, perhaps.

    Returns:
        The holders of each snapshot, and the first snapshot of each complete state, newest first.
    """
    holders: dict[SnapshotKey, list[int]] = {}
    for rank, theirs in enumerate(context.allgather_object(list(mine), list[SnapshotKey])):
        for key in theirs:
            holders.setdefault(key, []).append(rank)
    complete = [
        key
        for key in holders
        if not key.rank and all(key._replace(rank=rank) in holders for rank in range(key.ranks))
    ]
    return holders, sorted(complete, key=SnapshotKey.state, reverse=True)


def load_complete(
    mine: Mapping[SnapshotKey, T], read: Callable[[T], Snapshot], context: Context, after: int = -1
) -> list[Snapshot]:
    """The newest complete state, each snapshot from one of its holders. Collective.

    Args:
        mine: Where this rank finds its snapshots.
        read: Gives the snapshot of such a place.
        context: The ranks; they may be others than those that have made the snapshots.
        after: States of this step and earlier ones are of no use.

    Returns:
        What this rank has read; together the whole. All begin with the metadata of rank 0. Empty:
        there is no such state.
    """
    holders, complete = find_holders(mine, context)
    for first in complete:
        if first.step <= after:
            break
        keys = [first._replace(rank=rank) for rank in range(first.ranks)]
        chosen = {key: holders[key][key.rank % len(holders[key])] for key in keys}
        held, problem = list[Snapshot](), ""
        for key in (key for key in keys if chosen[key] == context.rank):
            try:
                held.append(read(mine[key]))
            except (OSError, CheckpointError) as error:
                problem = f"{mine[key]} on node {socket.gethostname()}: {error}"
        problems = [text for text in context.allgather_object(problem, str) if text]
        if problems and context.is_root:
            logger.notice(
                f"WARNING: passing over the state of step {first.step} in memory: {problems[0]}"
            )
        if not problems:
            root = chosen[first]
            head = Contents(held[0].meta, held[0].datasets) if root == context.rank else None
            head = context.bcast_object(head, Contents, root)
            return [Snapshot(head.meta, head.datasets), *held]
    return []


STEP = 1 << 30  # bytes of one message: MPI libraries count in 32 bits
FILE = "resume from the last checkpoint in a file, with --resume"


def choose_partners(nodes: Sequence[int]) -> list[int]:
    """The rank that keeps a copy of each rank's snapshot.

    It is on another node, unless one node has more than half of all ranks.

    Args:
        nodes: The node of each rank.
    """
    order = sorted(range(len(nodes)), key=lambda rank: (nodes[rank], rank))
    most = max(nodes.count(node) for node in set(nodes))
    shift = most if 2 * most <= len(nodes) else max(1, len(nodes) // 2)
    partners = [0] * len(nodes)
    for index, rank in enumerate(order):
        partners[rank] = order[(index + shift) % len(nodes)]
    return partners


@with_former_names
class PartnerStore:
    """Keeps this rank's snapshots, and copies of those of one other rank. All ranks make one.

    The last two states are there, since ranks may differ in which is their newest one: memory for
    four snapshots.

    Args:
        held: What this rank has already, from before some were lost.
        losses: How many times ranks were lost before.
    """

    def __init__(
        self,
        context: Context,
        held: dict[SnapshotKey, Snapshot] | None = None,
        losses: int = 0,
    ) -> None:
        self._context = context
        self._held = {} if held is None else held
        self._losses = losses

    @cached_property
    def _partners(self) -> list[int]:
        return choose_partners(self._context.allgather_object(self._context.node, int))

    @property
    def partner(self) -> int:
        """The rank that keeps this rank's snapshots. Collective at first, as the next."""
        return self._partners[self._context.rank]

    @property
    def source(self) -> int:
        """The rank whose snapshots are kept here."""
        return self._partners.index(self._context.rank)

    def save(self, snapshot: Snapshot) -> None:
        """Keep a snapshot, give the partner a copy, and take that of `source`. Collective.

        If a rank is lost meanwhile, the state before is still there.

        Args:
            snapshot: A copy of what this rank has, after the same step on all ranks.
        """
        self.confirm()
        step, ranks = snapshot.meta.step, self._context.size
        self._held[SnapshotKey(step, ranks, self._context.rank, self._losses)] = snapshot
        self._held[SnapshotKey(step, ranks, self.source, self._losses)] = self.swap(snapshot)

    def save_replica(self, snapshot: Snapshot) -> None:
        """Keep a snapshot that has all of the run, whoever has made it. Asks no other rank."""
        self._held[SnapshotKey(snapshot.meta.step, 1, 0, self._losses)] = snapshot

    def confirm(self) -> None:
        """Drop all states but the newest.

        To be called when all ranks are known to have finished the last `save`: after the next
        step in which they met.
        """
        self._drop_all_but(max(map(SnapshotKey.state, self._held), default=None))

    def _drop_all_but(self, state: tuple[int, int, int] | None) -> None:
        for key in [key for key in self._held if key.state() != state]:
            del self._held[key]

    def swap(self, snapshot: Snapshot) -> Snapshot:
        """Give the partner a snapshot; that of `source`, which is not kept. Collective."""
        found = exchange_snapshots(self._context, snapshot, self.partner, self.source)
        assert found is not None
        return found

    def newest(self, context: Context | None = None) -> int:
        """The newest step of which the snapshots of all ranks are there; -1: none. Collective.

        Args:
            context: The ranks that are left; None: those that save.
        """
        complete = find_holders(self._held, context or self._context)[1]
        return complete[0].step if complete else -1

    def load(self, context: Context | None = None) -> list[Snapshot]:
        """The newest state that is there after the loss of ranks. Collective.

        Args:
            context: The ranks that are left, and new ones, which have none; None: those that save.

        Returns:
            What this rank has of it. `distribute` gives each rank what it needs of all. Empty: no
            rank has any.

        Raises:
            CheckpointError: A rank and its partner are both lost; on all ranks.
        """
        context = context or self._context
        holders, complete = find_holders(self._held, context)
        if complete:
            self._drop_all_but(complete[0].state())
            return load_complete(self._held, lambda held: held, context)
        if not holders:
            return []
        last = max(holders, key=SnapshotKey.state)
        known = {key.rank for key in holders if key.losses == last.losses}
        gone = [str(rank) for rank in range(last.ranks) if rank not in known]
        what = f"no rank has a copy of the state of rank(s) {', '.join(gone)}"
        raise CheckpointError(what, remedy=FILE, agreed=True)


def hand_over(held: list[Snapshot], context: Context, training: Sequence[int]) -> list[Snapshot]:
    """Give the snapshots of ranks that will wait as spares to those that train. Collective.

    Args:
        context: The ranks that have the snapshots together.
        training: Those of them that train.

    Returns:
        What this rank has now; the same on a spare.
    """
    full, nobody = [one for one in held if one.pieces], mpi.load().PROC_NULL
    counts = context.allgather_object(len(full), int)
    found = list(held)
    spares = [rank for rank in range(context.size) if rank not in training]
    for index, spare in enumerate(spares):
        target = training[index % len(training)]
        for number in range(counts[spare]):
            if context.rank == spare:
                exchange_snapshots(context, full[number], target, nobody)
            elif context.rank == target:
                taken = exchange_snapshots(context, None, nobody, spare)
                found += [taken] if taken else []
    return found


def exchange_snapshots(
    context: Context, snapshot: Snapshot | None, target: int, source: int
) -> Snapshot | None:
    """Send a snapshot to one rank, and receive one from another.

    Args:
        snapshot: What is sent; None: nothing.
        target: Who gets it; PROC_NULL: nobody.
        source: Who sends one; PROC_NULL: nobody.
    """
    packed, memory = np.empty(0, np.uint8), np.empty(0, np.uint8)
    if snapshot is not None:
        contents, memory = snapshot.pack()
        packed = np.frombuffer(objects.pack(contents), np.uint8)
    head = _exchange_bytes(context, packed, target, source)
    body = _exchange_bytes(context, memory, target, source)
    return Snapshot.unpack(objects.unpack(head, Contents), body) if head.size else None


def _exchange_bytes(
    context: Context, mine: NDArray[np.uint8], target: int, source: int
) -> NDArray[np.uint8]:
    comm, nobody = context.comm, mpi.load().PROC_NULL
    sizes = np.array([mine.size, 0])
    comm.Sendrecv(sizes[:1], target, 0, sizes[1:], source, 0)
    theirs = np.empty(int(sizes[1]), np.uint8)
    for start in range(0, int(sizes.max()), STEP):
        to = target if start < mine.size else nobody
        by = source if start < theirs.size else nobody
        stop = start + STEP
        comm.Sendrecv(mine[start:stop], to, 0, theirs[start:stop], by, 0)
    return theirs
