"""Detects the dialect of a text table: separator, comments and fixed-width columns."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

SEPARATORS = {",": "comma", ";": "semicolon", "\t": "tab", "|": "|", " ": "space"}
COMMENTS = ("#", "%", "//")
SAMPLE = 1000  # lines that are examined to detect the separator and the header
_NUMBER = re.compile(
    r"[+-]?(\d+\.?\d*|\.\d+)([eEdD][+-]?\d+)?|[+-]?(nan|inf|infinity)", re.IGNORECASE
)
Row = tuple[int, list[str]]  # the number of the line where it ends, its cells


class QuoteError(csv.Error):
    """An unmatched quote in the row that starts at `line`."""

    def __init__(self, error: csv.Error, line: int) -> None:
        super().__init__(*error.args)
        self.line = line


@dataclass(frozen=True)
class Dialect:
    """The syntax of a table's rows.

    Attributes:
        separator: Cell separator; a space matches any run of spaces and tabs.
        width: Number of cells per row.
        comment: Prefix of comment lines; "" for none.
        counted: Whether the first column is numeric. A line with the comment prefix is then a
            comment even if it has `width` cells.
        edges: Start position of each column in a fixed-width table, whose `separator` is a space.
    """

    separator: str = ","
    width: int = 1
    comment: str = ""
    counted: bool = False
    edges: tuple[int, ...] = ()

    def is_number(self, cell: str) -> bool:
        """Return whether a cell holds a plain number, possibly with a decimal comma."""
        text = cell.strip()
        if self.separator != ",":
            text = text.replace(",", ".", 1)
        return _NUMBER.fullmatch(text) is not None

    def is_comment(self, line: str) -> bool:
        """Return whether a line at the start of a row is a comment."""
        if not self.comment or not line.lstrip().startswith(self.comment):
            return False
        return self.counted or len(next(self.split([line]), (0, []))[1]) != self.width

    def rows(self, text: str, *, strict: bool = True) -> Iterator[Row]:
        """Yield the rows in whole lines of text, skipping comments and empty lines.

        Raises:
            QuoteError: A cell is too large or, if `strict`, a quote is misplaced.
        """
        lines = _Lines(io.StringIO(text, newline=""), self)
        try:
            for _, cells in self.split(lines, strict=strict):
                yield lines.number, cells
                lines.begins = True
        except csv.Error as error:
            raise QuoteError(error, lines.first) from error

    def split(self, lines: Iterable[str], *, strict: bool = False) -> Iterator[Row]:
        """Yield each row of `lines` with the number of lines consumed so far."""
        if self.edges:
            stops = (*self.edges[1:], None)
            places = [slice(low, high) for low, high in zip(self.edges, stops, strict=True)]
            for number, line in enumerate(lines, 1):
                yield number, [line.rstrip("\r\n")[place] for place in places]
            return
        if self.separator == " ":
            lines = (line.replace("\t", " ").strip() for line in lines)
        reader = csv.reader(lines, delimiter=self.separator, strict=strict, skipinitialspace=True)
        for cells in reader:
            yield reader.line_num, cells


class _Lines:
    """An iterator over lines that skips comments and empty lines while `begins` is true."""

    def __init__(self, lines: Iterable[str], dialect: Dialect) -> None:
        self._lines, self._dialect = iter(lines), dialect
        self.begins, self.number = True, 0
        self.first = 0  # line of the row

    def __iter__(self) -> Iterator[str]:
        return self

    def __next__(self) -> str:
        for line in self._lines:
            self.number += 1
            if self.begins and (not line.strip() or self._dialect.is_comment(line)):
                continue
            self.first = self.number if self.begins else self.first
            self.begins = False
            return line
        raise StopIteration


def find_dialect(lines: Sequence[str], told: str = "") -> Dialect:
    """Return the dialect that gives most lines the same cell count; ties go to more numeric cells.

    Args:
        lines: Sample lines with their line ends.
        told: The separator, if the user or the file specifies it.
    """
    comment = _comment(lines)
    rows = [line for line in lines if line.strip() and not (comment and _begins(line, comment))]
    best, dialect = (0.0, 0.0, 0), Dialect(told or ",", comment=comment)
    for separator in told or SEPARATORS:
        candidate = Dialect(separator, comment=comment)
        split = _try(candidate, rows)
        width, count = Counter(map(len, split)).most_common(1)[0] if split else (1, 0)
        cells = [cell for row in split for cell in row]
        if width < 2 or (separator == " " and any(cell.endswith((",", ";")) for cell in cells)):
            continue
        score = count / len(split), sum(map(candidate.is_number, cells)) / len(cells), width
        if score > best and (separator != " " or best[0] < _MOSTLY or score[1] > best[1]):
            best, dialect = score, Dialect(separator, width, comment)
    if (
        dialect.separator == " "
        and (edges := find_edges(rows))
        and _has_spaces(dialect, rows, edges)
    ):
        dialect = Dialect(" ", len(edges), comment, edges=edges)
    first = [cells[0] for cells in _try(dialect, rows[len(rows) // 2 :])]
    counted = bool(first) and all(map(dialect.is_number, first))
    return Dialect(dialect.separator, dialect.width, comment, counted, dialect.edges)


_MOSTLY = 0.8  # fraction of consistent lines above which another separator beats the space


def _try(dialect: Dialect, lines: Sequence[str]) -> list[list[str]]:
    """Split lines into rows; return [] if that fails."""
    try:
        return [cells for _, cells in dialect.split(lines) if cells]
    except csv.Error:  # a cell is huge
        return []


def _has_spaces(dialect: Dialect, lines: Sequence[str], edges: Sequence[int]) -> bool:
    """Return whether aligned columns have cells with spaces, and so need fixed widths."""
    names = len(next(iter(_try(dialect, lines[:1])), []))
    widths = {len(cells) for cells in _try(dialect, lines[1:])}
    padded = bool(lines) and "  " in lines[0].strip()  # R gives the column of row names no header
    return len(widths) > 1 or (padded and len(edges) == names < dialect.width)


def find_edges(lines: Sequence[str]) -> tuple[int, ...]:
    """Return the start positions of fixed-width columns, or () if there are none."""
    shown = [line.rstrip().expandtabs() for line in lines if line.strip()]
    size = max(map(len, shown), default=0)
    blank = [all(line[place : place + 1] in ("", " ") for line in shown) for place in range(size)]
    edges = [place for place in range(size) if not blank[place] and (not place or blank[place - 1])]
    return tuple(edges) if len(edges) > 1 and len(shown) > 1 else ()


def _begins(line: str, comment: str) -> bool:
    return line.lstrip().startswith(comment)


def _comment(lines: Sequence[str]) -> str:
    """Return the most common comment prefix, or "" if more than half of the lines start with it."""
    counts = {mark: sum(_begins(line, mark) for line in lines) for mark in COMMENTS}
    mark = max(COMMENTS, key=lambda mark: counts[mark])
    return mark if counts[mark] <= len(lines) / 2 else ""
