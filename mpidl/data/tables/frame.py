"""DataFrames of pandas, polars and the like as tables."""

from __future__ import annotations

from typing import Any

import pyarrow as arrow

from mpidl.data.tables.stored import HeldTable
from mpidl.errors import DataError


class FrameTable(HeldTable):
    """A DataFrame in memory.

    Args:
        frame: Has `columns`, and gives each by its name.

    Raises:
        DataError: Two columns have one name.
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
        """See `TableFile.place`."""
        return f"row {row}"


def _to_arrow(column: Any) -> Any:
    """A column as an Arrow array; of unlike objects as texts."""
    if hasattr(column, "to_arrow"):  # of polars
        return column.to_arrow()
    try:
        return arrow.array(column, from_pandas=True)
    except (arrow.ArrowException, TypeError, ValueError):
        return arrow.array(
            [None if is_missing(cell) else str(cell) for cell in column], arrow.string()
        )


def is_missing(value: Any) -> bool:
    """None, NaN, or what pandas puts for a missing value."""
    return value is None or type(value).__name__ in ("NAType", "NaTType") or bool(value != value)
