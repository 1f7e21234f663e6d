"""Detects what precedes the rows of a text table: titles, column names and units."""

from __future__ import annotations

import csv
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice, takewhile
from unicodedata import normalize

from mpidl.data.sources.source import LABEL_NAMES, is_missing
from mpidl.importers.tables.columns.kinds import NO_CODE
from mpidl.importers.tables.columns.names import unit_in
from mpidl.importers.tables.text.dialect import Dialect, Row

_RULE = re.compile(r"[:+|]?[-=]{2}[-=:+|]*")  # a line below the names, as psql prints it
_BRACKETS = re.compile(r"[\[(].*[\])]")
_SHORT = re.compile(r"[^\d\s]\S{0,19}(\s\S{1,6}){0,2}|\d+[sdnSDN]|1/\S+|[\[(].*[\])]")
# A cell that contains one of these is a unit, and not a remark such as "error"
_UNIT = re.compile(
    r"^[\[(].*[\])]$|[%°‰µμΩ²³^$€£]|\w/\w|^\d+[sdnSDN]$|(?<![^\W\d])("  # 15s: a format in RDB files
    r"[kMGhdcmunp]?(m|g|s|l|L|A|V|W|Wh|J|N|K|Pa|Hz|S|mol|bar|eV)|[mun]M|h|d|C|ft|in|mi|lbs?|oz"
    r"|pp[mbt]v?|ps[iu]|[cr]pm|dB|mph|kts?|atm|mmHg|NTU|pH|DU|USD|EUR|UTC"
    r"|(?i:deg\w*|sec\w*|min\w*|hours?|hr|days?|years?|yr|\w*(met(er|re)|gram|lit(er|re))s?|volts?"
    r"|amps?|watts?|ohms?|celsius|kelvin|percent|counts?|feet|inch(es)?|knots|unitless)"
    r"|Avg|Smp|Max|Tot|Std)(?![^\W\d])"  # how a logger has processed the values
)
# Cells of samples: dates, ids, and measurements below the detection limit
_DATA = re.compile(rf"{NO_CODE.pattern}|[^[(]*(\d[-/.:]\d.*|\d{{3}})")
_TOP = 40  # rows among which the header is searched
_BELOW = 3  # maximum number of lines between the names and the data
FEW = 100  # rows that are examined to detect a header


@dataclass(frozen=True)
class TableHeader:
    """The lines before the data rows.

    Attributes:
        names: Name of each column; "" if it has none.
        lines: Number of lines before the data.
        named: Whether the file names its columns.
        above: The cells of each line before the data. Concatenated files may repeat these lines.
        units: The unit of each column that has one.
    """

    names: tuple[str, ...]
    lines: int = 0
    named: bool = True
    above: frozenset[tuple[str, ...]] = frozenset()
    units: Mapping[str, str] = field(default_factory=dict)
    notes: tuple[str, ...] = ()


def find_header(
    text: str,
    dialect: Dialect,
    specified: bool | None = None,
    expected: Collection[str] = (),
    first: int | None = None,
) -> TableHeader:
    """Detect the header in the first lines of a file.

    Args:
        specified: Whether the first row names the columns; None to detect it.
        expected: Column names that the user has given.
        first: Index of the first row below the titles; None to detect it.
    """
    rows: list[Row] = []
    with suppress(csv.Error):  # a cell is huge
        rows.extend(row for row in dialect.rows(text, strict=False) if row[1])
    rows = [row for row in rows if not dialect.is_doubtful(row[1])]
    if first is None:
        first = 0 if specified is False else _first(rows, dialect, expected)
    names, below = _names(rows, first, dialect, expected) if specified is None else (None, first)
    titles = rows[: first - (below == first and names is not None)]
    notes = note_skipped([" ".join(cells) for _, cells in titles], "above the table")
    commented = (
        _commented(text, rows, first, dialect) if specified is None and names is None else []
    )
    if commented:
        names = commented[0]
    if specified and rows:
        names, below = _fit(rows[first][1], dialect.width), first + 1
    if names is None:
        if first and len(rows[first - 1][1]) > 1 and not _are_titles(rows, first, dialect):
            return TableHeader(("",) * dialect.width, named=False)  # a row has the wrong length
        lines = rows[first - 1][0] if first else 0
        start = rows[first][1][0].strip()[:20] if first < len(rows) else ""
        note = (
            f"the first row ({start!r}, ...) is not a header: the columns are named column1 to "
            f"column{dialect.width} (--header if it is one)"
        )
        shown = () if specified is False else (note,)
        return TableHeader(("",) * dialect.width, lines, False, notes=(*notes, *shown))
    names = tuple(normalize("NFC", name.strip()) for name in names)
    extra, units = _units(names, rows[below : below + FEW], dialect)
    notes += note_skipped([" ".join(cells) for _, cells in rows[below:][:extra]], "below the names")
    below += extra
    units = {name: unit for name in names if (unit := unit_in(name))} | units
    units |= dict(zip(names, *commented[1:], strict=True)) if len(commented) > 1 else {}
    lines = rows[below - 1][0] if below else (rows[0][0] - 1 if rows else 0)
    above = frozenset(tuple(map(str.strip, cells)) for _, cells in rows[:below])
    return TableHeader(names, lines, True, above, units, notes)


def _are_titles(rows: Sequence[Row], first: int, dialect: Dialect) -> bool:
    """Return whether the lines above a row of numbers all begin with a word."""
    if dialect.separator != " " or first >= len(rows):
        return False
    has_words = not any(dialect.is_number(cells[0]) for _, cells in rows[:first])
    return has_words and all(map(dialect.is_number, rows[first][1]))


