"""Ring all-reduce: reduce-scatter, then all-gather, each in P - 1 rounds (Patarasu and Yuan, 2009).

Each rank sends 2 (P - 1) / P of the buffer, which is optimal, and sends only to its neighbor. Large
blocks are split into segments, which fit the cache. The algorithm "ring" moves each segment with
`Sendrecv`. If "auto" selects the ring, it reduces one segment while the next one arrives.
"""

from __future__ import annotations

from functools import lru_cache, partial

from mpidl.collectives.schedule import (
    Algorithm,
    Exchange,
    Schedule,
    anywhere,
    block_range,
    pair_ranges,
    segments,
)

SEGMENT = 1 << 19  # elements
# Encrypted messages within a node are faster with larger segments
SEALED_SEGMENT = 1 << 20
# On a GPU each message costs a wait, so only the size of the two receive buffers limits it.
DEVICE_SEGMENT_BYTES = 32 << 20


def _circulate(
    rank: int, size: int, length: int, first: int, segment: int, reduce: bool
) -> Schedule:
    """Pass blocks to the right neighbor for P - 1 rounds, starting with block `first`."""
    right, left = (rank + 1) % size, (rank - 1) % size
    for step in range(size - 1):
        outgoing = segments(block_range((first - step) % size, size, length), segment)
        incoming = segments(block_range((first - step - 1) % size, size, length), segment)
        for send, receive in pair_ranges(outgoing, incoming):
            yield Exchange(right, send, left, receive, reduce)


def reduce_scatter(rank: int, size: int, length: int, segment: int = SEGMENT) -> Schedule:
    """Run a ring reduce-scatter: rank r ends with the full sum of block r of the buffer."""
    yield from _circulate(rank, size, length, rank - 1, segment, True)


def ring_all_gather(rank: int, size: int, length: int, segment: int = SEGMENT) -> Schedule:
    """All-gather around the ring: rank r starts with block r and ends with all blocks."""
    yield from _circulate(rank, size, length, rank, segment, False)


def ring(rank: int, size: int, length: int, segment: int = SEGMENT) -> Schedule:
    """Run a ring all-reduce of `length` elements, in messages of at most `segment` elements."""
    yield from reduce_scatter(rank, size, length, segment)
    yield from ring_all_gather(rank, size, length, segment)


def sealed_ring(rank: int, size: int, length: int) -> Schedule:
    """Run a ring all-reduce with larger messages, which are faster if encrypted on one node."""
    yield from ring(rank, size, length, SEALED_SEGMENT)


RING = anywhere(ring)
sendrecv_ring = partial(ring)  # the same rounds, which `dispatch` runs with blocking calls only


@lru_cache  # plans are cached by the algorithm's identity
def for_devices(algorithm: Algorithm, itemsize: int) -> Algorithm:
    """Return a ring with larger segments and the same sums. Return other algorithms unchanged."""
    for schedule in (ring, sendrecv_ring, reduce_scatter, ring_all_gather):
        if schedule is algorithm:
            return partial(schedule, segment=DEVICE_SEGMENT_BYTES // itemsize)
    return algorithm
