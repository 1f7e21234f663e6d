"""Reads records from lines of text, from JSON Lines, and from JSON arrays."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import msgspec
import numpy as np

from mpidl.data.records.reader import (
    END,
    TOO_LONG,
    Entry,
    OverlongLine,
    PendingBytes,
    TextFormat,
    TextReader,
)
from mpidl.data.records.record import UNDECODABLE_RECORD, FileRecord, record_kind
from mpidl.data.tables.text.content import TextBytes
from mpidl.errors import DataError
from mpidl.files.nesting import JsonStructure, find_nesting_problem

_MALFORMED = "is malformed JSON"
_ARRAY = re.compile(rb"\s*\[(?=\s*[{\]])")
_INDENTED = re.compile(rb'\s*\{\s*\n\s*"')


class LineFormat(msgspec.Struct, tag=True):
    """The format of a file of text or JSON.

    Attributes:
        form: A record is a line of "text", a line of "json", an element of an "array", or one of
            several "indented" objects.
    """

    text: TextFormat
    form: Literal["text", "json", "array", "indented"]

    def open(self, path: Path) -> TextReader:
        """Return the reader of the file."""
        return (_LineReader if self.form in ("text", "json") else _ValueReader)(path, self)


def detect_lines(text: TextBytes) -> LineFormat:
    """Detect the format of a file that is not a table."""
    detected = TextFormat.of(text)
    if record_kind(text.path) != "json":
        return LineFormat(detected, "text")
    head = text.head(1024)
    if array := _ARRAY.match(head):
        detected.start = array.end(), array[0].count(b"\n")
        return LineFormat(detected, "array")
    return LineFormat(detected, "indented" if _INDENTED.match(head) else "json")


class _LineReader(TextReader):
    def __init__(self, path: Path, detected: LineFormat) -> None:
        super().__init__(path, detected.text)
        self.form = detected.form
        self.can_split &= self.form in ("text", "json")

    def entries(self, offset: int, line: int, stop: int = END) -> Iterator[Entry]:
        for data, size in self.cursor.lines(offset, stop) if offset < stop else ():
            if record := self.parse(data, line + 1):
                yield offset, line, record
            offset += size
            line += 1
            if offset >= stop:
                break
        self.position = offset, line

    def parse(self, data: bytes, line: int) -> FileRecord | None:
        """Return the record of some bytes, or None if they are blank."""
        if isinstance(data, OverlongLine):
            return self.bad_record(line, TOO_LONG)
        try:  # concatenated files have several byte order marks
            text = data.removeprefix(codecs.BOM_UTF8).rstrip(b"\r\n").decode()
        except UnicodeDecodeError:
            return self.bad_record(line, UNDECODABLE_RECORD)
        if not text or text.isspace():
            return None
        if self.form == "text":
            return FileRecord(self.path, line, {"text": text})
        if problem := find_nesting_problem(data):
            return self.bad_record(line, problem)
        try:
            fields = json.loads(text)
        except (ValueError, RecursionError) as error:
            cause = str(error).replace("line 1 ", "").partition(" (char")[0]
            expected = "; expected one object per line" if self.form == "json" else ""
            return self.bad_record(line, f"{_MALFORMED} ({cause}){expected}")
        if not isinstance(fields, dict):
            return self.bad_record(line, f"must be a JSON object, got {type(fields).__name__}")
        return FileRecord(self.path, line, fields)


class _ValueReader(_LineReader):
    """Finds JSON values by their brackets. A syntax error is fatal, since it can hide records."""

    def entries(self, offset: int, line: int, stop: int = END) -> Iterator[Entry]:
        is_closed = False
        for data, size, lines, end in self._cut(offset, stop):
            value = data if isinstance(data, OverlongLine) else data.lstrip()
            first = line + 1 + data.count(b"\n", 0, len(data) - len(value))
            if self.form == "array" and end and not isinstance(data, OverlongLine):
                value = value[:-1]
            if record := self.parse(value, first):
                if is_closed:
                    raise record.error("has text after the end of the JSON array")
                if record.problem.startswith(_MALFORMED):
                    raise record.error(record.problem)
                yield offset, line, record
            is_closed |= end == b"]"
            offset += size
            line += lines
            self.position = offset, line
            if offset >= stop:
                return
        if self.form == "array" and not is_closed:
            what = f"the JSON array is not closed at line {line + 1}"
            raise DataError(what, file=self.path, remedy="copy the whole file again")

    def _cut(self, offset: int, stop: int) -> Iterator[tuple[bytes, int, int, bytes]]:
        """Yield each value with its size, its number of line ends, and the byte that ends it."""
        structure = JsonStructure()
        pending = PendingBytes()
        lines = 0
        for block in self.cursor.blocks(offset, stop):
            codes, depths = structure.advance(structure.mask_escapes(block))
            is_end = (depths == 0) & (codes == ord("," if self.form == "array" else "}"))
            is_end |= (depths == -1) & (codes == ord("]"))
            start = 0
            for end in (np.flatnonzero(is_end) + 1).tolist():
                pending.add(block[start:end])
                yield *pending.take(), lines + block.count(b"\n", start, end), block[end - 1 : end]
                start = end
                lines = 0
            pending.add(block[start:])
            lines += block.count(b"\n", start)
        yield *pending.take(), lines, b""
