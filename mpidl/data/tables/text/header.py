"""Detects what precedes the rows of a text table: titles, column names and units."""

from __future__ import annotations

import csv
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from unicodedata import normalize

from mpidl.data.sources.source import LABEL_NAMES, is_missing
from mpidl.data.tables.columns.names import unit_in
from mpidl.data.tables.text.dialect import Dialect, Row

_RULE = re.compile(r"\s*[:+|]?[-=]{2,}[:+|]?\s*")  # between names and rows, as of psql
_BRACKETS = re.compile(r"[\[(].*[\])]")
_SHORT = re.compile(r"[^\d\s]\S{0,11}(\s\S{1,6}){0,2}|")  # m, W/m2, kg m-2 s-1
# First cell of a summary row
_TOTAL = re.compile(
    r"((grand|sub)[ -]?)?(totals?|sums?|mean|average|avg|summe|gesamt|insgesamt|mittelwert|somme|"
    r"moyenne|promedio|totale)\b.{0,20}",
    re.IGNORECASE,
)
FEW = 100  # rows that are examined to detect a header


@dataclass(frozen=True)
class TableHeader:
    """The lines before the data rows.

    Attributes:
        names: Name of each column; "" if it has none.
        lines: Number of lines before the data.
        named: Whether the file names its columns.
        above: The rows among these lines, which may recur in concatenated files.
        units: The unit of each column that has one.
    """

    names: tuple[str, ...]
    lines: int = 0
    named: bool = True
    above: frozenset[tuple[str, ...]] = frozenset()
    units: Mapping[str, str] = field(default_factory=dict)
    notes: tuple[str, ...] = ()


def find_header(
    text: str, dialect: Dialect, said: bool | None = None, expected: Collection[str] = ()
) -> TableHeader:
    """Detect the header in the first lines of a file.

    Args:
        said: Whether the first row names the columns; None to detect it.
        expected: Column names that the user has given.
    """
    rows: list[Row] = []
    with suppress(csv.Error):  # a cell is huge
        rows.extend(dialect.rows(text, strict=False))
    first = 0 if said is False else _first(rows, dialect)
    names, below = _names(rows, first, dialect, expected) if said is None else (None, first)
    notes = _note_titles(rows[: first - (below == first and names is not None)])
    commented = _commented(text, rows, first, dialect) if said is None and names is None else []
    if commented:
        names = commented[0]
    if said and rows:
        names, below = _fit(rows[first][1], dialect.width), first + 1
    if names is None:
        if first and len(rows[first - 1][1]) > 1:  # no title: a row that is too long or too short
            return TableHeader(("",) * dialect.width, named=False)
        lines = rows[first - 1][0] if first else 0
        note = "the first line is not a header: the columns are named column1 to "
        note += f"column{dialect.width} (--header if it is one)"
        shown = () if said is False else (note,)
        return TableHeader(("",) * dialect.width, lines, False, notes=(*notes, *shown))
    names = tuple(normalize("NFC", name.strip()) for name in names)
    below, units = _units(names, rows, below, dialect)
    units = {name: unit for name in names if (unit := unit_in(name))} | units
    units |= dict(zip(names, *commented[1:], strict=True)) if len(commented) > 1 else {}
    lines = rows[below - 1][0] if below else (rows[0][0] - 1 if rows else 0)
    above = frozenset(tuple(map(str.strip, cells)) for _, cells in rows[:below])
    return TableHeader(names, lines, True, above, units, notes)


def _first(rows: Sequence[Row], dialect: Dialect) -> int:
    """Return the index of the first full-width row that is not a title."""
    width = dialect.width
    for place, (_, cells) in enumerate(rows):
        filled = [bool(cell.strip()) for cell in cells]
        title = filled[0] and not any(filled[1:])
        title = title and (width > 2 or _are_names_below(rows[place + 1 :], dialect))
        title = title or _is_above(rows[place : place + FEW], dialect)
        if len(cells) == width and any(filled) and not title:
            return place
    return 0


def _are_names_below(rows: Sequence[Row], dialect: Dialect) -> bool:
    """Return whether two-column `rows` start with a header and then numeric data."""
    filled = [cells for _, cells in rows[:FEW] if len(cells) == 2 and all(map(str.strip, cells))]
    numbers = [any(map(dialect.is_number, cells)) for cells in filled[:2]]
    return numbers == [False, True]


def _is_above(rows: Sequence[Row], dialect: Dialect) -> bool:
    """Return whether the first row names column groups, and the second row the columns."""
    table = [cells for _, cells in rows if len(cells) == dialect.width]
    if len(table) < 3 or all(cell.strip() for cell in table[0][1:]):
        return False
    names = [cell.strip() for cell in table[1]]
    return (
        all(names)
        and len(set(names)) == len(names)
        and not any(map(dialect.is_number, (*table[0], *names)))
        and any(map(dialect.is_number, table[2]))
    )


def _note_titles(rows: Sequence[Row]) -> tuple[str, ...]:
    if not rows:
        return ()
    shown = " ".join(" ".join(rows[0][1]).split())[:60]
    return (f"{len(rows)} line(s) above the table are skipped, starting with {shown!r}",)


