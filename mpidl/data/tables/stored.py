"""Tables that give any of their rows at once, as those in columns: Parquet, Arrow, HDF5."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from typing import Any

import numpy as np
import pyarrow as arrow
from numpy.typing import NDArray

from mpidl.data.schema.plan_options import write_option
from mpidl.data.schema.ragged import Ragged
from mpidl.data.tables.arrays import to_numpy
from mpidl.data.tables.source import Piece, TableFile, note_names
from mpidl.errors import DataError

ROWS = 1 << 16  # in memory at a time
Share = tuple[int, int]  # rank and number of ranks


class StoredTable(TableFile):
    """A table with random access.

    Attributes:
        total: Its rows.
        share: Rank and number of ranks, which divide the rows.
    """

    schema: Any
    total: int
    share: Share = (0, 1)
    units: Mapping[str, str] = {}

    @abstractmethod
    def read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        """The rows [start, stop) of all as batches of these columns, at least one."""

    @abstractmethod
    def place(self, row: int) -> str:
        """See `TableFile.place`."""

    @property
    def own(self) -> tuple[int, int]:
        """The rows of this rank."""
        rank, ranks = self.share
        return self.total * rank // ranks, self.total * (rank + 1) // ranks

    def pieces(
        self, names: Sequence[str], types: Mapping[str, Any] | None = None
    ) -> Iterator[Piece]:
        """See `TableFile.pieces`."""
        first, last = self.own
        for low in range(first, last, ROWS):
            for batch in self.read(names, low, min(low + ROWS, last)):
                yield Piece(low - first, batch)
                low += batch.num_rows

    def whole(self) -> TableFile:
        """See `TableFile.whole`."""
        found = copy(self)
        found.share = (0, 1)
        return found

    def sampled(self, rows: int) -> TableFile:
        """See `TableFile.sampled`: all of it, as any rows can be read."""
        return self


class HeldTable(StoredTable):
    """Such a table whose rows are all in memory."""

    _table: Any  # of Arrow

    def read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        """See `StoredTable.read`."""
        rows = self._table.select(list(names)).slice(start, stop - start).combine_chunks()
        if not rows.num_rows:
            return [arrow.record_batch([column.combine_chunks() for column in rows], list(names))]
        found: Sequence[Any] = rows.to_batches()
        return found


class RenamedColumns(StoredTable):
    """Such a table whose columns have other names, as a trained model calls them.

    Args:
        names: New names of its columns, in their order.
    """

    def __init__(self, file: StoredTable, names: Sequence[str]) -> None:
        self._file, self.names = file, tuple(names)
        self._origins = dict(zip(names, file.names, strict=True))
        self.schema = arrow.schema(
            [file.schema.field(own).with_name(name) for name, own in self._origins.items()]
        )
        self.units = {n: file.units[own] for n, own in self._origins.items() if own in file.units}
        self.notes = (*file.notes, *note_names(self._origins))
        self.total, self.share = file.total, file.share

    def place(self, row: int) -> str:
        """See `TableFile.place`."""
        return self._file.place(row)

    def read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        """See `StoredTable.read`."""
        found = self._file.read([self._origins[name] for name in names], start, stop)
        return [batch.rename_columns(list(names)) for batch in found]

    def whole(self) -> TableFile:
        """See `TableFile.whole`."""
        whole = self._file.whole()
        assert isinstance(whole, StoredTable)
        return RenamedColumns(whole, self.names)


def is_array(kind: Any) -> bool:
    """Whether a column holds an array in each row."""
    return bool(arrow.types.is_nested(kind) or isinstance(kind, arrow.BaseExtensionType))


def lists_to_array(column: Any, name: str, where: str) -> NDArray[Any]:
    """(rows, *shape) numbers of a column of lists, which are dimensions.

    Raises:
        DataError: It holds something else, or lists of different lengths.
    """

    def error(what: str, remedy: str) -> DataError:
        return DataError(what, file=where, column=name, remedy=remedy)

    shape: list[int] = []
    if column.null_count:
        raise error(f"a row has no value in column {name!r}", "leave out that row or column")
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
            f"leave it out with {write_option('--read', name, 'drop')}",
        )
    if column.null_count:
        raise error(f"a list in column {name!r} has a gap", "write NaN into the gaps")
    if arrow.types.is_decimal(kind):
        column = column.cast(arrow.float64())
    return to_numpy(column).reshape(rows, *(shape or lists))


def has_any_length(kind: Any) -> bool:
    """Return whether an Arrow type is a list whose length is not fixed."""
    return bool(arrow.types.is_list(kind) or arrow.types.is_large_list(kind))


def lists_to_ragged(column: Any, name: str, where: str, row_shape: Sequence[int] = ()) -> Ragged:
    """Return a column of lists of any lengths; lists within them must have one length.

    Args:
        row_shape: The shape of an element, which a column of empty lists does not show.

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
    """Whether an Arrow type is one of numbers, or booleans."""
    return bool(
        arrow.types.is_integer(kind)
        or arrow.types.is_floating(kind)
        or arrow.types.is_boolean(kind)
        or arrow.types.is_decimal(kind)
    )


def _length(column: Any, name: str, where: str) -> int:
    """The one length of all lists of a column.

    Raises:
        DataError: They have several, or are no lists.
    """
    kind = column.type
    if arrow.types.is_fixed_size_list(kind):
        return int(kind.list_size)
    if not has_any_length(kind):
        raise DataError(
            f"the column {name!r} holds {kind}",
            file=where,
            column=name,
            remedy=f"leave it out with {write_option('--read', name, 'drop')}",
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
