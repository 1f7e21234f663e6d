"""Encodes blocks of result columns as CSV, JSONL or Parquet, one block at a time.

A column is an array with one row per sample, or a list with a string or an array for each sample.
"""

from __future__ import annotations

import io
import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from typing import Any

import msgspec
import numpy as np
import pyarrow as arrow
from numpy.typing import NDArray

from mpidl.comm.context import current
from mpidl.data.loading.read_ahead import count_read_threads
from mpidl.importers.tables.arrays import to_arrow, to_numpy, to_texts
from mpidl.inference.results.csv_text import CsvCells

Block = Mapping[str, Any]
CELLS = 1 << 20  # cells that are formatted at a time


def encode_csv(blocks: Iterable[Block], about: str = "") -> Iterator[bytes]:
    """Yield a table with one column for each element of a sample."""
    cells = CsvCells()
    threads = count_read_threads(current())
    for index, block in enumerate(blocks):
        names: list[str] = []
        parts: list[Any] = []
        for name, column in block.items():
            if isinstance(column, list) or column.ndim == 1:
                names.append(name)
                parts.append(column)
                continue
            size = math.prod(column.shape[1:])
            names += [f"{name}_{element}" for element in range(size)]
            parts.extend(column.reshape(len(column), size).T)
        if not index:
            yield f"{','.join(cells.escape(to_texts(names)).to_pylist())}\n".encode()
        step = 1 + CELLS // len(parts)
        for low in range(0, len(parts[0]), step):
            yield cells.lines(
                cells.format_columns([part[low : low + step] for part in parts], threads)
            )
    cells.note_changes()


def _decode_strings(column: NDArray[Any]) -> list[str]:
    return [text.decode("utf-8", "backslashreplace") for text in column.ravel().tolist()]


def _to_python(column: Any) -> Any:
    """Convert a column to lists. A float32 becomes the shortest decimal that restores it."""
    if isinstance(column, list):
        return [item if isinstance(item, str) else _to_python(item) for item in column]
    if column.dtype.kind == "S":
        return np.array(_decode_strings(column), object).reshape(column.shape).tolist()
    if column.dtype.kind == "f" and column.itemsize < 8 and column.size:
        digits = to_arrow(column.astype(np.float32).ravel()).cast(arrow.string())
        column = to_numpy(digits.cast(arrow.float64())).reshape(column.shape)
    return column.tolist()


def encode_jsonl(blocks: Iterable[Block], about: str = "") -> Iterator[bytes]:
    """Yield one JSON object per sample. NaN and infinity become null."""
    encoder = msgspec.json.Encoder()
    for block in blocks:
        rows = zip(*map(_to_python, block.values()), strict=True)
        yield encoder.encode_lines([dict(zip(block, row, strict=True)) for row in rows])


def _to_arrow_column(column: Any) -> Any:
    if isinstance(column, list):
        if isinstance(column[0], str):
            return to_texts(column)
        offsets = np.cumsum([0, *map(len, column)], dtype=np.int32)
        values = _to_arrow_column(np.concatenate(column))
        return arrow.ListArray.from_arrays(to_arrow(offsets), values)
    if column.dtype.kind == "S":
        values = to_texts(_decode_strings(column))
    else:
        values = to_arrow(column.ravel())
    for size in column.shape[:0:-1]:
        values = arrow.FixedSizeListArray.from_arrays(values, size)
    return values


def encode_parquet(blocks: Iterable[Block], about: str = "") -> Iterator[bytes]:
    """Yield a Parquet file with a row group for each block, and `about` in its metadata."""
    from pyarrow import parquet

    buffer, writer = io.BytesIO(), None
    with ExitStack() as stack:
        for block in blocks:
            columns = list(map(_to_arrow_column, block.values()))
            table = arrow.Table.from_arrays(columns, list(block), metadata={"prediction": about})
            if writer is None:
                writer = parquet.ParquetWriter(buffer, table.schema, use_dictionary=False)
                stack.enter_context(writer)
            writer.write_table(table)
            yield buffer.getvalue()
            buffer.seek(0)  # Arrow counts the bytes that it has written itself
            buffer.truncate()
    yield buffer.getvalue()


ENCODERS = {".csv": encode_csv, ".jsonl": encode_jsonl, ".parquet": encode_parquet}
