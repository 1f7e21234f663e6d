"""Cuts records into chunks by their size in bytes. The cuts never depend on the number of ranks.

Large chunks are efficient, because sorting them by length leaves little padding. Small chunks let
many ranks finish together. Chunks therefore shrink toward the end of the input, as in guided
self-scheduling.

For example, take 1,600 records of equal size, and a model that is efficient from 100 records on.
They are cut for `MIN_RANKS` ranks, with 100 records each. The first chunks get 7/8 of that, 87
records. Once fewer than 700 are left, a chunk gets twice a rank's share of the rest, but at least
1/6 of 100. With batches of 8, the sizes are rounded down: 80, ..., 80, 64, 56, ..., 16.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

MIN_RANKS = 16  # the range of the rank counts that the chunks are sized for
MAX_RANKS = 1024
MANY_RECORDS = 1 << 16  # from here on, even the shortest records are cut for `MAX_RANKS`
FEW_RECORDS = 512  # below this, batches are not split to occupy more ranks
FIRST_SHARE = 7 / 8  # the first and the last chunks, as fractions of one rank's work
LAST_SHARE = 1 / 6


@dataclass(frozen=True)
class ChunkLimits:
    """What a model needs of its chunks.

    Attributes:
        batch: A chunk of more records has a multiple of this number.
        keeps_batches: Split a batch only if it has more than twice the mean size.
        efficient_bytes: The size from which a chunk runs at full speed; 0 means one batch.
    """

    batch: int
    max_records: int
    keeps_batches: bool = False
    efficient_bytes: int = 0


def cut_chunks(
    numbers: NDArray[np.int64], weights: NDArray[np.int64], limits: ChunkLimits
) -> NDArray[np.int64]:
    """Return the first record of each chunk, and finally the number of records.

    Args:
        numbers: Ascending record numbers, from 0 to the number of records.
        weights: The total size of the records before each of these; strictly ascending.
    """
    records = int(numbers[-1])
    total = float(weights[-1])
    batch_bytes = limits.batch * total / records
    ranks = _count_ranks(records, total, limits.efficient_bytes or batch_bytes)
    keeps_batches = limits.keeps_batches or records < FEW_RECORDS
    positions = numbers.astype(np.float64)
    sizes = weights.astype(np.float64)

    def find_record(offset: float) -> int:
        return int(np.interp(offset, sizes, positions) + 1e-6)  # despite rounding errors

    bounds = [0]
    while (start := bounds[-1]) < records:
        done = float(np.interp(start, positions, sizes))
        shared = min(max(2 * (total - done), LAST_SHARE * total), FIRST_SHARE * total)
        count = max(find_record(done + shared / ranks) - start, 1)
        if keeps_batches:
            in_batch = min(find_record(done + 2 * batch_bytes) - start, limits.batch)
            count = max(count, in_batch)
        count = min(count, max(limits.max_records, limits.batch))
        if count > limits.batch:
            count -= count % limits.batch
        bounds.append(start + count)
    return np.array(bounds, np.int64)


def _count_ranks(records: int, total_bytes: float, efficient_bytes: float) -> float:
    """Return the number of ranks to cut for: the most that begin with an efficient chunk."""
    if records >= MANY_RECORDS:
        return MAX_RANKS
    ranks = FIRST_SHARE * total_bytes / efficient_bytes
    return min(max(ranks, MIN_RANKS), MAX_RANKS)
