"""Presents tables of features and the tables of their labels as one table."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as arrow
from msgspec import structs
from numpy.typing import NDArray

from mpidl.data.schema.plan import ColumnPlan, ReadingPlan
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.places import is_run_name
from mpidl.data.sources.source import Roles, name_files
from mpidl.errors import DataError
from mpidl.importers.common.evidence import KeyColumns, SharedColumn
from mpidl.importers.common.join import JoinSide, RowJoin, RowPairs
from mpidl.importers.tables.arrays import to_arrow, to_numpy
from mpidl.importers.tables.columns.choice import find_column
from mpidl.importers.tables.columns.dates import is_text
from mpidl.importers.tables.columns.kinds import is_id, is_row_index
from mpidl.importers.tables.columns.names import match_names
from mpidl.importers.tables.source import TableFile
from mpidl.importers.tables.stored import StoredTable, is_array
from mpidl.importers.tables.union import UnitedTable, read_columns

INDEX = "Unnamed: 0"  # how messages and --key name a column without a name, as pandas does
Parts = Sequence[tuple[Path, TableFile]]


def pair_tables(open_sides: Callable[[bool], tuple[Parts, Parts]], roles: Roles) -> PairedTable:
    """Join the tables of the inputs and of the labels.

    Args:
        open_sides: Opens both. Its argument is whether rows of empty cells count as rows, which
            they must if only its position identifies a row.
    """
    inputs, labels = open_sides(False)
    has_empty_rows = any(file.has_empty_rows for _, file in (*inputs, *labels))
    if has_empty_rows and (roles.by_position or not (roles.key or _match_columns(inputs, labels))):
        whole = open_sides(True)
        if len({sum(file.total or 0 for _, file in parts) for parts in whole}) == 1:
            inputs, labels = whole
    return PairedTable(inputs, labels, roles)


def _match_columns(inputs: Parts, labels: Parts) -> dict[str, str]:
    """Return the inputs' name of each column that the labels have too."""
    ours, theirs = inputs[0][1], labels[0][1]
    if not (ours.named and theirs.named):
        return {}
    renames = match_names(theirs.names, {n: ours.units.get(n, "") for n in ours.names}, {})
    return {n: renames.get(n, n) for n in theirs.names if renames.get(n, n) in ours.names}


