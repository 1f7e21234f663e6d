"""Predict the run time of a collective's schedule on a `Machine`.

Uses the alpha-beta-gamma model (Hockney, 1994; Thakur et al., 2005): sending n bytes takes alpha +
n beta, with separate parameters within and between nodes, and reducing n bytes takes n gamma.
Concurrent messages share the node's network link, or its memory bus if they stay within the node.
The schedules are the same ones that `execute` runs.
"""

from __future__ import annotations

from itertools import zip_longest

from mpidl.collectives.algorithms import rabenseifner, recursive_doubling
from mpidl.collectives.schedule import Algorithm, Exchange, Native, Range, Round, Shared
from mpidl.collectives.transfer import LARGE
from mpidl.report.performance.machine import Machine

# The algorithms of a good MPI library for short and for long messages (Thakur et al., 2005)
LIBRARY = (recursive_doubling, rabenseifner)


def predict(
    algorithm: Algorithm, length: int, size: int, machine: Machine, itemsize: int = 4
) -> float:
    """Return the predicted seconds of an algorithm if all ranks start at the same time.

    Each round costs as much as its slowest message. Only the ranks of the first node are evaluated,
    which keeps the prediction fast for thousands of ranks.

    Args:
        length: Number of elements in the buffer.
        size: Number of ranks.
        itemsize: Bytes per element.
    """
    if size == 1 or not length:
        return 0.0
    ranks = range(min(machine.ranks_per_node, size))
    rounds = zip_longest(*(algorithm(rank, size, length) for rank in ranks))
    total = 0.0
    current: tuple[Round | None, ...] = next(rounds, ())
    while current:
        following: tuple[Round | None, ...] = next(rounds, ())
        if isinstance(current[0], Native):
            span = current[0].stop - current[0].start
            total += min(predict(choice, span, size, machine, itemsize) for choice in LIBRARY)
        else:
            total += _round_seconds(current, following, machine, itemsize)
        current = following
    return total


def leaves_node(rank: int, step: Round | None, machine: Machine) -> bool:
    """Return whether the message of `rank` in this round goes to another node."""
    if not isinstance(step, Exchange):
        return False
    return rank // machine.ranks_per_node != _peer(step) // machine.ranks_per_node


def _peer(step: Exchange) -> int:
    return step.dest if _length(step.send) else step.source


def _length(span: Range) -> int:
    return span[1] - span[0]


def _round_seconds(
    current: tuple[Round | None, ...],
    following: tuple[Round | None, ...],
    machine: Machine,
    itemsize: int,
) -> float:
    """Return the time of one round on the slowest rank of the first node."""
    remote = [leaves_node(rank, step, machine) for rank, step in enumerate(current)]
    inside = [
        isinstance(step, Exchange) and not away for step, away in zip(current, remote, strict=True)
    ]
    flows = {True: sum(remote), False: sum(inside)}
    slowest = 0.0
    for rank, step in enumerate(current):
        seconds = 0.0  # a rank that has nothing to do
        if isinstance(step, Exchange):
            after = following[rank] if following else None
            away = remote[rank]
            seconds = _exchange_seconds(step, after, machine, itemsize, away, flows[away])
        elif isinstance(step, Shared) and rank == step.members[0]:
            # Count the round once: the other members enter it while the first is still exchanging.
            # A reduce, broadcast, reduce-scatter or all-gather is one half of an all-reduce.
            nbytes = (step.stop - step.start) * itemsize / (1 if step.what == "all_reduce" else 2)
            seconds = machine.shared_seconds(nbytes, len(step.members))
        slowest = max(slowest, seconds)
    return slowest


def _exchange_seconds(
    step: Exchange,
    after: Round | None,
    machine: Machine,
    itemsize: int,
    remote: bool,
    flows: float,
) -> float:
    """Return the time of one send-receive step, including its reduction.

    Args:
        after: The next round of the same rank.
        itemsize: Bytes of an element.
        remote: Whether the message leaves the node.
        flows: Number of concurrent messages that share the link or the memory bus.
    """
    if remote:
        flows *= machine.thinning(0, _peer(step) // machine.ranks_per_node)
    nbytes = max(_length(step.send), _length(step.receive)) * itemsize
    transfer = machine.message_seconds(nbytes, remote, flows)
    received = _length(step.receive) * itemsize if step.reduce else 0
    reduction = machine.reduce_seconds(received)
    # A large segment is reduced while the network carries the next one. Within a node the cores
    # do the copying, so there is no such overlap.
    hidden = remote and nbytes >= LARGE and _is_independent(after, step)
    return max(transfer, reduction) if hidden else transfer + reduction


def _is_independent(after: Round | None, step: Exchange) -> bool:
    """Return whether the next round can start before `step` has been reduced."""
    if not isinstance(after, Exchange):
        return False
    low, high = step.receive
    return all(stop <= low or high <= start for start, stop in (after.send, after.receive))
