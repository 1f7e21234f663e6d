"""Splits a text table into blocks of whole rows, which are located once and then parsed quickly."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as arrow

from mpidl.importers.tables.arrays import to_arrow
from mpidl.importers.tables.text.content import TextBytes, read_up_to
from mpidl.importers.tables.text.dialect import LONGEST, SEPARATORS, Dialect, QuoteError, Row
from mpidl.importers.tables.text.header import TableHeader
from mpidl.importers.tables.text.rows import (
    WIDE,
    Types,
    count_plain,
    cut_rows,
    from_cells,
    parse_rows,
)

BLOCK = 4 << 20  # bytes that are parsed at a time, unless a single row is longer
BLOCK_COLUMNS = 256  # wider tables get larger blocks, since each column costs time in each block
MAX_GROWTH = 8
_QUOTES = 'correct that line or add --separator; text that holds the separator needs "quotes"'
_NO_ROW = "; skip lines that hold no data with --skip-rows N, --skip-footer N or --comment PREFIX"
_CUT_OFF = "unexpected end of data"  # the csv module's message for an unterminated quote
# A block's byte offset, a line within the block, a message with the placeholder "{line}", a remedy
Problem = tuple[int, int, str, str]


class RowBlock(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The position in a text file of consecutive complete rows, and a summary of their contents.

    Attributes:
        start: Byte offset.
        size: Size in bytes.
        lines: Number of text lines.
        rows: Number of data rows, without the skipped ones.
        usual: Whether pyarrow can parse the block.
        dropped: Indices of the skipped rows.
        filled: Indices of the columns that have no name, but have values in this block.
        comments: Number of comment lines.
    """

    start: int
    size: int
    lines: int
    rows: int
    usual: bool = True
    dropped: tuple[int, ...] = ()
    filled: tuple[int, ...] = ()
    comments: int = 0


class WholeRows(NamedTuple):
    """The bytes of consecutive whole rows.

    Attributes:
        start: Byte offset.
        usual: Whether the quoting is regular enough for pyarrow.
    """

    start: int
    data: bytes
    usual: bool


class MalformedRow(Exception):
    """A row with the wrong number of cells or an unmatched quote. Its `args` are a `Problem`."""


