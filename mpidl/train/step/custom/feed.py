"""The micro-batches of a stored dataset for a custom step."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Any

from mpidl.assembly.custom.batches import to_tensors
from mpidl.data import Batch
from mpidl.train.feed.batches import Feed


class FieldFeed(Feed):
    """Yields each micro-batch as a dict of tensors and the dataset indices of its samples."""

    def _stage(self, batch: Batch) -> Iterator[Any]:
        samples = batch.samples
        for low, high in pairwise(self.sampler.cuts(batch.step, self.micro_batches, batch.epoch)):
            if low < high:
                arrays = {name: array[low:high] for name, array in batch.arrays.items()}
                yield to_tensors(arrays), samples[low:high]
            elif self.stages_empty:
                yield to_tensors(self.loader.reader.read([(0, 2)])), samples[:0]
            else:
                yield None
