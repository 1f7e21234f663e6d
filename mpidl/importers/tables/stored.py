"""Tables with random access to rows (Parquet, Arrow, HDF5, DataFrames), and their list columns."""

from __future__ import annotations

import re
from abc import abstractmethod
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from copy import copy
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute
from numpy.typing import NDArray

from mpidl.data.schema.missing import fill_masked
from mpidl.data.schema.plan_options import write_option
from mpidl.data.schema.ragged import Ragged
from mpidl.data.schema.ranges import overlaps
from mpidl.data.sources.questions import or_opener, suggest_option
from mpidl.errors import DataError
from mpidl.importers.tables.arrays import to_arrow, to_numpy, to_texts
from mpidl.importers.tables.columns.dates import dates_to_seconds, is_text
from mpidl.importers.tables.source import Piece, TableFile

ROWS = 1 << 16  # rows that are read at a time
# The frequency of pandas periods -> the NumPy unit in which they count from 1970
_PERIODS = {"Y": "Y", "Q": "3M", "M": "M", "W": "W", "D": "D", "h": "h", "min": "m", "s": "s"}


class StoredTable(TableFile):
    """A table with random access to its rows.

    Attributes:
        total: Number of rows.
        paths: The files, whose numbers of rows are `lengths`.
        share: This rank and the number of ranks that split the rows.
    """

    schema: Any
    total: int
    paths: Sequence[Path] = ()
    share: tuple[int, int] = (0, 1)
    _converted: Mapping[str, Any] = {}  # the Arrow fields that `_to_plain` converts

    @abstractmethod
    def _read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        """Return rows as `read` does, but with the column names and types of the file."""

    def read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        """Return the rows [start, stop) of the whole table as one or more record batches."""
        batches = self._read([self.origins.get(name, name) for name in names], start, stop)
        for place, name in enumerate(names):
            if field := self._converted.get(name):
                batches = [b.set_column(place, name, _to_plain(b[place], field)) for b in batches]
        return [batch.rename_columns(list(names)) for batch in batches] if self.origins else batches

    @property
    def first_row(self) -> int:
        """Return the index in the whole table of this rank's first row."""
        return self.total * self.share[0] // self.share[1]

    def pieces(self, names: Sequence[str]) -> Iterator[Piece]:
        first, last = self.first_row, self.total * (self.share[0] + 1) // self.share[1]
        for low in range(first, last, ROWS):
            for batch in self.read(names, low, min(low + ROWS, last)):
                yield Piece(low - first, batch)
                low += batch.num_rows

    def place(self, row: int) -> str:
        file, row = self.locate(row)
        return f"row {row}" + (f" of {self.paths[file].name}" if len(self.paths) > 1 else "")

    def locate(self, row: int) -> tuple[int, int]:
        """Return the index of the file that has this rank's row `row`, and the row in that file."""
        row += self.first_row
        return next(overlaps([0, *accumulate(self.lengths)], row, row + 1), (0, row))[:2]

    def whole(self) -> TableFile:
        view = copy(self)
        view.share = (0, 1)
        return view

    def plain(self, numbers: Collection[str], share: tuple[int, int]) -> StoredTable:
        """Return a rank's view without the types of pandas. Durations in `numbers` are seconds."""
        view = copy(self)
        fields = {n: field.with_name(n) for n, field in zip(self.names, self.schema, strict=True)}
        view._converted = {
            name: field
            for name, field in fields.items()
            if _pandas_type(field)
            or _has_view_categories(field.type)
            or (arrow.types.is_dictionary(field.type) and not is_text(field.type))
            or (arrow.types.is_duration(field.type) and name in numbers)
        }
        for name, field in view._converted.items():
            fields[name] = arrow.field(name, _to_plain(arrow.nulls(0, field.type), field).type)
        view.schema, view.share = arrow.schema(fields.values()), share
        return view


class HeldTable(StoredTable):
    """A `StoredTable` whose rows are all in memory."""

    _table: Any  # a `pyarrow.Table`

    def _read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        rows = self._table.select(list(names)).slice(start, stop - start).combine_chunks()
        if not rows.num_rows:
            return [arrow.record_batch([column.combine_chunks() for column in rows], list(names))]
        return list(rows.to_batches())


def unique_names(names: Sequence[str], where: Path | str) -> tuple[str, ...]:
    """Return the column names; raise a `DataError` if two of them are equal."""
    for name in [name for name, count in Counter(names).items() if count > 1][:1]:
        what = f"has several columns {name!r}"
        raise DataError(what, file=where, column=name, remedy="give each column its own name")
    return tuple(names)


