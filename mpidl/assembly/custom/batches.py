"""Reads and collates arbitrary samples for a module that defines `training_step`.

Unlike the training loader, it takes the sample indices from the caller, as evaluation requires.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, Literal

import numpy as np

from mpidl.assembly.datasets import open_collate
from mpidl.assembly.history.ranges import RangeWatch
from mpidl.config import Config, DataConfig
from mpidl.data.admission import readers_of
from mpidl.data.custom.collation import FieldCollator
from mpidl.data.custom.dataset import SampleIndices
from mpidl.data.custom.dropping import unmarked
from mpidl.data.custom.reader import CustomReader, ReadJob
from mpidl.data.loading.read_ahead import count_read_threads, read_ahead
from mpidl.data.loading.validate import check_values
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.grid import NO_GRIDS
from mpidl.data.schema.ranges import Ranges
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError
from mpidl.task.spec import StepData


def field_collator(config: Config, reader: Reader | Mixture) -> FieldCollator:
    """Return the collate function for a stored dataset, per `data.ragged` and `data.collate`."""
    name = str(reader.folder) if isinstance(reader, Reader) else "data.train"
    return FieldCollator(reader.manifest.fields, name, config.data.ragged, open_collate(config))


def select_fields(
    config: DataConfig, reader: Reader | Mixture, where: str, *, needs_label: bool = True
) -> None:
    """Restrict a reader to the fields named in `data.feature` and `data.label`, if set.

    Args:
        needs_label: If false, skip the labels that the dataset lacks.

    Raises:
        DataError: The dataset lacks a requested field.
    """
    if isinstance(reader, CustomReader):
        has_unused_label = config.label and config.balance == "none"
        if (config.feature or has_unused_label) and not config.stored:
            key = "data.feature" if config.feature else "data.label"
            what = f"{key} selects stored fields, but {where} is a custom dataset"
            raise ConfigError(what, setting=key, remedy="remove it")
        return
    names = []
    roles: tuple[Literal["feature", "label"], ...] = "feature", "label"
    for role, wanted in zip(roles, (config.feature, config.label), strict=True):
        for name in [wanted] if isinstance(wanted, str) else wanted or ():
            if needs_label or role == "feature" or name in reader.fields:
                names.append(reader.manifest.field_with_role(role, name, where))
        if wanted is None:
            names += [name for name, field in reader.fields.items() if field.role == role]
    if config.feature or config.label:
        reader.select(names)


class BatchSource:
    """Reads any samples of a dataset, and collates them into a batch for `training_step`.

    Args:
        reader: A stored dataset, or a `CustomReader` that was opened with `collates=True`.
        trained: The training set, whose means replace missing values; by default `reader`.

    Attributes:
        watch: Gets the stored fields of each batch.

    Raises:
        MpidlError: `data.collate` cannot be loaded.
    """

    watch: RangeWatch | None = None

    def __init__(
        self, config: Config, reader: Reader | Mixture, trained: StepData | None = None
    ) -> None:
        self.reader = reader
        self.grids = (reader.manifest.grids or NO_GRIDS).fields
        self._length = len(reader)
        is_custom = isinstance(reader, CustomReader)
        self._missing = trained.missing_in(reader.fields) if trained and not is_custom else None
        self._collator = None if is_custom else field_collator(config, reader)
        self._expected: deque[range] = deque()
        self._stream: Iterator[list[Any]] = iter(())

    def __len__(self) -> int:
        return self._length

    def first(self, limit: int) -> BatchSource:
        """Return a copy of this source that is limited to the first `limit` samples."""
        shortened = copy.copy(self)
        shortened._length = min(self._length, limit)
        return shortened

    def prefetch(self, ranges: Sequence[range]) -> None:
        """Announce the next calls of `batch`, so that workers or a thread can read ahead."""
        self._expected = deque(ranges)
        if isinstance(self.reader, CustomReader):
            jobs = (ReadJob([np.arange(piece.start, piece.stop)]) for piece in ranges)
            self._stream = self.reader.stream(jobs)
        else:
            self._stream = self._stream_stored([(piece.start, piece.stop) for piece in ranges])

    def _stream_stored(self, pieces: Ranges) -> Iterator[list[Any]]:
        assert self._collator is not None
        loaded = read_ahead(self.reader, lambda low, high: self._read([(low, high)]), pieces)
        for (low, high), arrays in zip(pieces, loaded, strict=True):
            yield [self._collator(arrays, np.arange(low, high), 0, 0)]

    def _read(self, pieces: Ranges) -> Arrays:
        threads = count_read_threads(readers_of(self.reader)[0].context)
        arrays = self.reader.read(pieces, threads=threads)
        check_values(self.reader, arrays, pieces, missing=self._missing)
        if self.watch is not None:
            self.watch.add(arrays)
        return arrays

    def batch(self, low: int, high: int) -> Any:
        """Return samples [low, high) as a batch. Random transforms use fixed seeds."""
        return unmarked(self.marked_batch(low, high))

    def marked_batch(self, low: int, high: int) -> Any:
        """Return `batch(low, high)`, in a `PartialBatch` if the collate function drops samples."""
        if self._expected and self._expected[0] == range(low, high):
            self._expected.popleft()
            try:
                return next(self._stream)[0]
            except Exception:
                self._expected.clear()  # the stream has ended, but prediction may skip the sample
                raise
        return self.marked_take(np.arange(low, high))

    def take(self, indices: SampleIndices, *, seed: int = 0, epoch: int = 0) -> Any:
        """Read and collate the samples at `indices` (at least one, in any order).

        Given the run's seed and an epoch, the samples are the same as in that epoch of training.

        Raises:
            DataError: A sample cannot be read or collated.
        """
        return unmarked(self.marked_take(indices, seed=seed, epoch=epoch))

    def marked_take(self, indices: SampleIndices, *, seed: int = 0, epoch: int = 0) -> Any:
        """Return `take(indices)`, in a `PartialBatch` if the collate function drops samples."""
        reader = self.reader
        if isinstance(reader, CustomReader):
            return reader.dataset.batches([indices], seed=seed, epoch=epoch)[0]
        assert self._collator is not None
        unique, rows = np.unique(indices, return_inverse=True)
        runs = np.split(unique, np.flatnonzero(np.diff(unique) > 1) + 1)
        pieces = [(int(run[0]), int(run[-1]) + 1) for run in runs]
        arrays = self._read(pieces)
        if not np.array_equal(unique, indices):
            arrays = {name: array[rows] for name, array in arrays.items()}
        return self._collator(arrays, np.asarray(indices), seed, epoch)
