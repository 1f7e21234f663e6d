"""Opens a text table: detects its dialect and header from sample lines."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import accumulate, takewhile
from pathlib import Path

import msgspec

from mpidl.data.schema.plan import LinePlan
from mpidl.errors import DataError
from mpidl.importers.tables.text.blocks import TextRows
from mpidl.importers.tables.text.content import HEAD, TextBytes, open_bytes, read_up_to
from mpidl.importers.tables.text.dialect import DELIMITER, LONGEST, SAMPLE, Dialect, find_dialect
from mpidl.importers.tables.text.footer import count_remarks, count_summaries, read_tail
from mpidl.importers.tables.text.header import TableHeader, find_header, note_skipped

_TOLD = re.compile(rf'"?sep=({DELIMITER.pattern})"?\s*', re.IGNORECASE)  # as Excel writes it
_WORD = re.compile(r"(?i)\s(?!jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec|utc|gmt)[^\W\d]{3}")
_FEW = 20  # minimum number of rows that are examined at each end of the file


class TextHints(msgspec.Struct, frozen=True):
    """What is known about a text table before it is read.

    Attributes:
        header: Whether the first row names the columns; None to detect it.
        encoding: Python codec name; None for UTF-8.
        separator: Cell separator; "" to detect it.
        expected: Column names that the table should have.
        lines: The user's choice of the sheet and the lines that hold the table.
        inherited: The attributes of `lines` that come from a trained model, not from the user.
        quoted: See `Dialect`.
        has_text: Whether cells may hold free text, so that their content alone skips no row.
        is_corpus: Whether all rows become one text, to which a doubtful row does no harm.
        same_units: The values of --same-unit.
    """

    header: bool | None = None
    encoding: str | None = None
    separator: str = ""
    expected: Collection[str] = ()
    lines: LinePlan = LinePlan()
    inherited: Collection[str] = ()
    quoted: bool = True
    has_text: bool = False
    keeps_empty: bool = False
    same_units: dict[str, str] = {}
    is_corpus: bool = False


OPEN = TextHints()
# A text is a table if it has this many rows, this fraction of them of equal width, and, for
# separators that also occur in prose, this fraction of numeric cells
_LEAST, _MOSTLY, _NUMBERS = 3, 0.9, {",": 0.25, " ": 0.5}


def open_rows(path: Path, specified: TextHints) -> TextRows:
    """Detect a text file's format, and return a `TextRows` that reads its rows on demand.

    Raises:
        DataError: The file is unreadable or empty.
    """
    plan = specified.lines
    text = open_bytes(path, specified.encoding, plan.sheet, specified.expected)
    raw = _head(text, max(plan.skip_rows or 0, plan.header_row or 0) + SAMPLE)
    tail_bytes = 2 * ((plan.skip_footer or 0) + _FEW) * max([*map(len, raw), 1000])
    return detect_rows(text, raw, specified, min(tail_bytes, 2 * LONGEST))


def detect_rows(
    text: TextBytes, raw: list[bytes], specified: TextHints, tail_bytes: int
) -> TextRows:
    """Detect the format of a text from its first lines `raw` and its last `tail_bytes` bytes."""
    path = text.path
    plan = specified.lines
    named, size = plan.header_row or 0, text.size
    above = max(plan.skip_rows or 0, named)
    directives = [] if above else raw[: _count_grace_lines(raw, plan)]
    above = above or len(directives)
    footer = plan.skip_footer or 0
    if not any(line.strip() for line in raw):
        raise DataError("is empty", file=path, remedy="check the path")
    tail, end = read_tail(text, tail_bytes)
    offsets = list(accumulate(map(len, raw), initial=0))
    if above >= len(raw) or footer > len(tail):
        remedy = "check --skip-rows, --header-row and --skip-footer"
        raise DataError("has fewer lines than are to be skipped", file=path, remedy=remedy)
    told = _TOLD.fullmatch(raw[0].decode(errors="replace"))
    above = max(above, bool(told))

    def sample(footer: int) -> list[str]:
        stop = tail[-footer][0] if footer else end
        kept = (n for n in (*range(named)[-1:], *range(above, len(raw))) if offsets[n] < stop)
        return [raw[n].decode(errors="replace") for n in kept]

    separator = "," if text.is_workbook else specified.separator or (told[1] if told else "")
    dialect = find_dialect(
        sample(footer),
        separator,
        {"none": ""}.get(plan.comment or "", plan.comment),
        specified.quoted,
    )
    footer = count_remarks(tail, dialect) if plan.skip_footer is None else footer
    header = _find_header(sample(footer), dialect, specified, path)
    header = _with_legends(header, directives, specified.expected)
    lines = above + header.lines - bool(named)
    if not {"\ufffd", "\0"}.isdisjoint("".join(header.names)):
        raise text.explain_undecodable("the header has invalid bytes")
    if (
        specified.has_text
        and dialect.counted
        and _begins_with_text(sample(footer), dialect, header, specified)
    ):
        dialect = replace(dialect, counted=False, strict=plan.comment not in (None, "none"))
        footer = count_remarks(tail, dialect) if plan.skip_footer is None else footer
    rows = TextRows(text, dialect, header, offsets[lines], lines, end, size)
    if plan.skip_footer is None:
        rest, asks = tail[: len(tail) - footer], not specified.is_corpus
        footer += count_summaries(rows, rest, has_text=specified.has_text, asks=asks)
    upper = [line.decode(errors="replace") for line in raw[bool(told) : above]]
    lower = [line for _, line in tail[len(tail) - footer :]]
    _check_inherited(
        rows, specified, "skip_rows", upper[named:] if named or not header.named else []
    )
    _check_inherited(rows, specified, "skip_footer", lower)
    del upper[named - 1 - bool(told) : named - bool(told) if named else 0]
    notes = (*text.notes, *note_skipped(upper, "at the top"), *header.notes)
    header = replace(header, notes=(*notes, *note_skipped(lower, "below the table")))
    stop = max(rows.start, tail[-footer][0] if footer else end)
    return replace(rows, header=header, stop=stop, keeps_empty=specified.keeps_empty)


def _count_grace_lines(raw: Sequence[bytes], plan: LinePlan) -> int:
    """Count the comments and directives atop a Grace (.xvg) file, unless options select lines."""
    if plan.skip_rows is not None or plan.comment is not None:
        return 0
    top = list(takewhile(lambda line: line.startswith((b"#", b"@")), raw))
    is_grace = any(re.match(rb"(?i)@ *type +xy", line) for line in top)
    return len(top) if is_grace and len(top) < len(raw) else 0


def _with_legends(
    header: TableHeader, directives: Sequence[bytes], expected: Collection[str]
) -> TableHeader:
    """Name the columns of a Grace file after its legends, if the options refer to a legend."""
    matches = (re.match(rb'@ *s\d+ +legend +"(.*)"', line) for line in directives)
    legends = [match[1].decode(errors="replace") for match in matches if match]
    is_complete = len(set(legends)) == len(legends) == len(header.names) - 1
    # A stored model may have the words of a directive as the names of its features.
    if header.named or not is_complete or "@" in expected or set(legends).isdisjoint(expected):
        return header
    return replace(header, names=("column1", *legends), named=True)


def _begins_with_text(
    lines: Sequence[str], dialect: Dialect, header: TableHeader, specified: TextHints
) -> bool:
    """Return whether a first column whose cells begin with digits holds text, such as "5 stars"."""
    cells = [cell for line in lines[header.lines :] for cell in dialect.cells(line)[:1]]
    cells = [cell for cell in cells if cell[:1].isdigit()]
    if 2 * sum(map(dialect.is_number, cells)) >= len(cells):
        return False
    is_named = header.names[0].lower() in map(str.lower, specified.expected)
    return is_named or 4 * sum(_WORD.search(cell) is not None for cell in cells) > len(cells)


def _find_header(
    lines: Sequence[str], dialect: Dialect, specified: TextHints, path: Path
) -> TableHeader:
    """Return the header, which is the first of `lines` if the user has given its line number."""
    if not specified.lines.header_row:
        return find_header("".join(lines), dialect, specified.header, specified.expected)
    first = "".join(lines[:1])
    if dialect.is_skipped(first):
        first = first.replace(dialect.comment, " " * len(dialect.comment), 1)
    names = dialect.cells(first)
    if not any(names) or any(names[dialect.width :]) or len(names) < dialect.width - 1:
        remedy = "give the number of the line with the column names; the first line is 1"
        if dialect.separator == " " and len(names) > dialect.width:
            remedy += '. If a name contains spaces, put it in quotes in the file, as in "T (K)"'
        raise DataError(
            f"line {specified.lines.header_row} ({first.strip()[:40]!r}) must name {dialect.width} "
            f"columns, but has {len(names)} cell(s)",
            file=path,
            option="--header-row",
            remedy=remedy,
        )
    return find_header("".join([first, *lines[1:]]), dialect, True, first=0)


def _check_inherited(
    rows: TextRows, specified: TextHints, key: str, skipped: Sequence[str]
) -> None:
    """Reject an option of the training data that would skip what may be a sample in this file."""
    option = f"--{key.replace('_', '-')}"
    for cells in map(
        rows.dialect.cells,
        skipped if key in specified.inherited and getattr(specified.lines, key) else (),
    ):
        if len(cells) == rows.dialect.width and any(map(rows.dialect.is_number, cells)):
            given = f"{option} {getattr(specified.lines, key)}"
            raise DataError(
                f"the training data were read with {given}, which would skip the row "
                f"{' '.join(cells)[:60]!r}",
                file=rows.text.path,
                option=option,
                remedy=f"add {given} to skip it, or {option} 0 to keep it",
            )


def is_table(path: Path, *, skips_titles: bool = True, numeric: float = 0.0) -> bool:
    """Return whether a text file holds a table instead of prose; see `find_dialect`.

    Args:
        numeric: The fraction of the cells that must be numbers.
    """
    try:
        raw = _head(open_bytes(path), SAMPLE)
    except DataError:
        return False
    lines = [line.decode("utf-8", "replace") for line in raw]
    dialect = find_dialect(lines, skips_titles=skips_titles)
    rows = [row for _, row in dialect.rows("".join(lines), strict=False)]
    regular = [row for row in rows if len(row) == dialect.width]
    if dialect.width < 2 or len(rows) < _LEAST or len(regular) < _MOSTLY * len(rows):
        return False
    cells = [cell for row in regular for cell in row[:100]]
    numbers = sum(map(dialect.is_number, cells)) / len(cells)
    return numbers >= max(numeric, _NUMBERS.get(dialect.separator, 0))


def _head(text: TextBytes, count: int) -> list[bytes]:
    """Return the first `count` lines. If they are long, up to `SAMPLE - _FEW` may be omitted."""
    size = HEAD
    while True:
        with text.open() as file:
            head = read_up_to(file, size)
        lines = head.splitlines(keepends=True)
        if len(head) < size or size > LONGEST:
            return lines[:count]
        if len(lines) > count - SAMPLE + _FEW:
            return lines[:-1][:count]  # the last line may be cut off
        size *= 4
