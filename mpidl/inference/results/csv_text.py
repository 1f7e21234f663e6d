"""Formats columns as CSV text, in which no cell is a formula for a spreadsheet."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute
from numpy.typing import NDArray

from mpidl.base.log import logger
from mpidl.data.storage.arrays.tasks import run_tasks
from mpidl.importers.tables.arrays import matches, one, to_arrow, to_numpy, to_texts

# Spreadsheets evaluate cells that start with these characters as formulas ...
_FORMULA = "^[=+@\t\r-]"
# ... except for numbers, dates and telephone numbers
_NUMBER = r"(?i)^[+-]?([\d\s.,:/eE+-]*|inf|infinity|nan)%?$"
_SPECIAL = r"""["\r\n]|^\s|\s$"""


class CsvCells:
    """Escapes and quotes cells, and counts those that it had to change."""

    def __init__(self, separator: str = ",") -> None:
        self._separator = separator
        self._changed = 0
        self._example = ""

    def escape(self, strings: Any, *, quote_all: bool = False) -> Any:
        """Prefix formulas with an apostrophe, and quote the strings that need it (RFC 4180)."""
        are_formulas = matches(strings, _FORMULA)
        if are_formulas.any() and (are_formulas := are_formulas & ~matches(strings, _NUMBER)).any():
            self._changed += int(are_formulas.sum())
            self._example = self._example or strings[int(are_formulas.argmax())].as_py()
            strings = compute.if_else(to_arrow(are_formulas), _enclose("'", strings, ""), strings)
        if not quote_all:
            has_separator = to_numpy(compute.match_substring(strings, self._separator))
            if not (are_special := matches(strings, _SPECIAL) | has_separator).any():
                return strings
        quoted = _enclose('"', compute.replace_substring(strings, '"', '""'), '"')
        return quoted if quote_all else compute.if_else(to_arrow(are_special), quoted, strings)

    def lines(self, columns: Sequence[Any]) -> bytes:
        """Join columns of finished cells into newline-terminated rows."""
        if not len(columns[0]):
            return b""
        rows = _enclose("", compute.binary_join_element_wise(*columns, one(self._separator)), "\n")
        stops = np.frombuffer(rows.buffers()[1], np.int32, len(rows) + 1, 4 * rows.offset)
        return bytes(memoryview(rows.buffers()[2])[stops[0] : stops[-1]])

    def format(self, values: NDArray[Any] | list[str]) -> Any:
        """Return the cells of numbers in their shortest exact form, or of quoted strings."""
        if isinstance(values, list):
            return self.escape(to_texts(values), quote_all=True)
        if values.dtype.kind in "SU":
            distinct, places = np.unique(values, return_inverse=True)
            words = [
                word.decode("utf-8", "backslashreplace") if isinstance(word, bytes) else word
                for word in distinct.tolist()
            ]
            strings = to_texts(words)
            if matches(strings, _FORMULA).any():  # each changed cell is counted
                return self.escape(strings.take(to_arrow(places)), quote_all=True)
            return self.escape(strings, quote_all=True).take(to_arrow(places))
        return _format_numbers(values)

    def format_columns(
        self, columns: Sequence[NDArray[Any] | list[str]], threads: int
    ) -> list[Any]:
        """Return `format` of each column. Threads take only numbers, which change no counter."""
        cells: dict[int, Any] = {}

        def format_column(index: int) -> None:
            cells[index] = self.format(columns[index])

        numeric = []
        for index, column in enumerate(columns):
            if isinstance(column, list) or column.dtype.kind in "SU":
                format_column(index)
            else:
                numeric.append(partial(format_column, index))
        run_tasks(numeric, threads)
        return [cells[index] for index in range(len(columns))]

    def note_changes(self) -> None:
        """Log a note if a cell was changed, with the way to get the exact names."""
        if self._changed:
            logger.notice(
                f"{self._changed:,} cell(s) such as {self._example[:40]!r} got a leading "
                "apostrophe, so that spreadsheets do not evaluate them; for the exact names and "
                "ids, write to another format, such as .jsonl"
            )


def _format_numbers(values: NDArray[Any]) -> Any:
    dtypes: dict[str, Any] = {"b": np.uint8, "f": np.promote_types(values.dtype, np.float32)}
    kind = dtypes.get(values.dtype.kind)
    cells = to_arrow(values.astype(kind or values.dtype.newbyteorder("="))).cast(arrow.string())
    if values.dtype.kind != "f" or not (is_integer := values == np.rint(values)).any():
        return cells
    mask = to_arrow(is_integer)
    with_points = compute.replace_substring_regex(cells.filter(mask), r"^(-?\d+)$", r"\1.0")
    return compute.replace_with_mask(cells, mask, with_points)


def _enclose(before: str, strings: Any, after: str) -> Any:
    return compute.binary_join_element_wise(one(before), strings, one(after), one(""))
