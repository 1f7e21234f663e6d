"""Types and helpers for writing collective algorithms as schedules.

A collective algorithm is a generator, written from the point of view of one rank, that yields
rounds. There are three interpreters: `execute` sends real messages, `simulate` runs all
ranks in one process, `performance.cost` predicts their time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import zip_longest
from typing import Literal, NamedTuple

Range = tuple[int, int]


class Exchange(NamedTuple):
    """One round: send buffer[send] to a peer while receiving buffer[receive] from a peer.

    Attributes:
        dest: Destination rank.
        send: (start, stop) in elements; an empty range sends no message.
        source: Source rank.
        receive: (start, stop) in elements; an empty range receives no message.
        reduce: If True, reduce the received elements into buffer[receive]; else overwrite it.
    """

    dest: int
    send: Range
    source: int
    receive: Range
    reduce: bool


class Native(NamedTuple):
    """One round: the MPI library's `Allreduce` on buffer[start:stop]."""

    start: int
    stop: int


class Shared(NamedTuple):
    """A round in which the ranks of one node run a collective in shared memory.

    Attributes:
        what: "all_reduce"; "reduce" to the node's first rank (other buffers become undefined);
            "broadcast" from that rank; or, on a single node, "reduce_scatter" or "all_gather".
        start: First element.
        stop: One past the last element.
        members: The ranks of the node, ascending.
    """

    what: Literal["all_reduce", "reduce", "broadcast", "reduce_scatter", "all_gather"]
    start: int
    stop: int
    members: tuple[int, ...]


Round = Exchange | Native | Shared
Schedule = Iterator[Round]
# (rank, size, length) -> rounds of this rank
Algorithm = Callable[[int, int, int], Schedule]
Placement = tuple[int, ...]  # the node of each rank
NOTHING: Range = (0, 0)


@dataclass(frozen=True)
class AllReduceAlgorithm:
    """An all-reduce algorithm and its requirements, as registered in `ALL_REDUCE`.

    Attributes:
        make: Function that returns the algorithm for a rank placement. Must return the same object
            for equal placements, because it is a key of the plan cache.
        shared_memory: Whether ranks of a node must share memory.
        half: Whether the algorithm supports float16 and bfloat16.
        fallback: Name of the algorithm to use if a requirement is not met.
        on_devices: Whether it works on device memory only.
    """

    make: Callable[[Placement], Algorithm]
    shared_memory: bool = False
    half: bool = True
    fallback: str = "ring"
    on_devices: bool = False


def anywhere(
    algorithm: Algorithm, *, half: bool = True, fallback: str = "ring"
) -> AllReduceAlgorithm:
    """Wrap an algorithm that works for any placement of ranks in an `AllReduceAlgorithm`."""
    return AllReduceAlgorithm(lambda placement: algorithm, half=half, fallback=fallback)


def all_reduce_bytes(nbytes: int, size: int) -> int:
    """Return the minimum bytes that each of `size` ranks sends to all-reduce `nbytes`.

    Patarasu and Yuan, 2009.
    """
    return 2 * (size - 1) * nbytes // size


def block_range(index: int, blocks: int, length: int) -> Range:
    """Return the range of block `index` when `length` elements are split into even blocks."""
    return index * length // blocks, (index + 1) * length // blocks


def block_ranges(first: int, count: int, blocks: int, length: int) -> list[Range]:
    """Return the ranges covering `count` consecutive blocks from `first`, modulo `blocks`.

    The result has one range, or two if the blocks wrap around.
    """
    first %= blocks
    if first + count <= blocks:
        start, _ = block_range(first, blocks, length)
        _, stop = block_range(first + count - 1, blocks, length)
        return [(start, stop)]
    return [
        *block_ranges(first, blocks - first, blocks, length),
        *block_ranges(0, first + count - blocks, blocks, length),
    ]


def segments(whole: Range, size: int) -> list[Range]:
    """Split the range `whole` into ranges of at most `size` elements; keep an empty range."""
    start, stop = whole
    return [(offset, min(offset + size, stop)) for offset in range(start, stop, size)] or [whole]


def pair_ranges(first: list[Range], second: list[Range]) -> Iterator[tuple[Range, Range]]:
    """Zip two lists of ranges, padding the shorter list with empty ranges."""
    return zip_longest(first, second, fillvalue=NOTHING)
