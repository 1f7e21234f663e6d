"""Collective algorithms other than the ring, and the registries of selectable algorithms.

Each algorithm is a generator of one rank's rounds; see `mpidl.collectives.schedule`. P is the
number of ranks. To add an all-reduce, write its generator, wrap it in an `AllReduceAlgorithm` and
list it in `ALL_REDUCE`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache

from mpidl.base.registry import Registry
from mpidl.collectives.ring import ring, ring_all_gather
from mpidl.collectives.schedule import (
    NOTHING,
    Algorithm,
    AllReduceAlgorithm,
    Exchange,
    Native,
    Placement,
    Schedule,
    Shared,
    anywhere,
    block_range,
    block_ranges,
    pair_ranges,
)


def any_size(rank: int, size: int, length: int, core_algorithm: Algorithm) -> Schedule:
    """Adapt an all-reduce that needs a power-of-two number of ranks to any number of ranks.

    Ranks above the largest power of two first send their buffer to a partner, and receive the
    result from it at the end.
    """
    core = 1 << (size.bit_length() - 1)
    extra = size - core
    whole = (0, length)
    if rank >= core:
        yield Exchange(rank - core, whole, rank - core, NOTHING, True)
        yield Exchange(rank - core, NOTHING, rank - core, whole, False)
        return
    if rank < extra:
        yield Exchange(rank + core, NOTHING, rank + core, whole, True)
    yield from core_algorithm(rank, core, length)
    if rank < extra:
        yield Exchange(rank + core, whole, rank + core, NOTHING, False)


def rabenseifner(rank: int, size: int, length: int) -> Schedule:
    """All-reduce by recursive halving and doubling (Rabenseifner, 2004).

    Each rank sends 2 (P - 1) / P of the buffer in 2 log2 P rounds. Neighbors are reduced first, (r0
    + r1) + (r2 + r3), so for a power-of-two P every element is summed in one fixed binary tree (see
    `mpidl.train.step.accumulation`).
    """
    yield from any_size(rank, size, length, _halve_and_double)


RABENSEIFNER = anywhere(rabenseifner)


def _halve_and_double(rank: int, size: int, length: int) -> Schedule:
    low, high = 0, length
    halves = []
    distance = 1
    while distance < size:
        middle = (low + high) // 2
        lower, upper = (low, middle), (middle, high)
        keep, give = (upper, lower) if rank & distance else (lower, upper)
        yield Exchange(rank ^ distance, give, rank ^ distance, keep, True)
        halves.append((keep, give))
        low, high = keep
        distance *= 2
    for keep, give in reversed(halves):
        distance //= 2
        yield Exchange(rank ^ distance, keep, rank ^ distance, give, False)


def recursive_doubling(rank: int, size: int, length: int) -> Schedule:
    """All-reduce by exchanging whole buffers at distances 1, 2, 4, ... (Thakur et al., 2005).

    Suits small messages: it takes log2 P rounds, plus two if P is not a power of two. The result is
    bitwise identical to `rabenseifner`.
    """
    yield from any_size(rank, size, length, _exchange_and_add)


RECURSIVE_DOUBLING = anywhere(recursive_doubling)


def _exchange_and_add(rank: int, size: int, length: int) -> Schedule:
    distance = 1
    while distance < size:
        yield Exchange(rank ^ distance, (0, length), rank ^ distance, (0, length), True)
        distance *= 2


def _links(rank: int, size: int, root: int) -> Iterator[tuple[int, bool, int, int]]:
    """Yield this rank's edges in a binomial tree, from the leaves to the root.

    Yields:
        (peer, whether the peer is the parent, first rank of the subtree below the edge relative to
        the root, size of that subtree).
    """
    me = (rank - root) % size
    distance = 1
    while distance < size:
        if me & distance:
            yield (me - distance + root) % size, True, me, min(distance, size - me)
            return
        if (child := me + distance) < size:
            yield (child + root) % size, False, child, min(distance, size - child)
        distance *= 2


def reduce(rank: int, size: int, length: int, root: int = 0) -> Schedule:
    """Reduce to the root along a binomial tree. The other ranks are left with partial results."""
    for peer, parent, _, _ in _links(rank, size, root):
        send, receive = ((0, length), NOTHING) if parent else (NOTHING, (0, length))
        yield Exchange(peer, send, peer, receive, True)


def broadcast(rank: int, size: int, length: int, root: int = 0) -> Schedule:
    """Broadcast the root's buffer along a binomial tree."""
    for peer, parent, _, _ in reversed(list(_links(rank, size, root))):
        send, receive = (NOTHING, (0, length)) if parent else ((0, length), NOTHING)
        yield Exchange(peer, send, peer, receive, False)


