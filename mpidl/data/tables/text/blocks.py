"""Splits a text table into blocks of whole rows, which are located once and then parsed quickly."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as arrow

from mpidl.data.tables.arrays import to_arrow
from mpidl.data.tables.text.content import TextBytes, read_up_to
from mpidl.data.tables.text.dialect import SEPARATORS, Dialect, QuoteError, Row
from mpidl.data.tables.text.header import TableHeader, totals
from mpidl.data.tables.text.rows import Types, count_plain, cut_rows, from_cells, parse_rows

BLOCK = 4 << 20  # bytes of rows in memory at a time, or one row
LONGEST = 64 << 20  # bytes of a row
_CUT_OFF = "unexpected end of data"  # the csv module's message for an unterminated quote


class RowBlock(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The position in a text file of consecutive complete rows, and a summary of their contents.

    Attributes:
        start: Byte offset.
        size: Size in bytes.
        lines: Number of text lines.
        rows: Number of data rows, without the skipped ones.
        usual: Whether pyarrow can parse the block.
        dropped: Indices of the skipped rows.
        totals: Number of summary rows at the end, which are skipped too.
        filled: The unnamed columns that have values.
        last: Whether this is the file's last block.
    """

    start: int
    size: int
    lines: int
    rows: int
    usual: bool = True
    dropped: tuple[int, ...] = ()
    totals: int = 0
    filled: tuple[int, ...] = ()
    last: bool = False


class WholeRows(NamedTuple):
    """The bytes of consecutive whole rows.

    Attributes:
        start: Byte offset.
        usual: Whether the quoting is regular enough for pyarrow.
        last: Whether these are the file's last rows.
    """

    start: int
    data: bytes
    usual: bool
    last: bool


class MalformedRow(Exception):
    """A row with the wrong number of cells or an unmatched quote.

    Args:
        what: The message, with "{line}" as a placeholder for the line number.
        start: Byte offset from which `line` is counted.
    """

    def __init__(self, what: str, start: int, line: int = 0) -> None:
        super().__init__(what)
        self.what, self.start, self.line = what, start, line


