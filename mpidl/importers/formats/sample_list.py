"""A table beside HDF5 files, with a row for each sample: its array, labels, ids and split."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.data.schema.field import FieldMetadata
from mpidl.data.schema.plan import ColumnPlan, ReadingPlan, SeriesPlan
from mpidl.data.sources.source import Roles, name_files
from mpidl.data.storage.hdf5 import is_hdf5
from mpidl.errors import DataError, nearest
from mpidl.importers.formats.tabular import CsvImporter, ParquetImporter


def is_sample_list(path: Path) -> bool:
    """Return whether a file that is given with HDF5 files is a table."""
    is_table = path.is_file() and (CsvImporter.accepts(path) or ParquetImporter.accepts(path))
    return is_table and not is_hdf5(path)


class SampleList:
    """The concatenated tables, which each rank reads whole.

    Raises:
        DataError: A table is malformed.
    """

    def __init__(self, paths: Sequence[Path], roles: Roles) -> None:
        self.paths = paths
        self._roles = roles
        self._where = name_files(paths)
        if CsvImporter.accepts(paths[0]):
            file = CsvImporter.table(paths, Roles(), CsvImporter.Options(header=True), None)
        else:
            file = ParquetImporter.table(paths, Roles(), ParquetImporter.Options(), None)
        self._file = file.renamed([roles.plan.names.get(name, name) for name in file.names])
        self.names = self._file.names
        self.notes = list(self._file.notes)
        self._strings: dict[str, list[str]] = {}
        self._length: int = sum(batch.num_rows for _, batch in self._file.pieces(self.names[:1]))
        if not self._length:
            raise DataError("has no rows", file=self._where, remedy="check the file")
        self._stops = np.cumsum(file.lengths or [self._length])

    def __len__(self) -> int:
        return self._length

    def file_of(self, row: int) -> int:
        return int(self._stops.searchsorted(row, "right"))

    def error(self, row: int, what: str, remedy: str) -> DataError:
        """Return an error that begins with the line of a row."""
        return DataError(f"{self._file.place(row)} {what}", file=self._where, remedy=remedy)

    def strings(self, name: str) -> list[str]:
        """Return the cells of a column as they are written."""
        from mpidl.importers.tables.read import read_strings  # imports pyarrow

        if name not in self.names:
            remedy = nearest(name, self.names)
            raise DataError(f"has no column {name!r}", file=self._where, column=name, remedy=remedy)
        if name not in self._strings:
            self._strings[name] = read_strings(self._file, name).tolist()
        return self._strings[name]

    def indices(self, name: str) -> Sequence[int | None]:
        """Return a column of row numbers."""
        cells = [cell.removesuffix(".0") for cell in self.strings(name)]
        for row, cell in enumerate(cells):
            if not cell.isdecimal() or len(cell) > 15:
                what = f"has {cell!r} in column {name!r}, which is not a row number"
                raise self.error(row, what, "number the rows from 0")
        return list(map(int, cells))

    def read_field(self, name: str, *, is_label: bool) -> tuple[NDArray[Any], FieldMetadata]:
        """Parse a column by the rules of tables: as a label, or as a numeric feature."""
        from mpidl.importers.tables.read import read_table

        specified = self._roles.plan
        kind = (
            specified.column(name).kind or self._roles.training.label_kind if is_label else "number"
        )
        columns = dict.fromkeys(self.names, ColumnPlan("drop"))
        columns[name] = structs.replace(specified.column(name), kind=kind)
        # Only a time series may consist of its label alone.
        plan = ReadingPlan(
            columns, series=SeriesPlan(), missing=specified.missing, labels=specified.labels
        )
        roles = Roles(missing=self._roles.missing, plan=plan, unlabeled=self._roles.unlabeled)
        if is_label:
            roles = replace(roles, labels=(name,))
        else:
            roles = replace(roles, features=(name,), apart=True)
        source = read_table(self._file, roles, self._where)
        self.notes += [note for note in source.notes if repr(name) in note]
        values = source.read_field("label" if is_label else "features", 0, source.samples)
        if values.size != len(self):
            what = f"column {name!r} must have one value in each row"
            raise DataError(what, file=self._where, column=name, remedy="store lists in HDF5")
        return values.reshape(-1), {"class_names": source.class_names}
