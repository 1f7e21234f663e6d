"""Reads ranges of samples from HDF5 files, for fields that are described as slices."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.files.outages import retrying
from mpidl.data.schema.manifest import Shard
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.ragged import Ragged
from mpidl.data.schema.ranges import Indices, overlaps
from mpidl.data.storage.described.slices import SliceReader
from mpidl.data.storage.shard_cache import ShardCache
from mpidl.data.storage.shard_file import ShardFile
from mpidl.importers.hdf5.chunk_cache import ChunkedArray, RowSource, read_by_chunks
from mpidl.importers.hdf5.paths import Hdf5Files


@dataclass(frozen=True)
class RangeReader(SliceReader):
    """Reads consecutive samples of a field whose source numbers do not count time steps.

    Attributes:
        shapes: The shape of a sample in each block, if the field is ragged.
        packings: How to decode the numbers of each block; empty to leave them as they are.
    """

    shapes: Indices | None = None
    packings: Sequence[Packing] = ()
    _cached: dict[int, RowSource] = dataclasses.field(default_factory=dict)

    @cached_property
    def _starts(self) -> list[int]:
        return list(self.blocks.starts.tolist())

    def cache_chunks(self, chunk_rows: Sequence[int]) -> None:
        """Avoid decompressing a chunk many times, given the rows of a chunk in each block."""
        for block in np.flatnonzero(np.asarray(chunk_rows) > 1).tolist():
            rows = self._starts[block + 1] - self._starts[block]
            read = partial(self._read_rows, block)
            size = rows * self.field.sample_bytes
            array = ChunkedArray(self.name, read, rows, size, chunk_rows[block])
            self._cached[block] = read_by_chunks(array)

    def read(self, start: int, stop: int) -> Any:
        """Return the samples [start, stop), as an array or as `Ragged`."""
        field = self.field
        parts = [
            self._cached[block](low, high)
            if block in self._cached
            else self._read_rows(block, low, high)
            for block, low, high in overlaps(self._starts, start, stop)
        ]
        if field.ragged:
            samples = [sample for part in parts for sample in part]
            if samples:
                return Ragged.from_samples(samples, field.axes)
            return self.read_ragged(np.arange(0))
        if len(parts) == 1 and parts[0].flags.c_contiguous and parts[0].flags.writeable:
            return parts[0]
        out = np.empty((sum(map(len, parts)), *field.shape), field.dtype)  # in C order
        return np.concatenate(parts, out=out) if parts else out

    @retrying
    def _read_rows(self, block: int, start: int, stop: int) -> NDArray[Any]:
        """Return some samples of one block, without an index for each sample."""
        shape = self.field.shape if self.shapes is None else tuple(self.shapes[block].tolist())
        if 0 in shape:
            return np.empty((stop - start, *shape), self.field.dtype)
        first = int(self.blocks.first.values[block]) if self.blocks.first else 0
        rows = range(first + start, first + stop)
        axis = self.stored.sample_axis
        with self.use_file(self.blocks.file(block)) as file, self._open(file, block) as array:
            if axis is None:
                values = array.read({})[None]
            elif axis == 0 and array.read_rows is not None:
                values = np.empty((len(rows), *array.shape[1:]), array.dtype)
                array.read_rows([(rows.start, rows.stop)], values)
            else:
                values = np.moveaxis(array.read({axis: rows}), axis, 0)
            values = self._decode(values, block, rows)
            if values.shape[1:] != shape:
                raise ValueError(f"its samples have the shape {values.shape[1:]}")
        values = values.astype(self.field.dtype, copy=False)
        return values if len(values) == len(rows) else np.broadcast_to(values, (len(rows), *shape))

    def _decode(self, values: NDArray[Any], block: int, rows: range) -> NDArray[Any]:
        if not self.packings:
            return self._convert(values, block, np.arange(rows.start, rows.stop))
        packing = self.packings[block]
        return packing.decode(values.astype(packing.stored, copy=False))


class SliceFiles:
    """The files that the readers of some fields share.

    Args:
        keeps_open: Whether a file may stay open between two reads.
    """

    def __init__(self, files: Hdf5Files, *, keeps_open: bool = True) -> None:
        self._numbers = {path: number for number, path in enumerate(files.paths)}
        self._located = files.located
        self._keeps_open = keeps_open
        self._cache = ShardCache()

    @contextmanager
    def use(self, path: str) -> Iterator[ShardFile]:
        """Implement `SliceReader.use_file`."""

        def open_shard(number: int) -> ShardFile:
            file = ShardFile(Path(path), Shard(path, 0, 0), {}, self._cache.memory)
            stamp, headers = self._located.get(number, (None, {}))
            if stamp == file.stamp:
                file.use_headers(headers)
            return file

        entry = self._cache.acquire(self._numbers[path], open_shard)
        try:
            assert entry.file is not None
            yield entry.file
        finally:
            if not self._keeps_open:
                self._cache.discard(entry)
            self._cache.release(entry)
