"""Seeded permutations of sample indices that any rank can evaluate without communication."""

from __future__ import annotations

import numpy as np

from mpidl.data.schema.ranges import Indices, expand_ranges
from mpidl.data.storage import native

ROUNDS = 8  # of the Feistel network
MIN_SIDE = 4  # a network on a smaller square needs more rounds to be uniform
BLOCKS = 4096  # a dataset is cut into about this many blocks
MIN_BANDS = 8  # blocks per lane, if the global batch is large


def permute(indices: Indices, sizes: Indices | int, keys: native.Keys) -> Indices:
    """Map each index through the pseudorandom permutation of range(size) that its key selects.

    A Feistel network permutes the cells of a square that has at least `size` cells, and results
    outside the range are permuted again (Black and Rogaway, 2002). The cost is independent of
    `sizes`. The arguments are broadcast to the shape of `indices`.
    """
    result, sizes, keys = np.broadcast_arrays(indices, sizes, keys)
    result, pending = result.astype(np.int64), np.arange(len(indices))
    while len(pending):
        size, key = sizes[pending], keys[pending]
        side = np.maximum(np.ceil(np.sqrt(size)), MIN_SIDE).astype(np.uint64)
        left, right = np.divmod(result[pending].astype(np.uint64), side)
        for _ in range(ROUNDS):
            key = native.mix(key)
            left, right = right, (left + native.mix(key ^ right) % side) % side
        result[pending] = left * side + right
        pending = pending[result[pending] >= size]
    return result


class BlockLayout:
    """Assigns blocks of consecutive samples to the lanes at random.

    The dataset is cut into bands, and each band into one block per lane. Every lane gets a random
    block of each band, so that it covers the whole dataset even if the samples are sorted.

    Args:
        lane_starts: The first position of each lane, followed by the number of samples.
        unit: The length of a read. Blocks begin at multiples of it within their lane.
        key: Selects the assignment.

    Attributes:
        block_length: The typical number of samples in a block.
    """

    def __init__(self, lane_starts: Indices, unit: int, key: int) -> None:
        lanes = len(lane_starts) - 1
        units = int(lane_starts[-1]) // lanes // unit
        bands = max(1, min(units, max(MIN_BANDS, BLOCKS // lanes)))
        self.block_length = max(1, units // bands * unit)
        offsets = np.arange(bands) * units // bands * unit
        self._positions = np.append(lane_starts[:-1, None] + offsets, lane_starts[-1])
        # Lanes start in different bands, because an epoch reads the end of every lane last.
        shuffled = np.tile(np.arange(lanes), (bands + 1, 1))
        starts = np.arange(bands + 2) * lanes
        native.shuffle_rows(shuffled.reshape(-1), starts, native.keys(key, starts[:-1]))
        first_band, owners = shuffled[0], shuffled[1:]
        order = (owners * bands + (np.arange(bands)[:, None] - first_band[owners]) % bands).ravel()
        lengths = np.diff(self._positions)[order]
        self._shifts = np.empty_like(order)
        self._shifts[order] = np.cumsum(lengths) - lengths - self._positions[order]
        self._order = order  # of the blocks in the dataset

    def samples(self, positions: Indices) -> Indices:
        """Return the dataset index of the sample at each position of the lanes."""
        shifts: Indices = self._shifts[np.searchsorted(self._positions, positions, "right") - 1]
        return positions + shifts

    def gather(self, start: int, stop: int) -> tuple[Indices, Indices]:
        """Return the ascending samples of whole lanes, and the row of each position among them."""
        low, high = np.searchsorted(self._positions, (start, stop))
        if high - low == len(self._order):  # all blocks, as on a single rank
            firsts = self._positions[:-1] + self._shifts
            return np.arange(stop), expand_ranges(firsts, np.diff(self._positions))
        order = self._order[(low <= self._order) & (self._order < high)]
        lengths, rows = np.diff(self._positions), np.empty_like(self._order)
        rows[order] = lengths[order].cumsum() - lengths[order]
        samples = expand_ranges(self._positions[order] + self._shifts[order], lengths[order])
        return samples, expand_ranges(rows[low:high], lengths[low:high])
