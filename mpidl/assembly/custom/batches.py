"""The batches of a custom step outside the training order, from a stored or a custom dataset."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from mpidl.assembly.datasets import open_collate
from mpidl.config import Config
from mpidl.data.custom.collation import FieldCollator
from mpidl.data.custom.dataset import SampleIndices
from mpidl.data.custom.reader import CustomReader, ReadJob
from mpidl.data.prepare.validate import check_values
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader


def field_collator(config: Config, reader: Reader | Mixture) -> FieldCollator:
    """Return the collation of a stored dataset that `data.ragged` and `data.collate` describe."""
    name = str(reader.folder) if isinstance(reader, Reader) else "data.train"
    return FieldCollator(reader.manifest.fields, name, config.data.ragged, open_collate(config))


class BatchSource:
    """Collates any samples of a dataset, as the training of a custom step does.

    Args:
        reader: A stored dataset, or a `CustomReader` that was opened with `collates=True`.

    Raises:
        MpidlError: `data.collate` cannot be loaded.
    """

    def __init__(self, config: Config, reader: Reader | Mixture) -> None:
        self.reader = reader
        self._collator = (
            None if isinstance(reader, CustomReader) else field_collator(config, reader)
        )
        self._expected: deque[range] = deque()
        self._stream: Iterator[list[Any]] = iter(())

    def __len__(self) -> int:
        return len(self.reader)

    def prefetch(self, ranges: Sequence[range]) -> None:
        """Announce the next calls of `batch`, so that workers can read ahead."""
        if isinstance(self.reader, CustomReader):
            self._expected = deque(ranges)
            jobs = (ReadJob([np.arange(piece.start, piece.stop)]) for piece in ranges)
            self._stream = self.reader.stream(jobs)

    def batch(self, low: int, high: int) -> Any:
        """Return the samples [low, high), with the fixed seeds of evaluation."""
        if self._expected and self._expected[0] == range(low, high):
            self._expected.popleft()
            return next(self._stream)[0]
        return self.take(np.arange(low, high))

    def take(self, indices: SampleIndices, *, seed: int = 0, epoch: int = 0) -> Any:
        """Return at least one sample, in any order; with the run's seed, as an epoch reads them.

        Raises:
            DataError: A sample cannot be read or collated.
        """
        reader = self.reader
        if isinstance(reader, CustomReader):
            return reader.dataset.batch(indices, seed=seed, epoch=epoch)
        assert self._collator is not None
        unique, rows = np.unique(indices, return_inverse=True)
        runs = np.split(unique, np.flatnonzero(np.diff(unique) > 1) + 1)
        pieces = [(int(run[0]), int(run[-1]) + 1) for run in runs]
        arrays = reader.read(pieces)
        check_values(reader, arrays, pieces)
        if not np.array_equal(unique, indices):
            arrays = {name: array[rows] for name, array in arrays.items()}
        return self._collator(arrays, np.asarray(indices), seed, epoch)