def _first(rows: Sequence[Row], dialect: Dialect, expected: Collection[str]) -> int:
    """Return the index of the first full-width row that is not a title.

    The rows above a header are titles if the header has one of the `expected` names, or if they
    have empty cells where the header has none.
    """
    full = (n for n, (_, cells) in enumerate(rows) if len(cells) == dialect.width and any(cells))
    table = {n: list(map(str.strip, rows[n][1])) for n in islice(full, _TOP)}
    names = [n for n, cells in table.items() if not any(map(dialect.is_number, set(cells)))]
    if dialect.separator == " " and len(names) > 1 and ", " in " ".join(table[names[0]]):
        del table[names.pop(0)]  # a title with as many words as there are columns
    expected = set(expected)
    for place, cells in table.items():
        if expected.intersection(cells):
            others = [row for row in table.values() if row != cells]
            if place in names and _names_label(cells, others, expected):
                return place
            break
    data = [cells for n, cells in table.items() if n not in names][-1:]
    used = [column for cells in data for column, cell in enumerate(cells) if cell and column]
    complete = next((n for n, cells in table.items() if all(cells[c] for c in used)), None)
    if used and complete in names and complete < max(table.keys() - names):
        cells = [cell for cell in table[complete] if cell]
        if len(set(cells)) == len(cells):
            return complete
    for place, (_, cells) in enumerate(rows):
        filled = [bool(cell.strip()) for cell in cells]
        is_title = dialect.width > 2 and not any(filled[1:]) and not dialect.is_number(cells[0])
        if len(cells) == dialect.width and any(filled) and not is_title:
            return place
    return 0


def note_skipped(lines: Sequence[str], where: str) -> tuple[str, ...]:
    """Return a note that counts the nonempty `lines` and shows the first."""
    filled = [" ".join(line[:200].split()) for line in lines if line.strip()]
    note = f"{len(filled)} line(s) {where} are skipped, starting with "
    return (f"{note}{filled[0][:60]!r}",) if filled else ()


def _names(
    rows: Sequence[Row], first: int, dialect: Dialect, expected: Collection[str]
) -> tuple[tuple[str, ...] | None, int]:
    """Return the column names (None if there are none) and the index of the next row."""
    table = [cells for _, cells in rows[first : first + FEW] if len(cells) == dialect.width]
    if table and is_header(table, dialect, expected):
        return tuple(table[0]), first + 1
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
    if _names_label(first, rest, expected):
        return True
    if not any(numeric):  # a name does not recur in its column, except in a repeated header
        columns = zip(first, *(row for row in rest if row != first), strict=True)
        return 2 * sum(bool(name) and name in cells for name, *cells in columns) <= len(first)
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
    is_percent = dialect.separator != " " and re.match(r"%\S|%.*%", comment)  # as in "%Fe,%Cu"
    bare = comment if is_percent else comment.removeprefix(dialect.comment)
    for candidate in (Dialect(" "), Dialect(",")) if dialect.spans else (dialect, Dialect(" ")):
        cells = next(candidate.split([bare]), (0, []))[1]
        if len(cells) == dialect.width and not any(map(dialect.is_number, cells)):
            return tuple(cells)
    return ()


def _units(
    names: Sequence[str], rows: Sequence[Row], dialect: Dialect
) -> tuple[int, dict[str, str]]:
    """Return how many of the leading `rows` hold units or a horizontal line, and the units."""
    table = [[cell.strip() for cell in cells] for _, cells in rows[:_BELOW]]
    if len(table) > 1 and _RULE.fullmatch("".join(table[0])):
        return 1, {}
    upper = list(takewhile(lambda row: not any(map(dialect.is_number, row)), table))
    data = [map(str.strip, row) for _, row in rows[len(upper) :] if len(row) == dialect.width]
    may_be_units = upper and any(_UNIT.search(cell) or cell == "-" for cell in set(upper[0]))
    columns = list(zip(*data, strict=True)) if may_be_units and len(data) > 1 else []
    numeric = {
        column
        for column, cells in enumerate(columns)
        if 2 * sum(map(dialect.is_number, cells)) > sum(not is_missing(cell) for cell in cells)
    }
    count = len(list(takewhile(lambda row: _are_units(row, columns, numeric), upper)))
    units = {names[column]: table[0][column].strip("[]() ") for column in numeric if count}
    return count, {name: unit for name, unit in units.items() if not is_missing(unit)}


def _are_units(row: Sequence[str], columns: Sequence[Sequence[str]], numeric: set[int]) -> bool:
    """Return whether a row has units above the `numeric` columns, and no data above the others."""
    if len(row) != len(columns) or any(map(_DATA.fullmatch, row)):
        return False
    if any(
        not is_missing(cell) and cell in cells for cell, cells in zip(row, columns, strict=True)
    ):
        return False
    words = [row[column] for column in numeric if not is_missing(row[column])]
    others = [cell for column, cell in enumerate(row) if column not in numeric]
    stand_alone = bool(others) and not any(others)
    if not words:  # dimensionless
        return stand_alone and {row[column] for column in numeric} == {"-"}
    are_short = all(map(_SHORT.fullmatch, words)) and len(words) > 1
    is_marked = are_short or stand_alone or all(map(_BRACKETS.fullmatch, words))
    return is_marked and any(map(_UNIT.search, words))
