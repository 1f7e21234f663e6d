"""Detects the dialect of a text table: separator, comments and fixed-width columns."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import pairwise, zip_longest

from mpidl.data.sources.source import is_missing

SEPARATORS = {",": "comma", ";": "semicolon", "\t": "tab", "|": "|", " ": "space"}
DELIMITER = re.compile(r"[\t !#-/:-@\[-`{-~]")  # a character that may separate cells
COMMENTS = ("#", "%", "//")
SAMPLE = 1000  # lines that are examined to detect the separator and the header
LONGEST = 64 << 20  # bytes of a row
_TITLES = 20  # maximum number of lines above a fixed-width table
_LETTERS = 1 << 18  # approximate number of characters in the sample if lines are long
_WIDE = 100  # cells per line that are examined to detect the separator
_NUMBER = re.compile(
    r"(?i)[+-]?((\d+([.,]\d*)?|[.,]\d+)([ed][+-]?\d+)?|nan|inf|infinity"
    r"|\d{1,3}([.,'\s]\d{3})+([.,]\d+)?)"
)
_TWO_NUMBERS = re.compile(r" *-?[\d.]+ +-?(?!\d{3}\b(?!\.))[\d.]+ *")  # but not "1 234"
Row = tuple[int, list[str]]  # the number of a row's last line, and the row's cells
csv.field_size_limit(max(csv.field_size_limit(), LONGEST))


def parse_separator(value: str) -> str:
    """Return the character for a --separator value."""
    characters = {name: character for character, name in SEPARATORS.items()}
    return characters.get(value, value.replace("\\t", "\t"))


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
        counted: Whether the first column holds numbers or dates.
        spans: Start and end position of each column in a fixed-width table, whose `separator` is a
            space.
        aligned: Column positions in a table that is split at spaces. They become the `spans` if a
            later row turns out to have an empty cell.
        titles: The lines above a fixed-width table, which `spans` do not apply to.
        strict: Whether every line with the prefix is a comment. This holds if the user specifies
            the prefix, or if the first column is numeric and some lines are certainly comments.
        quoted: Whether quotes enclose cells, instead of being text.
    """

    separator: str = ","
    width: int = 1
    comment: str = ""
    counted: bool = False
    spans: tuple[tuple[int, int], ...] = ()
    aligned: tuple[tuple[int, int], ...] = ()
    titles: frozenset[str] = frozenset()
    strict: bool = False
    quoted: bool = True

    @staticmethod
    @lru_cache(1 << 12)
    def is_number(cell: str) -> bool:
        """Return whether a cell holds a number without a unit, in any usual notation."""
        return _NUMBER.fullmatch(cell.strip()) is not None

    def cells(self, line: str) -> list[str]:
        """Return the stripped cells of a single line."""
        return [cell.strip() for row in _try(self, [line]) for cell in row]

    def is_marked(self, cell: str) -> bool:
        """Return whether a cell starts with the comment prefix, other than "#N/A" and the like."""
        marked = bool(self.comment) and cell.lstrip().startswith(self.comment)
        return marked and not is_missing(cell)

    def is_comment(self, cells: Sequence[str]) -> bool:
        """Return whether a line has the comment prefix and cannot be a row."""
        if not cells or not self.is_marked(cells[0]):
            return False
        if self.strict or len(cells) != self.width or (self.width > 1 and not any(cells[1:])):
            return True
        is_spaced = not cells[0].lstrip(self.comment)[:1].strip()
        return self.counted and (is_spaced or not any(map(self.is_number, cells)))

    def is_skipped(self, line: str) -> bool:
        """Return whether a line at the start of a row is empty or a comment."""
        return not line.strip() or (self.is_marked(line) and self.is_comment(self.cells(line)))

    def is_doubtful(self, cells: Sequence[str]) -> bool:
        """Return whether a row such as "#7,8" may be either data or commented out."""
        return self.counted and self.is_marked(cells[0]) and not self.is_comment(cells)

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
        if self.spans:
            yield from enumerate(map(self._cut, lines), 1)
            return
        if self.separator == " ":
            lines = (line.replace("\t", " ").strip() for line in lines)
        reader = csv.reader(
            lines,
            delimiter=self.separator,
            strict=strict,
            skipinitialspace=True,
            quoting=csv.QUOTE_MINIMAL if self.quoted else csv.QUOTE_NONE,
        )
        for cells in reader:
            yield reader.line_num, cells

    def _cut(self, line: str) -> list[str]:
        """Split a fixed-width line at spaces only; return one cell if a word spans two columns."""
        if line in self.titles:
            return [line]
        line, cuts = line.rstrip().expandtabs(), [0]
        for (_, stop), (start, _) in pairwise(self.spans):
            is_wider = " " not in line[start - 1 : start + 1].ljust(
                2
            )  # a cell is wider than in the sample
            cuts.append(line.rfind(" ", 0, start) + 1 if is_wider else start)
            if cuts[-1] <= stop:
                return [line]
        cells = [line[low:high] for low, high in pairwise([*cuts, len(line)])]
        return [line] if any(map(_TWO_NUMBERS.fullmatch, cells)) else cells


