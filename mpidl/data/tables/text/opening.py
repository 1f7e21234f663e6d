"""Opens a text table: detects its encoding, dialect and header from sample lines."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import msgspec
from msgspec import structs

from mpidl.data.tables.text.blocks import LONGEST, TextRows
from mpidl.data.tables.text.content import HEAD, TextBytes, open_bytes, read_up_to
from mpidl.data.tables.text.dialect import SAMPLE, find_dialect
from mpidl.data.tables.text.header import find_header
from mpidl.errors import DataError

_MARK = r"[\t !#-/:-@\[-`{-~]"  # what may separate cells
_TOLD = re.compile(rf'"?sep=({_MARK})"?\s*', re.IGNORECASE)  # as Excel writes it
_LETTER = re.compile(b"[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}")  # of UTF-8
# The Windows-1252 characters that Western European text commonly uses
_WINDOWS = re.compile(
    b"[\x00-\x7f\x80\x85\x8a\x8c\x8e\x91-\x97\x99\x9a\x9c\x9e-\xa3\xa5\xa7\xa9-\xac\xae-\xfe]*"
)
_OTHER = re.compile(b"[\xc0-\xfe]{4}")  # a run of accented letters suggests another alphabet
WINDOWS = "cp1252"
_PIECE = 1 << 16  # bytes of a sample
_SOME = 100  # lines of it
_FEW = 20  # lines that are enough to see how rows are written


class TextHints(msgspec.Struct, frozen=True):
    """What is known about a text table before it is read.

    Attributes:
        header: Whether the first row names the columns; None to detect it.
        encoding: Python codec name; None for UTF-8 with a fallback to Windows-1252.
        separator: Cell separator; "" to detect it.
        expected: Column names that the table should have.
    """

    header: bool | None = None
    encoding: str | None = None
    separator: str = ""
    expected: Collection[str] = ()


OPEN = TextHints()
# A text is a table if it has this many rows, this fraction of them of equal width, and, for
# separators that also occur in prose, this fraction of numeric cells
_LEAST, _MOSTLY, _NUMBERS = 3, 0.9, {",": 0.25, " ": 0.5}


def open_rows(path: Path, said: TextHints) -> TextRows:
    """Detect a text file's format, and return a `TextRows` that reads its rows on demand.

    Raises:
        DataError: The file is unreadable or empty.
    """
    text = open_bytes(path)
    encoding = said.encoding or "utf-8"
    head = _head(text)
    raw = head.splitlines(keepends=True)
    if len(head) >= HEAD and len(raw) > _FEW:
        raw.pop()  # it may be cut off
    lines = [line.decode(encoding, "replace") for line in raw[: SAMPLE + 1]]
    if not any(line.strip() for line in raw):
        raise DataError("is empty", file=path, remedy="check the path")
    told = _TOLD.fullmatch(lines[0])
    top = lines[1:] if told else lines
    sample = [line for line in top[:SAMPLE] + _elsewhere(text, encoding) if line.strip()]
    dialect = find_dialect(sample, said.separator or (told[1] if told else ""))
    header = find_header("".join(top[:SAMPLE]), dialect, said.header, said.expected)
    if text.note:
        header = replace(header, notes=(text.note, *header.notes))
    skipped = header.lines + bool(told)
    if said.encoding is None and is_windows(b"".join(raw[:skipped]), strict=True):
        return note_windows(open_rows(path, structs.replace(said, encoding=WINDOWS)))
    start = sum(map(len, raw[:skipped]))
    return TextRows(text, dialect, header, encoding, start, skipped)


def is_windows(data: bytes, *, strict: bool = False) -> bool:
    """Return whether non-UTF-8 bytes are plausible Windows-1252, as Excel writes it.

    Args:
        strict: First check that the bytes are not valid UTF-8.
    """
    if strict:
        try:
            data.decode()
            return False
        except UnicodeDecodeError:
            pass
    usual = _WINDOWS.fullmatch(data) is not None and not _OTHER.search(data)
    return usual and not _LETTER.search(data)


def note_windows(rows: TextRows) -> TextRows:
    """Return the rows with a note that they are read as Windows-1252."""
    note = "the text is not in UTF-8, and is read as Windows-1252, as Excel writes it (--encoding)"
    return replace(rows, header=replace(rows.header, notes=(*rows.header.notes, note)))


def is_table(path: Path) -> bool:
    """Return whether a text file holds a table instead of prose."""
    try:
        raw = _head(open_bytes(path)).splitlines(keepends=True)[:SAMPLE]
    except DataError:
        return False
    lines = [line.decode("utf-8", "replace") for line in raw]
    dialect = find_dialect(lines)
    rows = [row for _, row in dialect.rows("".join(lines), strict=False)]
    regular = [row for row in rows if len(row) == dialect.width]
    if dialect.width < 2 or len(rows) < _LEAST or len(regular) < _MOSTLY * len(rows):
        return False
    cells = [cell for row in regular for cell in row]
    numbers = sum(map(dialect.is_number, cells)) / len(cells)
    return numbers >= _NUMBERS.get(dialect.separator, 0)


def _head(text: TextBytes) -> bytes:
    """Return the start of the file, extended to cover several lines of a very wide table."""
    size = HEAD
    while True:
        with text.open() as file:
            head = read_up_to(file, size)
        if len(head) < size or head.count(b"\n") > _FEW or size > LONGEST:
            return head
        size *= 4


def _elsewhere(text: TextBytes, encoding: str) -> list[str]:
    """Return sample lines from the middle and the end of a large file."""
    if text.size is None or text.size < 4 * HEAD:
        return []
    sample = []
    for start in (text.size // 2, text.size - _PIECE):
        with text.open(start) as file:
            lines = read_up_to(file, _PIECE).splitlines(keepends=True)[1:-1]
        sample += [line.decode(encoding, "replace") for line in lines[:_SOME]]
    return sample
