"""Reads text tables such as CSV in parallel.

In a first pass the ranks find the rows, the lines to skip (comments, repeated headers) and
any errors, and exchange the results. Later passes only parse cells into columns.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate, groupby, islice
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pyarrow as arrow
from msgspec import structs

from mpidl.comm.context import Context, together
from mpidl.data.schema.column_units import check_units
from mpidl.data.schema.plan import LinePlan
from mpidl.data.sources.questions import or_opener
from mpidl.errors import DataError
from mpidl.importers.tables.source import Piece, TableFile, check_same_columns
from mpidl.importers.tables.text.blocks import (
    BLOCK,
    MalformedRow,
    Problem,
    RowBlock,
    TextRows,
    WholeRows,
)
from mpidl.importers.tables.text.content import read_up_to, skip
from mpidl.importers.tables.text.opening import OPEN, TextHints, open_rows
from mpidl.importers.tables.text.rows import cut_rows

_SMALL = 1 << 20  # files below this size in bytes are scanned whole by every rank


class ScannedRows(msgspec.Struct):
    """The result of one rank's scan of its rows of a text file.

    Attributes:
        problem: The first malformed row.
        wrong: Offset and message of the first bytes that are not text.
        usual: Whether the quoting is regular enough for pyarrow.
    """

    blocks: list[RowBlock] = []
    problem: Problem | None = None
    wrong: tuple[int, str] | None = None
    usual: bool = True


def scan_text(
    path: Path, specified: TextHints, context: Context | None
) -> tuple[TextRows, list[RowBlock]]:
    """Open a file and locate its blocks of rows. Collective if `context` is given.

    Raises:
        DataError: A row is malformed, or the file is not text.
    """
    with together(context, "opening a table"):
        rows = open_rows(path, specified)
    scans = _scan(rows, context)
    if rows.dialect.aligned and any(scan.problem for scan in scans):  # perhaps an empty cell
        rows = replace(rows, dialect=replace(rows.dialect, spans=rows.dialect.aligned))
        scans = _scan(rows, context)
    with together(context, "reading a table"):
        return _checked(rows, scans)


def _scan(rows: TextRows, context: Context | None) -> list[ScannedRows]:
    """Scan all rows, in parallel if the file is large. Collective if `context` is given.

    Each rank scans its own byte range. If the file is compressed, or if a range may start within
    quotes, every rank reads the whole file instead, and the ranks scan the blocks round-robin.
    """
    if context is None or context.size == 1 or rows.stop < _SMALL:
        with together(context, "reading a table"):
            return [examine(rows, rows.start, rows.stop)]
    with context.fail_together("finding rows"):
        start = -1 if rows.size is None else rows.range_start(context.rank, context.size)
    starts = [*context.allgather_object(start, int), rows.stop]
    if min(starts) >= 0:
        with context.fail_together("reading rows"):
            scan = examine(rows, start, starts[context.rank + 1])
        scans = context.allgather_object(scan, ScannedRows)
        if all(scan.usual and not scan.problem for scan in scans):
            return scans
    with context.fail_together("reading rows"):
        scan = examine(rows, rows.start, rows.stop, (context.rank, context.size))
    return context.allgather_object(scan, ScannedRows)


def examine(rows: TextRows, start: int, stop: int, turns: tuple[int, int] = (0, 1)) -> ScannedRows:
    """Scan the rows between two row boundaries.

    Args:
        turns: (r, n) to examine only every n-th block, starting with block r.
    """
    scan = ScannedRows(blocks=[])
    place = start
    try:
        for number, piece in enumerate(rows.read(start, stop)):
            place = piece.start
            scan.usual &= piece.usual
            if number % turns[1] == turns[0]:
                _check_text(piece, scan)
                if not scan.wrong:
                    scan.blocks.append(rows.examine(piece))
    except MalformedRow as error:
        scan.problem = error.args
        for piece in _pieces(rows, place, stop):
            _check_text(piece, scan)
    return scan


def _pieces(rows: TextRows, start: int, stop: int) -> Iterator[WholeRows]:
    """Yield the bytes from `start` in chunks that end at line ends."""
    with rows.text.open(start) as file:
        left = b""
        while piece := read_up_to(file, min(BLOCK, stop - start - len(left))):
            left += piece
            size = left.rfind(b"\n") + 1 or len(left)
            yield WholeRows(start, left[:size], usual=True)
            start, left = start + size, left[size:]
        yield WholeRows(start, left, usual=True)


def _check_text(piece: WholeRows, scan: ScannedRows) -> None:
    """Record the first bytes that are not valid text in the scan."""
    data = piece.data
    if b"\0" in data:
        place = piece.start + data.index(b"\0")
        scan.wrong = scan.wrong or (place, f"zero byte in position {place}")
    if data.isascii():
        return
    try:
        data.decode()
    except UnicodeDecodeError as error:
        place = piece.start + error.start
        what = f"invalid byte 0x{data[error.start]:02x} in position {place}"
        scan.wrong = scan.wrong or (place, what)


def _checked(rows: TextRows, scans: Sequence[ScannedRows]) -> tuple[TextRows, list[RowBlock]]:
    """Merge the ranks' scans into sorted blocks, or raise the file's first error."""
    blocks = sorted(block for scan in scans for block in scan.blocks)
    if wrong := min((scan.wrong for scan in scans if scan.wrong), default=None):
        raise rows.text.explain_undecodable(wrong[1])
    if problem := min((scan.problem for scan in scans if scan.problem), default=None):
        lines = rows.lines + sum(block.lines for block in blocks if block.start < problem[0])
        raise malformed(rows, problem, lines)
    return rows, blocks


def malformed(rows: TextRows, problem: Problem, lines: int) -> DataError:
    """Return the error for a malformed row, given the number of `lines` before its block."""
    _, line, what, remedy = problem
    return DataError(
        what.replace("{line}", str(lines + line)),
        file=rows.text.path,
        remedy=or_opener(remedy, "parse the file"),
    )


PLACES = 64  # maximum number of blocks that `sampled` draws from
_EACH = 10  # minimum rows per sampled block
_SAMPLE = 1 << 16  # maximum bytes per sampled block
_ROOM = 4  # `sampled` reads this many times the bytes that the wanted rows need on average


class TextFile(NamedTuple):
    """One file of a table.

    Attributes:
        columns: The cell index of each column by name.
        label: Suffix for line numbers in messages, such as " of part2.csv"; "" for a single file.
    """

    rows: TextRows
    columns: Mapping[str, int]
    label: str = ""


class PlacedBlock(NamedTuple):
    """A block of rows with its file and the number of lines before it."""

    part: TextFile
    block: RowBlock
    lines: int


@dataclass
class TextTable(TableFile):
    """A `TableFile` over text files.

    Attributes:
        own: This rank's blocks.
        every: The blocks of all ranks.
        types: The Arrow type of each column that is not parsed as strings. Missing numbers become
            null. In a batch that fails to parse, the column stays strings.
    """

    names: tuple[str, ...]
    own: Sequence[PlacedBlock]
    every: Sequence[PlacedBlock]
    named: bool = True
    notes: tuple[str, ...] = ()
    units: Mapping[str, str] = field(default_factory=dict)
    separator: str = ","
    lines: LinePlan | None = None
    origins: Mapping[str, str] = field(default_factory=dict)
    types: Mapping[str, Any] = field(default_factory=dict)
    comma: bool = False

    @cached_property
    def total(self) -> int:  # type: ignore[override]
        return sum(slot.block.rows for slot in self.every)

    @cached_property
    def lengths(self) -> list[int]:  # type: ignore[override]
        files = groupby(self.every, lambda slot: id(slot.part))
        return [sum(slot.block.rows for slot in slots) for _, slots in files]

    @property
    def has_empty_rows(self) -> bool:  # type: ignore[override]
        return any(slot.block.dropped or not slot.block.usual for slot in self.every)

    def pieces(self, names: Sequence[str]) -> Iterator[Piece]:
        start, string = 0, arrow.string()
        for (part, block, lines), data in self._data():
            wanted = {
                part.columns[self.origins.get(n, n)]: self.types.get(n, string) for n in names
            }
            if len(data) < block.size or part.rows.text.size != part.rows.size:
                raise _changed(part.rows)
            try:
                table = part.rows.columns(block, data, wanted, self.comma)
            except MalformedRow as error:
                raise malformed(part.rows, error.args, lines) from error
            if table.num_rows != block.rows:
                raise _changed(part.rows)
            for batch in table.rename_columns(list(names)).combine_chunks().to_batches():
                yield Piece(start, batch)
            start += block.rows

    def _data(self) -> Iterator[tuple[PlacedBlock, bytes]]:
        """Yield this rank's blocks with their bytes, reusing the open file if possible."""
        with ExitStack() as stack:
            place: tuple[Any, int] = (None, 0)
            file: Any = None
            for slot in self.own:
                text, block = slot.part.rows.text, slot.block
                if place[0] == text and text.size is None and place[1] < block.start:
                    skip(file, block.start - place[1])  # reopening would decompress from the start
                elif place != (text, block.start):
                    stack.close()
                    file = stack.enter_context(text.open(block.start))
                yield slot, read_up_to(file, block.size)
                place = text, block.start + block.size

    @cached_property
    def _stops(self) -> list[int]:
        return list(accumulate(slot.block.rows for slot in self.own))

    def place(self, row: int) -> str:
        number = bisect_right(self._stops, row)
        part, block, lines = self.own[number]
        place = row - (self._stops[number] - block.rows)
        if block.lines == block.rows and block.usual:  # one line per row
            line = place + 1
        else:
            with part.rows.text.open(block.start) as file:
                data = read_up_to(file, block.size)
            rows = part.rows.careful(data, block.start)
            line = next(islice(rows, place, None), (block.lines,))[0]
        return f"line {lines + line}{part.label}"

    def whole(self) -> TextTable:
        return replace(self, own=self.every)

    def sampled(self, rows: int) -> TextTable:
        count = min(PLACES, max(1, rows // _EACH), len(self.every))
        chosen = [self.every[number * len(self.every) // count] for number in range(count)]
        each = max(1, rows // count)
        begins = []
        for slot in chosen:  # read only the beginning of a block, if it can be cut at any line end
            size = min(_SAMPLE, _ROOM * each * slot.block.size // max(1, slot.block.rows))
            is_cut = size < slot.block.size and slot.block.usual
            begins.append(
                slot._replace(block=structs.replace(slot.block, size=size)) if is_cut else slot
            )
        slots = []
        for whole, (slot, data) in zip(chosen, replace(self, own=begins)._data(), strict=True):
            if slot is not whole and (size := cut_rows(data, self.separator)[0]):
                piece = WholeRows(slot.block.start, data[:size], usual=True)
                whole = slot._replace(block=slot.part.rows.examine(piece))
            most = min(whole.block.rows, each)
            slots.append(whole._replace(block=structs.replace(whole.block, rows=most)))
        return replace(self, own=slots, every=slots)


def open_text(
    paths: Sequence[Path], context: Context | None = None, specified: TextHints = OPEN
) -> TextTable:
    """Open text files with the same columns as one table. Collective if `context` is given.

    Raises:
        DataError: A file is unreadable or has different columns.
    """
    parts: list[TextFile] = []
    slots: list[PlacedBlock] = []
    for path in paths:
        rows, blocks = scan_text(path, specified, context)
        label = f" of {path.name}" if len(paths) > 1 else ""
        parts.append(TextFile(rows, _columns(rows, blocks, parts[0] if parts else None), label))
        lines = rows.lines
        for block in blocks:
            slots.append(PlacedBlock(parts[-1], block, lines))
            lines += block.lines
        if not sum(block.rows for block in blocks):
            raise _empty(rows)
        specified = structs.replace(specified, expected=tuple(parts[0].columns))
    first = parts[0].rows
    units: dict[str, str] = {}
    for rows in (part.rows for part in parts):
        stated = {n: unit for n, unit in rows.header.units.items() if n in parts[0].columns}
        place = rows.text.path.name
        check_units(stated, units, place, "an earlier file", same=specified.same_units)
        units = stated | units
    notes = dict.fromkeys(note for part in parts for note in part.rows.header.notes)
    local = slots if context is None else _share(slots, context.rank, context.size)
    return TextTable(
        tuple(parts[0].columns),
        local,
        slots,
        first.header.named,
        (*notes, *_notes(slots)),
        units,
        first.dialect.separator,
    )


def _changed(rows: TextRows) -> DataError:
    remedy = "wait until the file is completely written"
    return DataError("has changed while it was read", file=rows.text.path, remedy=remedy)


def _empty(rows: TextRows) -> DataError:
    if not rows.header.named:
        return DataError("is empty", file=rows.text.path, remedy="check the path")
    return DataError(
        "has no samples below its header",
        file=rows.text.path,
        remedy=or_opener(
            "check the file and the options that skip lines; or add --no-header", "parse the file"
        ),
    )


def _share(slots: Sequence[PlacedBlock], rank: int, ranks: int) -> list[PlacedBlock]:
    """Return the blocks of rows whose midpoints fall into this rank's share of all bytes."""
    stops = list(accumulate(slot.block.size for slot in slots))
    return [
        slot
        for slot, stop in zip(slots, stops, strict=True)
        if (2 * stop - slot.block.size) * ranks // (2 * stops[-1]) == rank
    ]


def _columns(rows: TextRows, blocks: Sequence[RowBlock], first: TextFile | None) -> dict[str, int]:
    """Return the cell index of each column by name, omitting unnamed empty columns.

    Args:
        first: The table's first file, whose names also apply to a file without a header.

    Raises:
        DataError: The columns differ from the first file's.
    """
    filled = {column for block in blocks for column in block.filled}
    names: dict[int, str] = {}
    for column, name in enumerate(rows.header.names):
        if name or not rows.header.named or column in filled:
            names[column] = name or (
                "" if rows.header.named and not column else f"column{column + 1}"
            )
    several = {name for name, count in Counter(names.values()).items() if count > 1}
    columns = {
        f"{name} (column {column + 1})" if name in several else name: column
        for column, name in names.items()
    }
    if first is None:
        return columns
    if not rows.header.named and rows.dialect.width == first.rows.dialect.width:
        return dict(first.columns)
    check_same_columns((first.rows.text.path, [*first.columns]), (rows.text.path, [*columns]))
    return columns


def _notes(slots: Sequence[PlacedBlock]) -> Iterator[str]:
    """Yield notes on the skipped rows."""
    if comments := sum(slot.block.comments for slot in slots):
        yield f"{comments} comment line(s) among the rows are skipped"
    if others := sum(len(slot.block.dropped) for slot in slots):
        yield f"{others} row(s) are skipped: empty rows or repeated headers"
