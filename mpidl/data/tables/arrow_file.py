"""Reads row ranges of Parquet and Arrow files with bounded memory, and JSONL files as a whole."""

from __future__ import annotations

import io
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as arrow
from pyarrow import compute, ipc, json, parquet

from mpidl.data.schema.ranges import overlaps
from mpidl.data.sources.source import MALFORMED, unusable
from mpidl.data.tables.arrays import one
from mpidl.data.tables.folders import JSON_SUFFIXES, list_table_files, partition_columns
from mpidl.data.tables.source import check_same_columns
from mpidl.data.tables.stored import ROWS, StoredTable, unique_names
from mpidl.errors import DataError

_REMEDY = "copy the file again; Parquet, Feather 2, and Arrow files and streams can be read"
_JSON_REMEDY = (
    "write one JSON object per line, with one type per key and null for missing values; pandas "
    "converts other JSON: read_json(OLD).to_json(NEW, orient='records', lines=True)"
)
LINE_BYTES = 64 << 20  # longest line of a JSONL file
BUFFERS = 64 << 20  # total size of the column read buffers of a Parquet file
BATCH_BYTES = 256 << 20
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
        paths: Files, or folders of Parquet or Arrow files.
        share: This rank and the number of ranks that split the rows.
        named: Columns that the user or a trained model names; see `partition_columns`.
        peek: Open only the first file, and only the first line of a JSONL file.
        text: Parse only this string column of JSONL files.

    Raises:
        DataError: A file is unreadable, or its schema differs from the first file's.
    """

    def __init__(
        self,
        paths: Sequence[Path],
        share: tuple[int, int] = (0, 1),
        named: Collection[str] = (),
        *,
        peek: bool = False,
        text: str = "",
    ) -> None:
        files, constants = list_table_files(paths), partition_columns(paths, named)
        self._parts = [
            _with_constants(_open(path, peek, text), {k: v[index] for k, v in constants.items()})
            for index, path in enumerate(files[:1] if peek else files)
        ]
        self.paths, self.share = files, share
        self.schema = self._parts[0].schema
        self.names = unique_names(self.schema.names, paths[0])
        for part in self._parts[1:]:
            _check_schema(part, self._parts[0])
        groups = [(p, group, rows) for p in self._parts for group, rows in enumerate(p.rows)]
        self._groups = [(part, group) for part, group, rows in groups if rows]
        self._edges = [0, *accumulate(rows for *_, rows in groups if rows)]
        self.total, self.lengths = self._edges[-1], [sum(part.rows) for part in self._parts]
        self._open: _Cursor | None = None

    def _read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        names = list(names)
        if start >= stop:
            return [self._read(names, 0, 1)[0].slice(0, 0)]
        if self._open is None or self._open.names != names or start < self._open.low:
            group = bisect_right(self._edges, start) - 1
            self._open = _Cursor(names, self._batches(names, group), self._edges[group])
        batches = self._open.take(start, stop)
        if sum(batch.num_rows for batch in batches) != stop - start:
            what = "has fewer rows than its metadata state"
            raise DataError(what, file=self.paths[0], remedy=_REMEDY)
        return batches

    def _batches(self, names: list[str], first: int) -> Iterator[Any]:
        """Yield all batches, starting at the row group `first`."""
        for part, group in self._groups[first:]:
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

    def __init__(self, names: list[str], batches: Iterator[Any], first: int) -> None:
        self.names = names
        self.low = self.high = first
        self._batches = batches
        self._buffered: list[Any] = []

    def take(self, start: int, stop: int) -> list[Any]:
        """Return the batches of the rows [start, stop); `start` must be at least `low`."""
        while self.high < stop and (batch := next(self._batches, None)) is not None:
            self._buffered.append(batch)
            self.high += batch.num_rows
            while self._buffered and self.low + self._buffered[0].num_rows <= start:
                self.low += self._buffered.pop(0).num_rows
        edges = list(accumulate(map(len, self._buffered), initial=self.low))
        return [self._buffered[n][low:high] for n, low, high in overlaps(edges, start, stop)]


def _open(path: Path, peek: bool, text: str) -> ArrowFile:
    is_json = path.name.lower().endswith(JSON_SUFFIXES)
    try:
        with path.open("rb") as raw:
            signature = raw.read(4)
        if signature == b"PAR1":
            return _open_parquet(path)
        if signature == b"ARRO":
            file = ipc.open_file(arrow.memory_map(str(path)))
            return _of_batches(path, file.schema, file.get_batch, file.num_record_batches)
        if is_json:
            table = _read_json(path, peek, text)
        else:
            table = ipc.open_stream(arrow.memory_map(str(path))).read_all()
        batches = table.to_batches()
        return _of_batches(path, table.schema, batches.__getitem__, len(batches))
    except DAMAGED as error:
        raise unusable(error, path, _JSON_REMEDY if is_json else _REMEDY) from error


def _read_json(path: Path, peek: bool, text: str) -> Any:
    """Parse a JSONL file. Nested keys become columns such as "meta.site"."""

    def parse(fields: Sequence[Any], others: str = "infer") -> Any:
        stream = arrow.input_stream(str(path))  # decompresses by the suffix
        if peek:
            lines = io.BufferedReader(stream)
            stream = arrow.BufferReader(next(filter(bytes.strip, lines), b""))
        options = json.ParseOptions(arrow.schema(fields), unexpected_field_behavior=others)
        return json.read_json(stream, json.ReadOptions(False, LINE_BYTES), options)

    if text:
        return parse([(text, arrow.string())], "ignore")
    table = parse([])
    if path.suffix.lower() == ".json" and table.num_rows == 1 and not peek:
        raise ValueError("it holds a single JSON object")
    # Arrow converts date strings to UTC timestamps, and integers beyond int64 to floats.
    fields = [_keep_strings(field) for field in table.schema]
    table = table if fields == list(table.schema) else parse(fields)
    for index, (field, cells) in enumerate(zip(fields, table.columns, strict=True)):
        if field.type == arrow.float64() and (compute.max(cells).as_py() or 0) >= 2.0**63:
            with suppress(arrow.ArrowInvalid):  # not all cells are integers
                exact = parse([(field.name, arrow.decimal128(38))], "ignore").column(0)
                table = table.set_column(index, field.name, exact.cast(arrow.string()))
    while any(map(arrow.types.is_struct, table.schema.types)):
        table = table.flatten()
    return table


def _keep_strings(field: Any) -> Any:
    if arrow.types.is_struct(field.type):
        return field.with_type(arrow.struct(map(_keep_strings, field.type)))
    return field.with_type(arrow.string()) if arrow.types.is_timestamp(field.type) else field


def _with_constants(part: ArrowFile, constants: Mapping[str, str | None]) -> ArrowFile:
    """Add string columns that have the same value in every row, unless the file has them."""
    constants = {name: value for name, value in constants.items() if name not in part.schema.names}
    schema = arrow.schema([*part.schema, *((name, arrow.string()) for name in constants)])

    def batches(group: int, names: list[str]) -> Iterator[Any]:
        stored = [name for name in names if name not in constants]
        for batch in part.batches(group, stored or part.schema.names[:1]):
            added = [arrow.repeat(one(value), len(batch)) for value in constants.values()]
            yield arrow.record_batch([*batch.columns, *added], [*batch.schema.names, *constants])

    schema = schema.with_metadata(part.schema.metadata or {})
    return part._replace(schema=schema, batches=batches) if constants else part


def _open_parquet(path: Path) -> ArrowFile:
    columns = parquet.read_metadata(path).num_columns
    size = max(1 << 12, min(1 << 18, BUFFERS // max(1, columns)))
    stored = parquet.ParquetFile(path, pre_buffer=False, buffer_size=size)
    about = stored.metadata
    rows = [about.row_group(group).num_rows for group in range(about.num_row_groups)]

    def batches(group: int, names: list[str]) -> Iterator[Any]:
        # Rows with images are large, so the batches of a large row group get fewer rows.
        count = min(
            ROWS, 1 + rows[group] * BATCH_BYTES // (1 + about.row_group(group).total_byte_size)
        )
        return stored.iter_batches(count, [group], names, use_threads=False)  # type: ignore[no-any-return]

    return ArrowFile(path, stored.schema_arrow, rows, batches)


def _of_batches(path: Path, schema: Any, get_batch: Callable[[int], Any], count: int) -> ArrowFile:
    _ = schema.names, list(map(str, schema.types))  # raises for names that are not UTF-8
    rows = [get_batch(group).num_rows for group in range(count)]

    def batches(group: int, names: list[str]) -> Iterator[Any]:
        batch = get_batch(group).select(names)
        yield from (batch.slice(low, ROWS) for low in range(0, batch.num_rows, ROWS))

    return ArrowFile(path, schema, rows, batches)


def _check_schema(part: ArrowFile, first: ArrowFile) -> None:
    """Check that a file has the first file's column names and types."""
    check_same_columns((first.path, first.schema.names), (part.path, part.schema.names))
    for name in unique_names(part.schema.names, part.path):
        kind, expected = (file.schema.field(name).type for file in (part, first))
        if kind != expected:
            what = f"the column {name!r} holds {kind}, but {expected} in {first.path}"
            remedy = "convert the column to one type in all files"
            raise DataError(what, file=part.path, column=name, remedy=remedy)
