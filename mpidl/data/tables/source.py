"""Defines `TableFile`, which yields each rank's share of a table as Arrow record batches."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from mpidl.data.schema.plan import LinePlan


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
    """

    names: tuple[str, ...]
    named: bool = True
    notes: tuple[str, ...] = ()
    units: Mapping[str, str]
    total: int | None = None
    lengths: Sequence[int] = ()
    separator: str = ","
    lines: LinePlan | None = None

    @abstractmethod
    def pieces(
        self, names: Sequence[str], types: Mapping[str, Any] | None = None
    ) -> Iterator[Piece]:
        """Yield this rank's rows of the columns `names` in order, reading them anew in batches.

        Cells of text files are strings without quotes and surrounding spaces, and empty if missing.
        Cells of other files keep their types, and are null if missing.

        Args:
            types: For text files, the Arrow type to parse each column as, such as float64. Missing
                numbers then become null. In a batch that fails to parse, the column stays strings.

        Raises:
            DataError: A row is malformed. The message names the file and line.
        """

    @abstractmethod
    def place(self, row: int) -> str:
        """Return the location of this rank's row `row`, such as "line 17"."""

    @abstractmethod
    def whole(self) -> TableFile:
        """Return a view of the table in which this rank has all rows."""

    @abstractmethod
    def sampled(self, rows: int) -> TableFile:
        """Return about `rows` evenly spaced rows, the same on all ranks, with little reading."""


def note_names(origins: Mapping[str, str]) -> tuple[str, ...]:
    """Return a note on renamed columns; `origins` maps new names to names in the file."""
    pairs = [f"{original!r} as {name!r}" for name, original in origins.items() if name != original]
    return (f"columns are taken as others: {', '.join(pairs[:20])}",) if pairs else ()


class RenamedTable(TableFile):
    """A view of a table with the new column `names`, in column order."""

    def __init__(self, file: TableFile, names: Sequence[str]) -> None:
        self._file = file
        self._origins = dict(zip(names, file.names, strict=True))
        self.names = tuple(names)
        self.notes = file.notes
        self.units = {
            name: file.units[old] for name, old in self._origins.items() if old in file.units
        }
        self.total, self.lengths = file.total, file.lengths
        self.separator = file.separator
        if file.named:
            self.notes += note_names(self._origins)
        elif self.names != file.names:
            self.notes += (f"its columns are taken as {', '.join(names)}, as the model knows them",)

    def pieces(
        self, names: Sequence[str], types: Mapping[str, Any] | None = None
    ) -> Iterator[Piece]:
        old_types = {self._origins[name]: kind for name, kind in (types or {}).items()}
        for start, batch in self._file.pieces([self._origins[name] for name in names], old_types):
            yield Piece(start, batch.rename_columns(list(names)))

    def place(self, row: int) -> str:
        return self._file.place(row)

    def whole(self) -> TableFile:
        return RenamedTable(self._file.whole(), self.names)

    def sampled(self, rows: int) -> TableFile:
        return RenamedTable(self._file.sampled(rows), self.names)
