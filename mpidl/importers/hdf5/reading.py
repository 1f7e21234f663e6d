"""Reads ranges of samples from HDF5 files, for fields that are described as slices."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.description import FieldSlice, SampleBlocks
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import Shard
from mpidl.data.storage.described.slices import SliceReader
from mpidl.data.storage.shard_cache import ShardCache
from mpidl.data.storage.shard_file import ShardFile


class RangeReader(SliceReader):
    """Reads consecutive samples of a field whose source numbers do not count time steps."""

    def read(self, start: int, stop: int) -> Any:
        """Return the samples [start, stop), as an array or as `Ragged`."""
        numbers = np.arange(start, stop)
        if self.field.ragged:
            return self.read_ragged(numbers)
        out = np.empty((len(numbers), *self.field.shape), self.field.dtype)
        self.read_into(numbers, out)
        return out

    def read_rows(self, block: int, start: int, stop: int) -> NDArray[Any]:
        """Return some rows of one block of a dense field, without an index for each sample."""
        axis = self.stored.sample_axis
        with self.use_file(self.blocks.file(block)) as file, self._open(file, block) as array:
            if axis is None:
                values = array.read({})[None]
            elif axis == 0 and array.read_rows is not None:
                values = np.empty((stop - start, *array.shape[1:]), array.dtype)
                array.read_rows([(start, stop)], values)
            else:
                values = np.moveaxis(array.read({axis: range(start, stop)}), axis, 0)
            values = self._fit(self._convert(values, block, np.arange(start, stop)))
        shape = (stop - start, *self.field.shape)
        return np.broadcast_to(values.astype(self.field.dtype, copy=False), shape)


class SliceFiles:
    """The files that the readers of some fields share.

    Args:
        keeps_open: Whether a file may stay open between two reads.
    """

    def __init__(self, paths: Sequence[str], *, keeps_open: bool = True) -> None:
        self._numbers = {path: number for number, path in enumerate(paths)}
        self._keeps_open = keeps_open
        self._cache = ShardCache()

    def reader(
        self, name: str, field: Field, stored: FieldSlice, blocks: SampleBlocks
    ) -> RangeReader:
        """Return the reader of a field; `field` gives the dtype and shape of its samples."""
        return RangeReader(name, field, stored, blocks, self._use_file)

    @contextmanager
    def _use_file(self, path: str) -> Iterator[ShardFile]:
        def open_shard(number: int) -> ShardFile:
            return ShardFile(Path(path), Shard(path, 0, 0), {}, self._cache.memory)

        entry = self._cache.acquire(self._numbers[path], open_shard)
        try:
            assert entry.file is not None
            yield entry.file
        finally:
            if not self._keeps_open:
                self._cache.discard(entry)
            self._cache.release(entry)
