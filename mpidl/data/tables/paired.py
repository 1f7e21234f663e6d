"""Joins tables of features with the tables of their labels, row by row."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pyarrow as arrow
import pyarrow.compute as compute

from mpidl.data.schema.grid_comparison import BY_POSITION
from mpidl.data.schema.plan import ColumnPlan, ReadingPlan
from mpidl.data.sources.grids.pairing import match_file_names
from mpidl.data.sources.source import Roles, name_files
from mpidl.data.tables.columns.choice import find_column
from mpidl.data.tables.columns.kinds import is_id, is_row_index
from mpidl.data.tables.source import TableFile
from mpidl.data.tables.stored import HeldTable
from mpidl.data.tables.union import UnitedTable
from mpidl.errors import DataError

Parts = Sequence[tuple[Path, TableFile]]


class PairedTable(HeldTable):
    """The columns of the inputs, followed by those of the label files. Every rank holds all rows.

    A column that is equal in both appears once. Any other name that both have becomes NAME_label.

    Attributes:
        roles: The given roles, with the names of the labels in this table. No other column of the
            label files is a feature by default.

    Raises:
        DataError: The rows do not pair up, or the label files lack a label.
    """

    def __init__(self, inputs: Parts, labels: Parts, roles: Roles) -> None:
        notes: list[str] = []
        if not roles.by_position:
            paths, partners = ([str(path) for path, _ in parts] for parts in (labels, inputs))
            ranks, notes = match_file_names(paths, partners)
            labels = labels if ranks is None else [labels[n] for n in ranks.argsort()]
        self._inputs = UnitedTable(inputs, replace(roles, labels=()), is_paired=True)
        self._labels = UnitedTable(labels, replace(roles, features=()), is_paired=True)
        self._check_lengths()
        ours, theirs = self._inputs.columns, self._labels.columns
        equal = [name for name in theirs if name in ours and ours[name].equals(theirs[name])]
        clashing = [name for name in theirs if name in ours and name not in equal]
        new_names = {name: f"{name}_label" if name in clashing else name for name in theirs}
        chosen = self._choose_labels(roles, new_names, equal)
        for name in () if roles.by_position else clashing:
            if name not in chosen:
                self._check_key(name, roles)
        added = {new_names[name]: theirs[name] for name in theirs if name not in equal}
        for name in added.keys() & ours.keys():
            what = f"has the column {name!r}, but a column of the label files needs that name"
            raise DataError(what, file=self._inputs.paths[0], column=name, remedy="rename it")
        self._table = arrow.table(ours | added)
        self.names = tuple(self._table.column_names)
        self.schema = self._table.schema
        self.total = self._inputs.total
        self.paths = self._inputs.paths
        self.lengths = self._inputs.lengths
        self.lines = self._inputs.lines
        units = {new_names[name]: unit for name, unit in self._labels.units.items()}
        self.units = {**units, **self._inputs.units}
        label_names = tuple(new_names[name] for name in chosen)
        if not roles.labels:
            notes.append(f"the labels are {', '.join(map(repr, label_names))}; --label selects")
        self.notes = (*self._inputs.notes, *self._labels.notes, *notes)
        others = {name: ColumnPlan(role="other") for name in added if name not in label_names}
        plan = ReadingPlan(others).with_words(roles.plan)
        self.roles = replace(roles, labels=label_names, plan=plan)

    def _check_lengths(self) -> None:
        sides: list[tuple[Sequence[Path | str], Sequence[int]]]
        sides = [(table.paths, table.lengths) for table in (self._labels, self._inputs)]
        if len(self._inputs.paths) != len(self._labels.paths):
            sides = [([name_files(t.paths)], [t.total]) for t in (self._labels, self._inputs)]
        for path, rows, partner, expected in zip(*sides[0], *sides[1], strict=True):
            if rows != expected:
                raise DataError(
                    f"has {rows:,} rows, but its partner {partner} has {expected:,}",
                    file=path,
                    option="--label-files",
                    remedy="give one row of labels for each row of features, in the same order",
                )

    def _choose_labels(
        self, roles: Roles, new_names: dict[str, str], equal: list[str]
    ) -> list[str]:
        """Return the label columns by their names in the label files."""
        where = name_files(self._labels.paths)
        old_names = {new: old for old, new in new_names.items()}
        named = [n for n in old_names if roles.plan.column(n).role == "label"]
        if wanted := roles.labels or named:
            names = self._labels.names
            return [find_column(names, old_names.get(n, n), "--label", where) for n in wanted]
        labels = [
            name
            for name in self._labels.names
            if not (name in equal or is_row_index(name) or is_id(name, roles.plan.column(name)))
            if roles.plan.column(name).kind != "drop"
        ]
        if not labels:
            what = "has only ids, and columns that the features have too"
            raise DataError(what, file=where, option="--label", remedy="name one with --label")
        return labels

    def _check_key(self, name: str, roles: Roles) -> None:
        """Reject a differing column that identifies the rows: an id, a time or a permutation."""
        ours, theirs = self._inputs.columns[name], self._labels.columns[name]
        is_key = is_id(name, roles.plan.column(name)) or arrow.types.is_temporal(ours.type)
        if not (is_key or is_row_index(name)):
            if ours.type != theirs.type or arrow.types.is_nested(ours.type):
                return
            if not ours.take(compute.sort_indices(ours)).equals(theirs.sort()):
                return
        pairs = enumerate(zip(ours.to_pylist(), theirs.to_pylist(), strict=True))
        for row, (expected, actual) in pairs:
            if expected != actual:
                raise DataError(
                    f"{self._labels.place(row)} has {actual!r} in column {name!r}, but "
                    f"{self._inputs.place(row)} has {expected!r}",
                    file=name_files(self._labels.paths),
                    column=name,
                    remedy=f"sort both tables by {name!r}; if their rows belong together as they "
                    f"are, add {BY_POSITION}",
                )

    def place(self, row: int) -> str:
        row += self.first_row
        return f"{self._inputs.place(row)} (or {self._labels.place(row)})"
