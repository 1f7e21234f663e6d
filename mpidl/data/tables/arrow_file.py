"""Reads row ranges of Parquet, Arrow and Feather files with bounded memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as arrow
from pyarrow import ipc, parquet

from mpidl.data.sources.source import MALFORMED, unusable
from mpidl.data.tables.stored import ROWS, Share, StoredTable
from mpidl.errors import DataError

_REMEDY = "copy the file again; Parquet, and Arrow or Feather 2 files (no streams) can be read"
BUFFERS = 64 << 20  # total size of the column read buffers of a Parquet file
DAMAGED = (*MALFORMED, arrow.ArrowException)


class ArrowFile(NamedTuple):
    """An open Parquet or Arrow file.

    Attributes:
        rows: Number of rows in each row group.
        batches: Yields the record batches of a row group for the given columns.
    """

    path: Path
    schema: Any
    rows: list[int]
    batches: Callable[[int, list[str]], Iterator[Any]]


class ArrowTable(StoredTable):
    """The concatenation of files with the same schema.

    Args:
        share: This rank and the number of ranks that split the rows.

    Raises:
        DataError: A file is unreadable, or its schema differs from the first file's.
    """

    def __init__(self, paths: Sequence[Path], share: Share = (0, 1)) -> None:
        self._parts = [_open(path) for path in paths]
        for part in self._parts[1:]:
            _check_schema(part, self._parts[0])
        self.share = share
        self.schema = self._parts[0].schema
        self.names = _unique_names(self.schema.names, paths[0])
        groups = [(p, group, rows) for p in self._parts for group, rows in enumerate(p.rows)]
        self._groups = [(part, group) for part, group, rows in groups if rows]
        self._edges = [0, *accumulate(rows for *_, rows in groups if rows)]
        self.total, self.lengths = self._edges[-1], [sum(part.rows) for part in self._parts]
        self._open: _Cursor | None = None

    def place(self, row: int) -> str:
        row += self.own[0]
        for part in self._parts:
            if row < sum(part.rows):
                break
            row -= sum(part.rows)
        return f"row {row}" + (f" of {part.path.name}" if len(self._parts) > 1 else "")

    def read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        names = list(names)
        if start >= stop:
            return [self.read(names, 0, 1)[0].slice(0, 0)]
        reading = self._open
        if reading is None or reading.names != names or not reading.low <= start:
            reading = self._open = _Cursor(names, self._batches(names, start))
            reading.low = reading.high = self._edges[self._group(start)]
        batches = reading.take(start, stop)
        if sum(batch.num_rows for batch in batches) != stop - start:
            raise DataError(
                "has fewer rows than it promises in its metadata",
                file=self._parts[0].path,
                remedy=_REMEDY,
            )
        return batches

    def _group(self, row: int) -> int:
        return next(index for index, edge in enumerate(self._edges[1:]) if row < edge)

    def _batches(self, names: list[str], start: int) -> Iterator[Any]:
        """Yield all batches, starting at the row group that contains row `start`."""
        for part, group in self._groups[self._group(start) :]:
            try:
                for batch in part.batches(group, names):
                    batch.validate(full=True)
                    yield batch.select(names)
            except DAMAGED as error:
                raise unusable(error, part.path, _REMEDY) from error


class _Cursor:
    """A forward-only reader that buffers the latest batches, which the next read often needs.

    Attributes:
        low: First buffered row.
        high: End of the buffered rows.
    """

    def __init__(self, names: list[str], batches: Iterator[Any]) -> None:
        self.names = names
        self.low = self.high = 0
        self._batches = batches
        self._buffered: list[Any] = []

    def take(self, start: int, stop: int) -> list[Any]:
        """Return the batches of the rows [start, stop); `start` must be at least `low`."""
        while self.high < stop:
            batch = next(self._batches, None)
            if batch is None:
                break
            self._buffered.append(batch)
            self.high += batch.num_rows
            while self._buffered and self.low + self._buffered[0].num_rows <= start:
                self.low += self._buffered.pop(0).num_rows
        slices, low = [], self.low
        for batch in self._buffered:
            first, last = max(start - low, 0), min(stop - low, batch.num_rows)
            if first < last:
                slices.append(batch.slice(first, last - first))
            low += batch.num_rows
        return slices


def _open(path: Path) -> ArrowFile:
    try:
        with path.open("rb") as raw:
            is_parquet = raw.read(4) == b"PAR1"
        return _open_parquet(path) if is_parquet else _open_arrow(path)
    except DAMAGED as error:
        raise unusable(error, path, _REMEDY) from error


def _open_parquet(path: Path) -> ArrowFile:
    columns = parquet.read_metadata(path).num_columns
    size = max(1 << 12, min(1 << 18, BUFFERS // max(1, columns)))
    stored = parquet.ParquetFile(path, pre_buffer=False, buffer_size=size)
    about = stored.metadata
    rows = [about.row_group(group).num_rows for group in range(about.num_row_groups)]

    def batches(group: int, names: list[str]) -> Iterator[Any]:
        return stored.iter_batches(ROWS, [group], names, use_threads=False)  # type: ignore[no-any-return]

    return ArrowFile(path, stored.schema_arrow, rows, batches)


def _open_arrow(path: Path) -> ArrowFile:
    file = ipc.open_file(arrow.memory_map(str(path)))
    rows = [file.get_batch(group).num_rows for group in range(file.num_record_batches)]

    def batches(group: int, names: list[str]) -> Iterator[Any]:
        batch = file.get_batch(group).select(names)
        yield from (batch.slice(low, ROWS) for low in range(0, batch.num_rows, ROWS))

    return ArrowFile(path, file.schema, rows, batches)


def _unique_names(names: Sequence[str], path: Path) -> tuple[str, ...]:
    if twice := [name for name in names if list(names).count(name) > 1]:
        raise DataError(
            f"has several columns {twice[0]!r}",
            file=path,
            column=twice[0],
            remedy="rename one of them",
        )
    return tuple(names)


def _check_schema(part: ArrowFile, first: ArrowFile) -> None:
    """Check that a file has the first file's column names and types."""
    if part.schema.names != first.schema.names:
        raise DataError(
            f"has the columns {', '.join(part.schema.names)}, where {first.path} has "
            f"{', '.join(first.schema.names)}",
            file=part.path,
            remedy="only shard tables of one kind together, with the same columns",
        )
    for column, other in zip(part.schema, first.schema, strict=True):
        if column.type != other.type:
            raise DataError(
                f"the column {column.name!r} holds {column.type}, where {first.path} has "
                f"{other.type}",
                file=part.path,
                column=column.name,
                remedy="convert the column to one type in all files",
            )
