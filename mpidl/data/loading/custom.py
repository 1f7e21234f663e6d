"""The data loader for custom datasets, which reads on demand or prefetches in worker processes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import count, pairwise, tee
from typing import Any, NamedTuple

from mpidl.comm.journal import Span
from mpidl.data.custom.reader import CustomReader, ReadJob
from mpidl.data.loading.loader import Batch, Loader
from mpidl.data.loading.sampler import LaneSampler, sample_numbers
from mpidl.data.loading.validate import check_values
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.ranges import Indices
from mpidl.errors import DataError


@dataclass(frozen=True)
class CollatedBatch(Batch):
    """A batch for a user's `training_step`. It holds collated objects; `arrays` stays empty.

    Attributes:
        micro_batches: The collated object of each micro-batch; None for an empty micro-batch.
    """

    micro_batches: tuple[Any, ...] = ()


class _Planned(NamedTuple):
    samples: Indices
    job: ReadJob


class CustomLoader(Loader):
    """Iterates over a user's map-style dataset in the order of a sampler.

    The reads of all epochs form one stream, so that the worker processes can prefetch the next
    epoch during evaluation. The stream restarts if the caller jumps to another step or changes the
    sampler.

    Args:
        micro_batches: Number of micro-batches per step over all ranks; each is collated separately.
        on_close: Function that stops the worker processes of the training and held-out datasets.
    """

    reader: CustomReader

    def __init__(
        self,
        reader: CustomReader,
        sampler: LaneSampler,
        micro_batches: int,
        on_close: Callable[[], None] = lambda: None,
    ) -> None:
        self.reader = reader
        self.sampler = sampler
        self._micro_batches = micro_batches
        self._on_close = on_close
        self._stream: Iterator[tuple[_Planned, list[Any]]] = iter(())
        self._position: tuple[LaneSampler, int] | None = None  # of the stream's next batch

    def epoch(self, epoch: int, first_step: int = 0) -> Iterator[Batch]:
        """Yield the batches of an epoch.

        Raises:
            DataError: A sample cannot be read, collated or trained on.
        """
        sampler = self.sampler
        for step in range(first_step, sampler.steps):
            position, self._position = self._position, None  # a stream ends with its first error
            number = epoch * sampler.steps + step
            if position is None or position[0] is not sampler or position[1] != number:
                plans, ahead = tee(self._plan(sampler, epoch, step))
                jobs = (planned.job for planned in ahead)
                self._stream = zip(plans, self.reader.stream(jobs), strict=True)
            with Span("reading", "read a batch"):
                planned, loaded = next(self._stream)
            self._position = sampler, number + 1
            yield self._assemble(planned, loaded, step)

    def _plan(self, sampler: LaneSampler, first_epoch: int, first_step: int) -> Iterator[_Planned]:
        for epoch in count(first_epoch):
            for window in sampler.windows(epoch, first_step if epoch == first_epoch else 0):
                indices = partial(sample_numbers, window.pieces)
                for index, rows in enumerate(window.rows):
                    samples = indices(rows)
                    groups = [samples, *map(indices, window.partners[index : index + 1])]
                    if self.reader.stack is None:
                        cuts = sampler.cuts(window.first_step + index, self._micro_batches, epoch)
                        groups = [samples[low:high] for low, high in pairwise(cuts)]
                    yield _Planned(samples, ReadJob(groups, sampler.seed, epoch))

    def _assemble(self, planned: _Planned, loaded: list[Any], step: int) -> Batch:
        samples, job = planned
        pieces = ((0, len(self.reader)),)
        common = job.epoch, step, len(samples), self.sampler.count(step), pieces
        if self.reader.stack is None:
            return CollatedBatch({}, *common, samples, micro_batches=tuple(loaded))
        for arrays, indices in zip(loaded, job.groups, strict=True):
            self._check(arrays, indices)
        partner = Batch(loaded[1], *common, job.groups[1]) if len(loaded) > 1 else None
        return Batch(loaded[0], *common, samples, partner)

    def _check(self, arrays: Arrays, indices: Indices) -> None:
        try:
            check_values(self.reader, arrays, [(index, index + 1) for index in indices.tolist()])
        except DataError as error:
            raise error.replace(remedy="correct the dataset or its transforms") from None

    def close(self) -> None:
        """Stop the workers."""
        self._stream, self._position = iter(()), None
        self.reader.close()
        self._on_close()
