"""Writes and verifies rows of a dataset's shared file, which all ranks fill together."""

from __future__ import annotations

import zlib
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.storage import hdf5
from mpidl.data.storage.mpi_io import MpiFileWriter
from mpidl.errors import DataError
from mpidl.files import reading, sharedfs

Placement = tuple[int, str]  # byte offset and dtype of a contiguous HDF5 dataset


def find_placements(path: Path, names: list[str]) -> dict[str, Placement]:
    """Return the placement of each named HDF5 dataset that is not empty."""
    with reading(path), hdf5.open_file(path) as file:
        datasets = {name: file[name] for name in names if file[name].size}
        return {name: (item.id.get_offset(), item.dtype.str) for name, item in datasets.items()}


def write_rows(
    file: sharedfs.PageWriter | MpiFileWriter, placement: Placement, first: int, rows: NDArray[Any]
) -> None:
    """Write rows of a contiguous HDF5 dataset without HDF5, starting at row `first`."""
    offset, dtype = placement
    raw = np.ascontiguousarray(rows, dtype).reshape(-1).view(np.uint8)
    file.write(raw.data, offset + first * (raw.size // len(rows)))


class WrittenRows:
    """The checksums of the rows that this rank has written."""

    def __init__(self) -> None:
        self._checksums: list[tuple[str, slice, int]] = []

    def add(self, name: str, first: int, rows: NDArray[Any]) -> None:
        """Record rows of the HDF5 dataset `name`, starting at row `first`."""
        self._checksums.append((name, slice(first, first + len(rows)), _compute_crc(rows)))

    def verify(self, path: Path, *, is_shared: bool) -> None:
        """Read the rows back, and raise DataError unless they match their checksums."""
        with (
            reading(path),
            sharedfs.open_to_verify(path, is_shared=is_shared),
            hdf5.open_file(path) as file,
        ):
            for name, rows, crc in self._checksums:
                if _compute_crc(file[name][rows]) != crc:
                    raise DataError(
                        f"the file system returns other data for {name!r} than were written",
                        file=path,
                        remedy="remove --shared, so that each rank writes its own files",
                    )


def _compute_crc(rows: NDArray[Any]) -> int:
    native = np.ascontiguousarray(rows, rows.dtype.newbyteorder("="))
    return zlib.crc32(native.reshape(-1).view(np.uint8).data)
