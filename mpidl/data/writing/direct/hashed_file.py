"""Writes each page of a shard once and whole, and computes its block checksums from memory."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec
import numpy as np

from mpidl.base.files import reading, sharedfs
from mpidl.base.files.early_sync import EarlySync
from mpidl.base.files.sharedfs import PAGE, Fragment
from mpidl.comm import phases
from mpidl.data.schema.manifest import IndexLocation
from mpidl.data.storage.arrays.array_header import ArrayHeader
from mpidl.data.storage.arrays.block_crcs import crc_blocks
from mpidl.data.storage.arrays.hash_tree import hash_blocks
from mpidl.data.storage.arrays.shard_index import encode_index
from mpidl.data.writing.retried_file import RetriedFile
from mpidl.errors import DataError


class HashedExtent(msgspec.Struct, frozen=True, array_like=True):
    """Bytes that one call has written, with the checksums of their blocks."""

    offset: int
    size: int
    crcs: bytes
    digests: bytes = b""


class WrittenPages(msgspec.Struct, frozen=True, array_like=True):
    """What a rank has written, and its bytes of the pages that it shares with others."""

    extents: list[HashedExtent]
    fragments: list[Fragment]


class HashedFile:
    """One rank's access to a file, which other hosts may be writing too.

    An NFS client writes whole pages back, which would undo another host's bytes. An incomplete page
    therefore stays in memory until one rank has all of it.
    """

    def __init__(self, path: Path, *, spans_hosts: bool = False) -> None:
        self.file = RetriedFile(path, EarlySync(path, spans_hosts=spans_hosts))
        self._extents: list[HashedExtent] = []
        self._synced = 0  # of `_extents`
        self._incomplete: dict[int, list[Fragment]] = {}  # by the offset of their page
        self._adopted: list[HashedExtent] = []

    def write(self, data: bytes | memoryview, offset: int) -> None:
        """Write bytes that no other call writes."""
        start, stop = sharedfs.find_whole_pages(offset, len(data))
        view = memoryview(data)
        self._keep(bytes(view[:start]), offset)
        if start < stop:
            pages = np.frombuffer(view[start:stop], np.uint8)
            self._store(pages, offset + start, hash_blocks(pages))
        self._keep(bytes(view[stop:]), offset + stop)

    def _keep(self, data: bytes, offset: int) -> None:
        if not data:
            return
        page = offset - offset % PAGE
        fragments = self._incomplete.setdefault(page, [])
        fragments.append((offset, data))
        if sum(len(fragment) for _, fragment in fragments) == PAGE:
            del self._incomplete[page]
            self.write(b"".join(fragment for _, fragment in sorted(fragments)), page)

    def _store(self, data: np.ndarray, offset: int, digests: bytes = b"") -> None:
        self._extents.append(HashedExtent(offset, len(data), crc_blocks(data).tobytes(), digests))
        self.file.write(data.data, offset)
        phases.note_progress()

    def summarize(self) -> WrittenPages:
        """Return what the rank that completes the file needs from this rank."""
        return WrittenPages(self._extents, [f for page in self._incomplete.values() for f in page])

    def adopt(self, other: WrittenPages) -> None:
        """Take over the checksums and the incomplete pages of another rank."""
        self._adopted += other.extents
        for offset, data in other.fragments:
            self._keep(data, offset)

    def append_index(self, size: int, arrays: dict[str, ArrayHeader]) -> tuple[IndexLocation, int]:
        """Write the index of the first `size` bytes; return its location and the file's size."""
        extents = sorted([*self._extents, *self._adopted], key=lambda extent: extent.offset)
        starts = [extent.offset for extent in extents]
        stops = [extent.offset + extent.size for extent in extents]
        assert [*starts, size] == [0, *stops], "each byte must be written exactly once"
        digests = b"".join(extent.digests for extent in extents)
        crcs = b"".join(extent.crcs for extent in extents)
        location, index = encode_index(size, digests, crcs, arrays)
        self._store(np.frombuffer(index, np.uint8), size)
        return location, size + len(index)

    def sync(self) -> None:
        """Make this rank's pages durable. A rank without pages does not open the file."""
        if unsynced := self._extents[self._synced :]:
            self.file.sync([(extent.offset, extent.size) for extent in unsynced], self.read_back)
        self._synced = len(self._extents)

    def read_back(self) -> None:
        """Raise DataError unless the file server returns the synced pages of this rank."""
        path = self.file.path
        if not self._extents:
            return
        with reading(path), sharedfs.open_to_verify(path) as descriptor:
            for extent in self._extents:
                stored = np.frombuffer(os.pread(descriptor, extent.size, extent.offset), np.uint8)
                if len(stored) < extent.size or crc_blocks(stored).tobytes() != extent.crcs:
                    raise DataError(
                        "does not hold the samples that were written",
                        file=path,
                        remedy="check the file system; if the error repeats, pass direct=False",
                    )
                phases.note_progress()
