"""Estimates the cost of reading one sample from an HDF5 dataset's chunk layout."""

from __future__ import annotations

import math
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mpidl.data.storage.hdf5 import filters

CHUNK_BYTES = 256 << 10  # a chunk holds some batches of small samples, or one large sample
PAGE = 4096  # minimum size of a read in bytes
BAD_FACTOR = 4  # read amplification above which a layout is slow, for reads over CHUNK_BYTES
LARGEST_CHUNK = 1 << 30  # bytes; HDF5 takes less than 4 GiB
NAMES = {1: "gzip", 2: "shuffle", 3: "fletcher32", 4: "szip", 5: "nbit", 6: "scaleoffset"}


@dataclass(frozen=True)
class ChunkLayout:
    """The storage layout of an HDF5 dataset.

    Attributes:
        shape: (samples, *shape of one sample).
        item: Size of an element in bytes.
        chunks: Shape of a chunk; None: the dataset is contiguous.
        filters: Names of its filters, such as compression.
    """

    shape: tuple[int, ...]
    item: int
    chunks: tuple[int, ...] | None
    filters: tuple[str, ...]

    @staticmethod
    def of(dataset: Any) -> ChunkLayout:
        """Return the layout of an h5py dataset."""
        names = [NAMES.get(code, name or str(code)) for code, name in filters(dataset).items()]
        words = tuple(name.split()[0].rstrip(";,") for name in names)
        return ChunkLayout(tuple(dataset.shape), dataset.dtype.itemsize, dataset.chunks, words)

    @property
    def sample_bytes(self) -> int:
        return self.item * math.prod(self.shape[1:])

    @property
    def read_bytes(self) -> int:
        """Return the number of bytes that HDF5 reads and decompresses to get a single sample.

        HDF5 reads a compressed chunk whole. From an uncompressed chunk it reads only the sample's
        data, but at least one 4 KiB page.
        """
        if self.chunks is None:
            return self.sample_bytes
        if not self.filters and self.chunks[1:] == self.shape[1:]:
            return self.sample_bytes
        pieces = math.prod(
            -(-size // chunk) for size, chunk in zip(self.shape[1:], self.chunks[1:], strict=True)
        )
        rows = self.chunks[0] if self.filters else 1
        return pieces * max(PAGE, rows * math.prod(self.chunks[1:]) * self.item)

    @property
    def is_bad(self) -> bool:
        """Return whether getting one sample requires reading far more bytes than the sample has."""
        return self.read_bytes > max(BAD_FACTOR * self.sample_bytes, CHUNK_BYTES)

    def better_chunks(self, largest: int = LARGEST_CHUNK) -> tuple[int, ...]:
        """Return a chunk shape that holds whole samples, unless they exceed `largest` bytes."""
        rows = max(1, min(self.shape[0], CHUNK_BYTES // max(1, self.sample_bytes)))
        sizes = [rows, *self.shape[1:]]
        for axis in range(1, len(sizes)):
            while math.prod(sizes) * self.item > largest and sizes[axis] > 1:
                sizes[axis] = -(-sizes[axis] // 2)
        return tuple(sizes)

    def describe(self) -> str:
        """Return a description such as "chunks 7x4x3, gzip"."""
        where = "contiguous" if self.chunks is None else f"chunks {by(self.chunks)}"
        return ", ".join((where, *self.filters))

    def describe_cost(self) -> str:
        """Return a description of the cost of reading one sample."""
        factor = self.read_bytes / max(1, self.sample_bytes)
        verb = "reads and decompresses" if self.filters else "reads"
        return (
            f"one sample of {self.sample_bytes:,} bytes {verb} {self.read_bytes:,} bytes "
            f"({factor:,.0f} times as many): {self.describe()}"
        )


def by(sizes: tuple[int, ...]) -> str:
    """Format a shape as "7x4x3"."""
    return "x".join(map(str, sizes))


def repack_command(path: Path, layouts: Mapping[str, ChunkLayout]) -> str:
    """Return the h5repack command that rechunks the badly chunked HDF5 datasets of a file.

    Args:
        layouts: Layout of each HDF5 dataset by path.
    """
    options = [
        word
        for name, layout in layouts.items()
        if layout.is_bad
        for word in ("-l", f"{name}:CHUNK={by(layout.better_chunks())}")
    ]
    target = path.with_name(f"{path.stem}.repacked{path.suffix}")
    return shlex.join(["h5repack", *options, str(path), str(target)])
