"""A sampler that reads a dataset in file order."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from mpidl.data.loading.sampler import EpochWindow, LaneSampler
from mpidl.data.schema.ranges import Indices, merge_ranges


@dataclass(frozen=True)
class FileOrderSampler(LaneSampler):
    """Makes each global batch a range of consecutive samples, of which each rank takes a slice."""

    def lane_starts(self, lanes: Indices) -> Indices:
        length, rest = divmod(self.samples, self.global_batch)
        return lanes * length + np.minimum(lanes, rest)

    def windows(self, epoch: int, first_step: int = 0) -> Iterator[EpochWindow]:
        for first in range(first_step, self.steps, self.depth):
            last = min(first + self.depth, self.steps)
            offsets = np.arange(first, last) * self.global_batch
            starts = offsets + self.lanes.start
            lengths = np.clip(self.samples - starts, 0, len(self.lanes))
            begins, ends = merge_ranges(starts[lengths > 0], lengths[lengths > 0])
            pieces = tuple(zip(begins.tolist(), ends.tolist(), strict=True))
            rows = np.split(np.arange(lengths.sum()), lengths.cumsum()[:-1])
            yield EpochWindow(first, last, pieces, tuple(rows))
