"""Gradient accumulation in a fixed order, so that results do not depend on the number of ranks.

Floating-point addition is not associative. The global batch is therefore split at fixed positions
into M micro-batches (M a power of two), and their gradients are always summed along the same binary
tree: ((g0 + g1) + (g2 + g3)) + ... Each rank sums its own subtree here. The top of the tree is
summed by an all-reduce that combines neighboring ranks first (`mpidl.collectives.algorithms`; with
two ranks, every all-reduce does). The result is bitwise identical on 1, 2, 4, ..., M ranks.
"""

from __future__ import annotations

from mpidl.backend import Array
from mpidl.nn import FlatParameters


class TreeSum:
    """Sums the gradients of a step's micro-batches pairwise, in `parameters.message`.

    It works like a binary counter and needs log2(count) extra buffers: `_partial[level]` holds the
    sum of 2**level micro-batches if bit `level` of the number of finished micro-batches is set.

    Args:
        count: Micro-batches per step on this rank. A power of two.
        part: The range of the flat buffer to sum. If None, the whole message.

    Attributes:
        start: Start of the summed range in the flat buffer.
        stop: End of the summed range (exclusive).
    """

    def __init__(
        self, parameters: FlatParameters, count: int, part: tuple[int, int] | None = None
    ) -> None:
        self.start, self.stop = part or (0, parameters.length)
        self._message = parameters.message[slice(*part)] if part else parameters.message
        self._count = count
        self._seen = 0
        self._partial: list[Array] = [
            parameters.ops.xp.empty_like(self._message) for _ in range(count.bit_length() - 1)
        ]

    @property
    def at_last(self) -> bool:
        """Whether the current micro-batch is the last one of the step."""
        return self._seen == self._count - 1

    def add(self) -> None:
        """Add the current micro-batch. After the last one, `parameters.message` holds the sum."""
        self.add_part(self.start, self.start + len(self._message))
        self.advance()

    def add_part(self, start: int, stop: int) -> None:
        """Add elements [start, stop) of the current micro-batch. Add each element only once."""
        start, stop = start - self.start, stop - self.start
        gradients = self._message[start:stop]
        level = 0
        bits = self._seen
        # Each trailing 1 bit is a finished subtree of the same size: merge it, like a carry.
        while bits & 1:
            gradients += self._partial[level][start:stop]
            level += 1
            bits >>= 1
        # Park the subtree until its sibling is finished. The final sum stays in the message.
        if not self.at_last:
            self._partial[level][start:stop] = gradients

    def advance(self) -> None:
        """Move on to the next micro-batch."""
        self._seen = (self._seen + 1) % self._count

    def reset(self) -> None:
        """Discard the partial sums of an unfinished step."""
        self._seen = 0