def _names(
    rows: Sequence[Row], first: int, dialect: Dialect, expected: Collection[str]
) -> tuple[tuple[str, ...] | None, int]:
    """Return the column names (None if there are none) and the index of the next row."""
    table = [cells for _, cells in rows[first : first + FEW] if len(cells) == dialect.width]
    if table and is_header(table, dialect, expected):
        words = "".join(table[0]).split()  # columns may begin elsewhere than their names
        exact = dialect.edges and len(words) == dialect.width
        return tuple(words if exact else table[0]), first + 1
    if first and not any(map(dialect.is_number, rows[first - 1][1])):
        cells = [cell.strip() for cell in rows[first - 1][1]]
        while cells and not cells[-1]:
            cells.pop()
        spare = [row[len(cells) :] for row in table]
        if len(cells) > 1 and all(cells) and len(cells) < dialect.width:
            if not any(cell.strip() for row in spare for cell in row):  # each row ends with a comma
                return _fit(cells, dialect.width), first
            if len(cells) == dialect.width - 1:  # R gives the column of row names no header
                return ("", *cells), first
        if len(cells) == dialect.width:  # only the header ends with a comma
            return tuple(cells), first
    return None, first


def _fit(cells: Sequence[str], width: int) -> tuple[str, ...]:
    return (*cells, *("",) * width)[:width]


def is_header(
    table: Sequence[Sequence[str]], dialect: Dialect, expected: Collection[str] = ()
) -> bool:
    """Return whether the first row is a header: it has no numbers, or text above a numeric column.

    A header may also hold 0, 1, 2, ... next to names, as pandas writes, or any numbers next to a
    label name, such as the wavelengths of spectra.
    """
    first, *rest = table
    numeric = [dialect.is_number(cell) for cell in first]
    if not any(numeric) or _names_label(first, rest, expected):
        return True
    for column, cell in enumerate(first):
        if (
            not numeric[column]
            and not is_missing(cell)
            and rest
            and all(dialect.is_number(row[column]) for row in rest)
        ):
            return True
    counted = [cell.strip() for cell, number in zip(first, numeric, strict=True) if number]
    return 2 <= len(counted) < len(first) and counted == [str(n) for n in range(len(counted))]


def _names_label(
    first: Sequence[str], rest: Sequence[Sequence[str]], expected: Collection[str]
) -> bool:
    """Return whether the first row has an expected name that does not recur in its column."""
    for column, cell in enumerate(first):
        name = normalize("NFC", cell.strip())
        if name in expected or (not expected and name.lower() in LABEL_NAMES):
            return all(row[column].strip() != name for row in rest)
    return False


def _commented(
    text: str, rows: Sequence[Row], first: int, dialect: Dialect
) -> list[tuple[str, ...]]:
    """Return the column names, and possibly units, from comments like "# t p k" above the rows."""
    if not dialect.comment or not rows:
        return []
    lines = text.splitlines()[: rows[first][0] - 1]
    comments = [line.strip() for line in lines if line.lstrip().startswith(dialect.comment)]
    parsed = [cells for line in comments[-2:] if (cells := _names_in(line, dialect))]
    is_unit = len(parsed) == 2 and len(set(parsed[0])) == len(parsed[0]) > len(set(parsed[1]))
    return (
        parsed if is_unit else parsed[-1:] if comments and _names_in(comments[-1], dialect) else []
    )


def _names_in(comment: str, dialect: Dialect) -> tuple[str, ...]:
    """Return the words of a comment if it has one per column, otherwise ()."""
    bare = comment.removeprefix(dialect.comment)
    for candidate in (Dialect(" "), Dialect(",")) if dialect.edges else (dialect, Dialect(" ")):
        cells = next(candidate.split([bare]), (0, []))[1]
        if len(cells) == dialect.width and not any(map(dialect.is_number, cells)):
            return tuple(cells)
    return ()


def _units(
    names: Sequence[str], rows: Sequence[Row], below: int, dialect: Dialect
) -> tuple[int, dict[str, str]]:
    """Skip a row of units or a horizontal rule; return the first data row's index and the units."""
    table = [cells for _, cells in rows[below : below + FEW] if len(cells) == dialect.width]
    table = table[: len(table) - totals(table)]
    if len(table) > 1 and all(map(_RULE.fullmatch, table[0])):
        return below + 1, {}
    if len(table) < 3 or any(map(dialect.is_number, table[0])):
        return below, {}
    numeric = [
        column
        for column in range(dialect.width)
        if all(dialect.is_number(row[column]) or is_missing(row[column]) for row in table[1:])
        and any(dialect.is_number(row[column]) for row in table[1:])
    ]
    cells = [table[0][column].strip() for column in numeric]
    words = [cell for cell in cells if not is_missing(cell)]
    others = [table[0][column].strip() for column in range(dialect.width) if column not in numeric]
    if not numeric or not (
        (words and all(map(_BRACKETS.fullmatch, words)))
        or (len(words) > 1 and all(map(_SHORT.fullmatch, cells)))
        or (others and not any(others) and any(cells))
    ):
        return below, {}
    units = {
        names[column]: cell.strip("[]() ") for column, cell in zip(numeric, cells, strict=True)
    }
    return below + 1, {name: unit for name, unit in units.items() if not is_missing(unit)}


def totals(rows: Sequence[Sequence[str]]) -> int:
    """Return how many of the last `rows` are summary rows, such as "Total" or "Mean"."""
    count = 0
    for cells in reversed(rows):
        place = next((n for n, cell in enumerate(cells) if cell), 0)
        usual = {row[place].lower() for row in rows[: len(rows) - count - 1]}
        if not _TOTAL.fullmatch(cells[place]) or cells[place].lower() in usual or not usual:
            break
        count += 1
    return count
