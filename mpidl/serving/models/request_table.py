"""The named input tensors of a request as an Arrow table."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute
from numpy.typing import NDArray

from mpidl.errors import DataError
from mpidl.importers.tables.arrays import to_arrow, to_texts
from mpidl.importers.tables.stored import HeldTable


class RequestTable(HeldTable):
    """A table with one column per input tensor.

    Args:
        inputs: Name and tensor of each column, of shape (rows,) or (rows, 1).

    Raises:
        DataError: The tensors do not form a table of 1 to `max_rows` rows.
    """

    def __init__(self, inputs: Sequence[tuple[str, NDArray[Any]]], max_rows: int) -> None:
        if not inputs:
            raise DataError("has no columns")
        first_name, first = inputs[0]
        self.total = len(first) if first.ndim else 0
        columns: dict[str, Any] = {}
        for name, array in inputs:
            if name in columns:
                raise DataError(f"has the column {name[:80]!r} twice", column=name[:80])
            if (
                array.shape[1:] not in ((), (1,))
                or not array.ndim
                or not 0 < len(array) <= max_rows
            ):
                raise DataError(
                    f"column {name[:80]!r} must have the shape [rows] or [rows, 1], with 1 to "
                    f"{max_rows} rows (max_batch_size), got {list(array.shape)}",
                    column=name[:80],
                )
            if len(array) != self.total:
                raise DataError(
                    f"all columns must have the same number of rows, but {first_name[:80]!r} has "
                    f"{self.total} and {name[:80]!r} has {len(array)}",
                    column=name[:80],
                )
            columns[name] = _to_column(name, array.reshape(-1))
        self.names = tuple(columns)
        self._table = arrow.Table.from_arrays(list(columns.values()), list(columns))
        self.schema = self._table.schema


def _to_column(name: str, values: NDArray[Any]) -> Any:
    """Convert a tensor (rows,) to an Arrow array in which NaN is null."""
    if values.dtype == object:
        try:
            return to_texts([value.decode() for value in values])
        except UnicodeDecodeError as error:
            raise DataError(f"column {name[:80]!r} must be UTF-8 text", column=name[:80]) from error
    if values.dtype.kind in "biu":
        return to_arrow(values.copy())  # tensors in a request body may be unaligned
    values = values.astype(np.float64 if values.itemsize == 8 else np.float32)
    if (np.abs(values) > np.finfo(np.float32).max).any():
        raise DataError(f"column {name[:80]!r} must be finite in FP32", column=name[:80])
    column = to_arrow(values)
    return compute.if_else(to_arrow(np.isnan(values)), arrow.nulls(1, column.type)[0], column)
