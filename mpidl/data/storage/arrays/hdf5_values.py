"""Reads the arrays of source files, and rejects chunks that expand beyond their declared size."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import WHOLE, Part
from mpidl.data.schema.ranges import Ranges
from mpidl.data.storage.arrays.array_header import GZIP, describe_array
from mpidl.data.storage.arrays.chunk_sizes import ChunkSizeCheck
from mpidl.data.storage.arrays.file_bytes import FileBytes
from mpidl.data.storage.arrays.stored_array import StoredArray
from mpidl.data.storage.hdf5 import filters, kind_of, read_ranges


class GzipRows:
    """An HDF5 dataset that gives h5py's values for a slice of its first axis, or for `()`.

    Its file is open only during a read.
    """

    def __init__(self, path: Path, array: StoredArray, dtype: np.dtype[Any]) -> None:
        self.shape = array.shape
        self._path = path
        self._array = array
        self._dtype = dtype.newbyteorder("=")

    def __getitem__(self, key: slice | tuple[()]) -> NDArray[Any]:
        rows = range(self.shape[0])[key or slice(None)]
        values = np.empty((len(rows), *self.shape[1:]), self._dtype)
        self.read_into([(rows.start, rows.start + len(rows))], values)
        return values

    def read_into(self, ranges: Ranges, out: NDArray[Any]) -> None:
        """Read ranges of rows into a contiguous array of the stored dtype in native byte order."""
        with closing(FileBytes(self._path)) as file:
            self._array.read(file, ranges, out)


class LibraryRows:
    """Like `GzipRows`, for an open h5py dataset that HDF5 must decode."""

    def __init__(self, dataset: Any) -> None:
        self.shape = dataset.shape
        self._dataset = dataset
        self._sizes = ChunkSizeCheck(dataset)

    def __getitem__(self, key: slice | tuple[()]) -> Any:
        self._sizes.check(self._dataset, [key.indices(self.shape[0])[:2]] if key else None)
        return self._dataset[key]

    def read_into(self, ranges: Ranges, out: NDArray[Any], part: Part = WHOLE) -> None:
        """Read ranges of rows, or one slice of each row, into a contiguous array."""
        self._sizes.check(self._dataset, ranges)
        read_ranges(self._dataset, ranges, out, part)


def open_array_rows(dataset: Any, path: Path | str) -> GzipRows | LibraryRows:
    """Return the fastest reader of an h5py dataset from `trusted_dataset`."""
    return open_gzip_rows(dataset, path) or LibraryRows(dataset)


def open_gzip_rows(dataset: Any, path: Path | str) -> GzipRows | None:
    """Return `GzipRows` for an h5py dataset from `trusted_dataset`; None if h5py should read it."""
    if dataset.chunks is None or GZIP not in filters(dataset) or kind_of(dataset.id) != "numbers":
        return None
    with closing(FileBytes(Path(path))) as file:
        header = describe_array(dataset, file.read)
        if not header.is_chunked:
            return None
        return GzipRows(Path(path), StoredArray(dataset.name, header, file), dataset.dtype)
