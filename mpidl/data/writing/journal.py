"""A rank's journal: its samples as one stream of bytes, cut into frames that are verified singly.

A sample is its fields in C order, sorted by name. A frame is its length (uint32), a check and its
bytes. The check is a CRC-32, or the nonce and tag of AES-GCM; both cover the frame's offset. An
encrypted journal begins with the header of a sealed file.
"""

from __future__ import annotations

import hashlib
import math
import os
import struct
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import deflate
import numpy as np

from mpidl.base.files import reading, sharedfs
from mpidl.comm import phases
from mpidl.data.schema.field import Arrays, Field
from mpidl.data.schema.ranges import Box
from mpidl.data.writing.records import JournalMark
from mpidl.data.writing.retried_file import RetriedFile
from mpidl.errors import DataError
from mpidl.storage import MAGIC, ROOM

if TYPE_CHECKING:
    from mpidl.storage import ChunkCipher, SealingKey

FRAME_BYTES = 1 << 20
_WORD = struct.Struct("<I")


def _compute_crc(data: bytes | memoryview, offset: int) -> bytes:
    return _WORD.pack(deflate.crc32(data, ~offset & 0xFFFFFFFF))


def _extend_digest(digest: bytes, data: bytes | memoryview) -> bytes:
    return digest and hashlib.sha256(digest + data).digest()


def view_as_bytes(array: np.ndarray) -> np.ndarray:
    """Return the bytes of an array in C order, which copies it unless it is contiguous."""
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8)


