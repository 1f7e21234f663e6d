"""Divides dense parameters and the rows of tables among parameter servers."""

from __future__ import annotations

import copy
from dataclasses import dataclass, replace

from mpidl.collectives.schedule import Range, block_range
from mpidl.nn import FlatParameters, ParameterShard
from mpidl.nn.rows import padded_stop
from mpidl.nn.storage import locate_in_shard
from mpidl.optim import Optimizer


@dataclass(frozen=True)
class ServerLayout:
    """The ranges of the flat buffer that one server holds.

    Attributes:
        dense: Its equal fraction of the parameters with dense gradients.
        tables: Its block of consecutive rows of each table with sparse gradients.
    """

    dense: list[Range]
    tables: list[Range]

    @classmethod
    def of(cls, parameters: FlatParameters, index: int, servers: int) -> ServerLayout:
        """Return the layout of server number `index`."""
        ranges = parameters.tables.dense_ranges
        low, high = block_range(index, servers, sum(stop - start for start, stop in ranges))
        dense = []
        for start, stop in ranges:
            if max(low, 0) < min(high, stop - start):
                dense.append((start + max(low, 0), min(start + high, stop)))
            low -= stop - start
            high -= stop - start
        tables = []
        for slot in parameters.tables.slots.values():
            height, width = slot.spec.shape
            first, last = block_range(index, servers, height)
            # A checkpoint needs an owner for the padding too.
            stop = slot.start + last * width if last < height else padded_stop(slot)
            tables.append((slot.start + first * width, stop))
        return cls(dense, tables)

    @property
    def pieces(self) -> list[Range]:
        """The nonempty ranges, in the order in which the server's shard concatenates them."""
        return [(start, stop) for start, stop in (*self.dense, *self.tables) if start < stop]

    @property
    def dense_length(self) -> int:
        """The number of elements at the start of the shard that have dense gradients."""
        return sum(stop - start for start, stop in self.dense)


def pair_slices(pieces: list[Range]) -> list[tuple[slice, slice]]:
    """Return each range as a slice of the flat buffer, and of the concatenation of all ranges."""
    pairs = []
    offset = 0
    for start, stop in pieces:
        pairs.append((slice(start, stop), slice(offset, offset + stop - start)))
        offset += stop - start
    return pairs


def narrow_shard(shard: ParameterShard, start: int, stop: int) -> ParameterShard:
    """Return a view of the elements [start, stop) of a shard."""
    return replace(
        shard,
        values=shard.values[start:stop],
        gradients=shard.gradients[start:stop],
        slots=locate_in_shard(shard.slots, [(start, stop)]),
    )


def narrow_optimizer(optimizer: Optimizer, part: ParameterShard, start: int) -> Optimizer:
    """Return a view of an optimizer for `part`, which begins at `start`, with its own count."""
    view = copy.copy(optimizer)
    view.parameters = part
    view.state = {key: array[start : start + part.length] for key, array in optimizer.state.items()}
    return view
