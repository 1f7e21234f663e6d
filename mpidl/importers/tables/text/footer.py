"""Finds the end of a text table's rows. The footer below them holds remarks or summary rows."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import accumulate, takewhile
from typing import Any

import numpy as np
import pyarrow as arrow
from numpy.typing import NDArray

from mpidl.data.sources.questions import suggest_option
from mpidl.errors import DataError
from mpidl.importers.tables.arrays import to_numpy, to_texts
from mpidl.importers.tables.columns.profile import COMMA, POINT, to_numbers
from mpidl.importers.tables.columns.summaries import EXTREME, SUMMARY, summarized
from mpidl.importers.tables.text.blocks import MalformedRow, TextRows, count_lines
from mpidl.importers.tables.text.content import TextBytes, read_up_to
from mpidl.importers.tables.text.dialect import Dialect

_EMPTY = b",; \t\r\n"
# Labels that are also ordinary values, such as "Total phosphorus" and the French region "Somme"
_MAYBE_SUM = re.compile(rf"{SUMMARY.pattern}\W.*|somme")
_PROSE = re.compile(r": |^[*(©]|(\S+ ){4}")  # an incomplete row does not start like this
Tail = Sequence[tuple[int, str]]  # the byte offset and the text of each line


def read_tail(text: TextBytes, size: int) -> tuple[Tail, int]:
    """Return about `size` bytes of lines up to the last nonempty row, and the end offset."""
    for start in dict.fromkeys((max(0, (text.size or 0) - size), 0)):
        data = b""
        with text.open(start) as file:
            while piece := read_up_to(file, size):
                cut = max(0, len(data) - size) if piece.strip(_EMPTY) else 0
                start, data = start + cut, data[cut:] + piece
        filled = len(data.rstrip(_EMPTY))
        if filled > size // 2:
            break
    rest = data[filled:].splitlines(keepends=True)[:1]
    lines = b"".join((data[:filled], *rest)).splitlines(keepends=True)
    offsets = list(accumulate(map(len, lines), initial=start))
    tail = [(at, line.decode(errors="replace")) for at, line in zip(offsets, lines, strict=False)]
    return tail[bool(start) :], offsets[-1]  # the first line may be incomplete


def count_remarks(tail: Tail, dialect: Dialect) -> int:
    """Return the number of last lines that are prose, such as "Source: ...", and cannot be rows."""
    count, width = 0, dialect.width
    for index in reversed(range(1, len(tail) if width > 1 else 0)):
        line = tail[index][1]
        cells = dialect.cells(line)
        filled = [cell for cell in cells if cell]
        if not filled or dialect.is_comment(cells):
            continue
        if line.count('"') % 2 or filled[0][0].isdigit() or any(map(dialect.is_number, filled)):
            break
        if dialect.separator == " " and (
            len(cells) != width or (dialect.spans and "  " not in line)
        ):
            cells = filled = [line.strip()]
        is_apart = dialect.counted or not any(dialect.cells(tail[index - 1][1]))
        may_be_row = len(cells) == width and (len(filled) > 1 or not is_apart)
        if may_be_row or not (" " in filled[0] or filled[0] == "```"):
            break
        if is_apart or (dialect.separator != " " and _PROSE.search(filled[0])):
            count = len(tail) - index
    return count


def count_summaries(rows: TextRows, tail: Tail, *, has_text: bool, asks: bool) -> int:
    """Return the number of last lines that hold summary rows, such as "Total".

    A summary row is recognized by its label, but only if it cannot be data: the label is in a
    numeric column, or the row's numbers are the sums or means of the rows above it.

    Args:
        has_text: Whether such a label is a valid text, so that an unconfirmed row is a sample if it
            has further text, or values like those above.
        asks: If false, every unconfirmed row is a sample.

    Raises:
        DataError: A row has the label of a summary, but its numbers do not confirm that.
    """
    dialect = rows.dialect
    lines = ((at, dialect.cells(line)) for at, line in reversed(tail) if at > rows.start)
    table = ((at, cells) for at, cells in lines if any(cells) and not dialect.is_comment(cells))
    offset, last = next(table, (0, []))
    column = next((column for column, cell in enumerate(last) if cell), 0)
    is_plain = len(last) == dialect.width and SUMMARY.fullmatch(last[column]) is not None
    if not is_plain and not (len(last) == dialect.width and _MAYBE_SUM.fullmatch(last[column])):
        return 0
    summaries = {offset: last}
    summaries |= takewhile(
        lambda row: is_plain and len(row[1]) == len(last) and SUMMARY.fullmatch(row[1][column]),
        table,
    )
    labels = [cells[column] for cells in summaries.values()]
    count = sum(at >= min(summaries) for at, _ in tail)
    if dialect.counted and not column:
        return count
    if all(map(EXTREME.match, labels)):
        return 0
    statistics = _column_statistics(replace(rows, stop=min(summaries)), column, labels)
    if statistics is None or len(set(labels)) < len(labels):
        return 0
    # The review "Average" with 3 stars is near the mean by chance.
    is_usual = has_text and _has_usual_values(last, column, tail, dialect)
    must_be_exact = is_usual and count == 1
    for cells in summaries.values():
        for form, (sums, counts) in zip((POINT, COMMA), statistics, strict=True):
            numbers = to_numpy(to_numbers(to_texts(cells), form))
            fits = counts.sum() == statistics[:, 1].sum(axis=1).max()  # the file's decimal mark
            if must_be_exact:
                fits &= (np.isclose(numbers * counts, sums) | np.isclose(numbers, sums)).any()
            if fits and summarized(cells[column], numbers, sums, counts).any():
                return count
    has_words = any(cell and not dialect.is_number(cell) for cell in last[column + 1 :])
    if is_usual or (has_text and has_words) or not (is_plain and asks):
        return 0
    pieces = rows.read(rows.start, min(summaries))
    line = rows.lines + sum(count_lines(piece.data) for piece in pieces)
    raise DataError(
        f"line {line + 1} has {labels[-1]!r}, but not the sums or means of the rows above it: it "
        "may be a summary or a sample",
        file=rows.text.path,
        option="--skip-footer",
        remedy="add "
        + suggest_option(f"--skip-footer {count}")
        + " to drop the summary, or --skip-footer 0 to keep it",
    )


def _has_usual_values(last: Sequence[str], label: int, tail: Tail, dialect: Dialect) -> bool:
    """Return whether the cells beside the label are single digits that also occur above."""
    above = {pair for _, line in tail[:-1] for pair in enumerate(dialect.cells(line))}
    values = [(column, cell) for column, cell in enumerate(last) if column != label]
    return above.issuperset(values) and all(len(cell) == 1 for _, cell in values)


def _column_statistics(rows: TextRows, column: int, labels: Sequence[str]) -> NDArray[Any] | None:
    """Return the sum and count of each column's numbers, with decimal points and with commas.

    Returns:
        An array (2, 2, columns), or None if one of `labels` is an ordinary value of `column`.
    """
    types = dict.fromkeys(range(rows.dialect.width), arrow.string())
    statistics = np.zeros((2, 2, len(types)))
    with suppress(MalformedRow):  # the scan reports it with its line number
        for piece in rows.read(rows.start, rows.stop):
            table = rows.columns(rows.examine(piece), piece.data, types)
            if not set(labels).isdisjoint(table.column(column).unique().to_pylist()):
                return None
            cells = arrow.concat_arrays([cells.combine_chunks() for cells in table.columns])
            for totals, form in zip(statistics, (POINT, COMMA), strict=True):
                numbers = to_numpy(to_numbers(cells, form)).reshape(len(types), -1)
                totals[:] += np.nansum(numbers, axis=1), np.isfinite(numbers).sum(axis=1)
        return statistics
    return None
