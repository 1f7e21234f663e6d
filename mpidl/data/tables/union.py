"""Concatenates table files that differ in format, number notation, column order or column names.

Each file is parsed separately, and the columns are then concatenated in memory.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute

from mpidl.data.schema.plan_options import write_option
from mpidl.data.sources.source import Roles
from mpidl.data.tables.arrays import to_arrow
from mpidl.data.tables.columns.encoding import Encoder, spell
from mpidl.data.tables.columns.kinds import Column, decide, find_marks, is_id, plan_numbers
from mpidl.data.tables.columns.names import is_same_unit, match_names
from mpidl.data.tables.scan import WantedColumn, scan_columns
from mpidl.data.tables.source import TableFile
from mpidl.data.tables.stored import HeldTable, Share, is_array
from mpidl.errors import DataError
from mpidl.messages import MessageText, Option

_AS_TEXT = ("word", "class", "id", "text")


class OwnTable(NamedTuple):
    """One file and its complete table."""

    path: Path
    file: TableFile


class UnitedTable(HeldTable):
    """The concatenation of separately parsed files. Every rank holds all rows.

    Args:
        parts: The files; the first one determines the column names.
        share: This rank and the number of ranks that split the rows.
        empty: Columns that may be absent from all files; they are filled with nulls.

    Raises:
        DataError: A file lacks a column, or has a cell that does not fit its column.
    """

    def __init__(
        self,
        parts: Sequence[OwnTable],
        roles: Roles,
        share: Share = (0, 1),
        empty: Sequence[str] = (),
    ) -> None:
        self.share = share
        self._paths = [part.path for part in parts]
        self.units: Mapping[str, str] = {}
        self.lines = next((part.file.lines for part in parts if part.file.lines), None)
        tables, notes = [], dict[str, None]()
        first = [roles.plan.names.get(name, name) for name in parts[0].file.names]
        for part in parts:
            known = {name: self.units.get(name, "") for name in first}
            names = match_names(part.file.names, known, roles.plan.names)
            file_units = {names.get(name, name): unit for name, unit in part.file.units.items()}
            notes |= dict.fromkeys(
                (*part.file.notes, *_note_units(part.path, file_units, self.units))
            )
            self.units = {**file_units, **self.units}
            tables.append(_read_columns(part, names, roles))
        self.names = tuple(dict.fromkeys([name for table in tables for name in table] + [*empty]))
        self._dropped = {n for n in self.names if roles.plan.column(n).kind == "drop"}
        if roles.missing:
            notes |= dict.fromkeys(self._note_gaps(tables))
        else:
            self._check_columns(tables)
        rows = [len(next(iter(table.values()))) for table in tables]
        self.lengths, self._stops = rows, list(accumulate(rows))
        self.total = self._stops[-1]
        columns = {name: _join([table.get(name) for table in tables], rows) for name in self.names}
        self._table = arrow.table(columns)
        self.schema = self._table.schema
        if len(parts) > 1:
            notes[f"{len(parts)} files differ in format or columns: each is read on its own"] = None
        self.notes = tuple(notes)

    def _note_gaps(self, tables: Sequence[Mapping[str, Any]]) -> list[str]:
        """Return a note for each column that some files lack."""
        notes = []
        for name in self.names:
            lacking = [p.name for p, t in zip(self._paths, tables, strict=True) if name not in t]
            if lacking and name not in self._dropped:
                notes.append(f"column {name!r} has no values in {', '.join(lacking)}")
        return notes

    def _check_columns(self, tables: Sequence[Mapping[str, Any]]) -> None:
        """Check that every file has every column that is not dropped."""
        for path, table in zip(self._paths, tables, strict=True):
            for name in self.names:
                if name not in table and name not in self._dropped:
                    other = next(p for p, t in zip(self._paths, tables, strict=True) if name in t)
                    raise DataError(
                        f"lacks the column {name!r}, which {other.name} has",
                        file=path,
                        column=name,
                        remedy=MessageText(
                            Option("--missing", "mean"),
                            " imputes its mean there; "
                            f"{write_option('--read', name, 'drop')} ignores it; "
                            "if it has another name in one of the files, rename it "
                            "there",
                        ),
                    )

    def place(self, row: int) -> str:
        row += self.own[0]
        number = next(number for number, stop in enumerate(self._stops) if row < stop)
        first = self._stops[number - 1] if number else 0
        return f"row {row - first + 1} of {self._paths[number].name}"


def _note_units(path: Path, file_units: Mapping[str, str], units: Mapping[str, str]) -> list[str]:
    """Return a note for each column whose unit differs from the earlier files."""
    return [
        f"column {name!r} is in {unit!r} in {path.name}, and in {units[name]!r} before: its "
        "numbers are taken as they are"
        for name, unit in file_units.items()
        if not is_same_unit(unit, units.get(name, ""))
    ]


def _read_columns(part: OwnTable, names: Mapping[str, str], roles: Roles) -> dict[str, Any]:
    """Return a file's columns as floats, timestamps or strings, renamed according to `names`."""
    file, wanted = part.file, []
    for name in file.names:
        said = roles.plan.column(names.get(name, name))
        if said.kind != "drop":
            gaps = (*roles.plan.missing, *said.missing)
            wanted.append(WantedColumn(name, said, gaps=gaps))
    scan = scan_columns(file, wanted, {})[0]
    marks = find_marks(((scan.profiles[c.name], c.said) for c in wanted), file.separator)
    pieces = [piece.batch for piece in file.pieces([column.name for column in wanted], {})]
    rows = arrow.Table.from_batches(pieces).combine_chunks()
    columns = {names.get(name, name): arrow.nulls(scan.rows) for name in file.names}
    for name, said, _, gaps, _ in wanted:
        cells = rows.column(name).combine_chunks()
        about = Column(name, scan.profiles[name], said, where=str(part.path), marks=marks)
        columns[names.get(name, name)] = _typed(cells, about, gaps, file)
    return columns


