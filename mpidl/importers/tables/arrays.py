"""Converts between Arrow and NumPy arrays through their buffers.

pyarrow's conversions import pandas if it is installed, which takes longer than reading a small
table.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute
from numpy.typing import NDArray


def to_numpy(column: Any) -> NDArray[Any]:
    """Convert a numeric or boolean Arrow array, without copying if possible.

    Nulls become NaN, False or 0.
    """
    if column.null_count:
        gap = one(np.nan if arrow.types.is_floating(column.type) else 0.0)
        column = compute.fill_null(column, gap.cast(column.type))
    start, count = column.offset, len(column)
    buffer = column.buffers()[1]
    if arrow.types.is_boolean(column.type):
        bits = np.frombuffer(buffer or b"", np.uint8)
        unpacked = np.unpackbits(bits, count=start + count, bitorder="little")
        return unpacked[start:].astype(np.bool_)
    kind = np.dtype(column.type.to_pandas_dtype())
    return np.frombuffer(buffer or b"", kind, count, start * kind.itemsize)


def to_arrow(values: NDArray[Any]) -> Any:
    """Convert a 1-D numeric or boolean array to Arrow."""
    if values.dtype == np.bool_:
        bits = np.packbits(values, bitorder="little")
        return arrow.Array.from_buffers(arrow.bool_(), len(values), [None, arrow.py_buffer(bits)])
    kind = arrow.from_numpy_dtype(values.dtype)
    buffer = arrow.py_buffer(np.ascontiguousarray(values))
    return arrow.Array.from_buffers(kind, len(values), [None, buffer])


def to_texts(strings: Sequence[str]) -> Any:
    """Convert strings to an Arrow array."""
    data = "".join(strings).encode()
    sizes = map(len, strings if data.isascii() else map(str.encode, strings))
    large = len(data) >= 1 << 31
    stops = np.cumsum([0, *sizes], dtype=np.int64 if large else np.int32)
    buffers = [None, arrow.py_buffer(stops), arrow.py_buffer(data)]
    kind = arrow.large_string() if large else arrow.string()
    return arrow.Array.from_buffers(kind, len(strings), buffers)


def commas_to_points(strings: Any) -> Any:
    """Replace decimal commas with points, such that a string with a point is no longer a number."""
    return compute.replace_substring(compute.replace_substring(strings, ".", "?"), ",", ".")


@lru_cache(16, typed=True)
def one(value: str | float | None) -> Any:
    """Convert a string, a float or None to an Arrow scalar."""
    if value is None:
        return arrow.nulls(1, arrow.string())[0]
    return (to_texts([value]) if isinstance(value, str) else to_arrow(np.array([float(value)])))[0]


def matches(strings: Any, pattern: str) -> NDArray[np.bool_]:
    """Return a mask of the strings of an Arrow array that match a regex; false for nulls."""
    return to_numpy(compute.match_substring_regex(strings, pattern))
