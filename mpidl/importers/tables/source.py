"""Defines `TableFile`, which yields each rank's share of a table as Arrow record batches."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from mpidl.data.schema.plan import LinePlan
from mpidl.errors import DataError

_Table = TypeVar("_Table", bound="TableFile")


class Piece(NamedTuple):
    """Consecutive rows of a table.

    Attributes:
        start: Index of the first row among this rank's rows.
        batch: A `pyarrow.RecordBatch` with the requested columns, in the requested order.
    """

    start: int
    batch: Any


class TableFile(ABC):
    """A table in one file, or in several concatenated files with the same columns.

    The rows are split among the ranks in order. No method is collective, so each may fail on a
    single rank.

    Attributes:
        names: Unique column names; generated if the file has none.
        named: Whether the names come from the file.
        notes: Assumptions made about the file, for the user.
        units: The unit of each column for which the file states one.
        total: Number of rows over all ranks, if known before reading.
        lengths: Number of rows in each file; may be empty for a single file.
        separator: Column separator of a text file.
        lines: The user's choice of lines in a text file, which the reading plan stores.
        origins: The name in the file of each renamed column.
        comma: Whether floats are parsed from text with decimal commas.
        has_empty_rows: Whether rows of a text file may have been skipped for having no value.
        has_nulls: Whether the format has nulls, so that it needs no string for a missing value.
    """

    names: tuple[str, ...]
    named: bool = True
    notes: tuple[str, ...] = ()
    units: Mapping[str, str] = {}
    total: int | None = None
    lengths: Sequence[int] = ()
    separator: str = ","
    lines: LinePlan | None = None
    origins: Mapping[str, str] = {}
    comma: bool = False
    has_empty_rows: bool = False
    has_nulls: bool = False

    @abstractmethod
    def pieces(self, names: Sequence[str]) -> Iterator[Piece]:
        """Read this rank's rows of the columns `names` from the file, and yield them in batches.

        Cells of text files are strings without quotes and surrounding spaces, and empty if missing.
        Cells of other files keep their types, and are null if missing.

        Raises:
            DataError: A row is malformed. The message names the file and line.
        """

    @abstractmethod
    def place(self, row: int) -> str:
        """Return the location of this rank's row `row`, such as "line 17"."""

    @abstractmethod
    def whole(self) -> TableFile:
        """Return a view of the table in which this rank has all rows."""

    def sampled(self, rows: int) -> TableFile:
        """Return about `rows` evenly spaced rows, or the whole table if it has random access."""
        return self

    def renamed(self: _Table, names: Sequence[str]) -> _Table:
        """Return a view of the table with the new column `names`, given in column order."""
        view = copy(self)
        view.names = tuple(names)
        view.origins = {new: old for new, old in zip(names, self.names, strict=True) if new != old}
        pairs = zip(names, self.names, strict=True)
        view.units = {new: self.units[old] for new, old in pairs if old in self.units}
        changes = [f"{old!r} as {new!r}" for new, old in view.origins.items()][:20]
        if changes and self.named:
            view.notes += (f"columns are read under other names: {', '.join(changes)}",)
        elif changes:
            view.notes += (f"the columns get the names that the model knows: {', '.join(names)}",)
        return view


def check_same_columns(*files: tuple[Path, Sequence[str]]) -> None:
    """Raise a `DataError` if two files, given as (path, column names), have different columns."""
    for (path, names), (other, others) in (files, files[::-1]):
        for name in sorted(set(names) - set(others))[:1]:
            remedy = "give files with the same columns together, or shard each file separately"
            if set(others) - set(names):
                remedy += "; if one has the labels of the other's rows, give it to --label-files"
            what = f"lacks the column {name!r}, which {path.name} has"
            raise DataError(what, file=other, column=name, remedy=remedy)


def cell_error(cell: tuple[str, str], name: str, where: str, what: str, remedy: str) -> DataError:
    """Return the error for a `cell` (its location and its text) in column `name`."""
    what = f"{cell[0]} has {cell[1][:40]!r} in column {name!r}, {what}"
    return DataError(what, file=where, column=name, remedy=remedy)