def tree(rank: int, size: int, length: int) -> Schedule:
    """All-reduce by a binomial-tree reduce followed by a broadcast."""
    yield from reduce(rank, size, length)
    yield from broadcast(rank, size, length)


TREE = anywhere(tree)


def gather(rank: int, size: int, length: int, root: int = 0) -> Schedule:
    """Gather block r of the buffer from each rank r at the root, along a binomial tree.

    Afterward, the buffer of every other rank holds the blocks of that rank's subtree.
    """
    for peer, parent, first, count in _links(rank, size, root):
        for block in block_ranges(first + root, count, size, length):
            send, receive = (block, NOTHING) if parent else (NOTHING, block)
            yield Exchange(peer, send, peer, receive, False)


def scatter(rank: int, size: int, length: int, root: int = 0) -> Schedule:
    """Send block r of the root's buffer to each rank r along a binomial tree."""
    for peer, parent, first, count in reversed(list(_links(rank, size, root))):
        for block in block_ranges(first + root, count, size, length):
            send, receive = (NOTHING, block) if parent else (block, NOTHING)
            yield Exchange(peer, send, peer, receive, False)


def exchange_pairs(rank: int, size: int, length: int) -> Schedule:
    """Run an all-to-all in P - 1 rounds: block d of rank s becomes block s of rank d.

    The first half of the buffer is sent, and the second half receives.
    """
    half = length // 2
    for step in range(1, size):
        dest, source = (rank + step) % size, (rank - step) % size
        low, high = block_range(source, size, half)
        send = block_range(dest, size, half)
        yield Exchange(dest, send, source, (half + low, half + high), False)


def direct_reduce_scatter(rank: int, size: int, length: int) -> Schedule:
    """Reduce-scatter by sending each block directly to its owner.

    No partial sums are sent, so fp16 and bf16 results are rounded only once.
    """
    block = block_range(rank, size, length)
    for step in range(1, size):
        dest, source = (rank + step) % size, (rank - step) % size
        yield Exchange(dest, block_range(dest, size, length), source, block, True)


def direct(rank: int, size: int, length: int) -> Schedule:
    """All-reduce by a direct reduce-scatter followed by a ring all-gather.

    Each rank sends as many bytes as in a ring all-reduce, but sends them to P - 1 different peers.
    """
    yield from direct_reduce_scatter(rank, size, length)
    yield from ring_all_gather(rank, size, length)


DIRECT = anywhere(direct)


def bruck(rank: int, size: int, length: int) -> Schedule:
    """All-gather in ceil(log2 P) rounds; each round doubles a rank's data (Bruck et al., 1997)."""
    gathered = 1
    while gathered < size:
        more = min(gathered, size - gathered)
        dest, source = (rank - gathered) % size, (rank + gathered) % size
        for send, receive in pair_ranges(
            block_ranges(rank, more, size, length),
            block_ranges(rank + gathered, more, size, length),
        ):
            yield Exchange(dest, send, source, receive, False)
        gathered *= 2


def dissemination(rank: int, size: int, length: int) -> Schedule:
    """Run a barrier in ceil(log2 P) rounds (Hensgen et al., 1988).

    The buffer has two elements: one to send, one to receive.
    """
    distance = 1
    while distance < size:
        yield Exchange((rank + distance) % size, (0, 1), (rank - distance) % size, (1, 2), False)
        distance *= 2


def group_by_node(placement: Placement) -> dict[int, tuple[int, ...]]:
    """Return the ranks on each node in ascending order."""
    ranks: dict[int, list[int]] = {}
    for rank, node in enumerate(placement):
        ranks.setdefault(node, []).append(rank)
    return {node: tuple(members) for node, members in ranks.items()}


