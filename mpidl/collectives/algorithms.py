"""Algorithms: generators of rounds, and the registries of those that can be chosen by name.

A new all-reduce is a file with its generator and an `AllReduceAlgorithm`, and a line here.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache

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
from mpidl.registry import Registry


def any_size(rank: int, size: int, length: int, core_algorithm: Algorithm) -> Schedule:
    """`core_algorithm`, which needs a power of two of ranks, for any number of them."""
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
    """All-reduce of `length` elements over `size` ranks."""
    yield from any_size(rank, size, length, _halve_and_double)


RABENSEIFNER = anywhere(rabenseifner)


def _halve_and_double(rank: int, size: int, length: int) -> Schedule:
    """Among a power of two of ranks."""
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
    """All-reduce in ceil(log2 P) rounds; two more where P is not a power of two."""
    yield from any_size(rank, size, length, _exchange_and_add)


RECURSIVE_DOUBLING = anywhere(recursive_doubling)


def _exchange_and_add(rank: int, size: int, length: int) -> Schedule:
    distance = 1
    while distance < size:
        yield Exchange(rank ^ distance, (0, length), rank ^ distance, (0, length), True)
        distance *= 2


def _links(rank: int, size: int, root: int) -> Iterator[tuple[int, bool, int, int]]:
    """This rank's edges of the tree, from the leaves to the root.

    Yields:
        (peer, whether the peer is the parent, first rank of the subtree below the edge, relative to
        the root, number of ranks in it).
    """
    me = (rank - root) % size
    distance = 1
    while distance < size:
        if me & distance:
            yield (me - distance + root) % size, True, me, min(distance, size - me)
            return
        if me + distance < size:
            yield (
                (me + distance + root) % size,
                False,
                me + distance,
                min(distance, size - me - distance),
            )
        distance *= 2


def reduce(rank: int, size: int, length: int, root: int = 0) -> Schedule:
    """The root's buffer becomes the reduction; the others' hold partial results."""
    for peer, parent, _, _ in _links(rank, size, root):
        send, receive = ((0, length), NOTHING) if parent else (NOTHING, (0, length))
        yield Exchange(peer, send, peer, receive, True)


def broadcast(rank: int, size: int, length: int, root: int = 0) -> Schedule:
    """The root's buffer reaches every rank."""
    for peer, parent, _, _ in reversed(list(_links(rank, size, root))):
        send, receive = (NOTHING, (0, length)) if parent else ((0, length), NOTHING)
        yield Exchange(peer, send, peer, receive, False)


def tree(rank: int, size: int, length: int) -> Schedule:
    """All-reduce: up the tree, then down again."""
    yield from reduce(rank, size, length)
    yield from broadcast(rank, size, length)


TREE = anywhere(tree)


def gather(rank: int, size: int, length: int, root: int = 0) -> Schedule:
    """Block r of rank r's buffer reaches block r of the root's.

    The others' buffers hold the blocks of their subtrees.
    """
    for peer, parent, first, count in _links(rank, size, root):
        for block in block_ranges(first + root, count, size, length):
            send, receive = (block, NOTHING) if parent else (NOTHING, block)
            yield Exchange(peer, send, peer, receive, False)


def scatter(rank: int, size: int, length: int, root: int = 0) -> Schedule:
    """Block r of the root's buffer reaches block r of rank r's."""
    for peer, parent, first, count in reversed(list(_links(rank, size, root))):
        for block in block_ranges(first + root, count, size, length):
            send, receive = (NOTHING, block) if parent else (block, NOTHING)
            yield Exchange(peer, send, peer, receive, False)


def exchange_pairs(rank: int, size: int, length: int) -> Schedule:
    """Block d of rank s becomes block s of rank d, in P - 1 rounds.

    The buffer is (2 n,): half to send, half to receive.
    """
    half = length // 2
    for step in range(1, size):
        dest, source = (rank + step) % size, (rank - step) % size
        low, high = block_range(source, size, half)
        send = block_range(dest, size, half)
        yield Exchange(dest, send, source, (half + low, half + high), False)