@dataclass(frozen=True)
class TextRows:
    """The rows of one file below its header.

    Attributes:
        start: Byte offset of the first row.
        lines: Number of lines before the first row.
        stop: Byte offset of the end of the last row.
        size: `TextBytes.size` when the file was opened.
        keeps_empty: Whether a row of empty cells is a row of missing values. A blank line never is.
    """

    text: TextBytes
    dialect: Dialect
    header: TableHeader
    start: int = 0
    lines: int = 0
    stop: int = 0
    size: int | None = None
    keeps_empty: bool = False

    @property
    def block_bytes(self) -> int:
        """Return the number of bytes that are parsed at a time."""
        return BLOCK * min(max(1, self.dialect.width // BLOCK_COLUMNS), MAX_GROWTH)

    def read(self, start: int, stop: int) -> Iterator[WholeRows]:
        """Yield the rows between two byte offsets in blocks.

        A block ends with the last row before a multiple of `block_bytes`, counted from the first
        row. The blocks therefore do not depend on which rank reads them.

        Raises:
            MalformedRow: A quote is unmatched.
        """
        with self.text.open(start) as file:
            left = b""
            while True:
                position = start + len(left)
                full = self.block_bytes - (position - self.start) % self.block_bytes
                room = min(full, stop - position)
                piece = read_up_to(file, room) if room > 0 else b""
                data, final = left + piece, len(piece) < full
                if not data:
                    return
                size, usual = self._cut(data, start, final=final)
                if size > LONGEST and not re.search(rb"[\r\n]", data[len(left) : LONGEST + 1]):
                    what = f"line {{line}} is longer than {LONGEST >> 20} MiB"
                    raise MalformedRow(start, 1, what, "convert the table to Parquet")
                if size:
                    yield WholeRows(start, data[:size], usual)
                elif final or len(data) > LONGEST:
                    raise _quote_error(start, 1, _CUT_OFF)
                start, left = start + size, data[size:]

    def range_start(self, rank: int, ranks: int) -> int:
        """Return the offset of a rank's first block in an uncompressed file, or -1 if unknown.

        The result is wrong if the line before it ends within quotes. The scan of the previous
        rank then ends with an unmatched quote.
        """
        blocks = -(-(self.stop - self.start) // self.block_bytes) * rank // ranks
        if not blocks:
            return self.start
        offset = self.start + (blocks - 1) * self.block_bytes
        with self.text.open(offset) as file:
            size = read_up_to(file, self.block_bytes).rfind(b"\n") + 1
        return offset + size if size else -1

    def _cut(self, data: bytes, start: int, *, final: bool) -> tuple[int, bool]:
        """Return the size of the whole rows in `data`, and whether pyarrow can parse them."""
        if self.dialect.spans:
            return (len(data) if final else data.rfind(b"\n") + 1), False
        whole = data if not final or data.endswith((b"\n", b"\r")) else data + b"\n"
        size, usual = cut_rows(whole, self.dialect.separator)
        if usual and not (final and size < len(whole)):
            return min(size, len(data)), True
        return self._careful_end(data, start, final=final), False

    def _careful_end(self, data: bytes, start: int, *, final: bool) -> int:
        """Return the byte size of the complete rows in `data`, allowing irregular quoting."""
        lines = data.splitlines(keepends=True)
        if not final:
            lines.pop()
        whole = 0
        try:
            for line, _ in self.dialect.rows(self.decode(b"".join(lines))):
                whole = line
        except QuoteError as error:
            if final or _CUT_OFF not in str(error):
                raise _quote_error(start, error.line, error) from error
            return sum(map(len, lines[:whole]))
        return sum(map(len, lines))

    def decode(self, data: bytes) -> str:
        return data.decode(errors="replace")

    def parse(self, data: bytes, types: Types, comma: bool = False) -> Any:
        """Parse rows with pyarrow, including rows to skip; return None if any is irregular."""
        return parse_rows(data, self.dialect, types, comma)

    def careful(self, data: bytes, start: int) -> Iterator[Row]:
        """Parse rows one by one in Python, skipping comments, empty rows and repeated headers.

        Raises:
            MalformedRow: A row has the wrong number of cells.
        """
        dialect, width = self.dialect, self.dialect.width
        for line, cells in self._rows(data, start):
            cells = list(map(str.strip, cells))
            if not (any(cells) or self.keeps_empty) or tuple(cells) in self.header.above:
                continue
            if len(cells) > width and not any(cells[width:]):
                cells = cells[:width]
            if len(cells) != width:
                what = f"has {len(cells)} column(s), but most lines have {width}; the separator "
                what += f"is the {SEPARATORS.get(dialect.separator, 'one given')}"
                what = f"is not aligned with the {width} columns" if dialect.spans else what
                what = f"line {{line}} ({' '.join(cells)[:40]!r}) {what}"
                raise MalformedRow(start, line, what, _QUOTES + _NO_ROW)
            if dialect.is_doubtful(cells):
                what = f"line {{line}} starts with {cells[0][:40]!r}: it may be data or a comment"
                remedy = f"add --comment '{dialect.comment}' to skip such lines, or --comment none"
                raise MalformedRow(start, line, what, remedy)
            yield line, cells

    def _rows(self, data: bytes, start: int) -> Iterator[Row]:
        try:
            yield from self.dialect.rows(self.decode(data))
        except QuoteError as error:
            raise _quote_error(start, error.line, error) from error

    def columns(self, block: RowBlock, data: bytes, types: Types, comma: bool = False) -> Any:
        """Parse the data rows of a block from `examine` into an Arrow table."""
        # pyarrow reserves the size of the whole block for each column of strings
        is_wide = list(types.values()).count(arrow.string()) > WIDE
        table = self.parse(data, types, comma) if block.usual and not is_wide else None
        if table is None:
            rows = islice(self.careful(data, block.start), block.rows)
            table = from_cells([cells for _, cells in rows], types, comma)
        elif block.dropped:
            table = table.take(to_arrow(np.delete(np.arange(table.num_rows), block.dropped)))
        return table.slice(0, block.rows)

    @cached_property
    def nameless(self) -> tuple[int, ...]:
        """Return the indices of the columns that the header leaves unnamed."""
        return tuple(
            n for n, name in enumerate(self.header.names) if self.header.named and not name
        )

    def examine(self, piece: WholeRows) -> RowBlock:
        """Count the rows in `piece` and find those to skip; raise `MalformedRow` for a bad row."""
        start, data, usual = piece
        size, lines = len(data), count_lines(data)
        if usual and (counted := self._count_plain(data)) is not None:
            return RowBlock(start, size, lines, counted)
        mark, comments = self.dialect.comment.encode(), 0
        if mark and mark in data:
            marked = re.findall(rb"(?m)^[ \t]*" + re.escape(mark) + rb".*", data)
            comments = sum(self.dialect.is_skipped(self.decode(line)) for line in marked)
        types = dict.fromkeys((0, *self.nameless), arrow.string())
        table = self.parse(data, types) if usual else None
        dropped = None if table is None else self._dropped(data, table.column(0).combine_chunks())
        if table is None or dropped is None:
            rows = [cells for _, cells in self.careful(data, start)]
            filled = tuple(n for n in self.nameless if any(row[n] for row in rows))
            return RowBlock(start, size, lines, len(rows), False, (), filled, comments)
        filled = tuple(n for n in self.nameless if any(table[str(n)].unique().to_pylist()))
        count = table.num_rows - len(dropped)
        return RowBlock(start, size, lines, count, True, dropped, filled, comments)

    def _count_plain(self, data: bytes) -> int | None:
        """Count the rows without parsing them, or return None if some may have to be skipped."""
        if self.nameless or self.dialect.separator == " ":
            return None
        above = {cells[0] for cells in self.header.above if cells}
        return count_plain(data, {*above, self.dialect.comment, self.dialect.separator} - {""})

    def _dropped(self, data: bytes, first: Any) -> tuple[int, ...] | None:
        """Return the indices of empty rows and repeated headers; `first` is column 0.

        Returns None if a row has the comment prefix, since only `careful` can tell what it is.
        """
        starts = {cells[0] for cells in self.header.above if cells} | {""}
        cells = first.to_pylist()
        if self.dialect.comment.encode() in data and any(map(self.dialect.is_marked, cells)):
            return None
        places = [place for place, cell in enumerate(cells) if cell in starts]
        if not places:
            return ()
        width = range(self.dialect.width)
        rows = self.parse(data, dict.fromkeys(width, arrow.string()))
        rows = rows.take(to_arrow(np.array(places)))
        cells = list(zip(*rows.to_pydict().values(), strict=True))
        return tuple(
            place
            for place, row in zip(places, cells, strict=True)
            if not (any(row) or self.keeps_empty) or row in self.header.above
        )


def _quote_error(start: int, line: int, error: object) -> MalformedRow:
    what = "cannot be read as a table: the row from line {line} on has an unmatched quote"
    return MalformedRow(start, line, f"{what}, or a huge cell ({error})", _QUOTES)


def count_lines(data: bytes) -> int:
    """Count lines that end in LF, CRLF or CR; the last line may be unterminated."""
    lines = data.count(b"\n") + (not data.endswith((b"\n", b"\r")))
    return lines + data.count(b"\r") - data.count(b"\r\n") if b"\r" in data else lines