def unusable_type(kind: Any, name: str, where: str) -> DataError:
    """Return the error for a column whose Arrow type `kind` cannot be converted to numbers."""
    what = f"the column {name!r} holds {kind}, which is not a number or a list of numbers"
    remedy = "ignore it with " + suggest_option(write_option("--read", name, "drop"))
    return DataError(
        what, file=where, column=name, remedy=or_opener(remedy, "convert it to numbers")
    )


def _pandas_type(field: Any) -> str:
    """Return the JSON parameters of a field of pandas periods or intervals; else return ""."""
    metadata = field.metadata or {}
    if getattr(field.type, "extension_name", "").startswith("pandas."):
        return str(field.type.__arrow_ext_serialize__())
    is_pandas = metadata.get(b"ARROW:extension:name", b"").startswith(b"pandas.")
    return str(metadata.get(b"ARROW:extension:metadata")) if is_pandas else ""


def _has_view_categories(kind: arrow.DataType) -> bool:
    """Return whether categories are string views, which Polars writes and pyarrow cannot decode."""
    return bool(arrow.types.is_dictionary(kind) and kind.value_type == arrow.string_view())


def _to_plain(column: Any, field: Any) -> Any:
    """Decode categories; convert intervals to strings, periods to times, durations to seconds."""
    if _has_view_categories(column.type):
        strings = column.dictionary.cast(arrow.string())
        return arrow.DictionaryArray.from_arrays(column.indices, strings)
    if arrow.types.is_dictionary(column.type):
        return _to_plain(column.dictionary, field).take(column.indices)
    column = getattr(column, "storage", column)
    if arrow.types.is_duration(column.type):
        return to_arrow(dates_to_seconds(column))
    if arrow.types.is_struct(column.type):
        cells = (cell.values() if cell else () for cell in column.to_pylist())
        return to_texts([" to ".join(map(str, ends)) for ends in cells])
    frequency = re.search(r'"freq": "\d*(\w+)', _pandas_type(field))
    if frequency and (unit := _PERIODS.get(frequency[1])) and column.type == arrow.int64():
        seconds = to_numpy(column).astype(f"datetime64[{unit}]").astype("datetime64[s]")
        times = to_arrow(seconds.astype(np.int64)).cast(arrow.timestamp("s"))
        return compute.if_else(column.is_valid(), times, arrow.nulls(1, times.type)[0])
    return column


def is_array(kind: Any) -> bool:
    """Return whether an Arrow type holds an array in each cell."""
    return bool(arrow.types.is_nested(kind) or isinstance(kind, arrow.BaseExtensionType))


def lists_to_array(column: Any, name: str, where: str) -> NDArray[Any]:
    """Convert a column of equally long, possibly nested lists to an array (rows, *shape).

    Raises:
        DataError: The column is not numeric, has nulls, or has lists of different lengths.
    """

    def error(what: str, remedy: str) -> DataError:
        return DataError(what, file=where, column=name, remedy=remedy)

    shape: list[int] = []
    if column.null_count:
        raise error(f"a row has no value in column {name!r}", "remove that row or column")
    if isinstance(column, arrow.ExtensionArray):  # FixedShapeTensor
        shape = list(getattr(column.type, "shape", ()))
        permutation = getattr(column.type, "permutation", None)
        column = column.storage
        if permutation not in (None, list(range(len(shape)))):
            what = f"the column {name!r} holds tensors of permuted axes"
            raise error(what, "store them in C order")
    rows, lists = len(column), []
    while arrow.types.is_nested(column.type):
        lists.append(_length(column, name, where))
        column = column.flatten()
    kind = column.type
    if not is_number_type(kind):
        raise unusable_type(kind, name, where)
    if column.null_count and arrow.types.is_floating(kind):  # pandas writes NaN as null
        column = column.fill_null(float("nan"))
    if column.null_count:
        remedy = "store the lists as floats, in which a null is a missing value"
        raise error(f"a list in column {name!r} has a null", remedy)
    if arrow.types.is_decimal(kind):
        column = column.cast(arrow.float64())
    return to_numpy(column).reshape(rows, *(shape or lists))


def has_any_length(kind: Any) -> bool:
    """Return whether an Arrow type is a list whose length is not fixed."""
    return bool(arrow.types.is_list(kind) or arrow.types.is_large_list(kind))


