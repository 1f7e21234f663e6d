"""Tables in text files, as CSV: the ranks find the rows together, and each reads its share.

The first pass finds all whole rows, what is none (comments, totals, a header in the middle), and
what is wrong; the ranks exchange it. Later passes only turn cells into columns.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate, islice
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pyarrow as arrow

from mpidl.comm.context import Context
from mpidl.data.tables.source import Piece, TableFile
from mpidl.data.tables.text.blocks import BLOCK, MalformedRow, RowBlock, TextRows, WholeRows
from mpidl.data.tables.text.content import read_up_to, skip
from mpidl.data.tables.text.opening import (
    OPEN,
    WINDOWS,
    TextHints,
    is_windows,
    note_windows,
    open_rows,
)
from mpidl.data.tables.text.rows import cut_rows
from mpidl.errors import DataError

_SMALL = 1 << 20  # bytes that each rank reads by itself
_TEXT = (
    "save it as text in UTF-8, or name its encoding with --encoding, as in --encoding cp1251; "
    "columns are separated by comma, semicolon, tab, | or spaces"
)
_QUOTES = 'correct that line; text that holds the separator belongs in "quotes"'


class RowProblem(msgspec.Struct, frozen=True, array_like=True, order=True):
    """What is wrong, and where.

    Attributes:
        start: Byte from which lines are counted.
        what: For people, with "{line}" for its number in the file.
    """

    start: int
    line: int
    what: str


class ScannedRows(msgspec.Struct):
    """What a rank has found in its part.

    Attributes:
        problem: The first one with rows.
        wrong: The first bytes that are no text in the encoding of the file: start, message.
        letters: Whether other bytes are letters of UTF-8 beyond ASCII.
        windows: Whether all bytes that are no UTF-8 can be Windows-1252.
        usual: Whether all quotes are where pyarrow expects them.
        quotes: How many there are, up to a problem.
    """

    blocks: list[RowBlock] = []
    problem: RowProblem | None = None
    wrong: tuple[int, str] | None = None
    letters: bool = False
    windows: bool = True
    usual: bool = True
    quotes: int = 0


def scan_text(
    path: Path, said: TextHints, context: Context | None
) -> tuple[TextRows, list[RowBlock]]:
    """The rows of a file, and where they are. Collective if a context is given.

    Raises:
        DataError: They are malformed, or no text; the message names the line.
    """
    if context is None or context.size == 1:
        return _scan_alone(path, said)
    with context.fail_together("opening a table"):
        rows = open_rows(path, said)
        size = rows.text.size
    if size is not None and size < _SMALL:
        with context.fail_together("reading a table"):
            return _scan_alone(path, said)
    found = _in_parts(rows, context) if size is not None else None
    if found is None or not all(one.usual for one in found):
        found = _in_turns(rows, context)
    if _is_windows(found, said):
        rows, blocks = scan_text(path, msgspec.structs.replace(said, encoding=WINDOWS), context)
        return note_windows(rows), blocks
    return _checked(rows, found, agreed=True)


def _scan_alone(path: Path, said: TextHints) -> tuple[TextRows, list[RowBlock]]:
    rows = open_rows(path, said)
    found = [examine(rows, rows.start, rows.text.size)]
    if _is_windows(found, said):
        rows, blocks = _scan_alone(path, msgspec.structs.replace(said, encoding=WINDOWS))
        return note_windows(rows), blocks
    return _checked(rows, found)


def _in_parts(rows: TextRows, context: Context) -> list[ScannedRows] | None:
    """Each rank reads a part of the bytes; None: quotes do not tell where these begin. Collective.

    A part begins with a row, which needs the number of quotes before it: a line can end in them.
    Mostly it is even, which reading the parts shows; else quotes are counted before.
    """
    found = _from_places(rows, context, inside=False)
    if found is None or any(one.quotes % 2 or one.problem for one in found):
        low, high = rows.partition(context.rank, context.size)
        with context.fail_together("counting quotes"):
            quotes = _count_quotes(rows, low, high)
        before = sum(context.allgather_object(quotes, int)[: context.rank])
        found = _from_places(rows, context, inside=before % 2 == 1)
    return found


def _from_places(rows: TextRows, context: Context, *, inside: bool) -> list[ScannedRows] | None:
    """Scan each rank's blocks. Return None if a rank cannot find its first row. Collective.

    Args:
        rows: The rows of the file.
        context: The ranks.
        inside: Whether there is an odd number of quotes before the part of this rank.
    """
    end = rows.text.size or 0
    with context.fail_together("finding rows"):
        start = rows.block_start(rows.partition(context.rank, context.size)[0], inside=inside)
    starts = [*context.allgather_object(-1 if start is None else start, int), end]
    if starts != sorted(starts):
        return None
    with context.fail_together("reading rows"):
        found = examine(rows, starts[context.rank], starts[context.rank + 1])
    return context.allgather_object(found, ScannedRows)


def _count_quotes(rows: TextRows, low: int, high: int) -> int:
    quotes = 0
    with rows.text.open(low) as file:
        while low < high and (piece := read_up_to(file, min(BLOCK, high - low))):
            quotes += piece.count(b'"')
            low += len(piece)
    return quotes


def _in_turns(rows: TextRows, context: Context) -> list[ScannedRows]:
    """Each rank reads all bytes, as of a compressed file, and parses its share. Collective."""
    with context.fail_together("reading rows"):
        found = examine(rows, rows.start, rows.text.size, (context.rank, context.size))
    return context.allgather_object(found, ScannedRows)


def examine(
    rows: TextRows, start: int, stop: int | None, turns: tuple[int, int] = (0, 1)
) -> ScannedRows:
    """Find whole rows between two bytes, and what is wrong with them.

    Args:
        rows: The rows of the file.
        start: Where a row begins.
        stop: Where one ends; None: the end of the file.
        turns: (r, n): only each n-th piece from the r-th on.
    """
    found = ScannedRows(blocks=[])
    place = start
    whole = stop is None or stop == rows.text.size
    try:
        for number, piece in enumerate(rows.read(start, stop)):
            place = piece.start
            found.usual &= piece.usual
            found.quotes += piece.data.count(b'"')
            if number % turns[1] == turns[0]:
                _check_text(rows, piece, found)
                if not found.wrong:
                    found.blocks.append(rows.examine(piece._replace(last=piece.last and whole)))
    except MalformedRow as error:
        found.problem = RowProblem(error.start, error.line, error.what)
        for piece in _pieces(rows, place, stop):
            _check_text(rows, piece, found)
    return found


def _pieces(rows: TextRows, start: int, stop: int | None) -> Iterator[WholeRows]:
    """The text from a byte on in pieces that end where lines do."""
    with rows.text.open(start) as file:
        left = b""
        while piece := read_up_to(file, BLOCK if stop is None else min(BLOCK, stop - file.tell())):
            left += piece
            size = left.rfind(b"\n") + 1 or len(left)
            yield WholeRows(start, left[:size], usual=True, last=False)
            start, left = start + size, left[size:]
        yield WholeRows(start, left, usual=True, last=True)


def _check_text(rows: TextRows, piece: WholeRows, found: ScannedRows) -> None:
    """Find bytes that are no text."""
    data = piece.data
    if b"\0" in data:
        place = piece.start + data.index(b"\0")
        found.windows = False
        found.wrong = found.wrong or (place, f"byte 0x00 in position {place} is not text")
    if data.isascii():
        return
    try:
        data.decode(rows.encoding)
        found.letters = True
    except UnicodeDecodeError as error:
        first, last = error.start, error.end - 1
        which = f"byte 0x{data[first]:02x} in position {piece.start + first}"
        if first != last:
            which = f"bytes in position {piece.start + first}-{piece.start + last}"
        what = f"{rows.encoding!r} codec can't decode {which}: {error.reason}"
        found.wrong = found.wrong or (piece.start + first, what)
        found.windows &= is_windows(data)


def _is_windows(found: Sequence[ScannedRows], said: TextHints) -> bool:
    """Whether a text that is no UTF-8 is Windows-1252, as Excel writes it."""
    return (
        said.encoding is None
        and any(one.wrong for one in found)
        and all(one.windows and not one.letters for one in found)
    )


def _checked(
    rows: TextRows, found: Sequence[ScannedRows], *, agreed: bool = False
) -> tuple[TextRows, list[RowBlock]]:
    """The blocks that all ranks have found.

    Args:
        rows: The rows of the file.
        found: By each rank.
        agreed: Whether all ranks know this.

    Raises:
        DataError: Something is wrong: the first thing that reading the whole file would meet.
    """
    path = rows.text.path
    blocks = sorted(block for one in found for block in one.blocks)
    if wrong := min((one.wrong for one in found if one.wrong), default=None):
        raise DataError(
            f"cannot be read as a table: {wrong[1]}", file=path, remedy=_TEXT, agreed=agreed
        )
    if problem := min((one.problem for one in found if one.problem), default=None):
        lines = rows.lines + sum(block.lines for block in blocks if block.start < problem.start)
        error = malformed(rows, MalformedRow(problem.what, problem.start, problem.line), lines)
        raise error.replace(agreed=agreed)
    return rows, blocks


def malformed(rows: TextRows, error: MalformedRow, lines: int) -> DataError:
    """The error for people.

    Args:
        rows: The rows of the file.
        lines: Above the byte that its lines are counted from.
    """
    what = error.what.replace("{line}", str(lines + error.line))
    return DataError(what, file=rows.text.path, remedy=_QUOTES)


PLACES = 64  # that a sample comes from, at most
_EACH = 10  # rows at each, at least
_SAMPLE = 1 << 16  # bytes at each, at most
_ROOM = 4  # times as many bytes as so many rows have on average


class TextFile(NamedTuple):
    """A file of a table, and which of its cells are the columns.

    Attributes:
        columns: Name -> number of the cell.
        label: What messages add to a line: " of part2.csv", where there are several files.
    """

    rows: TextRows
    columns: Mapping[str, int]
    label: str = ""


class PlacedBlock(NamedTuple):
    """A block of rows of this rank: its file, and the lines above it there."""

    part: TextFile
    block: RowBlock
    lines: int

    def shortened(self, size: int) -> PlacedBlock:
        """The first bytes of the block, or this where they may not show where a row ends."""
        if self.block.size <= size or not self.block.usual:
            return self
        return self._replace(block=msgspec.structs.replace(self.block, size=size, last=False))


@dataclass(frozen=True)
class TextTable(TableFile):
    """See `TableFile`.

    Attributes:
        own: The blocks of rows of this rank.
        every: Those of all ranks.
        separator: Between cells.
    """

    names: tuple[str, ...]
    own: Sequence[PlacedBlock]
    every: Sequence[PlacedBlock]
    named: bool = True
    notes: tuple[str, ...] = ()
    units: Mapping[str, str] = field(default_factory=dict)
    separator: str = ","

    @cached_property
    def total(self) -> int:  # type: ignore[override]
        """See `TableFile`."""
        return sum(slot.block.rows for slot in self.every)

    def pieces(
        self, names: Sequence[str], types: Mapping[str, Any] | None = None
    ) -> Iterator[Piece]:
        """See `TableFile.pieces`."""
        start = 0
        for (part, block, lines), data in self._data():
            wanted = {part.columns[name]: (types or {}).get(name, arrow.string()) for name in names}
            if len(data) < block.size or (block.last and part.rows.has_grown(block)):
                raise _changed(part.rows)
            try:
                found = part.rows.columns(block, data, wanted)
            except MalformedRow as error:
                raise malformed(part.rows, error, lines) from error
            if found.num_rows != block.rows:
                raise _changed(part.rows)
            for batch in found.rename_columns(list(names)).combine_chunks().to_batches():
                yield Piece(start, batch)
            start += block.rows

    def _data(self) -> Iterator[tuple[PlacedBlock, bytes]]:
        """The bytes of the own blocks; a file stays open while they follow each other."""
        with ExitStack() as stack:
            place: tuple[Any, int] = (None, 0)
            file: Any = None
            for slot in self.own:
                text, block = slot.part.rows.text, slot.block
                if place[0] == text and text.size is None and place[1] < block.start:
                    skip(file, block.start - place[1])  # no archive is unpacked twice
                elif place != (text, block.start):
                    stack.close()
                    file = stack.enter_context(text.open(block.start))
                yield slot, read_up_to(file, block.size)
                place = text, block.start + block.size

    @cached_property
    def _stops(self) -> list[int]:
        return list(accumulate(slot.block.rows for slot in self.own))

    def place(self, row: int) -> str:
        """See `TableFile.place`."""
        number = bisect_right(self._stops, row)
        part, block, lines = self.own[number]
        place = row - (self._stops[number] - block.rows)
        if block.lines == block.rows + block.totals and block.usual:  # each row has one
            line = place + 1
        else:
            with part.rows.text.open(block.start) as file:
                data = read_up_to(file, block.size)
            rows = part.rows.careful(data, block.start, last=block.last)
            line = next(islice(rows, place, None), (block.lines,))[0]
        return f"line {lines + line}{part.label}"

    def whole(self) -> TextTable:
        """See `TableFile.whole`."""
        return replace(self, own=self.every)

    def sampled(self, rows: int) -> TextTable:
        """See `TableFile.sampled`."""
        count = min(PLACES, max(1, rows // _EACH), len(self.every))
        chosen = [self.every[number * len(self.every) // count] for number in range(count)]
        each = max(1, rows // count)
        begins = [
            slot.shortened(min(_SAMPLE, _ROOM * each * slot.block.size // max(1, slot.block.rows)))
            for slot in chosen
        ]
        slots = []
        for whole, (slot, data) in zip(chosen, replace(self, own=begins)._data(), strict=True):
            if slot is not whole and (size := cut_rows(data, self.separator)[0]):
                piece = WholeRows(slot.block.start, data[:size], usual=True, last=False)
                whole = slot._replace(block=slot.part.rows.examine(piece))
            most = min(whole.block.rows, each)
            slots.append(whole._replace(block=msgspec.structs.replace(whole.block, rows=most)))
        return replace(self, own=slots, every=slots)


def open_text(
    paths: Sequence[Path], context: Context | None = None, said: TextHints = OPEN
) -> TextTable:
    """The table in some text files of the same columns. Collective if a context is given.

    Args:
        context: The ranks, of which each gets its share of the rows; None: this one has all.
        said: What is known of the files.

    Raises:
        DataError: One cannot be read, or has other columns; the message names file and line.
    """
    parts: list[TextFile] = []
    slots: list[PlacedBlock] = []
    for path in paths:
        rows, blocks = scan_text(path, said, context)
        label = f" of {path.name}" if len(paths) > 1 else ""
        parts.append(TextFile(rows, _columns(rows, blocks, parts[0] if parts else None), label))
        lines = rows.lines
        for block in blocks:
            slots.append(PlacedBlock(parts[-1], block, lines))
            lines += block.lines
        if not sum(block.rows for block in blocks):
            raise _empty(rows)
        said = msgspec.structs.replace(said, expected=tuple(parts[0].columns))
    first = parts[0].rows
    units = {name: unit for name, unit in first.header.units.items() if name in parts[0].columns}
    notes = dict.fromkeys(note for part in parts for note in (*part.rows.header.notes,))
    own = slots if context is None else _share(slots, context.rank, context.size)
    return TextTable(
        tuple(parts[0].columns),
        own,
        slots,
        first.header.named,
        (*notes, *_notes(slots)),
        units,
        first.dialect.separator,
    )


def _changed(rows: TextRows) -> DataError:
    return DataError(
        "has changed while it was read",
        file=rows.text.path,
        remedy="shard it when it is complete",
    )


def _empty(rows: TextRows) -> DataError:
    if not rows.header.named:
        return DataError("is empty", file=rows.text.path, remedy="check the path")
    return DataError(
        "has no samples below its header",
        file=rows.text.path,
        remedy="check the file; or add --no-header",
    )


def _share(slots: Sequence[PlacedBlock], rank: int, ranks: int) -> list[PlacedBlock]:
    """The blocks whose middles lie in the rank's part of all bytes."""
    stops = list(accumulate(slot.block.size for slot in slots))
    return [
        slot
        for slot, stop in zip(slots, stops, strict=True)
        if (2 * stop - slot.block.size) * ranks // (2 * stops[-1]) == rank
    ]