class _Lines:
    """An iterator over lines that skips comments and empty lines while `begins` is true."""

    def __init__(self, lines: Iterable[str], dialect: Dialect) -> None:
        self._lines, self._dialect = iter(lines), dialect
        self.begins, self.number = True, 0
        self.first = 0  # number of the current row's first line

    def __iter__(self) -> Iterator[str]:
        return self

    def __next__(self) -> str:
        for line in self._lines:
            self.number += 1
            if self.begins and self._dialect.is_skipped(line):
                continue
            self.first = self.number if self.begins else self.first
            self.begins = False
            return line
        raise StopIteration


def find_dialect(
    lines: Sequence[str],
    told: str = "",
    comment: str | None = None,
    quoted: bool = True,
    *,
    skips_titles: bool = True,
) -> Dialect:
    """Return the dialect that gives most lines the same cell count; ties go to more numeric cells.

    Args:
        lines: Sample lines with their line ends.
        told: The separator, if the user or the file specifies it.
        comment: The comment prefix, if the user specifies it; "" for none.
        skips_titles: Whether rows of numbers outweigh the punctuation and the width of a title.
    """
    ends = [n for n, line in enumerate(lines) if not line.strip() and 2 * n > len(lines) + 4]
    lines = [line for line in lines[: max(ends, default=None)] if line.strip()]  # omit a footer
    usual = max(COMMENTS, key=lambda mark: sum(line.lstrip().startswith(mark) for line in lines))
    base = Dialect(
        told or ",", 1, usual if comment is None else comment, strict=bool(comment), quoted=quoted
    )
    rows = [line for line in lines if not base.is_marked(line)]
    rows = rows if base.strict or len(rows) > 1 else lines  # all ids may start with "#"
    rows = rows[: _TITLES + _LETTERS // max(map(len, rows), default=1)]
    best, dialect, text = (0.0, 0, 1), base, "".join(rows)
    for separator in told or SEPARATORS:
        candidate = replace(base, separator=separator)
        split = _try(candidate, rows) if separator in text or separator == " " else []
        split = split[:-1] if len(split) > _TITLES else split  # a quoted cell may be cut off
        width, count = Counter(map(len, split)).most_common(1)[0] if split else (1, 0)
        if width < 2:
            continue
        candidate = replace(candidate, width=width)
        cells = [cell for row in split for cell in row[:_WIDE]]
        score = count / len(split), sum(map(candidate.is_number, cells)), len(cells)
        if separator == " ":
            is_numeric = skips_titles and _are_numeric_rows(split)
            is_table = bool(told) or (dialect.width == 1 and is_numeric)
            is_prose = not is_table and any(cell.endswith((",", ";")) for cell in cells)
            has_more = score[1] * best[2] > best[1] * score[2]  # numbers per cell
            # "447 km,clay" has more numbers per cell too, but only because its unit is cut off
            words = [cell for cell in cells if not candidate.is_number(cell)]
            joined = sum(dialect.separator in word and " " not in word for word in words)
            is_cut = dialect.separator == "\t" and len(words) >= best[2] - best[1]
            has_more = has_more and not is_cut and 2 * joined < len(split)
            is_better = (score[0], has_more) > (best[0], False) and not is_prose
            splits_numbers = has_more and re.search(r"\d +[-+.]?\d", text) is not None  # not "5 km"
            is_better = is_better and (best[0] < _MOSTLY or splits_numbers)
            if is_better or best[0] < _MOSTLY:
                candidate = _with_spans(candidate, rows, skips_titles=skips_titles)
            is_aligned = candidate.spans and "  " in text and best[0] < _MOSTLY
            dialect = candidate if is_better or is_aligned else dialect
        elif score[:2] >= best[:2]:  # a comma is more often part of a cell than the others
            best, dialect = score, candidate
    first = [cells[0].strip() for cells in _try(dialect, rows[1:])]
    numbers = sum(re.match(r"[-+.]?\d", cell) is not None or is_missing(cell) for cell in first)
    dialect = replace(dialect, counted=2 * numbers > len(first))
    has_comments = dialect.counted and any(map(dialect.is_skipped, lines))
    return replace(dialect, strict=dialect.strict or has_comments)


_MOSTLY = 0.8  # a separator that fits this fraction of the lines is preferred to the space


def _are_numeric_rows(rows: Sequence[Sequence[str]]) -> bool:
    """Return whether most rows hold only numbers, and several of them: "1 234" may be one."""
    numeric = [row[:_WIDE] for row in rows if all(map(Dialect.is_number, row[:_WIDE]))]
    return 2 * sum(not Dialect.is_number(" ".join(row)) for row in numeric) > len(rows)


def _try(dialect: Dialect, lines: Sequence[str]) -> list[list[str]]:
    """Split lines into rows; return [] if that fails."""
    try:
        return [cells for _, cells in dialect.split(lines) if cells]
    except csv.Error:  # a cell is huge
        return []


def _with_spans(dialect: Dialect, lines: Sequence[str], *, skips_titles: bool) -> Dialect:
    """Return the fixed-width dialect if aligned columns have empty cells or cells with spaces."""
    widths = [len(dialect.cells(line)) for line in lines]
    top = range(min(_TITLES, len(lines) // 2))
    padded = next((n for n in top if "  " in lines[n].strip()), 0)
    first, spans = 0, _find_spans(lines)
    below = _find_spans(lines[padded:]) if padded else ()
    if len(below) > len(spans) or (below and len(below) != widths[0]):
        first, spans = padded, below  # a title covers the spaces between columns
    is_named = "  " in lines[first].strip() and len(spans) == widths[first] < dialect.width
    if not is_named and not _have_phrases(lines, len(spans)):
        full = next((n for n in top if widths[n] == dialect.width), 0)
        if full > first and len(spans) < len(below := _find_spans(lines[full:])) == dialect.width:
            first, spans = full, below
        if len(set(widths[first + 1 :])) < 2:  # R gives the column of row names no header
            return replace(dialect, aligned=spans if len(spans) == dialect.width else ())
    fixed = replace(dialect, width=len(spans), spans=spans, titles=frozenset(lines[:first]))
    full_rows = [lines[n] for n in range(first, len(lines)) if widths[n] == dialect.width]
    is_one_cell = spans and not any(any(fixed.cells(line)[1:]) for line in full_rows)
    if skips_titles and is_one_cell and _are_numeric_rows(_try(dialect, lines)):
        return dialect  # the other spans are the words of a long title
    return fixed if spans and all(len(fixed.cells(line)) > 1 for line in full_rows) else dialect


def _have_phrases(lines: Sequence[str], width: int) -> bool:
    """Return whether runs of spaces split lines into `width` cells, some of them several words."""
    rows = [re.split("  +", line.strip()) for line in lines]
    words = [word for row in rows for cell in row if " " in cell for word in cell.split()]
    is_regular = all(len(row) == width for row in rows)
    return is_regular and bool(words) and not any(map(_NUMBER.fullmatch, words))


def _find_spans(lines: Sequence[str]) -> tuple[tuple[int, int], ...]:
    """Return the start and end positions of fixed-width columns, or () if there are none."""
    shown = [line.rstrip().expandtabs() for line in lines]
    columns = zip_longest(*shown, fillvalue=" ")
    filled = "".join("x" if set(column) != {" "} else " " for column in columns)
    has_header = not any(map(_NUMBER.fullmatch, shown[0].split()))
    # "New York" is one cell if only one of its words has a header, or if other gaps are wider
    for match in re.finditer("(?<!x)(?=(x+) (x+))", filled if "  " in shown[0].strip() else ""):
        parts = [
            line[slice(*match.span(n))].strip()
            for line in shown[:: len(shown) - 1 or 1]
            for n in (1, 2)
        ]
        if has_header:
            is_one = not all(parts[:2]) and not (match.start() == 0 and parts[-2].isdigit())
        else:
            is_one = "  " in filled.strip() and not any(re.search(r"\d", part) for part in parts)
        filled = f"{filled[: match.end(1)]}x{filled[match.start(2) :]}" if is_one else filled
    spans = tuple(match.span() for match in re.finditer("x+", filled))
    return spans if len(spans) > 1 and len(shown) > 1 else ()
