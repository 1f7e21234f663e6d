"""Reads chunked source arrays in whole chunks, so that each chunk is decompressed once.

A chunk may span many more samples than one read of `mpidl shard`, as in files that are chunked for
time-series access. Such a read is extended to the chunk boundaries, and later reads use its rest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import logger

RECENT_BYTES = 96 << 20  # kept besides two chunks' rows of each field, for the other splits
MAX_SPANS = 512  # bounds the search if reads are small and scattered
NOTED_BYTES = 1 << 30  # repeated decompression of an array is reported from this amount on
NOTED_PASSES = 3
RowSource = Callable[[int, int], NDArray[Any]]  # returns the rows [start, stop)


@dataclass(eq=False)
class ChunkedArray:
    """One field of one source file.

    Attributes:
        chunk_rows: Length of a chunk along the sample axis; 0 if the array is not chunked.
        decompressed: Number of rows that reads have decompressed so far.
    """

    name: str
    read: RowSource
    rows: int
    nbytes: int
    chunk_rows: int
    decompressed: int = 0

    @property
    def row_bytes(self) -> int:
        return self.nbytes // self.rows


@dataclass(eq=False)
class _CachedRows:
    array: ChunkedArray
    rows: range
    values: NDArray[Any]


class ChunkCache:
    """The most recently used rows of all source arrays. Only one thread may use it.

    Args:
        limit: Bytes of memory for the rows of long chunks. Chunks that need more are read in parts.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._spans: list[_CachedRows] = []  # least recently used first
        self._chunk_bytes: dict[str, int] = {}  # of the rows that a chunk spans, by field
        self._has_noted = False

    def add(self, array: ChunkedArray) -> None:
        """Reserve memory for an array. The files of a field share theirs."""
        size = min(array.chunk_rows, array.rows) * array.row_bytes
        self._chunk_bytes[array.name] = max(size, self._chunk_bytes.get(array.name, 0))

    def read(self, array: ChunkedArray, start: int, stop: int) -> NDArray[Any]:
        """Return a copy of the rows [start, stop)."""
        stop = min(stop, array.rows)
        parts = []
        while start < stop:
            span = self._take(array, start) or self._load(array, start, stop)
            self._spans.append(span)
            parts.append(span.values[start - span.rows.start : stop - span.rows.start])
            start = span.rows.stop
        return np.concatenate(parts) if parts else array.read(0, 0)

    def _take(self, array: ChunkedArray, row: int) -> _CachedRows | None:
        for index, span in enumerate(self._spans):
            if span.array is array and row in span.rows:
                return self._spans.pop(index)
        return None

    def _load(self, array: ChunkedArray, start: int, stop: int) -> _CachedRows:
        wanted = 2 * sum(self._chunk_bytes.values())
        length = min(array.chunk_rows, array.rows)
        parts = -(-wanted // self._limit)
        rows = _align(range(start, stop), -(-length // parts), array.rows)
        room = RECENT_BYTES + min(wanted, self._limit) - len(rows) * array.row_bytes
        held = sum(span.values.nbytes for span in self._spans)
        while self._spans and (held > room or len(self._spans) >= MAX_SPANS):
            held -= self._spans.pop(0).values.nbytes
        array.decompressed += len(_align(rows, length, array.rows))
        self._note_repeats(array)
        return _CachedRows(array, rows, array.read(rows.start, rows.stop))

    def _note_repeats(self, array: ChunkedArray) -> None:
        repeated = (array.decompressed - NOTED_PASSES * array.rows) * array.row_bytes
        if repeated > NOTED_BYTES and not self._has_noted:
            self._has_noted = True
            logger.notice(
                f"the chunks of {array.name!r} span {array.chunk_rows:,} samples, and are read "
                "repeatedly: give each rank more memory, omit --shuffle, or rechunk the file"
            )


def _align(rows: range, step: int, total: int) -> range:
    return range(rows.start // step * step, min(-(-rows.stop // step) * step, total))


_active: ContextVar[ChunkCache | None] = ContextVar("chunk_cache", default=None)


@contextmanager
def caching_chunks(limit: int) -> Iterator[None]:
    """Give the sources that are opened in this block one `ChunkCache`, for a pass over them."""
    token = _active.set(ChunkCache(limit))
    try:
        yield
    finally:
        _active.reset(token)


def read_by_chunks(array: ChunkedArray) -> RowSource:
    """Return the function that reads an array: through the cache inside `caching_chunks`."""
    cache = _active.get()
    if cache is None or not (array.chunk_rows and array.nbytes):
        return array.read
    cache.add(array)
    return lambda start, stop: cache.read(array, start, stop)