class SampleJournal:
    """A journal that this rank writes. All file calls outlast an outage.

    Attributes:
        start: The position before the first frame.
        samples: The number of whole samples. A caller of `write` must update it.
    """

    def __init__(self, path: Path, key: SealingKey | None, *, is_signed: bool) -> None:
        self.path = path
        self.cipher: ChunkCipher | None = None
        self._header = b""
        if key is not None:
            from mpidl import storage

            self._header, self.cipher = storage.ChunkCipher.create(key)
        self.start = JournalMark(len(self._header), 0, os.urandom(32) if is_signed else b"")
        self.samples = 0
        self._end = self._synced = self.start
        self._buffer = bytearray()
        self.file = RetriedFile(path)
        self.file.write(self._header, 0)

    def add(self, arrays: Arrays, count: int) -> None:
        """Append `count` samples."""
        fields = [arrays[name] for name in sorted(arrays)]
        step = max(1, FRAME_BYTES * count // sum(array.nbytes for array in fields))
        for start in range(0, count, step):
            blocks = [array[start : start + step] for array in fields]
            if len(blocks) > 1 and len(blocks[0]) > 1:
                blocks = [
                    np.hstack([view_as_bytes(block).reshape(len(block), -1) for block in blocks])
                ]
            for block in blocks:
                self.write(block)
        self.samples += count

    def write(self, values: np.ndarray) -> None:
        """Append the bytes of an array."""
        data = view_as_bytes(values).data
        if len(self._buffer) + len(data) > FRAME_BYTES or 2 * len(data) > FRAME_BYTES:
            self.flush()
        while 2 * len(data) > FRAME_BYTES:
            self._write_frame(data[:FRAME_BYTES])
            data = data[FRAME_BYTES:]
        self._buffer += data

    def flush(self) -> JournalMark:
        """Write the buffered bytes, and return the position after them."""
        if self._buffer:
            self._write_frame(memoryview(self._buffer))
            self._buffer = bytearray()
        return JournalMark(self._end.offset, self.samples, self._end.digest)

    def sync(self) -> None:
        """Make all samples durable, and visible to other hosts."""
        if self.flush().offset > self._synced.offset:
            offsets = range(self._synced.offset, self._end.offset, FRAME_BYTES)
            unsynced = [(0, len(self._header)), *((offset, FRAME_BYTES) for offset in offsets)]
            self.file.sync(unsynced, self._verify_unsynced)
            self._synced = self._end

    def cut_back(self, mark: JournalMark) -> None:
        """Drop the samples after `mark`, which must not precede the last sync."""
        self.file.truncate(mark.offset)
        self._end = mark
        self.samples = mark.samples

    def close(self) -> None:
        """Close the file without syncing it."""
        self.file.close()

    def _write_frame(self, data: memoryview) -> None:
        offset = self._end.offset
        if self.cipher is None:
            stored = data
            check = _compute_crc(data, offset)
        else:
            stored, check = self.cipher.encrypt(data, str(offset))
        head = _WORD.pack(len(data)) + check
        self.file.write(head, offset)
        self.file.write(stored, offset + len(head))
        digest = _extend_digest(self._end.digest, data)
        self._end = JournalMark(offset + len(head) + len(data), 0, digest)

    def _verify_unsynced(self) -> None:
        with reading(self.path), self.path.open("rb") as file:
            if file.read(len(self._header)) != self._header:
                raise _damaged_journal(self.path)
        for _ in read_journal(self.path, self._synced, self._end, self.cipher):
            pass


def _damaged_journal(path: Path) -> DataError:
    remedy = f"check the file system; deleting {path.parent} keeps only the published samples"
    return DataError("does not hold the samples that were written", file=path, remedy=remedy)


def read_journal(
    path: Path, begin: JournalMark, end: JournalMark, cipher: ChunkCipher | None
) -> Iterator[bytes]:
    """Yield the verified frames between two positions.

    Args:
        cipher: The cipher of this rank's journal. Otherwise the header is decrypted, if needed.
    """
    damaged = _damaged_journal(path)
    offset = begin.offset
    digest = begin.digest
    sharedfs.refresh(path)
    with reading(path), path.open("rb") as file:
        if cipher is None and (header := file.read(ROOM)).startswith(MAGIC):
            from mpidl.storage import ChunkCipher

            cipher = ChunkCipher(ChunkCipher.open_secret(header, path)[0])
        check_bytes = _WORD.size if cipher is None else cipher.SEAL_BYTES
        file.seek(offset)
        while offset < end.offset:
            length = int.from_bytes(file.read(_WORD.size), "little")
            check = file.read(check_bytes)
            stored = file.read(min(length, FRAME_BYTES))
            if not 0 < length == len(stored):
                raise damaged
            data = stored if cipher is None else cipher.decrypt(stored, check, str(offset))
            if data is None or (cipher is None and check != _compute_crc(data, offset)):
                raise damaged
            offset += _WORD.size + check_bytes + length
            digest = _extend_digest(digest, data)
            if offset >= end.offset and (offset, digest) != (end.offset, end.digest):
                raise damaged
            phases.note_progress()
            yield data


class JournalSamples:
    """Reads the samples of journals in order. A read of the first sample starts again."""

    def __init__(self, fields: Mapping[str, Field], frames: Callable[[], Iterator[bytes]]) -> None:
        self._fields = fields
        self._open = frames
        self._frames = frames()
        self._rest = memoryview(b"")

    def read(self, start: int, stop: int) -> Arrays:
        """Return the next samples, which are those from `start` to `stop`."""
        if not start:
            self._frames = self._open()
            self._rest = memoryview(b"")
        sizes = {name: self._fields[name].sample_bytes for name in sorted(self._fields)}
        rows = self._take((stop - start) * sum(sizes.values())).reshape(stop - start, -1)
        arrays = {}
        for name, size in sizes.items():
            field = self._fields[name]
            arrays[name] = view_as_bytes(rows[:, :size]).view(field.dtype).reshape(-1, *field.shape)
            rows = rows[:, size:]
        return arrays

    def read_box(self, name: str, box: Box) -> np.ndarray:
        """Return the next box of a field."""
        shape = [span.stop - span.start for span in box]
        dtype = np.dtype(self._fields[name].dtype)
        return self._take(math.prod(shape) * dtype.itemsize).view(dtype).reshape(shape)

    def _take(self, size: int) -> np.ndarray:
        taken = np.empty(size, np.uint8)
        free = taken.data
        while free:
            self._rest = self._rest or memoryview(next(self._frames, b""))
            if not (count := min(len(free), len(self._rest))):
                what = "a journal has fewer samples than its commit records"
                raise DataError(what, remedy="restore the dataset's folder from a copy")
            free[:count] = self._rest[:count]
            free = free[count:]
            self._rest = self._rest[count:]
        return taken
