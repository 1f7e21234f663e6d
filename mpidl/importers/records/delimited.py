"""Reads the rows of CSV files and workbooks as records.

The table reader decides the titles, header, comments and footer. This module adds what
free text needs: it may contain separators and, in a TSV file, quotes that mean nothing.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import msgspec
from msgspec import structs

from mpidl.errors import DataError
from mpidl.importers.records.reader import (
    END,
    TOO_LONG,
    Entry,
    OverlongLine,
    TextCursor,
    TextFormat,
    TextReader,
)
from mpidl.importers.records.record import UNDECODABLE_RECORD, FileRecord, is_unicode
from mpidl.importers.tables.text.blocks import TextRows
from mpidl.importers.tables.text.content import TextBytes
from mpidl.importers.tables.text.dialect import SAMPLE, Dialect, find_dialect
from mpidl.importers.tables.text.opening import TextHints, detect_rows

_SINGLE = "\x1f"  # the separator of a file with one column; it does not occur in text
_SEPARATORS = f"{_SINGLE},;\t|"
_SAMPLE_BYTES = 1 << 15  # at each end of the file, unless that gives too few lines
_TOP = 40  # lines among which the header is searched
_NAME = re.compile(r"[\w.-]*")
_POSITION = re.compile(r"column\d+")  # a field of a file without a header
_SKIPPED = {
    "comments": "comment line(s) among the rows are skipped",
    "headers": "row(s) are skipped: repeated headers",
    "names": "row(s) equal the name of the only column, and are read as samples",
}


class CsvFormat(msgspec.Struct, tag=True):
    """The format of a table.

    Attributes:
        above: See `TableHeader`.
        stop: The offset of the footer.
        is_padded: Whether spaces surround the separators.
        is_multiline: Whether a quoted cell of the sample has a line break.
        guesses_quoting: Whether a row after the sample may still show that quotes are plain text.
    """

    text: TextFormat
    dialect: Dialect
    names: list[str]
    above: frozenset[tuple[str, ...]]
    stop: int
    notes: list[str]
    is_padded: bool
    is_multiline: bool
    guesses_quoting: bool

    def open(self, path: Path) -> TextReader:
        """Return the reader of the file."""
        return _CsvReader(path, self)


def detect_csv(text: TextBytes, hints: TextHints) -> CsvFormat:
    """Detect the format of a table with free text."""
    plan = hints.lines
    skipped = plan.header_row - 1 if plan.header_row else plan.skip_rows or 0
    raw = _read_sample(text, max(skipped, plan.skip_rows or 0))
    lines = [line.decode(errors="replace") for line in raw]
    separator, header_line = _find_separator(lines[skipped:], hints, text.path)
    if separator == _SINGLE:  # a text may start with "#", and a title looks like a row
        row = skipped + header_line + 1 if header_line else None
        plan = structs.replace(
            plan, comment=plan.comment or "none", header_row=row or plan.header_row
        )
        hints = hints if header_line is None else structs.replace(hints, header=True)
    is_quoted = _find_quoting(lines[skipped + (header_line or 0) :]) if separator == "\t" else True
    hints = structs.replace(hints, separator=separator, lines=plan, quoted=is_quoted is not False)
    rows = _detect_records(text, raw, structs.replace(hints, has_text=True))
    names = list(rows.header.names)
    if not rows.header.named:
        names = [f"column{number + 1}" for number in range(len(names))]
    while names and not names[-1]:
        names.pop()
    _check_names(names, text.path)
    mark = rows.dialect.separator
    padded = (f"{mark} {quote}{name}" for name in names[1:] for quote in ("", '"'))
    return CsvFormat(
        structs.replace(TextFormat.of(text), start=(rows.start, rows.lines)),
        rows.dialect,
        names,
        rows.header.above | ({("```",)} if lines[0].startswith("```") else set()),  # Markdown
        rows.stop,
        list(rows.header.notes),
        is_padded=any(part in re.sub(" +", " ", "".join(lines[: rows.lines])) for part in padded),
        is_multiline=hints.quoted and any(line.count('"') % 2 for line in lines),
        guesses_quoting=is_quoted is None,
    )


def _detect_records(text: TextBytes, raw: list[bytes], hints: TextHints) -> TextRows:
    """Detect the rows.

    Raises:
        DataError: The first row has numbers, and may be a header or a sample.
    """
    tail_bytes = _SAMPLE_BYTES + 1000 * (hints.lines.skip_footer or 0)
    rows = detect_rows(text, raw, hints, tail_bytes)
    if rows.header.named or hints.header is not None:
        return rows
    lines = (line.decode(errors="replace") for line in raw[rows.lines :])
    table = [rows.dialect.cells(line) for line in lines if not rows.dialect.is_skipped(line)]
    if _has_numbered_header(table):
        return _detect_records(text, raw, structs.replace(hints, header=True))
    first = table[0] if table else []
    is_positional = any(map(_POSITION.fullmatch, hints.expected))
    has_prose = not all(map(_NAME.fullmatch, first))
    is_sample = hints.is_corpus or (is_positional and has_prose)
    if any(map(rows.dialect.is_number, first)) and not is_sample:
        raise DataError(
            f"the first row ({first[0][:20]!r}, ...) has numbers, and may be a header or a sample",
            file=text.path,
            option="--header",
            remedy="add --header if it names the columns; or --no-header, which gives the fields "
            "column1, column2 and so on",
        )
    return rows


def _has_numbered_header(table: Sequence[list[str]]) -> bool:
    """Return whether row one is 0, 1, 2, ... (from pandas) above other kinds of values."""
    if len(table) < 2 or table[0] != list(map(str, range(len(table[0])))):
        return False
    are_integers = [cell.lstrip("+-").isdecimal() for row in table[1:] for cell in row if cell]
    return not (any if len(table[0]) == 1 else all)(are_integers)


def _read_sample(text: TextBytes, skipped: int) -> list[bytes]:
    lines: list[bytes] = []
    total = 0
    with closing(TextCursor(text)) as cursor:
        for line, size in cursor.lines(0):
            total += size if len(lines) >= skipped else 0
            limit = _SAMPLE_BYTES * (1 if len(lines) > skipped + _TOP else 32)
            if isinstance(line, OverlongLine) and not lines:
                raise DataError(f"line 1 {TOO_LONG}", file=text.path, remedy="shorten or split it")
            if lines and (total > limit or len(lines) > skipped + SAMPLE):
                break
            lines.append(line)
    return lines


def _find_separator(lines: Sequence[str], hints: TextHints, path: Path) -> tuple[str, int | None]:
    """Return the separator, and the index of the header if that has decided it.

    The header is trusted first, because commas and spaces in prose can look regular.
    """
    expected = {name.lower() for name in hints.expected if hints.header is not False}
    detected = find_dialect(lines[: 2 * _TOP], hints.separator)
    for index, line in enumerate(lines[:_TOP]):
        if line.lstrip('"').lower().startswith("sep="):
            return hints.separator, None
        for mark in hints.separator or _SEPARATORS:
            cells = Dialect(mark).cells(line.lower())
            if expected.intersection(cells) and not detected.is_marked(line):
                return mark, index
        if detected.separator != " " and 1 < detected.width == len(
            list(filter(None, detected.cells(line)))
        ):
            break  # the table has begun
    filled = [line for line in lines if not detected.is_skipped(line)]
    if hints.separator or not filled:
        return hints.separator, None
    if ".tsv" in path.suffixes and "\t" in filled[-1]:
        return "\t", None
    is_table = detected.separator != " " and detected.width > 1
    if is_table and filled[1:] and _NAME.fullmatch(filled[0].strip()):  # a title, or a header
        names = detected.cells(filled[1])
        is_table = len(names) > 1 and all(map(_NAME.fullmatch, names))
    if is_table:
        return detected.separator, None
    marks = _SEPARATORS if hints.header is not False else _SINGLE
    return max(marks, key=lambda mark: len(Dialect(mark).cells(filled[0]))), None


def _find_quoting(lines: Sequence[str]) -> bool | None:
    """Return whether the lines of a TSV file use quoting, or None if they do not show it."""
    tabs = next((line.count("\t") for line in lines if "\t" in line), 0)
    reader = csv.reader(lines, delimiter="\t", strict=True)
    is_quoted = None
    start = 0
    try:
        for cells in reader:
            row = lines[start : reader.line_num]
            start = reader.line_num
            if len(row) > 1 and _are_rows(row, tabs):
                is_quoted = is_quoted or False
            elif len(cells) == tabs + 1 and (len(row) > 1 or row[0].count("\t") > tabs):
                is_quoted = True
    except csv.Error as error:
        is_cut_off = "end of data" in str(error) and reader.line_num == start + 1
        if not (is_quoted or is_cut_off) and _are_rows(lines[start : reader.line_num][:3], tabs):
            return False
    return is_quoted


def _are_rows(lines: Sequence[str], tabs: int) -> bool:
    """Return whether each line is a whole row of a TSV file without quoting."""
    return all(line.count("\t") == tabs for line in lines if line.strip())


def _check_names(names: list[str], path: Path) -> None:
    if twice := [name for name in names if name and names.count(name) > 1]:
        raise DataError(f"has several columns {twice[0]!r}", file=path, remedy="rename one")


class _RowLines:
    """Feeds lines to the CSV parser, without the comments between rows.

    Attributes:
        row: The lines of the current row. The caller clears it after each row.
        start: The offset of that row, and the number of lines before it.
    """

    def __init__(self, reader: _CsvReader, offset: int, line: int, stop: int) -> None:
        self.row: list[str] = []
        self.start = offset, line
        self.position = offset, line
        self._reader = reader
        self._lines = reader.cursor.lines(offset, stop)
        self._stop = min(stop, reader.format.stop)

    def __iter__(self) -> Iterator[str]:
        return self

    def __next__(self) -> str:
        while self.row or self.position[0] < self._stop:
            data, size = next(self._lines)
            if not self.row:
                self.start = self.position
            self.position = self.position[0] + size, self.position[1] + 1
            if isinstance(data, OverlongLine):
                is_open = data and self._reader.format.dialect.quoted
                self.row += ["", ""] if is_open else [""]
                raise csv.Error(TOO_LONG)
            text = data.decode(errors="surrogateescape")
            self._reader.has_bom = text.startswith("\ufeff")
            if self.row or not self._reader.is_skipped(text := text.removeprefix("\ufeff")):
                self.row.append(text)
                return text
        raise StopIteration


class _CsvReader(TextReader):
    def __init__(self, path: Path, detected: CsvFormat) -> None:
        super().__init__(path, detected.text)
        self.format = detected
        self.has_bom = False  # whether the current row has one, and so begins a concatenated file
        self._may_repeat_name = len(detected.names) == 1 and not detected.dialect.counted
        self.can_split &= not detected.is_multiline

    def is_skipped(self, line: str) -> bool:
        """Return whether a line between two rows is blank or a comment."""
        dialect = self.format.dialect
        if not dialect.is_marked(line[:100]):
            return not line.strip()
        may_be_text = not (dialect.strict or dialect.counted)  # such as a hashtag
        if (may_be_text and dialect.separator in line) or not dialect.is_skipped(line):
            return False
        self.seen["comments"] += 1
        return True

    def _split(self, lines: _RowLines) -> Iterator[list[str]]:
        dialect = self.format.dialect
        if dialect.separator == " ":
            return (cells for _, cells in dialect.split(lines, strict=True))
        return csv.reader(
            lines,
            delimiter=dialect.separator,
            strict=True,
            skipinitialspace=self.format.is_padded,
            quoting=csv.QUOTE_MINIMAL if dialect.quoted else csv.QUOTE_NONE,
        )

    def entries(self, offset: int, line: int, stop: int = END) -> Iterator[Entry]:
        lines = _RowLines(self, offset, line, stop)
        rows = self._split(lines)
        while True:
            lines.row.clear()
            try:
                record = self._parse(next(rows), lines.start[1] + 1)
                if len(lines.row) > 1:
                    self._note_plain_quotes(lines.row)
            except StopIteration:
                self.position = lines.position
                return
            except csv.Error as error:
                record = self._reject(str(error), lines)
                rows = self._split(lines)
            if record is not None:
                yield *lines.start, record

    def _note_plain_quotes(self, row: Sequence[str]) -> bool:
        """Return whether the lines of an unusual row show that the file has no quoting."""
        is_plain = self.format.guesses_quoting and _are_rows(row, self.format.dialect.width - 1)
        self.seen["plain quotes"] += is_plain
        return is_plain

    def _reject(self, cause: str, lines: _RowLines) -> FileRecord:
        is_long = cause == TOO_LONG or "field limit" in cause
        problem = TOO_LONG if is_long else f"has a misplaced quote: {cause}"
        record = self.bad_record(lines.start[1] + 1, problem)
        is_plain = cause != TOO_LONG and self._note_plain_quotes(lines.row[:3])
        if len(lines.row) > 1 and not is_plain:  # the quote may have swallowed other records
            raise record.error(problem, 'correct this record; write a quote in a cell as ""')
        return record

    def _parse(self, cells: list[str], line: int) -> FileRecord | None:
        names = self.format.names
        dialect = self.format.dialect
        stripped = tuple(map(str.strip, cells))
        if not any(stripped):
            return None
        if stripped in self.format.above and self._may_repeat_name and not self.has_bom:
            self.seen["names"] += 1
        elif stripped in self.format.above:
            self.seen["headers"] += 1
            return None
        problem = "" if is_unicode("".join(cells)) else UNDECODABLE_RECORD
        if len(cells) < len(names) or any(stripped[len(names) :]):
            problem = f"has {len(cells)} cell(s), but the header has {len(names)}"
        elif dialect.is_doubtful(cells):
            problem = f"may be a comment; add --comment '{dialect.comment}' or --comment none"
        fields = dict(zip(names, stripped if self.format.is_padded else cells, strict=False))
        fields.pop("", None)
        return FileRecord(self.path, line, fields, problem)

    def revise(self) -> bool:
        detected = self.format
        is_unquoted = detected.guesses_quoting and self.seen["plain quotes"] > 0
        if is_unquoted:
            detected.dialect = replace(detected.dialect, quoted=False)
        detected.guesses_quoting = False
        return is_unquoted

    def notes(self) -> list[str]:
        notes = [f"{self.seen[key]} {text}" for key, text in _SKIPPED.items() if self.seen[key]]
        if not self.format.dialect.quoted:
            notes.append("the file has no quoting: each line is a record, and quotes are text")
        return [*self.format.notes, *notes]