def lists_to_ragged(column: Any, name: str, where: str, row_shape: Sequence[int] = ()) -> Ragged:
    """Convert variable-length lists to a `Ragged`. Lists nested in them must be equally long.

    Args:
        row_shape: The shape of a list element, which cannot be inferred if all lists are empty.

    Raises:
        DataError: As `lists_to_array`.
    """
    rows = (
        column if column.null_count else arrow.FixedSizeListArray.from_arrays(column.flatten(), 1)
    )
    values = lists_to_array(rows, name, where)[:, 0]
    values = values if len(values) else values.reshape(0, *row_shape)
    return Ragged(values, to_numpy(column.value_lengths()).astype(np.int64)[:, None])


def is_number_type(kind: Any) -> bool:
    """Return whether an Arrow type is numeric or boolean."""
    return bool(
        arrow.types.is_integer(kind)
        or arrow.types.is_floating(kind)
        or arrow.types.is_boolean(kind)
        or arrow.types.is_decimal(kind)
    )


def _length(column: Any, name: str, where: str) -> int:
    """Return the common length of a column's lists; raise a `DataError` if there is none."""
    kind = column.type
    if arrow.types.is_fixed_size_list(kind):
        return int(kind.list_size)
    if not has_any_length(kind):
        raise unusable_type(kind, name, where)
    lengths = np.unique(to_numpy(column.value_lengths()))
    if len(lengths) > 1:
        raise DataError(
            f"the column {name!r} holds lists of {lengths[0]} to {lengths[-1]} elements",
            file=where,
            column=name,
            remedy=or_opener(
                "pad them to one length; only the outermost lists of a feature may differ",
                "pad the lists",
            ),
        )
    return int(lengths[0]) if len(lengths) else 1


class FrameTable(HeldTable):
    """A DataFrame in memory.

    Args:
        frame: An object with a `columns` attribute that is indexed by column name.

    Raises:
        DataError: Two columns have the same name.
    """

    has_nulls = True

    def __init__(self, frame: Any) -> None:
        self._table = frame_to_table(frame)
        self.names = tuple(self._table.column_names)
        self.schema = self._table.schema
        self.total = len(frame)


def frame_to_table(frame: Any) -> arrow.Table:
    """Convert the columns of a DataFrame. A complex column becomes NAME.real and NAME.imag.

    Raises:
        DataError: Two columns have the same name.
    """
    names = unique_names([str(name) for name in frame.columns], "x")
    columns = []
    for name, key in zip(names, frame.columns, strict=True):
        if getattr(getattr(frame[key], "dtype", None), "kind", "") == "c":
            values = np.asarray(frame[key])
            columns += [(f"{name}.real", values.real), (f"{name}.imag", values.imag)]
        else:
            columns.append((name, frame[key]))
    names = unique_names([name for name, _ in columns], "x")
    return arrow.table([_to_arrow(column) for _, column in columns], list(names))


def _to_arrow(column: Any) -> Any:
    """Convert a column to Arrow, falling back to strings for mixed object types."""
    if hasattr(column, "to_arrow"):  # a polars Series
        return column.to_arrow()
    if getattr(getattr(column, "dtype", None), "kind", "") == "O":
        cells = list(column)
        if any(map(_is_swapped, cells)):  # Arrow would take their bytes as they are
            cells = [c.astype(c.dtype.newbyteorder()) if _is_swapped(c) else c for c in cells]
            column = cells
        column = column if (filled := fill_masked(cells)) is cells else filled
    try:
        return arrow.array(column, from_pandas=True)
    except (arrow.ArrowException, TypeError, ValueError):
        return arrow.array(
            [None if is_missing(cell) else str(cell) for cell in column], arrow.string()
        )


def _is_swapped(cell: object) -> bool:
    return isinstance(cell, np.ndarray) and not cell.dtype.isnative


def decode_pandas_categories(table: arrow.Table) -> arrow.Table:
    """Decode categories of intervals or periods, which Arrow's streams cannot hold."""
    for place, field in enumerate(table.schema):
        if arrow.types.is_dictionary(field.type) and is_array(field.type.value_type):
            chunks = [_to_plain(chunk, field) for chunk in table.column(place).chunks]
            table = table.set_column(place, field.name, arrow.chunked_array(chunks))
    return table


def is_missing(value: Any) -> bool:
    """Return whether a value is None, NaN, or pandas' NA or NaT."""
    return value is None or type(value).__name__ in ("NAType", "NaTType") or bool(value != value)
