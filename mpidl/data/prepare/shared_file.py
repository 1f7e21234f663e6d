"""Writes one HDF5 file and its index from all ranks, and verifies it by reading it back.

Each rank hashes the whole pages that it writes, and writes their digests and CRCs into the index.
Rank 0 reads only the other pages, and the digests for the upper levels of the hash tree.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from functools import partial
from itertools import accumulate, chain, pairwise
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.base.files import reading, reserve, sharedfs, sync, writing
from mpidl.base.files.early_sync import EarlySync
from mpidl.comm import phases
from mpidl.comm.context import Context
from mpidl.comm.objects import gather_to_root
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import Shard
from mpidl.data.schema.ranges import split_ranges
from mpidl.data.storage import hdf5
from mpidl.data.storage.arrays.array_header import ArrayHeader
from mpidl.data.storage.arrays.block_crcs import BLOCK, CRC_BYTES, crc_blocks, salt_crcs
from mpidl.data.storage.arrays.hash_tree import DIGEST, hash_blocks, list_level_sizes
from mpidl.data.storage.arrays.shard_index import READ_BYTES, describe_arrays, encode_root
from mpidl.data.storage.locations import Bytes
from mpidl.data.storage.mpi_io import MpiFileWriter
from mpidl.data.storage.written_file import WrittenFile
from mpidl.errors import DataError

RangeWriter = sharedfs.PageWriter | MpiFileWriter
Rows = tuple[str, int, NDArray[Any]]  # an HDF5 dataset, the index of the first row, and the values
BlockCrcs = dict[int, bytearray]  # of ranges of consecutive blocks, by the end of each range


class SharedLayout(msgspec.Struct, frozen=True):
    """The offsets in a shared file, whose index follows `size` bytes of HDF5 data."""

    size: int
    arrays: dict[str, ArrayHeader]

    def locate_crc(self, offset: int) -> int:
        """Return where the CRC of the block at `offset` is. For `size`, that is the file's end."""
        location, _ = encode_root(self.size, bytes(DIGEST), self.arrays)  # has a fixed length
        return location.offset + location.bytes + -(-offset // BLOCK) * CRC_BYTES


class SharedFile:
    """A file whose HDF5 datasets rank 0 has created. All methods are collective."""

    def __init__(
        self, path: Path, samples: int, fields: Mapping[str, Field], context: Context
    ) -> None:
        self._path = path
        self._entry = Shard(path.name, samples, 0)
        self._context = context
        self._spans_hosts = context.nodes > 1 and context.size > 1

        def lay_out() -> SharedLayout:
            with writing(path), WrittenFile(path, "r+") as file:
                arrays = describe_arrays(file.read_at, file.size, self._entry, fields)
                layout = SharedLayout(file.size, arrays)
                reserve(path, layout.locate_crc(layout.size))
            return layout

        self._layout: SharedLayout = context.on_root(lay_out, f"creating {path}", SharedLayout)

    def write(self, rows: Iterable[Rows], *, avoids_mpio: bool) -> Shard:
        """Write this rank's rows and the index durably, and return the manifest entry."""
        context = self._context
        layout = self._layout
        values = WrittenShare(layout)

        def write_values(file: RangeWriter) -> None:
            with EarlySync(self._path, spans_hosts=self._spans_hosts) as early:
                for name, first, array in rows:
                    values.write_rows(file, name, first, array)
                    early.add(array.nbytes)
            values.finish(file)

        is_parallel = hdf5.is_parallel(context.comm) and context.size > 1
        if is_parallel and not (self._spans_hosts or avoids_mpio):
            self._write_with_mpio(write_values)
        else:
            self._write_pages(write_values)
        self._verify(values)

        # The CRCs come last, because they are stored XORed with the root of the hash tree.
        crcs = {stop: part for stop, part in values.crcs.items() if stop <= layout.size}
        hashed = gather_to_root(context.comm, _list_ranges(crcs), list[tuple[int, int]])
        complete = partial(_complete_tree, self._path, layout, chain(*hashed), crcs)
        root: bytes = context.on_root(complete, "computing checksums", bytes)
        table = WrittenShare(layout)

        def write_table(file: RangeWriter) -> None:
            table.write_crcs(file, crcs, root)
            table.finish(file)

        self._write_pages(write_table)
        self._verify(table)
        location, _ = encode_root(layout.size, root, layout.arrays)
        return replace(self._entry, bytes=layout.locate_crc(layout.size), index=location)

    def _write_with_mpio(self, fill: Callable[[RangeWriter], None]) -> None:
        path = self._path
        with (
            closing(MpiFileWriter(path, self._context)) as file,
            self._context.fail_together(f"writing {path}"),
            writing(path),
        ):
            fill(file)
            sync(path)  # here, so that the deadline of the close does not include it

    def _write_pages(self, fill: Callable[[RangeWriter], None]) -> None:
        """Write without MPI-IO, whose ranks would update the same pages from several hosts."""
        path = self._path
        context = self._context
        with (
            context.fail_together(f"writing {path}"),
            writing(path),
            closing(sharedfs.PageWriter(path, is_shared=self._spans_hosts)) as file,
        ):
            fill(file)
            file.sync()
        if self._spans_hosts:
            parts = gather_to_root(context.comm, file.fragments, list[sharedfs.Fragment])
            write = partial(sharedfs.write_fragments, path, chain(*parts))
            context.on_root(write, f"writing {path}")

    def _verify(self, share: WrittenShare) -> None:
        if self._context.size > 1:
            with self._context.fail_together("checking the shared file"):
                share.verify(self._path, is_shared=self._spans_hosts)


class WrittenShare:
    """Writes one rank's bytes of a shared file, and keeps their CRCs.

    Attributes:
        crcs: Those of the whole pages. No range has both HDF5 data and a part of the index.
    """

    def __init__(self, layout: SharedLayout) -> None:
        self.crcs: BlockCrcs = {}
        self._layout = layout
        self._edges: dict[int, bytes] = {}  # the bytes of incomplete pages, by their end

    def write_rows(self, file: RangeWriter, name: str, first: int, rows: NDArray[Any]) -> None:
        """Write rows of a contiguous HDF5 dataset without HDF5, starting at row `first`."""
        header = self._layout.arrays[name]
        raw = np.ascontiguousarray(rows, header.dtype).reshape(-1).view(np.uint8)
        self._write(file, raw, header.address + first * (raw.size // len(rows)))

    def write_crcs(self, file: RangeWriter, crcs: BlockCrcs, root: bytes) -> None:
        """Write the CRCs of ranges of HDF5 data into the index."""
        for stop, values in sorted(crcs.items()):
            salted = np.frombuffer(salt_crcs(np.frombuffer(values, np.uint8), root), np.uint8)
            self._write(file, salted, self._layout.locate_crc(stop) - len(salted))

    def _write(self, file: RangeWriter, data: Bytes, offset: int) -> None:
        start, stop = sharedfs.find_whole_pages(offset, len(data))
        edge = self._edges.pop(offset, b"") + data[:start].tobytes()
        if len(edge) == sharedfs.PAGE:
            self._write_pages(file, np.frombuffer(edge, np.uint8), offset + start - len(edge))
        elif edge:
            self._edges[offset + start] = edge
        for low, high in split_ranges([(start, stop)], READ_BYTES):  # fit the processor's cache
            self._write_pages(file, data[low:high], offset + low)
        if stop < len(data):
            self._edges[offset + len(data)] = data[stop:].tobytes()

    def _write_pages(self, file: RangeWriter, pages: Bytes, offset: int) -> None:
        file.write(pages.data, offset)
        crcs = self.crcs.pop(offset, bytearray())
        crcs += crc_blocks(pages).data
        self.crcs[offset + len(pages)] = crcs
        if offset < self._layout.size:
            digests = np.frombuffer(hash_blocks(pages), np.uint8)
            self._write(file, digests, self._layout.size + offset // BLOCK * DIGEST)

    def finish(self, file: RangeWriter) -> None:
        """Write the bytes that do not fill their pages."""
        for stop, edge in self._edges.items():
            file.write(memoryview(edge), stop - len(edge))

    def verify(self, path: Path, *, is_shared: bool) -> None:
        """Read all bytes back, and raise DataError unless they are as they were written."""
        with reading(path), sharedfs.open_to_verify(path, is_shared=is_shared) as descriptor:
            is_intact = all(
                os.pread(descriptor, len(edge), stop - len(edge)) == edge
                for stop, edge in self._edges.items()
            )
            for start, stop in _list_ranges(self.crcs):
                for low, high in split_ranges([(start, stop)], READ_BYTES):
                    stored = np.frombuffer(os.pread(descriptor, high - low, low), np.uint8)
                    first, last = ((end - start) // BLOCK * CRC_BYTES for end in (low, high))
                    is_intact &= crc_blocks(stored).tobytes() == self.crcs[stop][first:last]
                    phases.note_progress()
        if not is_intact:
            raise DataError(
                "the file system returns other data than were written",
                file=path,
                remedy="remove --shared, so that each rank writes its own files",
            )


def _list_ranges(crcs: BlockCrcs) -> list[tuple[int, int]]:
    return [(stop - len(values) // CRC_BYTES * BLOCK, stop) for stop, values in crcs.items()]


def _complete_tree(
    path: Path, layout: SharedLayout, hashed: Iterable[tuple[int, int]], crcs: BlockCrcs
) -> bytes:
    """Write the rest of the index except its CRCs, and return the root digest.

    Args:
        hashed: The ranges of HDF5 data whose digests the ranks have written.
        crcs: Receives the CRCs of the other ranges.
    """
    ends = [0, *(end for span in sorted(hashed) for end in span), layout.size]
    gaps = list(zip(ends[::2], ends[1::2], strict=True))
    borders = [0, *accumulate(list_level_sizes(layout.size))]  # the data are level 0
    with writing(path), WrittenFile(path, "r+") as target:
        for start, stop in pairwise(borders):
            for low, high in split_ranges([(start, stop)] if start else gaps, READ_BYTES):
                data = target.read_at(low, high - low)
                digests = hash_blocks(data)
                if not start:
                    crcs[high] = bytearray(crc_blocks(data).data)
                if stop < borders[-1]:
                    target.seek(stop + (low - start) // BLOCK * DIGEST)
                    target.write(digests)
                phases.note_progress()
        location, encoded = encode_root(layout.size, digests, layout.arrays)
        target.seek(location.offset)
        target.write(encoded)
        target.commit()
    return digests
