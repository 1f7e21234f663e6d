"""Tables with random access to rows (Parquet, Arrow, HDF5, DataFrames), and their list columns."""

from __future__ import annotations

import re
from abc import abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from copy import copy
from typing import Any

import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute
from numpy.typing import NDArray

from mpidl.data.schema.plan_options import write_option
from mpidl.data.schema.ragged import Ragged
from mpidl.data.tables.arrays import to_arrow, to_numpy, to_texts
from mpidl.data.tables.columns.dates import dates_to_seconds, is_text
from mpidl.data.tables.source import Piece, TableFile, note_names
from mpidl.errors import DataError

ROWS = 1 << 16  # in memory at a time
# The frequency of pandas periods -> the NumPy unit in which they count from 1970
_PERIODS = {"Y": "Y", "Q": "3M", "M": "M", "W": "W", "D": "D", "h": "h", "min": "m", "s": "s"}
Share = tuple[int, int]  # rank and number of ranks


class StoredTable(TableFile):
    """A table with random access to its rows.

    Attributes:
        total: Number of rows.
        share: This rank and the number of ranks that split the rows.
    """

    schema: Any
    total: int
    share: Share = (0, 1)
    units: Mapping[str, str] = {}

    @abstractmethod
    def read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        """Return the rows [start, stop) of the whole table as one or more record batches."""

    @property
    def own(self) -> tuple[int, int]:
        """Return the (start, stop) range of this rank's rows."""
        rank, ranks = self.share
        return self.total * rank // ranks, self.total * (rank + 1) // ranks

    def pieces(
        self, names: Sequence[str], types: Mapping[str, Any] | None = None
    ) -> Iterator[Piece]:
        first, last = self.own
        for low in range(first, last, ROWS):
            for batch in self.read(names, low, min(low + ROWS, last)):
                yield Piece(low - first, batch)
                low += batch.num_rows

    def whole(self) -> TableFile:
        view = copy(self)
        view.share = (0, 1)
        return view

    def sampled(self, rows: int) -> TableFile:
        """Return the table itself: with random access, the caller can sample any rows."""
        return self


class HeldTable(StoredTable):
    """A `StoredTable` whose rows are all in memory."""

    _table: Any  # of Arrow

    def read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        rows = self._table.select(list(names)).slice(start, stop - start).combine_chunks()
        if not rows.num_rows:
            return [arrow.record_batch([column.combine_chunks() for column in rows], list(names))]
        batches: Sequence[Any] = rows.to_batches()
        return batches


class RenamedColumns(StoredTable):
    """A view of a `StoredTable` with the new column `names`, in column order."""

    def __init__(self, file: StoredTable, names: Sequence[str]) -> None:
        self._file, self.names = file, tuple(names)
        self._origins = dict(zip(names, file.names, strict=True))
        self.schema = arrow.schema(
            [file.schema.field(old).with_name(name) for name, old in self._origins.items()]
        )
        self.units = {n: file.units[old] for n, old in self._origins.items() if old in file.units}
        self.notes = (*file.notes, *note_names(self._origins))
        self.total, self.share, self.lengths = file.total, file.share, file.lengths

    def place(self, row: int) -> str:
        return self._file.place(row)

    def read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        batches = self._file.read([self._origins[name] for name in names], start, stop)
        return [batch.rename_columns(list(names)) for batch in batches]

    def whole(self) -> TableFile:
        view, whole = copy(self), self._file.whole()
        assert isinstance(whole, StoredTable)
        view._file, view.share = whole, whole.share
        return view


class PlainColumns(RenamedColumns):
    """A view of a `StoredTable` without the types of pandas. Durations in `numbers` are seconds."""

    def __init__(self, file: StoredTable, numbers: Collection[str]) -> None:
        super().__init__(file, file.names)
        self._fields = {
            field.name: field
            for field in file.schema
            if _pandas_type(field)
            or (arrow.types.is_dictionary(field.type) and not is_text(field.type))
            or (arrow.types.is_duration(field.type) and field.name in numbers)
        }
        for name, field in self._fields.items():
            plain = arrow.field(name, _to_plain(arrow.nulls(0, field.type), field).type)
            self.schema = self.schema.set(self.names.index(name), plain)

    def read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        batches = self._file.read(names, start, stop)
        for place, name in enumerate(names):
            if field := self._fields.get(name):
                batches = [b.set_column(place, name, _to_plain(b[name], field)) for b in batches]
        return batches


def _pandas_type(field: Any) -> str:
    """Return the JSON parameters of a pandas period or interval, also without pandas, or ""."""
    metadata = field.metadata or {}
    if getattr(field.type, "extension_name", "").startswith("pandas."):
        return str(field.type.__arrow_ext_serialize__())
    is_pandas = metadata.get(b"ARROW:extension:name", b"").startswith(b"pandas.")
    return str(metadata.get(b"ARROW:extension:metadata")) if is_pandas else ""


def _to_plain(column: Any, field: Any) -> Any:
    """Decode categories; convert intervals to strings, periods to times, durations to seconds."""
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
        raise error(
            f"the column {name!r} holds {kind}, which is not a number",
            f"ignore it with {write_option('--read', name, 'drop')}",
        )
    if column.null_count:
        raise error(f"a list in column {name!r} has a null", "replace the nulls with NaN")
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
        raise DataError(
            f"the column {name!r} holds {kind}, but a list type is expected",
            file=where,
            column=name,
            remedy=f"ignore it with {write_option('--read', name, 'drop')}",
        )
    lengths = np.unique(to_numpy(column.value_lengths()))
    if len(lengths) > 1:
        raise DataError(
            f"the column {name!r} holds lists of {lengths[0]} to {lengths[-1]} elements",
            file=where,
            column=name,
            remedy="pad them to one length; only the outermost lists of a feature may differ",
        )
    return int(lengths[0]) if len(lengths) else 1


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