class PairedTable(StoredTable):
    """The columns of the inputs, followed by those of the label files.

    Every rank holds the labels, and the inputs unless they are one table with random access. A key,
    or a column that is equal in both, appears once. Any other name that both have becomes
    NAME_label.

    Attributes:
        roles: The given roles, with the names of the labels in this table. No other column of the
            label files is a feature by default.

    Raises:
        DataError: The rows do not pair up, or the label files lack a label.
    """

    def __init__(self, inputs: Parts, labels: Parts, roles: Roles) -> None:
        shared = _match_columns(inputs, labels)
        undropped = _undrop(roles, {*shared, *shared.values(), *"=".join(roles.key).split("=")})
        self._labels = UnitedTable(labels, replace(undropped, features=()), is_paired=True)
        first = inputs[0][1]
        self._inputs: StoredTable
        if len(inputs) == 1 and isinstance(first, StoredTable):
            self._inputs = first
        else:
            self._inputs = UnitedTable(inputs, replace(undropped, labels=()), is_paired=True)
        self.paths = self._inputs.paths or [inputs[0][0]]
        named = self._find_named_labels(roles)
        ours = _describe_side(self._inputs, self.paths, self._inputs.names, roles)
        unnamed = [name for name in self._labels.names if name not in named]
        theirs = _describe_side(self._labels, self._labels.paths, unnamed, roles)
        shared_columns = {name: shared[name] for name in unnamed if name in shared}
        columns = _compare_columns(ours.columns, theirs.columns, shared_columns, roles)
        if not (named or roles.key):  # any other column may be a label
            theirs = theirs._replace(columns=theirs.columns.only_ids())
        join = RowJoin(ours, theirs, roles.by_position, roles.skips_unmatched, roles.key)
        pairs = join.pair([*columns.values()])
        pairs = self._without_empty_rows(pairs) if not (shared or pairs.keys) else pairs
        self._rows, self._label_rows = pairs.inputs, pairs.labels
        copies = [
            name
            for name, column in columns.items()
            if column in pairs.keys or column.identifies or column.codes.is_aligned
        ]
        copies += [key.partner for key in pairs.keys if key.partner]
        new_names = {
            name: f"{name}_label" if name in self._inputs.names else name
            for name in self._labels.names
            if name not in copies
        }
        self._add_labels(new_names)
        chosen = tuple(new_names[name] for name in named or self._guess_labels(new_names, roles))
        self.notes = (*self._inputs.notes, *self._labels.notes, *pairs.notes)
        if not roles.labels:
            self.notes += (f"the labels are {', '.join(map(repr, chosen))}; --label selects",)
        others = {n: ColumnPlan(role="other") for n in new_names.values() if n not in chosen}
        others = {n: plan for n, plan in others.items() if n not in roles.features}
        self.roles = replace(roles, labels=chosen, plan=ReadingPlan(others).with_words(roles.plan))

    def _find_named_labels(self, roles: Roles) -> list[str]:
        """Return the labels that the user or a model names, by their names in the label files."""
        names = self._labels.names
        old_names = {f"{name}_label": name for name in names if name in self._inputs.names}
        planned = [
            name
            for name in (*old_names, *names)
            if roles.plan.column(name).role == "label" and f"{name}_label" not in old_names
        ]
        where = name_files(self._labels.paths)
        wanted = roles.labels or planned
        return [find_column(names, old_names.get(n, n), "--label", where) for n in wanted]

    def _without_empty_rows(self, pairs: RowPairs) -> RowPairs:
        """Leave out the rows that are empty in both files, as a single table would."""
        if not isinstance(self._inputs, UnitedTable) or pairs.labels is not None:
            return pairs
        is_empty = np.ones(self._inputs.total, np.bool_)
        for cells in (*self._labels.columns.values(), *self._inputs.columns.values()):
            if is_array(cells.type) or not is_empty.any():
                return pairs
            keys = _to_keys(cells)
            is_empty &= keys == "" if keys.dtype == object else keys != keys
        rows = np.flatnonzero(~is_empty)
        return pairs._replace(inputs=rows, labels=rows) if is_empty.any() else pairs

    def _add_labels(self, new_names: dict[str, str]) -> None:
        """Describe the joined table, and put the columns of the labels into its order."""
        inputs = self._inputs
        for name in set(new_names.values()).intersection(inputs.names):
            what = f"has the column {name!r}, but a column of the label files needs that name"
            raise DataError(what, file=self.paths[0], column=name, remedy="rename it")
        added = arrow.table({new: self._labels.columns[old] for old, new in new_names.items()})
        if self._label_rows is not None and new_names:
            added = added.take(to_arrow(self._label_rows))
        self._added = {name: added[name].combine_chunks() for name in added.column_names}
        self.names = (*inputs.names, *self._added)
        self.schema = arrow.schema([*inputs.schema, *added.schema], inputs.schema.metadata)
        self.total = inputs.total if self._rows is None else len(self._rows)
        self.lengths = inputs.lengths
        if self._rows is not None:
            self.lengths = np.diff(
                self._rows.searchsorted([0, *np.cumsum(inputs.lengths)])
            ).tolist()
        self.lines = inputs.lines
        self.has_nulls = inputs.has_nulls and self._labels.has_nulls
        units = {new_names[n]: unit for n, unit in self._labels.units.items() if n in new_names}
        self.units = {**units, **inputs.units}

    def _guess_labels(self, new_names: dict[str, str], roles: Roles) -> list[str]:
        labels = [
            name
            for name in new_names
            if not (is_row_index(name) or is_id(name, roles.plan.column(name)))
            if roles.plan.column(name).kind != "drop"
            if not arrow.types.is_temporal(self._labels.columns[name].type)
        ]
        if not labels:
            what = "has only ids, times, and columns that the features have too"
            where = name_files(self._labels.paths)
            raise DataError(what, file=where, option="--label", remedy="name one with --label")
        return labels

    def _read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        ours = [name for name in names if name not in self._added]
        if not ours:
            return [arrow.record_batch([self._added[n][start:stop] for n in names], list(names))]
        batches = []
        for batch in self._read_inputs(ours, start, stop):
            end = start + batch.num_rows
            cells = [batch[n] if n in ours else self._added[n][start:end] for n in names]
            batches.append(arrow.record_batch(cells, list(names)))
            start = end
        return batches

    def _read_inputs(self, names: list[str], start: int, stop: int) -> Sequence[Any]:
        if self._rows is None or start >= stop:
            return self._inputs.read(names, start, stop)
        rows = self._rows[start:stop]
        low = int(rows[0])
        batches = []
        for batch in self._inputs.read(names, low, int(rows[-1]) + 1):
            inside = rows[slice(*rows.searchsorted([low, low + batch.num_rows]))]
            batches += [batch.take(to_arrow(inside - low))] if len(inside) else []
            low += batch.num_rows
        return batches

    def place(self, row: int) -> str:
        row += self.first_row
        ours, theirs = (_look_up(rows, row) for rows in (self._rows, self._label_rows))
        return f"{self._inputs.place(ours)} (or {self._labels.place(theirs)})"


