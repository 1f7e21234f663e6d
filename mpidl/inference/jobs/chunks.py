"""Cuts records into chunks by their size in bytes. The cuts never depend on the number of ranks.

Large chunks are efficient, because sorting them by length leaves little padding. Small chunks let
many ranks finish together. Chunks therefore shrink toward the end of the input, as in guided
self-scheduling.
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
    ranks = FIRST_SHARE * total / (limits.efficient_bytes or batch_bytes)
    ranks = MAX_RANKS if records >= MANY_RECORDS else min(max(ranks, MIN_RANKS), MAX_RANKS)
    keeps_batches = limits.keeps_batches or records < FEW_RECORDS
    positions = numbers.astype(np.float64)
    sizes = weights.astype(np.float64)
    bounds = [0]
    while (start := bounds[-1]) < records:
        before = float(np.interp(start, positions, sizes))
        size = min(max(2 * (total - before), LAST_SHARE * total), FIRST_SHARE * total) / ranks
        ends = np.interp([before + size, before + 2 * batch_bytes], sizes, positions)
        count, in_batch = (int(end + 1e-6) - start for end in ends)
        count = max(count, min(in_batch, limits.batch) if keeps_batches else 1, 1)
        count = min(count, max(limits.max_records, limits.batch))
        bounds.append(start + (count - count % limits.batch or count))
    return np.array(bounds, np.int64)