@dataclass(frozen=True)
class TextRows:
    """The rows of one file below its header.

    Attributes:
        encoding: Python codec name.
        start: Byte offset of the first row.
        lines: Number of lines before the first row.
    """

    text: TextBytes
    dialect: Dialect
    header: TableHeader
    encoding: str = "utf-8"
    start: int = 0
    lines: int = 0

    def read(self, start: int, stop: int | None) -> Iterator[WholeRows]:
        """Yield the rows between two byte offsets in blocks.

        A block ends with the last row before a multiple of `BLOCK`, counted from the first row of
        the file. The blocks therefore do not depend on which rank reads them.

        Raises:
            MalformedRow: A quote is unmatched.
        """
        with self.text.open(start) as file:
            left = b""
            while True:
                position = start + len(left)
                full = BLOCK - (position - self.start) % BLOCK
                room = full if stop is None else min(full, stop - position)
                piece = read_up_to(file, room) if room > 0 else b""
                data, final = left + piece, len(piece) < full
                if not data:
                    return
                size, usual = self._cut(data, start, final=final)
                if size:
                    yield WholeRows(start, data[:size], usual, final and size == len(data))
                elif final or len(data) > LONGEST:
                    raise _quote_error(start, 1, "unexpected end of data")
                start, left = start + size, data[size:]

    def partition(self, rank: int, ranks: int) -> tuple[int, int]:
        """Return a rank's byte range [start, stop) of an uncompressed file, in units of `BLOCK`."""
        end = self.text.size or 0
        blocks = -(-(end - self.start) // BLOCK)
        low, high = (self.start + blocks * part // ranks * BLOCK for part in (rank, rank + 1))
        return low, min(high, end)

    def block_start(self, offset: int, *, inside: bool) -> int | None:
        """Return the end of the last row before `offset`, where `read` starts a block.

        Args:
            offset: The start of a range from `partition`.
            inside: Whether the number of quotes before `offset` is odd.

        Returns:
            None if no row ends within `BLOCK` bytes before `offset`.
        """
        if offset == self.start:
            return offset
        with self.text.open(offset - BLOCK) as file:
            data = read_up_to(file, BLOCK)
        quoted = inside
        end = len(data)
        while (newline := data.rfind(b"\n", 0, end)) >= 0:
            quoted ^= data.count(b'"', newline, end) % 2 == 1
            if not quoted:
                return offset - BLOCK + newline + 1
            end = newline
        return None

    def _cut(self, data: bytes, start: int, *, final: bool) -> tuple[int, bool]:
        """Return the size of the whole rows in `data`, and whether pyarrow can parse them."""
        if self.dialect.edges:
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
        return data.decode(self.encoding, "replace")

    def parse(self, data: bytes, types: Types) -> Any:
        """Parse rows with pyarrow, even those skipped later; return None if any is irregular."""
        if self.encoding != "utf-8":
            data = self.decode(data).encode()
        return parse_rows(data, self.dialect, types)

    def careful(self, data: bytes, start: int, *, last: bool = False) -> Iterator[Row]:
        """Parse rows one by one in Python, skipping comments, empty rows and repeated headers.

        Raises:
            MalformedRow: A row has the wrong number of cells.
        """
        width, above = self.dialect.width, self.header.above
        rows = self._rows(data, start)
        for line, cells in rows:
            cells = [cell.strip() for cell in cells]
            if not any(cells) or tuple(cells) in above or self._is_comment(cells):
                continue
            if len(cells) > width and not any(cells[width:]):
                cells = cells[:width]
            if len(cells) != width:
                if last and _is_remark(cells, width) and not any(len(c) > 1 for _, c in rows):
                    return
                what = f"line {{line}} has {len(cells)} column(s), most lines have {width}; the "
                what += (
                    f"separator found is the {SEPARATORS.get(self.dialect.separator, 'one given')}"
                )
                raise MalformedRow(what, start, line)
            yield line, cells

    def _rows(self, data: bytes, start: int) -> Iterator[Row]:
        try:
            yield from self.dialect.rows(self.decode(data))
        except QuoteError as error:
            raise _quote_error(start, error.line, error) from error

    def columns(self, block: RowBlock, data: bytes, types: Types) -> Any:
        """Parse the data rows of a block from `examine` into an Arrow table."""
        table = self.parse(data, types) if block.usual else None
        if table is None:
            rows = self.careful(data, block.start, last=block.last)
            table = from_cells([cells for _, cells in rows], types)
        elif block.dropped:
            table = table.filter(_mask_without(table.num_rows, block.dropped))
        return table.slice(0, block.rows)

    @cached_property
    def nameless(self) -> tuple[int, ...]:
        """Return the indices of the columns that the header leaves unnamed."""
        return tuple(
            n for n, name in enumerate(self.header.names) if self.header.named and not name
        )

    def examine(self, piece: WholeRows) -> RowBlock:
        """Count the rows in `piece` and find those to skip; raise `MalformedRow` for a bad row."""
        start, data, usual, last = piece
        size, lines = len(data), count_lines(data)
        if usual and not last and (counted := self._count_plain(data)) is not None:
            return RowBlock(start, size, lines, counted)
        types = dict.fromkeys((0, *self.nameless), arrow.string())
        table = self.parse(data, types) if usual else None
        if table is None:
            rows = [cells for _, cells in self.careful(data, start, last=last)]
            summed = totals(rows) if last else 0
            filled = tuple(n for n in self.nameless if any(row[n] for row in rows))
            return RowBlock(start, size, lines, len(rows) - summed, False, (), summed, filled, last)
        dropped = self._dropped(data, table.column(0).combine_chunks())
        count = table.num_rows - len(dropped)
        summed = totals(self._last(data, dropped)) if last and count else 0
        filled = tuple(n for n in self.nameless if any(table[str(n)].unique().to_pylist()))
        return RowBlock(start, size, lines, count - summed, True, dropped, summed, filled, last)

    def _count_plain(self, data: bytes) -> int | None:
        """Count the rows without parsing them, or return None if some may have to be skipped."""
        if self.nameless or self.dialect.separator == " ":
            return None
        above = {cells[0] for cells in self.header.above if cells}
        return count_plain(data, {*above, self.dialect.comment, self.dialect.separator} - {""})

    def has_grown(self, last: RowBlock) -> bool:
        """Return whether the file size no longer matches the end of its last block."""
        return self.text.size not in (None, last.start + last.size)

    def _last(self, data: bytes, dropped: Sequence[int]) -> list[list[str]]:
        """Return up to 100 of the last rows as strings."""
        table = self.parse(data, dict.fromkeys(range(self.dialect.width), arrow.string()))
        table = table.filter(_mask_without(table.num_rows, dropped)) if dropped else table
        table = table.slice(max(0, table.num_rows - 100))
        return [list(row) for row in zip(*table.to_pydict().values(), strict=True)]

    def _dropped(self, data: bytes, first: Any) -> tuple[int, ...]:
        """Return the indices of comments, empty rows and repeated headers; `first` is column 0."""
        starts = {cells[0] for cells in self.header.above if cells} | {""}
        mark = self.dialect.comment if self.dialect.counted else ""
        places = [
            place
            for place, cell in enumerate(first.to_pylist())
            if cell in starts or (mark and cell.startswith(mark))
        ]
        if not places:
            return ()
        width = range(self.dialect.width)
        rows = self.parse(data, dict.fromkeys(width, arrow.string()))
        rows = rows.take(to_arrow(np.array(places)))
        cells = list(zip(*rows.to_pydict().values(), strict=True))
        return tuple(
            place
            for place, row in zip(places, cells, strict=True)
            if not any(row) or row in self.header.above or self._is_comment(row)
        )

    def _is_comment(self, row: Sequence[str]) -> bool:
        mark = self.dialect.comment
        return bool(mark) and self.dialect.counted and row[0].startswith(mark)


def _mask_without(rows: int, dropped: Sequence[int]) -> Any:
    mask = np.ones(rows, bool)
    mask[list(dropped)] = False
    return to_arrow(mask)


def _quote_error(start: int, line: int, error: object) -> MalformedRow:
    what = "cannot be read as a table: the row from line {line} on has an unmatched quote"
    return MalformedRow(f"{what}, or a huge cell ({error})", start, line)


def _is_remark(cells: Sequence[str], width: int) -> bool:
    """Return whether a short last line is a remark like "Source: ...", not a truncated row."""
    return len(cells) == 1 < width - 1 and (" " in cells[0] or cells[0] == "```")


def count_lines(data: bytes) -> int:
    """Count lines that end in LF, CRLF or CR; the last line may be unterminated."""
    lines = data.count(b"\n") + (not data.endswith((b"\n", b"\r")))
    return lines + data.count(b"\r") - data.count(b"\r\n") if b"\r" in data else lines