def _columns(rows: TextRows, blocks: Sequence[RowBlock], first: TextFile | None) -> dict[str, int]:
    """Name -> number of the cell in a row, without columns that have neither name nor values.

    Args:
        rows: The rows of a file.
        first: The first file of the table, whose names a file without a header has too.

    Raises:
        DataError: It has other columns than the first one.
    """
    filled = {column for block in blocks for column in block.filled}
    names: dict[int, str] = {}
    for column, name in enumerate(rows.header.names):
        if name or not rows.header.named or column in filled:
            names[column] = name or (
                "" if rows.header.named and not column else f"column{column + 1}"
            )
    several = {name for name, count in Counter(names.values()).items() if count > 1}
    found = {
        f"{name} (column {column + 1})" if name in several else name: column
        for column, name in names.items()
    }
    if first is None or found.keys() == first.columns.keys():
        return found
    if not rows.header.named and rows.dialect.width == first.rows.dialect.width:
        return dict(first.columns)
    every = (*first.columns, *found)
    other = next(name for name in every if name not in found or name not in first.columns)
    has, lacks = (rows, first.rows) if other in found else (first.rows, rows)
    raise DataError(
        f"lacks the column {other!r}, which {has.text.path.name} has",
        file=lacks.text.path,
        column=other,
        remedy="give files of the same columns together, or shard each on its own",
    )


def _notes(slots: Sequence[PlacedBlock]) -> Iterator[str]:
    """What was left out within the table."""
    if sums := sum(slot.block.totals for slot in slots):
        yield f"the last {sums} row(s) are left out: their first word says that they are totals"
    if others := sum(len(slot.block.dropped) for slot in slots):
        yield f"{others} row(s) are left out: empty, comments, or the header once more"
