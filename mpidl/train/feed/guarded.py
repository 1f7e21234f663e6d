"""Reads a batch before its step begins, so that a failed read leaves a state that can be saved.

Within a step, the other ranks would learn of the failure only after their passes, which change
batch norm statistics, compression residuals and local replicas.
"""

from __future__ import annotations

from collections.abc import Iterator

from mpidl.comm import phases
from mpidl.data.loading.loader import MAX_FILE_SAMPLES, STAGE_SAMPLES
from mpidl.train.feed.batches import Feed
from mpidl.train.step.components import StepBatch


class GuardedBatches(Iterator[StepBatch]):
    """The batches of a feed, of which the next one can be read in advance.

    Args:
        first: The zero-based step of the run that takes the first batch.
        is_first_of_job: Whether this job has taken no earlier step.

    Attributes:
        is_custom: Whether the dataset is the user's code, which may read files in any step.
    """

    def __init__(
        self, batches: Iterator[StepBatch], feed: Feed, first: int, *, is_first_of_job: bool
    ) -> None:
        self._batches = batches
        self._ready: StepBatch | None = None
        self._steps = feed.sampler.steps
        self._depth = feed.sampler.depth
        self._reads_until = first + 1
        reader = feed.loader.reader
        files = len(reader.manifest.shards)
        self.is_custom = not files
        if self.is_custom:
            self._depth = 1
        elif is_first_of_job and STAGE_SAMPLES < len(reader) <= MAX_FILE_SAMPLES * files:
            self._reads_until = first + self._depth  # see `Loader._read_in_stages`

    def depends_on_read(self, step: int) -> bool:
        """Return whether a step needs samples that may not be in memory yet; equal on all ranks."""
        return step < self._reads_until or step % self._steps % self._depth == 0

    def read(self, step: int) -> None:
        """Wait for the batch of a zero-based step, or raise the error of its read."""
        phases.enter("read", step + 1)
        self._ready = next(self)

    def __next__(self) -> StepBatch:
        batch = self._ready or next(self._batches)
        self._ready = None
        return batch
