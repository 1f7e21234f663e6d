"""Verifies any part of a file against one SHA-256, by a Merkle tree over blocks of 4 KiB.

Level 0 is the data. Each further level lists the digests of the blocks of the level below, until a
level fits into one block, whose digest is the root. The levels from 1 on are stored consecutively.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from functools import lru_cache, partial
from itertools import accumulate, pairwise
from threading import Lock

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from mpidl.backend.signature import C, Kernel
from mpidl.comm import phases
from mpidl.data.schema.ranges import Indices, expand_ranges, merge_ranges
from mpidl.data.storage.arrays.block_crcs import BLOCK, CrcTable
from mpidl.data.storage.arrays.file_bytes import FileBytes, check_extent
from mpidl.data.storage.arrays.tasks import ReadTask, choose_task_bytes, run_tasks
from mpidl.data.storage.locations import Bytes
from mpidl.data.storage.native import LibraryKernel, fitting_rows, runs

DIGEST = 32
SMALL_READ = 64 << 10  # many reads below this size are verified together
MANY_READS = 16
MAX_BOUNDS = 1 << 17  # limits the record of a file's verified ranges if reads are scattered
_HASH_BLOCKS = LibraryKernel(
    "hash_blocks",
    Kernel(
        "sha256",
        "functions:int64(3) data:uint8(bytes) digests:uint8 bytes:size block:size",
        None,
        (C,),
    ),
    "_hashlib",
    ("SHA256_Init", "SHA256_Update", "SHA256_Final"),
)


def hash_blocks(data: Bytes) -> bytes:
    """Return the concatenated SHA-256 digests of the blocks of `data`."""
    starts = range(0, len(data), BLOCK)
    if len(starts) > 1 and _HASH_BLOCKS.is_available:
        digests = np.empty(len(starts) * DIGEST, np.uint8)
        if not _HASH_BLOCKS(data, digests, len(data), BLOCK):
            return digests.tobytes()
    return b"".join(hashlib.sha256(data.data[start : start + BLOCK]).digest() for start in starts)


@lru_cache  # the shards of a dataset have few different sizes
def list_level_sizes(size: int) -> tuple[int, ...]:
    """Return the bytes of each level of the tree over `size` bytes of data."""
    sizes = [size]
    while sizes[-1] > BLOCK:
        sizes.append(-(-sizes[-1] // BLOCK) * DIGEST)
    return tuple(sizes)


class VerifiedBytes:
    """Reads like `FileBytes`, and verifies each block on its first read. Any thread may read.

    One lock per file protects the verified ranges.

    Args:
        size: Bytes of `file` that the tree covers.
        tree: The file that stores the tree.
        tree_end: Offset in that file at which the tree ends.
        root: The trusted digest.
        bounds: Ascending starts and stops of the byte ranges verified so far. Updated in place, so
            that the record outlives the open file.
        crcs: Blocks that match these CRCs are accepted without their SHA-256.

    Attributes:
        hashed_reads: Grows whenever a read has to be verified.
    """

    def __init__(
        self,
        file: FileBytes,
        size: int,
        tree: FileBytes,
        tree_end: int,
        root: bytes,
        bounds: list[int],
        crcs: CrcTable | None = None,
    ) -> None:
        self.size = size
        self.hashed_reads = 0
        self._file = file
        self._tree = tree
        self._root = root
        self._crcs = crcs
        self._bounds = bounds
        self._lock = Lock()
        self._sizes = list_level_sizes(size)
        self._offsets = [0, *accumulate(self._sizes[1:], initial=tree_end - sum(self._sizes[1:]))]
        self._nodes: dict[tuple[int, int, int], Bytes] = {}  # 4 KiB for each 64 MiB of data

    def has_verified(self, extents: list[tuple[int, int]]) -> bool:
        """Return whether all of these (offset, size) byte ranges have been verified."""
        bounds = self._bounds
        with self._lock:
            for offset, size in extents:
                index = bisect_right(bounds, offset)
                if size and (index % 2 == 0 or offset + size > bounds[index]):
                    return False
        return True

    def read(self, offset: int, size: int) -> Bytes:
        """Return `size` verified bytes from `offset` on.

        Raises:
            OSError: The read fails, or a block does not match its digest.
        """
        if self.has_verified([(offset, size)]):
            return self._file.read(offset, size)
        check_extent(offset, size, self.size)
        data = self._read_level(0, offset, size)
        self._record([(offset, size)])
        phases.note_progress()
        return data

    def verify(self, offset: int, data: Bytes) -> None:
        """Verify bytes that were read in another way. Only the rest of two blocks is read."""
        if self.has_verified([(offset, len(data))]):
            return
        check_extent(offset, len(data), self.size)
        start, stop = self._align(0, offset, len(data))
        end, read = offset + len(data), self._file.read
        head, tail = read(start, offset - start), read(end, stop - end)
        self._compare(0, start, np.concatenate([head, data, tail]))
        self._record([(offset, len(data))])
        phases.note_progress()

    def _align(self, level: int, offset: int, size: int) -> tuple[int, int]:
        stop = -(-(offset + size) // BLOCK) * BLOCK
        return offset - offset % BLOCK, min(stop, self._sizes[level])

    def _read_level(self, level: int, offset: int, size: int) -> Bytes:
        """Read bytes of one level, and verify their blocks against the level above."""
        start, stop = self._align(level, offset, size)
        blocks = self._nodes.get((level, start, stop))
        if blocks is None:
            read = self._tree.read if level else self._file.read
            blocks = read(self._offsets[level] + start, stop - start)
            self._compare(level, start, blocks)
            if level > 1:
                self._nodes[level, start, stop] = blocks
        return blocks[offset - start : offset - start + size]

    def _compare(self, level: int, start: int, blocks: Bytes) -> None:
        """Raise `OSError` unless whole blocks of one level match their digests."""
        if level == 0 and self._crcs is not None and self._crcs.matches(start, blocks):
            return
        digests = hash_blocks(blocks)
        expected = self._root
        if level + 1 < len(self._sizes):
            first = start // BLOCK * DIGEST
            expected = self._read_level(level + 1, first, len(digests)).tobytes()
        if digests != expected:
            raise _mismatch(level, start, start + len(blocks))

    def _record(self, extents: Iterable[tuple[int, int]]) -> None:
        """Record that the blocks of (offset, size) byte ranges are verified."""
        bounds = self._bounds
        with self._lock:
            self.hashed_reads += 1
            for offset, size in extents:
                start, stop = self._align(0, offset, size)
                low = bisect_left(bounds, start)
                high = bisect_right(bounds, stop)
                if size and (low < high or len(bounds) < MAX_BOUNDS):
                    bounds[low:high] = [start] * (low % 2 == 0) + [stop] * (high % 2 == 0)

    def read_rows(
        self,
        ranges: Indices,
        offsets: Indices,
        out: Bytes,
        place: Indices | None = None,
        *,
        chunk_rows: int,
        threads: int = 1,
    ) -> None:
        """Read and verify row ranges; for the arguments see `native.read_rows`."""
        width = out.shape[1]
        if len(offsets) == 1 and len(ranges) >= MANY_READS:
            starts, stops = (ranges * width + offsets[0]).T
            extents = list(zip(starts.tolist(), (stops - starts).tolist(), strict=True))
        else:
            extents = list(runs(ranges, offsets, chunk_rows, width))
        if self.has_verified(extents):
            self._file.read_rows(
                ranges, offsets, out, place, chunk_rows=chunk_rows, threads=threads
            )
            return
        total = fitting_rows(ranges, len(offsets) * chunk_rows, out, place)
        if self._crcs is not None and self._crcs.try_read(extents, out, place, threads):
            self._record(extents)
            return
        targets = np.arange(total) if place is None else place
        limit = choose_task_bytes(total * width, threads)
        is_scattered = len(extents) >= MANY_READS and max(n for _, n in extents) < SMALL_READ
        plan = self._join_reads if is_scattered and self._crcs is None else self._split_reads
        run_tasks(plan(extents, out, targets, limit), threads if total * width > limit else 1)

    def _split_reads(
        self, extents: list[tuple[int, int]], out: Bytes, targets: Indices, limit: int
    ) -> Iterator[ReadTask]:
        """Yield tasks that each copy at most `limit` bytes of one extent to the rows `targets`."""
        width = out.shape[1]
        step = max(1, limit // width)
        for offset, size in extents:
            count = size // width
            for row in range(0, count, step):
                rows = targets[row : min(row + step, count)]
                for column in range(0, width, limit):  # several only if `rows` is one long row
                    columns = out[:, column : column + limit]
                    yield partial(self._copy, offset + row * width + column, columns, rows)
            targets = targets[count:]

    def _copy(self, offset: int, out: Bytes, rows: Indices) -> None:
        out[rows] = self.read(offset, len(rows) * out.shape[1]).reshape(len(rows), -1)

    def _join_reads(
        self, extents: list[tuple[int, int]], out: Bytes, targets: Indices, limit: int
    ) -> Iterator[ReadTask]:
        """Yield tasks like `_split_reads`, each for many extents, to save time under the GIL."""
        offsets, sizes = np.array(extents).T
        step = max(1, limit // (int(sizes.max()) + BLOCK))
        firsts = np.append(0, sizes.cumsum() // out.shape[1])
        for low, high in pairwise([*range(0, len(sizes), step), len(sizes)]):
            if len(rows := targets[firsts[low] : firsts[high]]):
                yield partial(self._copy_many, offsets[low:high], sizes[low:high], out, rows)

    def _copy_many(self, offsets: Indices, sizes: Indices, out: Bytes, rows: Indices) -> None:
        check_extent(0, int((offsets + sizes).max()), self.size)
        data, positions = self._read_many(0, offsets, sizes)
        width = out.shape[1]
        counts = sizes // width
        positions = positions.repeat(counts) + width * expand_ranges(0 * counts, counts)
        out[rows] = sliding_window_view(data, width)[positions]
        self._record(zip(offsets.tolist(), sizes.tolist(), strict=True))
        phases.note_progress()

    def _read_many(self, level: int, offsets: Indices, sizes: Indices) -> tuple[Bytes, Indices]:
        """Verify like `_read_level`; return the blocks, and the position of each extent in them."""
        low = offsets // BLOCK
        firsts, lasts = merge_ranges(low, -(-(offsets + sizes) // BLOCK) - low)
        numbers = expand_ranges(firsts, lasts - firsts)
        base = self._offsets[level]
        stops = np.minimum(lasts * BLOCK, self._sizes[level])
        data = (self._tree if level else self._file).read_ranges(
            base + firsts * BLOCK, base + stops
        )
        expected = np.frombuffer(self._root, np.uint8)
        if level + 1 < len(self._sizes):
            above, at = self._read_many(level + 1, numbers * DIGEST, np.full_like(numbers, DIGEST))
            expected = above.reshape(-1, DIGEST)[at // DIGEST].reshape(-1)
        differs = np.frombuffer(hash_blocks(data), np.uint8) != expected
        if differs.any():
            start = int(numbers[differs.argmax() // DIGEST]) * BLOCK
            raise _mismatch(level, start, start + BLOCK)
        return data, numbers.searchsorted(low) * BLOCK + offsets % BLOCK


def _mismatch(level: int, start: int, stop: int) -> OSError:
    what = "its block checksums" if level else f"bytes {start:,} to {stop:,}"
    return OSError(f"{what} do not match their SHA-256")
