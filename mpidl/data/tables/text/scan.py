"""The first pass over a text file, which all ranks make together: its rows, and what is wrong."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from mpidl.comm.context import Context
from mpidl.data.tables.text.blocks import (
    BLOCK,
    MalformedRow,
    RowBlock,
    TextRows,
    WholeRows,
)
from mpidl.data.tables.text.content import read_up_to
from mpidl.data.tables.text.opening import (
    WINDOWS,
    TextHints,
    is_windows,
    note_windows,
    open_rows,
)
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