def direct_reduce_scatter(rank: int, size: int, length: int) -> Schedule:
    """Every rank sends every other one its block, unreduced.

    Sums of 16-bit floats are rounded once only, at their end.
    """
    own = block_range(rank, size, length)
    for step in range(1, size):
        dest, source = (rank + step) % size, (rank - step) % size
        yield Exchange(dest, block_range(dest, size, length), source, own, True)


def direct(rank: int, size: int, length: int) -> Schedule:
    """All-reduce by direct reduce-scatter and ring all-gather.

    As many bytes as the ring, to P - 1 different peers.
    """
    yield from direct_reduce_scatter(rank, size, length)
    yield from ring_all_gather(rank, size, length)


DIRECT = anywhere(direct)


def bruck(rank: int, size: int, length: int) -> Schedule:
    """All-gather in ceil(log2 P) rounds; each doubles what a rank holds (Bruck et al., 1997)."""
    held = 1
    while held < size:
        more = min(held, size - held)
        dest, source = (rank - held) % size, (rank + held) % size
        for send, receive in pair_ranges(
            block_ranges(rank, more, size, length), block_ranges(rank + held, more, size, length)
        ):
            yield Exchange(dest, send, source, receive, False)
        held *= 2


def dissemination(rank: int, size: int, length: int) -> Schedule:
    """Barrier in ceil(log2 P) rounds (Hensgen et al., 1988).

    The buffer has two elements: one to send, one to receive.
    """
    distance = 1
    while distance < size:
        yield Exchange((rank + distance) % size, (0, 1), (rank - distance) % size, (1, 2), False)
        distance *= 2


def ranks_on(placement: Placement, node: int) -> tuple[int, ...]:
    """The ranks on `node`, ascending."""
    return tuple(rank for rank, place in enumerate(placement) if place == node)


@cache
def hierarchical(placement: Placement, between: Algorithm = ring) -> Algorithm:
    """The all-reduce for a placement of ranks.

    Args:
        placement: The node of each rank.
        between: Algorithm for the first ranks of all nodes; it must consist of exchanges only.
    """
    members_by_node = {node: ranks_on(placement, node) for node in sorted(set(placement))}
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
    """Sums along one binary tree, of which each rank makes those of its block."""
    yield Shared("reduce_scatter", 0, length, tuple(range(size)))


def all_gather_on_node(rank: int, size: int, length: int) -> Schedule:
    """Each rank fetches the blocks of the others."""
    yield Shared("all_gather", 0, length, tuple(range(size)))


HIERARCHICAL = AllReduceAlgorithm(hierarchical, shared_memory=True)


@cache
def fixed_order(placement: Placement) -> Algorithm | None:
    """The form whose sums run along one binary tree over all ranks.

    Returns:
        None where the placement does not allow it: it needs nodes of equally many consecutive
        ranks, a power of two.
    """
    size = len(placement) // (max(placement) + 1)
    even = all(node == rank // size for rank, node in enumerate(placement)) if size else False
    return hierarchical(placement, rabenseifner) if even and size & (size - 1) == 0 else None


def _renumber(schedule: Schedule, ranks: Sequence[int]) -> Schedule:
    """The rounds of a schedule among some of the ranks, with the numbers of these."""
    for step in schedule:
        if not isinstance(step, Exchange):
            raise TypeError("only exchanges can be done by some of the ranks")
        yield step._replace(dest=ranks[step.dest], source=ranks[step.source])


def native(rank: int, size: int, length: int) -> Schedule:
    """One round; the library chooses the algorithm."""
    if size > 1 and length:
        yield Native(0, length)


NATIVE = anywhere(native, half=False, fallback="direct")  # MPI has no 16-bit floats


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
