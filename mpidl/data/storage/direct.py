"""Reads rows of an unfiltered HDF5 dataset at their offsets in the file.

HDF5 says where each chunk lies (H5Dget_chunk_info); one call of C then copies all rows into the
caller's memory. Unlike an H5Dread this does not hold Python's global lock, so that a window is read
while batches are gathered from the one before.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import WHOLE, Part
from mpidl.data.storage.native import Indices

# The place of one chunk is searched from the first one on: 18 ns a chunk, for each of them
MOST_CHUNKS = 20_000


class RowReader(Protocol):
    """Reads rows of one file at their offsets, see `mpidl.data.storage.native.read_rows`."""

    def __call__(
        self,
        ranges: Indices,
        offsets: Indices,
        out: NDArray[np.uint8],
        place: Indices | None = None,
        *,
        chunk_rows: int,
        threads: int = 1,
    ) -> None:
        """Read ranges of rows."""


class DirectRows:
    """The rows of one dataset; made by `make`, where that is possible.

    Thread-safe without a lock: a chunk's offset changes once, from -1 to the value that every
    thread computes for it, and a thread locates all chunks that it needs before it reads.

    Args:
        dataset: An h5py dataset.
        read: Reads rows of its file.
        rows_per_chunk: Rows that are contiguous in the file.
        row_bytes: Size of one row.
        base: Offset of a contiguous dataset, None for a chunked one.
        block: Bytes of the file that HDF5 does not count in the places of chunks.
    """

    def __init__(
        self,
        dataset: Any,
        read: RowReader,
        rows_per_chunk: int,
        row_bytes: int,
        base: int | None,
        block: int = 0,
    ) -> None:
        self._id = dataset.id
        self._read = read
        self._origin = (0,) * (dataset.ndim - 1)
        self._rows = rows_per_chunk
        self._row_bytes = row_bytes
        self._block = block
        self._offsets = np.full(-(-len(dataset) // rows_per_chunk), -1 if base is None else base)
        self._located = base is not None

    @staticmethod
    def make(
        dataset: Any, read: RowReader, wanted: np.dtype[Any], block: int = 0
    ) -> DirectRows | None:
        """Direct access to a dataset.

        Args:
            dataset: An h5py dataset.
            read: Reads rows of its file.
            wanted: The dtype to read.
            block: Bytes of the file that HDF5 does not count in the places of chunks.

        Returns:
            None where HDF5 has to do the work: filters, another byte order, chunks that divide
            samples or are many, data not stored yet.
        """
        row_bytes = dataset.dtype.itemsize * int(np.prod(dataset.shape[1:], dtype=np.int64))
        if (
            dataset.dtype != wanted
            or dataset.id.get_create_plist().get_nfilters()
            or not dataset.size
            or not row_bytes
        ):
            return None
        if dataset.chunks is None:
            base = dataset.id.get_offset()
            if base is None:
                return None
            return DirectRows(dataset, read, len(dataset), row_bytes, base)
        chunks = -(-len(dataset) // dataset.chunks[0])
        if dataset.chunks[1:] != dataset.shape[1:] or chunks > MOST_CHUNKS:
            return None
        if dataset.id.get_num_chunks() < chunks:
            return None
        return DirectRows(dataset, read, dataset.chunks[0], row_bytes, None, block)

    def _locate(self, ranges: Indices) -> None:
        """Ask HDF5, once for each, where the chunks of row ranges lie in the file."""
        for start, stop in (ranges // self._rows).tolist():
            missing = np.flatnonzero(self._offsets[start : stop + 1] < 0) + start
            for chunk in missing.tolist():
                corner = (chunk * self._rows, *self._origin)
                offset = self._id.get_chunk_info_by_coord(corner).byte_offset
                if offset is None:
                    raise OSError(f"chunk {chunk} is not stored in the file")
                self._offsets[chunk] = offset + self._block
        self._located = bool((self._offsets >= 0).all())

    def read(
        self,
        ranges: Sequence[tuple[int, int]],
        out: NDArray[Any],
        place: Indices | None = None,
        threads: int = 1,
        part: Part = WHOLE,
    ) -> None:
        """Read row ranges.

        Args:
            ranges: (start, stop) of each.
            out: C-contiguous; takes the rows.
            place: (n,) the row of `out` that each becomes; None: one after another.
            threads: Number of threads that read at once, where there are places.
            part: Which part of each row is read.

        Raises:
            OSError: The file ends too early, or cannot be read.
        """
        flat = np.array(ranges, np.int64).reshape(-1, 2)
        if not self._located:
            self._locate(flat)
        rows, row_bytes = self._rows, self._row_bytes
        if part != WHOLE:  # rows that are as many times shorter: of each, one is wanted
            samples = np.concatenate([np.arange(0), *(np.arange(*each) for each in flat)])
            flat = samples[:, None] * part.total + np.array([part.number, part.number + 1])
            rows, row_bytes = rows * part.total, row_bytes // part.total
        table = out.reshape(-1).view(np.uint8).reshape(len(out), row_bytes)
        self._read(flat, self._offsets, table, place, chunk_rows=rows, threads=threads)
