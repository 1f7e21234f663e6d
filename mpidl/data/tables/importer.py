"""The base class of formats that hold tables."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar

from msgspec import structs

from mpidl.comm.context import Context
from mpidl.data.sources.source import Importer, Roles, Source, name_files, together
from mpidl.data.tables.source import TableFile
from mpidl.errors import DataError

MANY = 20  # times as many rows as are enough: then some are read
LARGEST = 1 << 28  # bytes of files that each rank reads whole, as they are not alike


class TableImporter(Importer):
    """A format of tables: a subclass gives columns of Arrow, which become fields here."""

    COLLECTIVE: ClassVar[bool] = True
    HEEDS_ROLES: ClassVar[bool] = True

    @classmethod
    @abstractmethod
    def table(
        cls, paths: Sequence[Path], roles: Roles, options: Any, context: Context | None
    ) -> TableFile:
        """The rows of some files. Collective if a context is given.

        Args:
            roles: What is said of their columns.
            options: An instance of `Options`.
            context: The ranks, of which each gets its share; None: this one has all rows.

        Raises:
            DataError: A file cannot be read; the message names it.
        """

    @classmethod
    def open(
        cls, paths: Sequence[Path], roles: Roles, options: Any, context: Context | None = None
    ) -> Source:
        """See `Importer.open`; collective if a context is given.

        Files of other columns, or other marks in their numbers, are read one by one.
        """
        importers = [(cls, options)] * len(paths)
        if roles.left_out():
            return open_apart(importers, paths, roles, context)
        try:
            return _read(cls.table(paths, roles, options, context), paths, roles, context)
        except DataError:
            if len(paths) == 1 or _size(paths) > LARGEST:
                raise
        return open_apart(importers, paths, roles, context)


def open_apart(
    importers: Sequence[tuple[type[TableImporter], Any]],
    paths: Sequence[Path],
    roles: Roles,
    context: Context | None = None,
) -> Source:
    """Files of one table, each read by its own rules. Collective if a context is given.

    Args:
        importers: The format of each file, and its options.

    Raises:
        DataError: See `UnitedTable`.
    """
    from mpidl.data.tables.union import OwnTable, UnitedTable

    with together(context, "reading the files one by one"):
        parts = [
            OwnTable(path, importer.table([path], roles, options, None))
            for path, (importer, options) in zip(paths, importers, strict=True)
        ]
        share = (0, 1) if context is None else (context.rank, context.size)
        empty = roles.left_out()
        file = UnitedTable(parts, roles, share, empty)
        columns = dict(roles.plan.columns)
        for name in empty:  # whose values are missing
            columns[name] = structs.replace(columns[name], kind=None)
        roles = replace(roles, plan=structs.replace(roles.plan, columns=columns))
    return _read(file, paths, roles, context)


def _size(paths: Sequence[Path]) -> int:
    """Bytes of some files."""
    return sum(path.stat().st_size for path in paths)


def _read(file: TableFile, paths: Sequence[Path], roles: Roles, context: Context | None) -> Source:
    """The samples of a table; of a large one some, where few are enough."""
    from mpidl.data.tables.read import read_table

    total = None
    where = name_files(paths)
    if roles.few and (file.total or 0) > MANY * roles.few:
        file, total = file.sampled(roles.few), file.total
    source = read_table(file, roles, where, context)
    if total is None:
        return source
    note = (
        f"what the columns hold was determined from {source.samples:,} of {total:,} rows "
        "(--samples 0 looks at all)"
    )
    return replace(source, total=total, notes=(note, *source.notes))
