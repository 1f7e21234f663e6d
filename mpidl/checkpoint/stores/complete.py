"""Finds the newest state of which the snapshots of all ranks are in somebody's reach."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple, TypeVar

from mpidl.checkpoint.snapshot.snapshot import Contents, Snapshot
from mpidl.comm.context import Context
from mpidl.errors import CheckpointError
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
