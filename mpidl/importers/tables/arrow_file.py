"""Reads row ranges of Parquet and Arrow files with bounded memory, and JSONL files as a whole."""

from __future__ import annotations

import io
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pyarrow as arrow
from pyarrow import compute, ipc, json, parquet

from mpidl.base.files.nesting import find_nesting_problem
from mpidl.data.schema.ranges import overlaps
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import MALFORMED, unusable
from mpidl.errors import DataError
from mpidl.importers.tables.arrays import one
from mpidl.importers.tables.folders import (
    JSON_SUFFIXES,
    inner_suffix,
    list_table_files,
    partition_columns,
)
from mpidl.importers.tables.source import check_same_columns
from mpidl.importers.tables.stored import ROWS, StoredTable, unique_names
from mpidl.importers.tables.text.content import TextBytes, open_bytes
from mpidl.storage import is_sealed
from mpidl.storage.reading import open_plaintext

_REMEDY = "copy the file again; Parquet, Feather 2, and Arrow files and streams can be read"
_JSON_REMEDY = (
    "write one JSON object per line, or an array of them, with one type per key and null for "
    "missing values; pandas converts other JSON: read_json(OLD).to_json(NEW, orient='records')"
)
LINE_BYTES = 64 << 20  # longest line of a JSONL file
BUFFERS = 64 << 20  # total size of the column read buffers of a Parquet file
BATCH_BYTES = 256 << 20
DAMAGED = (*MALFORMED, arrow.ArrowException, RecursionError)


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
        peek: Open only the first file.
        batch_bytes: The approximate size of the Parquet rows that are decoded at a time.
        encoding: The encoding of JSON files; see `open_bytes`.

    Attributes:
        edges: The first row of each row group, and the number of rows.

    Raises:
        DataError: A file is unreadable, or its schema differs from the first file's.
    """

    has_nulls = True

    def __init__(
        self,
        paths: Sequence[Path],
        share: tuple[int, int] = (0, 1),
        named: Collection[str] = (),
        *,
        peek: bool = False,
        batch_bytes: int = BATCH_BYTES,
        encoding: str | None = None,
    ) -> None:
        files, constants = list_table_files(paths), partition_columns(paths, named)
        self._parts = [
            _with_constants(
                _open(path, batch_bytes, encoding), {k: v[index] for k, v in constants.items()}
            )
            for index, path in enumerate(files[:1] if peek else files)
        ]
        self.paths, self.share = files, share
        self.schema = self._parts[0].schema
        self.names = unique_names(self.schema.names, paths[0])
        for part in self._parts[1:]:
            _check_schema(part, self._parts[0])
        groups = [(p, group, rows) for p in self._parts for group, rows in enumerate(p.rows)]
        self._groups = [(part, group) for part, group, rows in groups if rows]
        self.edges = [0, *accumulate(rows for *_, rows in groups if rows)]
        self.total, self.lengths = self.edges[-1], [sum(part.rows) for part in self._parts]
        self._open: _Cursor | None = None

    def _read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        names = list(names)
        if start >= stop:
            return [self._read(names, 0, 1)[0].slice(0, 0)]
        group = bisect_right(self.edges, start) - 1
        if (
            self._open is None
            or self._open.names != names
            or start < self._open.low
            or self.edges[group] > self._open.high
        ):
            self._open = _Cursor(names, self._batches(names, group), self.edges[group])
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


def _open(path: Path, batch_bytes: int, encoding: str | None) -> ArrowFile:
    is_json = inner_suffix(path) in JSON_SUFFIXES
    try:
        with open_plaintext(path) as raw:
            signature = raw.read(4)
        decrypted = arrow.PythonFile(open_plaintext(path), "r") if is_sealed(path) else None
        if signature == b"PAR1":
            return _open_parquet(path, decrypted or path, batch_bytes)
        if signature == b"ARRO":
            file = ipc.open_file(decrypted or arrow.memory_map(str(path)))
            return _of_batches(path, file.schema, file.get_batch, file.num_record_batches)
        if is_json:
            table = _read_json(open_bytes(path, encoding))
        else:
            table = ipc.open_stream(decrypted or arrow.memory_map(str(path))).read_all()
        batches = table.to_batches()
        return _of_batches(path, table.schema, batches.__getitem__, len(batches))
    except DAMAGED as error:
        raise unusable(error, path, _JSON_REMEDY if is_json else _REMEDY) from error


def _read_json(text: TextBytes) -> Any:
    """Parse JSONL, or an array of objects. Nested keys become columns such as "meta.site"."""
    reopen = text.open
    if is_array := text.head(1024).lstrip().startswith(b"["):
        with text.open() as stream:
            records = msgspec.json.decode(stream.read(), type=list[msgspec.Raw])
        lines = b"\n".join(msgspec.json.format(record, indent=-1) for record in records)
        reopen = partial(arrow.BufferReader, lines)

    def parse(fields: Sequence[Any], others: str = "infer") -> Any:
        options = json.ParseOptions(arrow.schema(fields), unexpected_field_behavior=others)
        with reopen() as stream:
            return json.read_json(stream, json.ReadOptions(False, LINE_BYTES), options)

    _check_lines(text, reopen)
    table = parse([])
    if inner_suffix(text.path) == ".json" and table.num_rows == 1 and not is_array:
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


def _check_lines(text: TextBytes, reopen: Callable[[], Any]) -> None:
    """Reject lines that are not text, or would overflow the stack or the buffer of the parser."""
    with reopen() as stream:
        file = io.BufferedReader(arrow.input_stream(stream, compression=None))
        for number, line in enumerate(iter(lambda: file.readline(LINE_BYTES), b""), 1):
            if problem := "is too long" if len(line) == LINE_BYTES else find_nesting_problem(line):
                what = f"line {number} {problem}"
                raise DataError(what, file=text.path, remedy="correct that line")
            if "\0" in line.decode():
                raise text.explain_undecodable(f"zero byte in line {number}")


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


def _open_parquet(path: Path, source: Any, batch_bytes: int) -> ArrowFile:
    about = parquet.read_metadata(source)
    size = max(1 << 12, min(1 << 18, BUFFERS // max(1, about.num_columns)))
    stored = parquet.ParquetFile(source, metadata=about, pre_buffer=False, buffer_size=size)
    rows = [about.row_group(group).num_rows for group in range(about.num_row_groups)]

    def batches(group: int, names: list[str]) -> Iterator[Any]:
        # Rows with images are large, so the batches of a large row group get fewer rows.
        count = min(
            ROWS, 1 + rows[group] * batch_bytes // (1 + about.row_group(group).total_byte_size)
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
            raise DataError(
                what, file=part.path, column=name, remedy=or_opener(remedy, "convert it")
            )
