"""Per-rank journals of the chunks that have been written to a shared prediction file.

Hosts must not update the same page of a file (`mpidl.base.files.sharedfs`). A rank therefore writes
only whole pages of the prediction file, and appends the remaining bytes and its checksums to its
own journal.
"""

from __future__ import annotations

import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path

import msgspec

import mpidl
from mpidl.base.files import sharedfs, sync
from mpidl.base.files.decoding import decode_msgpack
from mpidl.comm import phases
from mpidl.errors import UNDECODABLE, DataError
from mpidl.migrations.opening import refuse
from mpidl.models.pretrained.preview import TokenCounts

JOURNAL_VERSION = 1  # also of a journal without a header
_FRAME = struct.Struct("<QI")  # size and CRC-32 of an entry
_PREFIX = "journal-"
_BLOCK = 1 << 22  # bytes per read


class BadRecord(msgspec.Struct, frozen=True):
    """A record that a job has skipped, as its error file lists it.

    Attributes:
        sample: The index of the record in the input.
        line: Its line, or its row in a Parquet file; None if it has neither.
    """

    sample: int
    id: int | str | None
    file: str
    line: int | None
    error: str


class ChunkNote(msgspec.Struct, array_like=True):
    """What is stored about a finished chunk besides its results.

    Attributes:
        digest: The digest of its inputs.
        bad: The skipped records, by their row in the results.
        terms: The encoded results of a module's `validation_step`.
        counts: The tokens of its records.
    """

    digest: bytes = b""
    bad: dict[int, BadRecord] = {}
    terms: list[bytes] = []
    counts: TokenCounts = msgspec.field(default_factory=TokenCounts)


class JournalEntry(msgspec.Struct, array_like=True):
    """The chunks that a rank has written between two syncs.

    Attributes:
        extents: (file, offset, size, CRC-32) of each write. The file is -1 for the prediction file,
            or the rank of a part file.
        fragments: The bytes that rank 0 must still write to the prediction file.
        notes: The encoded `ChunkNote` of each chunk.
    """

    chunks: list[int] = []
    extents: list[tuple[int, int, int, int]] = []
    fragments: list[sharedfs.Fragment] = []
    notes: dict[int, bytes] = {}

    def note_write(self, data: memoryview | bytes, offset: int, file: int = -1) -> None:
        """Record the position and checksum of a write."""
        self.extents.append((file, offset, len(data), zlib.crc32(data)))

    def is_intact(self, partial: Path, parts: Path) -> bool:
        """Return whether the prediction file and the part files hold what was written."""
        for file in {extent[0] for extent in self.extents}:
            extents = [extent[1:] for extent in self.extents if extent[0] == file]
            try:
                with sharedfs.open_to_verify(partial if file < 0 else parts / str(file)) as handle:
                    if any(_read_crc(handle, at, size) != crc for at, size, crc in extents):
                        return False
            except FileNotFoundError:
                return False
        return True


class _JournalHeader(JournalEntry, array_like=True):
    """The first entry of a journal of any version."""

    version: int = JOURNAL_VERSION
    release: str = ""


def _read_crc(handle: int, offset: int, size: int) -> int:
    crc, stop = 0, offset + size
    while offset < stop and (block := os.pread(handle, min(_BLOCK, stop - offset), offset)):
        crc, offset = zlib.crc32(block, crc), offset + len(block)
        phases.note_progress()
    return crc


def name_journal(folder: Path) -> Path:
    """Return a new path. Journals are not reused, since a crash may leave a torn last entry."""
    return folder / f"{_PREFIX}{os.urandom(8).hex()}"


def list_journals(folder: Path) -> list[Path]:
    """Return the journals of all ranks and jobs of a prediction."""
    return sorted(folder.glob(f"{_PREFIX}*"))


def _frame(entry: JournalEntry) -> bytes:
    data = msgspec.msgpack.encode(entry)
    return _FRAME.pack(len(data), zlib.crc32(data)) + data


def append_entry(journal: Path, entry: JournalEntry) -> None:
    """Append an entry durably. The writes that it describes must have been synced."""
    with journal.open("ab") as file:
        if not file.tell():
            sync(journal.parent)
            file.write(_frame(_JournalHeader(version=JOURNAL_VERSION, release=mpidl.__version__)))
        file.write(_frame(entry))
        file.flush()
        os.fdatasync(file.fileno())


def read_entries(journal: Path, chunks: int) -> Iterator[JournalEntry]:
    """Yield the entries before the first damaged one, for a prediction of `chunks` chunks.

    Raises:
        DataError: The journal has a format version that this release cannot read.
    """
    with sharedfs.open_to_verify(journal) as handle:
        position, end = 0, os.fstat(handle).st_size
        while position + _FRAME.size <= end:
            size, crc = _FRAME.unpack(os.pread(handle, _FRAME.size, position))
            position += _FRAME.size + size
            data = os.pread(handle, size, position - size) if position <= end else b""
            try:
                entry = decode_msgpack(data, _JournalHeader)
            except UNDECODABLE:
                return
            if zlib.crc32(data) != crc or not all(0 <= chunk < chunks for chunk in entry.chunks):
                return
            if entry.version != JOURNAL_VERSION:
                what, remedy = refuse("journal", entry.version, entry.release)
                raise DataError(
                    what, file=journal, remedy=f"{remedy}, or start again with --restart"
                )
            yield entry