def _look_up(rows: Indices | None, row: int) -> int:
    return row if rows is None else int(rows[row])


def _describe_side(
    table: StoredTable, paths: Sequence[Path], names: Sequence[str], roles: Roles
) -> JoinSide:
    where = name_files(paths)
    types = dict(zip(table.names, table.schema.types, strict=True))

    def read(name: str) -> NDArray[Any] | None:
        name = name if name in types else ""
        if is_array(types[name]):
            return None
        if isinstance(table, UnitedTable):
            return _to_keys(table.columns[name])
        return _to_keys(read_columns(table, _undrop(roles, [name]), where, [name])[name])

    def identifies(name: str) -> bool:
        is_named = is_id(name, ColumnPlan()) or is_run_name(name)
        return (
            is_named
            or roles.plan.column(name).kind == "id"
            or arrow.types.is_temporal(types.get(name, arrow.null()))
        )

    columns = KeyColumns([name or INDEX for name in names], read, identifies)
    return JoinSide(where, list(map(str, paths)), table.lengths or [table.total], columns)


def _compare_columns(
    inputs: KeyColumns, labels: KeyColumns, shared: dict[str, str], roles: Roles
) -> dict[str, SharedColumn]:
    """Return the shared columns that may be keys, by their names in the label files."""
    columns = {}
    for partner, name in shared.items():
        ours, theirs = inputs.read(name), labels.read(partner)
        if ours is not None and theirs is not None:
            kind = roles.plan.column(name).kind
            is_index = (is_row_index(name) or name == "index") and kind != "id"
            identifies = inputs.identifies(name) or ours.dtype.kind == "M"
            is_weak = is_index or kind == "drop"
            columns[partner] = SharedColumn(
                name or INDEX, ours, theirs, identifies, is_weak, is_index
            )
    return columns


def _undrop(roles: Roles, names: Collection[str]) -> Roles:
    """Return roles that read some columns although the user drops them, since they may be keys."""
    columns = {
        name: structs.replace(plan, kind=None) if name in names and plan.kind == "drop" else plan
        for name, plan in roles.plan.columns.items()
    }
    return replace(roles, plan=structs.replace(roles.plan, columns=columns))


def _to_keys(cells: Any) -> NDArray[Any]:
    """Convert a result of `read_columns` to numbers, times or strings."""
    cells = cells.combine_chunks() if isinstance(cells, arrow.ChunkedArray) else cells
    if arrow.types.is_timestamp(cells.type):
        times = to_numpy(cells.cast(arrow.int64())).view(f"M8[{cells.type.unit}]")
        return np.where(to_numpy(cells.is_null()), np.datetime64("NaT"), times)
    if is_text(cells.type) or arrow.types.is_null(cells.type):
        return np.array([text or "" for text in cells.to_pylist()], object)
    return to_numpy(cells)
