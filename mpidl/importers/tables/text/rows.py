"""Parses whole rows of text into Arrow columns: with pyarrow if regular, else cell by cell.

Text is regular if each quote opens a cell, closes it or is doubled. A line break then ends a row
exactly if an even number of quotes precedes it, so NumPy can find the rows without parsing them.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import pyarrow as arrow
from numpy.typing import NDArray
from pyarrow import compute, csv

from mpidl.data.sources.source import MISSING
from mpidl.importers.tables.arrays import commas_to_points, matches, one, to_texts
from mpidl.importers.tables.text.dialect import Dialect

# All spellings of a missing number
GAPS = sorted({spelled for gap in MISSING for spelled in (gap, gap.upper(), gap.title())})
GAPS += ["NaN", "<NA>", "-NaN"]
_HEX = re.compile(rb"0[xX][0-9a-fA-F]")
WIDE = 1000  # with more columns, pyarrow's setup for each of them takes most of the time
_TAIL = 1 << 16  # bytes at the end of a block that are searched first for a row end
_QUOTE, _NEWLINE, _RETURN = 34, 10, 13
Types = Mapping[int, Any]  # the Arrow type of each column, by index


def cut_rows(data: bytes, separator: str) -> tuple[int, bool]:
    """Return the size of the leading whole rows of `data`, and whether pyarrow can parse them."""
    mark = b"\n" if b"\n" in data else b"\r"
    if b'"' not in data:
        return data.rfind(mark, 0, len(data) - (mark == b"\r")) + 1, True
    letters = np.frombuffer(data, np.uint8)
    quotes = np.flatnonzero(letters == _QUOTE)
    end = 0
    for low in (max(0, len(data) - _TAIL), 0):
        ends = np.flatnonzero(letters[low:] == ord(mark)) + low
        outside = np.searchsorted(quotes, ends) % 2 == 0
        if outside.any():
            end = int(ends[outside.nonzero()[0][-1]]) + 1
            break
    inside = quotes[: np.searchsorted(quotes, end)] if end else quotes
    return end, _are_usual(letters[: end or None], inside, separator)


def count_plain(data: bytes, letters: Collection[str]) -> int | None:
    """Count the rows without parsing them; return None if a line may not be a data row.

    Args:
        data: Whole rows with regular quoting.
        letters: Prefixes that make a line doubtful. Whitespace and doubled quotes always do.
    """
    text = np.frombuffer(data, np.uint8)
    returns = np.flatnonzero(text == _RETURN) if b"\r" in data else np.empty(0, np.int64)
    if data[-1] != _NEWLINE or (text[returns + 1] != _NEWLINE).any():
        return None
    doubtful = np.zeros(256, bool)
    doubtful[[letter for prefix in (*letters, *" \t\r\n") for letter in prefix.encode()[:1]]] = True
    ends = np.flatnonzero(text == _NEWLINE)
    first = text[np.append(0, ends[:-1] + 1)]
    if doubtful[first].any():
        return None
    if b'"' not in data:
        return len(ends)
    starts = np.append(0, ends[:-1] + 1)[first == _QUOTE]
    doubtful[_QUOTE] = True
    if doubtful[text[starts + 1]].any():
        return None
    return int((np.searchsorted(np.flatnonzero(text == _QUOTE), ends) % 2 == 0).sum())


def _are_usual(letters: NDArray[np.uint8], quotes: NDArray[np.int64], separator: str) -> bool:
    """Return whether every quote is at a cell boundary or doubled."""
    border = np.zeros(256, bool)
    border[[*separator.encode(), _QUOTE, _NEWLINE, _RETURN]] = True
    if separator == " ":
        border[ord("\t")] = True
    opening, closing = quotes[::2], quotes[1::2]
    before = letters[opening[opening > 0] - 1]
    after = letters[closing[closing < len(letters) - 1] + 1]
    return bool(border[before].all() and border[after].all())


def parse_rows(data: bytes, dialect: Dialect, types: Types, comma: bool) -> Any:
    """Parse whole rows into a `pyarrow.Table`; return None if some rows are irregular.

    Args:
        data: UTF-8 text with regular quoting.
        types: Arrow type of each wanted column. A column that fails to parse becomes strings.
        comma: Whether floats have decimal commas.
    """
    if dialect.separator == " ":
        data = single_spaces(data)
    odd = []

    def skip(row: Any) -> str:
        if not dialect.is_skipped(row.text):
            odd.append(row)
        return "skip"

    gaps = GAPS
    if len(types) > WIDE:  # a search for one letter is much faster than one for a word
        absent = {letter for letter in set("".join(GAPS)) if letter.encode() not in data}
        gaps = [gap for gap in GAPS if absent.isdisjoint(gap) and gap.encode() in data]
    is_hex = (b"x" in data or b"X" in data) and _HEX.search(data)  # pyarrow reads 0x1F as 31
    types = {
        column: arrow.string() if is_hex and arrow.types.is_integer(kind) else kind
        for column, kind in types.items()
    }
    try:
        table = csv.read_csv(
            arrow.BufferReader(data),
            csv.ReadOptions(
                use_threads=False,
                block_size=len(data) + 1,
                column_names=[str(column) for column in range(dialect.width)],
            ),
            csv.ParseOptions(
                delimiter=dialect.separator,
                newlines_in_values=b'"' in data,
                invalid_row_handler=skip,
            ),
            csv.ConvertOptions(
                column_types={str(column): kind for column, kind in types.items()},
                include_columns=[str(column) for column in types],
                null_values=gaps,
                decimal_point="," if comma else ".",
            ),
        )
    except arrow.ArrowInvalid:  # some cell is not a number: parse strings, and cast each column
        strings = dict.fromkeys(types, arrow.string())
        if types == strings or len(types) > WIDE:
            return None
        table = parse_rows(data, dialect, strings, comma)
        for place, kind in enumerate(types.values()) if table is not None else ():
            cells = _cast(table.column(place).combine_chunks(), kind, comma)
            table = table.set_column(place, table.field(place).name, cells)
        return table
    return None if odd else stripped(table, data)


def single_spaces(data: bytes) -> bytes:
    """Collapse whitespace between cells to one space, and strip it from line ends."""
    data = data.replace(b"\t", b" ")
    if b'"' in data:
        data = re.sub(rb'("[^"]*")| +', lambda match: match[1] or b" ", data)
    while b"  " in data:
        data = data.replace(b"  ", b" ")
    for end in (b"\n", b"\r"):
        data = data.replace(b" " + end, end).replace(end + b" ", end)
    return data.strip(b" ")


def stripped(table: Any, data: bytes) -> Any:
    """Strip whitespace from the string cells of `table`, if its source `data` has any."""
    if b" " not in data and b"\t" not in data:
        return table
    columns = table.columns
    for place, column in enumerate(columns):
        if column.type == arrow.string():
            columns[place] = compute.utf8_trim_whitespace(column)
        elif arrow.types.is_dictionary(column.type):
            words = compute.utf8_trim_whitespace(column.cast(arrow.string()))
            columns[place] = words.dictionary_encode().cast(column.type)
    return arrow.Table.from_arrays(columns, schema=table.schema)


def from_cells(rows: Sequence[Sequence[str]], types: Types, comma: bool) -> Any:
    """Build a `pyarrow.Table` like `parse_rows`, from rows that were parsed in Python."""
    by_column = list(zip(*rows, strict=True)) or [()] * (max(types, default=0) + 1)
    cells, count = to_texts([cell for column in types for cell in by_column[column]]), len(rows)
    columns = [_cast(cells.slice(n * count, count), t, comma) for n, t in enumerate(types.values())]
    return arrow.Table.from_arrays(columns, [str(column) for column in types])


def _cast(cells: Any, kind: Any, comma: bool) -> Any:
    """Cast strings to `kind` with nulls for missing values; return them unchanged on failure."""
    if arrow.types.is_dictionary(kind):
        return cells.dictionary_encode().cast(kind)
    if kind != cells.type and not matches(cells, _HEX.pattern.decode()).any():
        numbers = compute.if_else(compute.is_in(cells, to_texts(GAPS)), one(None), cells)
        with suppress(arrow.ArrowInvalid):
            return (commas_to_points(numbers) if comma else numbers).cast(kind)
    return cells
