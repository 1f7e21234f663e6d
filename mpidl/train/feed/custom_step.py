"""Supplies the micro-batches for a module's `training_step`, from a stored or custom dataset."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from itertools import pairwise
from typing import Any

import numpy as np

from mpidl.assembly.custom.batches import field_collator
from mpidl.assembly.inputs import Inputs
from mpidl.config import Config
from mpidl.data import Batch, Loader
from mpidl.data.custom.reader import CustomReader
from mpidl.data.loading.custom import CollatedBatch
from mpidl.data.loading.validate import check_values
from mpidl.train.feed.batches import Feed

PLACEHOLDER_SAMPLES = 2  # batch norm rejects a single sample


class CustomStepFeed(Feed):
    """Yields each micro-batch as a collated object and the dataset indices of its samples.

    An empty micro-batch is yielded as None. If the forward or backward pass contains collectives,
    this rank must still run the pass, so a placeholder batch with no indices is yielded instead.
    """

    def __init__(self, loader: Loader, inputs: Inputs, config: Config, micro_batches: int) -> None:
        super().__init__(loader, loader.sampler, inputs, micro_batches)
        reader = loader.reader
        self._placeholder = np.arange(min(PLACEHOLDER_SAMPLES, len(reader)))
        if not isinstance(reader, CustomReader):
            pieces = [(0, len(self._placeholder))]
            self._first = reader.read(pieces)  # now, because the read may be collective
            check_values(reader, self._first, pieces)
            self._collator = field_collator(config, reader)

    def _stage(self, batch: Batch) -> Iterator[Any]:
        cuts = self.sampler.cuts(batch.step, self.micro_batches, batch.epoch)
        for index, (low, high) in enumerate(pairwise(cuts)):
            indices = batch.samples[low:high]
            if low == high:
                yield (self._make_placeholder(batch.epoch), indices) if self.stages_empty else None
            elif isinstance(batch, CollatedBatch):
                yield batch.micro_batches[index], indices
            else:
                arrays = {name: array[low:high] for name, array in batch.arrays.items()}
                yield self._collator(arrays, indices, self.sampler.seed, batch.epoch), indices

    def read_trial_batch(self) -> Any:
        """Return the collated first samples, without affecting the batches of training."""
        reader = self.loader.reader
        with reader.dataset.undisturbed() if isinstance(reader, CustomReader) else nullcontext():
            return self._make_placeholder(0)

    def _make_placeholder(self, epoch: int) -> Any:
        if isinstance(self.loader.reader, CustomReader):
            dataset = self.loader.reader.dataset
            if dataset.legacy_seeds:
                return dataset.batch(self._placeholder)
            return dataset.batch(self._placeholder, seed=self.sampler.seed, epoch=epoch)
        return self._collator(self._first, self._placeholder)
