"""Presents pandas, polars and similar DataFrames as tables."""

from __future__ import annotations

from typing import Any

import pyarrow as arrow

from mpidl.data.tables.stored import HeldTable
from mpidl.errors import DataError


class FrameTable(HeldTable):
    """A DataFrame in memory.

    Args:
        frame: An object with a `columns` attribute that is indexed by column name.

    Raises:
        DataError: Two columns have the same name.
    """

    def __init__(self, frame: Any) -> None:
        self.names = tuple(str(name) for name in frame.columns)
        if twice := [name for name in self.names if self.names.count(name) > 1]:
            raise DataError(
                f"has two columns {twice[0]!r}",
                where="x",
                column=twice[0],
                remedy="give each column its own name",
            )
        columns = [_to_arrow(frame[name]) for name in frame.columns]
        self._table = arrow.table(columns, list(self.names))
        self.schema = self._table.schema
        self.total = len(frame)

    def place(self, row: int) -> str:
        return f"row {row}"


def _to_arrow(column: Any) -> Any:
    """Convert a column to Arrow, falling back to strings for mixed object types."""
    if hasattr(column, "to_arrow"):  # of polars
        return column.to_arrow()
    try:
        return arrow.array(column, from_pandas=True)
    except (arrow.ArrowException, TypeError, ValueError):
        return arrow.array(
            [None if is_missing(cell) else str(cell) for cell in column], arrow.string()
        )


def is_missing(value: Any) -> bool:
    """Return whether a value is None, NaN, or pandas' NA or NaT."""
    return value is None or type(value).__name__ in ("NAType", "NaTType") or bool(value != value)