@cache
def hierarchical(placement: Placement, between: Algorithm = ring) -> Algorithm:
    """Return a two-level all-reduce for a placement of ranks.

    It reduces within each node in shared memory, all-reduces among the first ranks of the nodes,
    and broadcasts within each node. On a single node it is one shared-memory round.

    Args:
        placement: Node index of each rank.
        between: All-reduce algorithm between nodes. It must yield only `Exchange` rounds.
    """
    members_by_node = group_by_node(placement)
    leaders = sorted(members[0] for members in members_by_node.values())

    def algorithm(rank: int, size: int, length: int) -> Schedule:
        members = members_by_node[placement[rank]]
        if len(leaders) == 1:
            yield Shared("all_reduce", 0, length, members)
            return
        if len(members) > 1:
            yield Shared("reduce", 0, length, members)
        if rank == members[0]:
            yield from _renumber(between(leaders.index(rank), len(leaders), length), leaders)
        if len(members) > 1:
            yield Shared("broadcast", 0, length, members)

    algorithm.__name__ = "hierarchical"
    return algorithm


def reduce_scatter_on_node(rank: int, size: int, length: int) -> Schedule:
    """Reduce-scatter in shared memory, summing in a fixed binary-tree order."""
    yield Shared("reduce_scatter", 0, length, tuple(range(size)))


def all_gather_on_node(rank: int, size: int, length: int) -> Schedule:
    """All-gather in shared memory."""
    yield Shared("all_gather", 0, length, tuple(range(size)))


HIERARCHICAL = AllReduceAlgorithm(hierarchical, shared_memory=True)
HIERARCHICAL_RABENSEIFNER = AllReduceAlgorithm(
    lambda placement: hierarchical(placement, rabenseifner),
    shared_memory=True,
    fallback="rabenseifner",
)


@cache
def fixed_order(placement: Placement) -> Algorithm | None:
    """Return a hierarchical all-reduce that sums in a fixed binary tree over all ranks.

    Returns None unless every node has the same power-of-two number of consecutive ranks.
    """
    size = len(placement) // (max(placement) + 1)
    even = all(node == rank // size for rank, node in enumerate(placement)) if size else False
    return hierarchical(placement, rabenseifner) if even and size & (size - 1) == 0 else None


def _renumber(schedule: Schedule, ranks: Sequence[int]) -> Schedule:
    """Yield the rounds of `schedule` with each peer index i replaced by `ranks[i]`."""
    for step in schedule:
        if not isinstance(step, Exchange):
            raise TypeError("a schedule for a subset of ranks must contain only exchanges")
        yield step._replace(dest=ranks[step.dest], source=ranks[step.source])


def native(rank: int, size: int, length: int) -> Schedule:
    """All-reduce with the MPI library's `Allreduce`."""
    if size > 1 and length:
        yield Native(0, length)


NATIVE = anywhere(native, half=False, fallback="direct")  # MPI has no 16-bit floats


# NCCL runs in `collectives.device`. The ring, which sends as many bytes, only models its cost.
NCCL = AllReduceAlgorithm(lambda placement: ring, on_devices=True)


ALL_REDUCE: Registry[AllReduceAlgorithm] = Registry(
    "all-reduce algorithm",
    "sync.algorithm",
    {
        "ring": "mpidl.collectives.ring:RING",
        "rabenseifner": "mpidl.collectives.algorithms:RABENSEIFNER",
        "doubling": "mpidl.collectives.algorithms:RECURSIVE_DOUBLING",
        "tree": "mpidl.collectives.algorithms:TREE",
        "direct": "mpidl.collectives.algorithms:DIRECT",
        "native": "mpidl.collectives.algorithms:NATIVE",
        "nccl": "mpidl.collectives.algorithms:NCCL",
        "hierarchical": "mpidl.collectives.algorithms:HIERARCHICAL",
        "hierarchical_rabenseifner": "mpidl.collectives.algorithms:HIERARCHICAL_RABENSEIFNER",
    },
)

ALL_GATHER: Registry[Algorithm] = Registry(
    "all-gather algorithm",
    "algorithm",
    {
        "ring": "mpidl.collectives.ring:ring_all_gather",
        "bruck": "mpidl.collectives.algorithms:bruck",
    },
)
