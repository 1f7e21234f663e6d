"""Defines `TableImporter`, the base class of table formats."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar

from msgspec import structs

from mpidl.comm.context import Context, together
from mpidl.data.sources.source import Importer, Roles, Source, name_files
from mpidl.errors import DataError
from mpidl.importers.tables.source import TableFile

MANY = 20  # a table with this many times `Roles.few` rows is subsampled
LARGEST = 1 << 28  # maximum bytes of files with different formats, which every rank reads whole


class TableImporter(Importer):
    """A table format. Subclasses supply Arrow columns, which this class converts to fields."""

    COLLECTIVE: ClassVar[bool] = True
    HEEDS_ROLES: ClassVar[bool] = True

    @classmethod
    @abstractmethod
    def table(
        cls, paths: Sequence[Path], roles: Roles, options: Any, context: Context | None
    ) -> TableFile:
        """Open files as one table, split among the ranks of `context`. Collective if it is given.

        Raises:
            DataError: A file cannot be read.
        """

    @classmethod
    def open(
        cls, paths: Sequence[Path], roles: Roles, options: Any, context: Context | None = None
    ) -> Source:
        """Return the samples of the table. Collective if `context` is given.

        Files with different columns or number formats are parsed separately and then united.
        """
        importers = [(cls, options)] * len(paths)
        if roles.left_out():
            return open_apart(importers, paths, roles, context)
        try:
            return _read(cls.table(paths, roles, options, context), paths, roles, context)
        except DataError:
            if len(paths) == 1 or sum(path.stat().st_size for path in paths) > LARGEST:
                raise
        return open_apart(importers, paths, roles, context)


Importers = Sequence[tuple[type[TableImporter], Any]]


def open_apart(
    importers: Importers, paths: Sequence[Path], roles: Roles, context: Context | None = None
) -> Source:
    """Parse each file separately and concatenate the tables. Collective if `context` is given.

    Args:
        importers: The importer and its options for each file.
    """
    from mpidl.importers.tables.union import UnitedTable

    with together(context, "reading the files one by one"):
        parts = _open_each(importers, paths, roles)
        empty = roles.left_out()
        file = UnitedTable(parts, roles, empty)
        columns = dict(roles.plan.columns)
        for name in empty:  # read as all-missing columns
            columns[name] = structs.replace(columns[name], kind=None)
        roles = replace(roles, plan=structs.replace(roles.plan, columns=columns))
    return _read(file, paths, roles, context)


def open_paired(
    importers: Importers, paths: Sequence[Path], roles: Roles, context: Context | None = None
) -> Source:
    """Join tables with `roles.label_files`. Collective if `context` is given.

    Args:
        importers: The importer and its options for each of `paths`, and then each label file.
    """
    from mpidl.importers.tables.paired import Parts, pair_tables

    def open_sides(keeps_empty_rows: bool) -> tuple[Parts, Parts]:
        chosen = replace(roles, keeps_empty_rows=keeps_empty_rows)
        parts = _open_each(importers, [*paths, *roles.label_files], chosen)
        return parts[: len(paths)], parts[len(paths) :]

    with together(context, "pairing the tables"):
        file = pair_tables(open_sides, roles)
    return _read(file, [*paths, *roles.label_files], file.roles, context)


def _open_each(
    importers: Importers, paths: Sequence[Path], roles: Roles
) -> list[tuple[Path, TableFile]]:
    return [
        (path, importer.table([path], roles, options, None))
        for path, (importer, options) in zip(paths, importers, strict=True)
    ]


def _read(file: TableFile, paths: Sequence[Path], roles: Roles, context: Context | None) -> Source:
    """Return the samples of a table, subsampling a large one if `roles.few` allows it."""
    from mpidl.importers.tables.read import read_table

    total, where = file.total or 0, name_files(paths)
    if not roles.few or total <= MANY * roles.few:
        return read_table(file, roles, where, context)
    source = read_table(file.sampled(roles.few), roles, where, context)
    note = (
        f"column types were determined from {source.samples:,} of {total:,} rows "
        "(--samples 0 looks at all)"
    )
    return replace(source, total=total, notes=(note, *source.notes))
