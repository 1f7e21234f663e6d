"""Presents the DataFrames of the user's function as one table."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from pathlib import Path

import pyarrow as arrow
import pyarrow.compute as compute

from mpidl.data.schema.ranges import overlaps
from mpidl.data.sources.source import name_files
from mpidl.errors import DataError
from mpidl.importers.opener.file import require_results
from mpidl.importers.tables.stored import StoredTable


class SpooledTable(StoredTable):
    """The concatenated results for some files, with the widest type of each column.

    Raises:
        DataError: A column has incompatible types, such as numbers and strings.
    """

    def __init__(self, paths: Sequence[Path]) -> None:
        self.paths = paths
        self._loaders: list[Callable[[], arrow.Table]] = []
        rows = []
        lengths = []
        schema = arrow.schema([])
        extents: dict[str, list[int]] = {}
        for path in paths:
            results = require_results(path)
            for load in results.loaders:
                table = load()
                try:
                    schemas = [schema, _describe_values(table)]
                    schema = arrow.unify_schemas(schemas, promote_options="permissive")
                except arrow.ArrowException as error:
                    what = f"the results of {results.origin} differ in a column's type: {error}"
                    remedy = "convert that column with astype"
                    raise DataError(what, file=path, option="--open", remedy=remedy) from error
                rows.append(table.num_rows)
                for name, limits in _find_integer_limits(table):
                    extents.setdefault(name, []).extend(limits)
            self._loaders += results.loaders
            lengths.append(sum(rows[-len(results.loaders) :]))
        self._stored_schema = _with_unsigned(schema, extents, paths)
        self.schema = self._stored_schema  # which `plain` replaces in its view
        self.names = tuple(schema.names)
        self.lengths = lengths
        self.total = sum(rows)
        self._edges = [0, *accumulate(rows)]

    def _read(self, names: Sequence[str], start: int, stop: int) -> Sequence[arrow.RecordBatch]:
        schema = arrow.schema(map(self._stored_schema.field, names))
        batches = []
        for number, low, high in list(overlaps(self._edges, start, stop)) or [(0, 0, 0)]:
            table = self._loaders[number]().slice(low, high - low)
            columns = [_copy_column(table[field.name], field.type) for field in schema]
            batches.append(arrow.record_batch(columns, schema=schema))
        return batches


def _describe_values(table: arrow.Table) -> arrow.Schema:
    """Return the schema without types for empty columns, which pandas takes for floats."""
    return arrow.schema(
        field.with_type(arrow.null()) if column.null_count == len(column) else field
        for field, column in zip(table.schema, table.columns, strict=True)
    )


def _find_integer_limits(table: arrow.Table) -> Iterator[tuple[str, Iterable[int]]]:
    for field, column in zip(table.schema, table.columns, strict=True):
        if arrow.types.is_integer(field.type) and column.null_count < len(column):
            yield field.name, compute.min_max(column).as_py().values()


def _with_unsigned(
    schema: arrow.Schema, extents: Mapping[str, list[int]], paths: Sequence[Path]
) -> arrow.Schema:
    """Keep uint64 where needed. Arrow unifies it with int64 to int64, which would overflow."""
    for place, field in enumerate(schema):
        if field.type == arrow.int64() and max(extents.get(field.name, [0])) >= 2**63:
            if min(extents[field.name]) < 0:
                what = f"column {field.name!r} has negative integers, and others from 2^63 on"
                remedy = "convert that column with astype(float), or with astype(str) for ids"
                raise DataError(what, file=name_files(paths), column=field.name, remedy=remedy)
            schema = schema.set(place, field.with_type(arrow.uint64()))
    return schema


def _copy_column(column: arrow.ChunkedArray, kind: arrow.DataType) -> arrow.Array:
    """Return a copy of a column, since a view would keep its whole result in memory."""
    if column.null_count == len(column):
        if isinstance(kind, arrow.BaseExtensionType):  # pyarrow 16 crashes on its own such nulls
            return kind.wrap_array(arrow.nulls(len(column), kind.storage_type))
        return arrow.nulls(len(column), kind)
    return arrow.concat_arrays(column.chunks).cast(kind, safe=False)
