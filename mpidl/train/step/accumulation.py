"""Gradient accumulation in a fixed order, so that results do not depend on the number of ranks.

Floating-point addition is not associative. The global batch is therefore split at fixed positions
into M micro-batches, and their gradients are always summed along the same binary tree:
((g0 + g1) + (g2 + g3)) + ... Each rank sums its own subtree here. The top of the tree is summed by
an all-reduce that combines neighboring ranks first (`mpidl.collectives.algorithms`; with two ranks,
every all-reduce does). If M is a power of two, the result is bitwise identical on 1, 2, 4, ..., M
ranks.
"""

from __future__ import annotations

from collections.abc import Sequence

from mpidl.backend import Array
from mpidl.nn import FlatParameters, GradientsReady
from mpidl.nn.rows import TableRows
from mpidl.optim import LossScaler


class TreeSum:
    """Sums the gradients of a step's micro-batches pairwise, in `parameters.message`.

    It works like a binary counter and needs log2(count) extra buffers: `_partial[level]` holds the
    sum of 2**level micro-batches if bit `level` of the number of finished micro-batches is set.

    Args:
        count: Micro-batches per step on this rank.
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
        self._parameters = parameters
        self._partial_rows: list[dict[str, TableRows]] = []  # a stack, the lowest level last
        self._count = count
        self._last_levels = [n for n in range(count.bit_length()) if (count - 1) >> n & 1]
        self._seen = 0
        self._partial: list[Array] = [
            parameters.ops.xp.empty_like(self._message) for _ in range((count - 1).bit_length())
        ]

    @property
    def is_last(self) -> bool:
        """Whether the current micro-batch is the last one of the step."""
        return self._seen == self._count - 1

    def add(self) -> None:
        """Add the current micro-batch. After the last one, `parameters.message` holds the sum."""
        self.add_part(self.start, self.start + len(self._message))
        self.advance()

    def add_part(self, start: int, stop: int) -> None:
        """Add elements [start, stop) of the current micro-batch. Add each element only once."""
        for low, high in self._parameters.tables.dense_within(start, stop):
            self._add_dense(low - self.start, high - self.start)

    def _levels_to_merge(self) -> Sequence[int]:
        """Return the levels of the finished subtrees that the current micro-batch is added to."""
        if self.is_last:
            return self._last_levels
        # Each trailing 1 bit is a finished subtree of the same size: merge it, like a carry.
        return range((self._seen ^ (self._seen + 1)).bit_length() - 1)

    def _add_dense(self, start: int, stop: int) -> None:
        gradients = self._message[start:stop]
        ops = self._parameters.ops
        levels = self._levels_to_merge()
        # Park the subtree until its sibling is finished. The final sum stays in the message.
        if self.is_last:
            total = gradients
        else:
            total = self._partial[len(levels)][start:stop]
        if not levels and not self.is_last:
            ops.assign(total, gradients)
        for level in levels:
            ops.add(gradients, self._partial[level][start:stop], total, relu=False)
            gradients = total

    def advance(self) -> None:
        """Add the sparse gradients along the same tree, and move on to the next micro-batch."""
        if tables := self._parameters.tables:
            for _ in self._levels_to_merge():
                tables.add(self._partial_rows.pop().items(), self._parameters.ops)
            if not self.is_last:
                self._partial_rows.append(tables.gradients)
                tables.gradients = {}
        self._seen = (self._seen + 1) % self._count

    def reset(self) -> None:
        """Discard the partial sums of an unfinished step."""
        self._partial_rows.clear()
        self._seen = 0


class GradientAccumulator(TreeSum):
    """Unscales and sums the gradients of a step's micro-batches, and sends the sum.

    Pass `callback` to each backward pass, then call `end_micro_batch`. The last backward pass sends
    each range as soon as it is final, so that communication overlaps with computation.

    Args:
        send: Called with each range [start, stop) of the flat buffer whose sum is complete.
        scaler: Divides the gradients by the loss scale before they are summed. None leaves them
            scaled.
    """

    def __init__(
        self,
        parameters: FlatParameters,
        count: int,
        send: GradientsReady,
        scaler: LossScaler | None = None,
        part: tuple[int, int] | None = None,
    ) -> None:
        super().__init__(parameters, count, part)
        self.send = send
        self._scaler = scaler

    @property
    def callback(self) -> GradientsReady | None:
        """The `ready` argument of the current backward pass: None unless it is the last one."""
        if self.is_last:
            return self.on_gradients_ready
        return None

    def accumulate(self, start: int, stop: int) -> None:
        """Unscale the gradients [start, stop) of the current micro-batch, and add them."""
        if self._scaler is not None and self._scaler.scale != 1:
            self._scaler.unscale(*self._parameters.storage.gradient_range(start, stop))
        if self._count > 1:
            self.add_part(start, stop)

    def on_gradients_ready(self, start: int, stop: int) -> None:
        """Accumulate the gradients [start, stop), and send them if the sum is complete."""
        self.accumulate(start, stop)
        if self.is_last:
            self.send(start, stop)

    def end_micro_batch(self) -> None:
        """Accumulate the gradients, unless `callback` has, and move on to the next micro-batch."""
        if not self.is_last:
            self.accumulate(self.start, self.stop)
        self.advance()
