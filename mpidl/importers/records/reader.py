"""The interface of the readers of single files, and forward-only access to the bytes of a text."""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Any

import msgspec

from mpidl.comm import phases
from mpidl.importers.records.record import FileRecord
from mpidl.importers.tables.text.content import TextBytes, read_up_to
from mpidl.importers.tables.text.dialect import LONGEST

END = sys.maxsize  # an offset beyond any file
TOO_LONG = f"is too long: a record can have at most {LONGEST >> 20} MiB"
_MIN_BLOCK = 1 << 12
_MAX_BLOCK = 1 << 20
# A record's offset, the number of lines before that offset, and the record
Entry = tuple[int, int, FileRecord]


class FileReader(ABC):
    """Reads the records of one file. An offset counts bytes of text, or else records.

    Attributes:
        start: The offset of the first record, and the number of lines before it.
        position: The same pair for the place at which `entries` has ended.
        seen: Counts what `entries` has skipped or found unusual, for `revise` and `notes`.
        size: The approximate size in bytes.
        can_seek: Whether a record can be read without reading many others.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.start = (0, 0)
        self.position = (0, 0)
        self.seen: Counter[str] = Counter()
        self.size = 0
        self.can_seek = True

    @abstractmethod
    def entries(self, offset: int, line: int, stop: int = END) -> Iterator[Entry]:
        """Yield the records that start in [offset, stop). A record must start at `offset`."""

    def split(self, size: int) -> list[int]:
        """Return offsets, about `size` bytes apart, from which ranks can scan in parallel."""
        return [self.start[0]]

    def align(self, offset: int) -> int:
        """Return the probable start of the first record at or after an offset of `split`."""
        return offset

    def revise(self) -> bool:
        """Correct the detected format after a scan, and return whether it has changed."""
        return False

    def notes(self) -> list[str]:
        """Return notes for the user on how the file is read."""
        return []

    def close(self) -> None:
        """Close the file. A later read opens it again."""


class TextFormat(msgspec.Struct):
    """What one rank detects about a text file, so that the others need not read its start.

    Attributes:
        text: The fields of its `TextBytes` after the path.
        size: The size of the text, or of the file if it is compressed.
    """

    text: tuple[bytes | None, tuple[str, ...], str, str, int, bool]
    size: int
    start: tuple[int, int] = (0, 0)

    @classmethod
    def of(cls, text: TextBytes) -> TextFormat:
        """Describe an opened text."""
        fields = text.content, text.notes, text.packed, text.encoding, text.start, text.is_workbook
        return cls(fields, text.size or text.path.stat().st_size)


class OverlongLine(bytes):
    """Replaces a line that exceeds the limit. It holds a quote if the line has an odd number."""


class TextCursor:
    """Keeps a text open between reads, so that a compressed file is decompressed only once."""

    def __init__(self, text: TextBytes) -> None:
        self.can_seek = not (text.packed or text.encoding)
        self._text = text
        self._stack = ExitStack()
        self._file: IO[bytes] | None = None
        self._position = 0
        self._recent = b""  # the bytes before the position, which the next read may need again

    def _read(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes; nothing only at the end of the text."""
        behind = self._position - offset
        if 0 < behind <= len(self._recent):
            start = len(self._recent) - behind
            return self._recent[start : start + size]
        if self._file is None or (behind > 0 and not self.can_seek):
            self.close()
            self._file = self._stack.enter_context(self._text.open())
        with self._text.converting_errors():
            if self.can_seek:
                self._file.seek(self._text.start + offset)
                self._position = offset
            while self._position < offset:
                if not (skipped := self._file.read(min(_MAX_BLOCK, offset - self._position))):
                    break
                self._position += len(skipped)
                phases.note_progress()
            self._recent = read_up_to(self._file, size)
        self._position += len(self._recent)
        phases.note_progress()
        return self._recent

    def blocks(self, offset: int, stop: int = END) -> Iterator[bytes]:
        """Yield the text from an offset to its end. One block ends exactly at `stop`."""
        size = _MIN_BLOCK
        while True:
            is_bounded = offset < stop < END
            block = self._read(offset, min(stop - offset, _MAX_BLOCK) if is_bounded else size)
            if not block:
                return
            offset += len(block)
            size = size if is_bounded else min(size + size // 2, _MAX_BLOCK)
            yield block

    def lines(self, offset: int, stop: int = END) -> Iterator[tuple[bytes, int]]:
        """Yield each line of `blocks` with its size. A line ends in LF, CRLF or CR."""
        pending = PendingBytes()
        for block in self.blocks(offset, stop):
            if pending.last == b"\r" and not block.startswith(b"\n"):
                yield pending.take()
            *whole, last = block.splitlines(keepends=True)
            if whole and pending.size:
                pending.add(whole.pop(0))
                yield pending.take()
            yield from zip(whole, map(len, whole), strict=True)
            pending.add(last)
            if pending.last == b"\n":
                yield pending.take()
        if pending.size:
            yield pending.take()

    def close(self) -> None:
        """Close the file."""
        self._stack.close()
        self._file = None
        self._position = 0
        self._recent = b""


class PendingBytes:
    """Collects the pieces of a record, and discards them once they exceed the limit."""

    def __init__(self) -> None:
        self._clear()

    def _clear(self) -> None:
        self.size = 0
        self.last = b""
        self._pieces: list[bytes] = []
        self._quotes = 0

    def add(self, piece: bytes) -> None:
        """Append a piece."""
        self.size += len(piece)
        self.last = piece[-1:]
        self._pieces.append(piece)
        while self.size > LONGEST and self._pieces:
            self._quotes += self._pieces.pop().count(b'"')

    def take(self) -> tuple[bytes, int]:
        """Return the record and its size, and start the next."""
        size = self.size
        data = OverlongLine(b'"' * (self._quotes % 2)) if size > LONGEST else b"".join(self._pieces)
        self._clear()
        return data, size


class TextReader(FileReader):
    """The part that the readers of text files share."""

    def __init__(self, path: Path, detected: TextFormat) -> None:
        super().__init__(path)
        self.cursor = TextCursor(TextBytes(path, *detected.text))
        self.start = detected.start
        self.size = detected.size
        self.can_seek = self.cursor.can_seek
        self.can_split = self.can_seek

    def split(self, size: int) -> list[int]:
        first = self.start[0]
        return [first, *range(first + size, self.size if self.can_split else 0, size)]

    def align(self, offset: int) -> int:
        return offset - 1 + next(self.cursor.lines(offset - 1), (b"", 1))[1]

    def bad_record(self, line: int, problem: str, fields: Any = None) -> FileRecord:
        """Return a record that cannot be parsed."""
        return FileRecord(self.path, line, fields or {}, problem)

    def close(self) -> None:
        self.cursor.close()
