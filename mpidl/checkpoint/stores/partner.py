"""Stores snapshots in the memory of the ranks, with a copy on another node, for fault tolerance.

This is the double in-memory checkpoint of Zheng, Shi and Kale (2004), FTC-Charm++: each process
holds its own snapshot and the snapshot of a partner ("buddy").
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import logger
from mpidl.checkpoint.snapshot.pieces import Contents, Snapshot
from mpidl.comm import mpi, objects
from mpidl.comm.context import Context
from mpidl.errors import CheckpointError

T = TypeVar("T")


class SnapshotKey(NamedTuple):
    """Identifies the snapshot of one rank.

    Attributes:
        ranks: Number of ranks that saved the state together.
        rank: The rank that saved this part.
        losses: Number of earlier rank failures. The ranks are renumbered after each.
    """

    step: int
    ranks: int
    rank: int
    losses: int = 0

    def state(self) -> tuple[int, int, int]:
        """Return a key that sorts snapshots by age. Snapshots saved together have the same key."""
        return self.losses, self.step, self.ranks


def find_holders(
    mine: Iterable[SnapshotKey], context: Context
) -> tuple[dict[SnapshotKey, list[int]], list[SnapshotKey]]:
    """Find out which ranks hold which snapshots. Collective.

    Args:
        mine: The snapshots that this rank can read.
        context: The current ranks, which may differ from those that saved the snapshots.

    Returns:
        The holders of each snapshot, and the key of rank 0 of each complete state, newest first.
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
    """Read the newest state for which the snapshots of all ranks exist. Collective.

    Args:
        mine: The locations of the snapshots that this rank can read.
        read: Reads the snapshot at a location.
        context: The current ranks, which may differ from those that saved the snapshots.
        after: Ignore the states of this step and earlier steps.

    Returns:
        An empty snapshot with rank 0's metadata, followed by the snapshots that this rank has read.
        An empty list if no state is complete.
    """
    holders, complete = find_holders(mine, context)
    for first in complete:
        if first.step <= after:
            break
        keys = [first._replace(rank=rank) for rank in range(first.ranks)]
        chosen = {key: holders[key][key.rank % len(holders[key])] for key in keys}
        snapshots, problem = list[Snapshot](), ""
        for key in (key for key in keys if chosen[key] == context.rank):
            try:
                snapshots.append(read(mine[key]))
            except (OSError, CheckpointError) as error:
                problem = f"{mine[key]} on node {socket.gethostname()}: {error}"
        problems = [text for text in context.allgather_object(problem, str) if text]
        if problems and context.is_root:
            logger.warning(f"passing over the state of step {first.step} in memory: {problems[0]}")
        if not problems:
            root = chosen[first]
            head = (
                Contents(snapshots[0].meta, snapshots[0].datasets) if root == context.rank else None
            )
            head = context.bcast_object(head, Contents, root)
            return [Snapshot(head.meta, head.datasets), *snapshots]
    return []


STEP = 1 << 30  # bytes of one message: MPI libraries count in 32 bits
FILE = "resume from the last checkpoint in a file, with --resume"


def choose_partners(nodes: Sequence[int]) -> list[int]:
    """Return, for each rank, the partner rank that keeps a copy of its snapshot.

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


class PartnerStore:
    """Keeps this rank's snapshots in memory, plus backup copies of another rank's snapshots.

    The last two states are kept, because a failure during `save` can leave the newest incomplete.
    This needs memory for four snapshots.

    Args:
        held: The snapshots that this rank has from before a rank failure.
        losses: Number of earlier rank failures.
    """

    def __init__(
        self, context: Context, held: dict[SnapshotKey, Snapshot] | None = None, losses: int = 0
    ) -> None:
        self._context = context
        self._held = {} if held is None else held
        self._losses = losses

    @cached_property
    def _partners(self) -> list[int]:
        return choose_partners(self._context.allgather_object(self._context.node, int))

    @property
    def partner(self) -> int:
        """The rank that keeps copies of this rank's snapshots. Collective on first use."""
        return self._partners[self._context.rank]

    @property
    def source(self) -> int:
        """The rank whose snapshots this rank keeps. Collective on first use."""
        return self._partners.index(self._context.rank)

    def save(self, snapshot: Snapshot) -> None:
        """Keep a snapshot, and exchange backup copies with the partner ranks. Collective.

        If a rank fails meanwhile, the previous state is still complete.

        Args:
            snapshot: A copy of this rank's state, after the same step on all ranks.
        """
        self.confirm()
        step, ranks = snapshot.meta.step, self._context.size
        self._held[SnapshotKey(step, ranks, self._context.rank, self._losses)] = snapshot
        self._held[SnapshotKey(step, ranks, self.source, self._losses)] = self.swap(snapshot)

    def save_replica(self, snapshot: Snapshot) -> None:
        """Keep a snapshot that has the whole model, without a backup copy. Not collective."""
        self._held[SnapshotKey(snapshot.meta.step, 1, 0, self._losses)] = snapshot

    def confirm(self) -> None:
        """Drop the snapshots of all steps but the newest.

        Call it only when all ranks must have finished the last `save`, such as after the next
        all-reduce.
        """
        self._drop_all_but(max(map(SnapshotKey.state, self._held), default=None))

    def _drop_all_but(self, state: tuple[int, int, int] | None) -> None:
        for key in [key for key in self._held if key.state() != state]:
            del self._held[key]

    def swap(self, snapshot: Snapshot) -> Snapshot:
        """Send a snapshot to `partner`, and return the one from `source`. Collective."""
        received = exchange_snapshots(self._context, snapshot, self.partner, self.source)
        assert received is not None
        return received

    def newest(self, context: Context | None = None) -> int:
        """Return the newest step for which the snapshots of all ranks exist, or -1. Collective.

        Args:
            context: The surviving ranks. If None, the ranks that saved.
        """
        complete = find_holders(self._held, context or self._context)[1]
        return complete[0].step if complete else -1

    def load(self, context: Context | None = None) -> list[Snapshot]:
        """Load the newest training state that the surviving ranks have in full. Collective.

        Args:
            context: The surviving ranks and any new ranks. If None, the ranks that saved.

        Returns:
            This rank's snapshots, for `distribute_pieces`. Empty if no rank has any.

        Raises:
            CheckpointError: A rank and its partner have both failed; on all ranks.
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


def hand_over(
    snapshots: list[Snapshot], context: Context, training: Sequence[int]
) -> list[Snapshot]:
    """Move the snapshots of ranks that become spares to the ranks that train. Collective.

    Args:
        context: All ranks that hold snapshots.
        training: The ranks of `context` that continue training.

    Returns:
        This rank's snapshots, including the received ones.
    """
    full, nobody = [snapshot for snapshot in snapshots if snapshot.pieces], mpi.load().PROC_NULL
    counts = context.allgather_object(len(full), int)
    result = list(snapshots)
    spares = [rank for rank in range(context.size) if rank not in training]
    for index, spare in enumerate(spares):
        target = training[index % len(training)]
        for number in range(counts[spare]):
            if context.rank == spare:
                exchange_snapshots(context, full[number], target, nobody)
            elif context.rank == target:
                taken = exchange_snapshots(context, None, nobody, spare)
                result += [taken] if taken else []
    return result


def exchange_snapshots(
    context: Context, snapshot: Snapshot | None, target: int, source: int
) -> Snapshot | None:
    """Send a snapshot to one rank, and receive one from another.

    Args:
        snapshot: The snapshot to send, or None.
        target: The destination rank, or PROC_NULL.
        source: The source rank, or PROC_NULL.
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