def _typed(cells: Any, about: Column, gaps: Sequence[str], file: TableFile) -> Any:
    """Convert a column to a type that does not depend on its file's notation."""
    profile, said = about.profile, about.said

    def refuse(row: int, text: str) -> DataError:
        what = (
            f"{file.place(row)} has {text[:40]!r} in column {about.name!r}, which is not a number"
        )
        return about.error(what, f"correct that cell, or add {about.say('word')}")

    if is_array(cells.type):
        return cells
    if not profile.cells or said.kind in _AS_TEXT or is_id(about.name, said):
        return _texts(cells)
    if said.kind == "date" and "%" in (said.form or "") and profile.dates < profile.cells:
        return _texts(cells)
    if profile.plain + profile.written == profile.cells and (plan := plan_numbers(about)):
        numbers = Encoder(plan, gaps, is_label=True).encode(cells, refuse).astype(np.float64)
        is_exact = not profile.whole or profile.written or max(map(abs, profile.extent)) < 2**53
        return to_arrow(numbers) if is_exact else _texts(cells)
    if profile.dates == profile.cells:
        seconds = Encoder(decide(about), gaps).encode(cells, refuse)
        stamps = to_arrow(np.nan_to_num(seconds * 1e6).astype(np.int64)).cast(arrow.timestamp("us"))
        gap = arrow.nulls(1, stamps.type)[0]
        return compute.if_else(to_arrow(np.isnan(seconds)), gap, stamps)
    return _texts(cells)


def _texts(cells: Any) -> Any:
    """Convert cells to strings, keeping nulls."""
    coded = cells if arrow.types.is_dictionary(cells.type) else cells.dictionary_encode()
    return spell(coded.dictionary).take(coded.indices)


def _join(pieces: Sequence[Any], rows: Sequence[int]) -> Any:
    """Concatenate a column over all files, with nulls for files that lack it."""
    kinds = {piece.type for piece in pieces if piece is not None} or {arrow.null()}
    if len(kinds) > 1:  # numbers in one file, and words in another
        pieces = [None if piece is None else _texts(piece) for piece in pieces]
        kinds = {arrow.string()}
    kind = kinds.pop()
    return arrow.chunked_array(
        [
            arrow.nulls(count, kind) if piece is None else piece.cast(kind)
            for piece, count in zip(pieces, rows, strict=True)
        ]
    )
