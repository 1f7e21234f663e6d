"""Concatenates table files that differ in format, number notation, column order or column names.

Each file is parsed separately, and the columns are then concatenated in memory.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute

from mpidl.base.messages import MessageText, Option, list_names
from mpidl.data.schema.column_units import check_units
from mpidl.data.schema.plan import SeriesPlan
from mpidl.data.schema.plan_options import write_option
from mpidl.data.sources.source import LABEL_NAMES, SHOWN_FILES, Roles, name_files
from mpidl.errors import DataError
from mpidl.importers.tables.arrays import to_arrow
from mpidl.importers.tables.columns.dates import dates_to_seconds, is_text
from mpidl.importers.tables.columns.encoding import Encoder, spell
from mpidl.importers.tables.columns.kinds import (
    Column,
    decide,
    find_marks,
    is_id,
    is_row_index,
    plan_numbers,
)
from mpidl.importers.tables.columns.names import match_names
from mpidl.importers.tables.columns.notes import note_column
from mpidl.importers.tables.columns.profile import Place
from mpidl.importers.tables.scan import WantedColumn, read_whole, scan_columns, shifted
from mpidl.importers.tables.source import TableFile
from mpidl.importers.tables.stored import HeldTable, StoredTable, is_array

_AS_TEXT = ("word", "class", "id", "text")


class UnitedTable(HeldTable):
    """The concatenation of separately parsed files. Every rank holds all rows.

    Args:
        parts: Each file with its table; the first file determines the column names.
        empty: Columns that may be absent from all files; they are filled with nulls.
        is_paired: Whether the table is one side of a `PairedTable`.

    Raises:
        DataError: A file lacks a column, or has a cell that does not fit its column.
    """

    def __init__(
        self,
        parts: Sequence[tuple[Path, TableFile]],
        roles: Roles,
        empty: Sequence[str] = (),
        *,
        is_paired: bool = False,
    ) -> None:
        self.paths, self._files = zip(*parts, strict=True)
        self.lines = next((file.lines for file in self._files if file.lines), None)
        self.has_nulls = all(file.has_nulls for file in self._files)
        tables, notes = [], list[str]()
        first = [roles.plan.names.get(name, name) for name in self._files[0].names]
        for path, file in parts:
            known = {name: self.units.get(name, "") for name in first}
            renames = match_names(file.names, known, roles.plan.names)
            view = file.renamed([renames.get(name, name) for name in file.names])
            notes += file.notes
            same = roles.plan.same_units
            check_units(view.units, self.units, path.name, "an earlier file", same=same)
            self.units = {**view.units, **self.units}
            tables.append(read_columns(view, roles, str(path), view.names, is_paired=is_paired))
        if key := _shared_key(tables):
            tables = [{name: cells for table in tables for name, cells in table.items()}]
            self.paths = self.paths[:1]
            notes.append(f"the files hold different columns of the same rows, as {key!r} shows")
        self.names = tuple(dict.fromkeys([name for table in tables for name in table] + [*empty]))
        _check_whole_samples(dict(zip(self.paths, tables, strict=True)), roles)
        gaps = []
        for name in self.names:
            lacking = [p for p, table in zip(self.paths, tables, strict=True) if name not in table]
            if lacking and _is_read(name, roles):
                gaps.append(note_column(name, self._note_absent(name, lacking, roles)))
            kinds = {table[name].type for table in tables if name in table}
            if len(kinds) > 1 and any(map(is_array, kinds)):
                what = f"the column {name!r} holds {' and '.join(sorted(map(str, kinds)))}"
                remedy = "convert the column to one type in all files"
                raise DataError(what, file=name_files(self.paths), column=name, remedy=remedy)
        self.lengths = [len(next(iter(table.values()))) for table in tables]
        self.columns = {n: _join([t.get(n) for t in tables], self.lengths) for n in self.names}
        self._table = arrow.table(self.columns)
        self.schema, self.total = self._table.schema, sum(self.lengths)
        if len(tables) > 1 and not is_paired:
            notes.append(f"{len(parts)} files differ in format or columns: each is read on its own")
        self.notes = tuple(dict.fromkeys([*notes, *gaps]))

    def _note_absent(self, name: str, lacking: Sequence[Path], roles: Roles) -> str:
        """Return a note on a column that some files lack, or raise if it may not have gaps."""
        if roles.missing:
            return f"no values in {list_names([path.name for path in lacking])}"
        other = next(path for path in self.paths if path not in lacking)
        raise DataError(
            f"lacks the column {name!r}, which {other.name} has",
            file=lacking[0],
            column=name,
            remedy=MessageText(
                Option("--missing", "mean"),
                f" imputes its mean there; {write_option('--read', name, 'drop')} ignores it; "
                "if it has another name in one of the files, rename it there",
            ),
        )

    def place(self, row: int) -> str:
        file, row = self.locate(row)
        is_merged = len(self.paths) < len(self._files)
        place: str = self._files[file].place(row)
        return place if is_merged else f"{place} of {self.paths[file].name}"


def _check_whole_samples(tables: Mapping[Path, Collection[str]], roles: Roles) -> None:
    """Reject files whose rows would lack all features, or all labels without --skip-unlabeled.

    Args:
        tables: The column names of each file.
    """
    named = {name.strip().casefold() for name in (*roles.labels, *roles.plan.label_columns)}
    labels: dict[Path, set[str]] = {}
    features: dict[Path, set[str]] = {}
    for path, names in tables.items():
        labels[path] = {name for name in names if name.casefold() in (named or LABEL_NAMES)}
        features[path] = {name for name in names if _may_be_feature(name, roles)} - labels[path]
    unlabeled = [path for path in tables if not labels[path]]
    main = max(unlabeled or tables, key=lambda path: len(features[path]))
    # Labeled files with other features are whole samples, whose columns may only be misnamed.
    expected = features[main] if unlabeled else set[str]().union(*features.values())
    apart = [path for path in tables if expected and expected.isdisjoint(features[path])]
    if apart:
        path = apart[0]
        what = f"has none of the features of {main.name}, such as {min(features[main])!r}"
        remedy = "omit this file, or rename its columns"
        if unlabeled:
            inputs = [path for path in tables if path not in apart]
            remedy = f"{_advise_pairing(inputs, apart)}; otherwise {remedy}"
    elif 0 < len(unlabeled) < len(tables) and (roles.labels or not roles.known):
        path = main
        labeled = next(path for path in tables if labels[path])
        what = f"lacks the label {min(labels[labeled])!r}, which {labeled.name} has"
        remedy = "omit this file, or rename its label column"
        if features[main] - features[labeled]:  # they share only some columns, such as a key
            others = [path for path in tables if labels[path]]
            remedy = f"{_advise_pairing(unlabeled, others)}; otherwise {remedy}"
    else:
        return
    if roles.missing and roles.unlabeled and not apart:
        return
    column = min(features[main] if apart else labels[labeled])
    raise DataError(what, file=path, column=column, remedy=remedy)


def _is_read(name: str, roles: Roles) -> bool:
    """Return whether a column may be needed. With named features and labels, few others are."""
    plan = roles.plan.column(name)
    if plan.kind == "drop" or not (roles.features and roles.labels):
        return plan.kind != "drop"
    series = roles.plan.series or SeriesPlan()
    named = (*roles.features, *roles.labels, *series.by, *series.order, roles.split_by or "")
    return (
        name in roles.plan.columns
        or bool(match_names([name], dict.fromkeys(named, ""), {}))
        or name in named
    )


def _may_be_feature(name: str, roles: Roles) -> bool:
    if roles.features:
        return name.casefold() in (feature.strip().casefold() for feature in roles.features)
    plan = roles.plan.column(name)
    return not (is_row_index(name) or is_id(name, plan) or plan.kind == "drop")


def _advise_pairing(inputs: Sequence[Path], labels: Sequence[Path]) -> str:
    words = [*inputs, *(word for path in labels for word in ("--label-files", path))]
    files = shlex.join(map(str, words))
    if max(len(inputs), len(labels)) > SHOWN_FILES:
        files = 'FILES --label-files "PATTERN"'
    return f"to pair the rows, use mpidl shard {files} with your other options"


def _shared_key(tables: Sequence[Mapping[str, Any]]) -> str:
    """Return a column that shows that the tables hold different columns of the same rows, or "".

    Each table must have columns of its own. The others must be in all tables, with equal cells.
    """
    shared = [name for name in tables[0] if all(name in table for table in tables)]
    others = [name for table in tables for name in table if name not in shared]
    if len(set(others)) < len(others) or any(len(table) == len(shared) for table in tables):
        return ""
    columns = {name: [table[name] for table in tables] for name in shared}
    if not all(cells.equals(each[0]) for each in columns.values() for cells in each):
        return ""
    return next((n for n, each in columns.items() if len(each[0].unique()) == len(each[0]) > 1), "")


def read_columns(
    file: TableFile, roles: Roles, where: str, names: Sequence[str], *, is_paired: bool = True
) -> dict[str, Any]:
    """Return some columns of a file as floats, timestamps, strings or lists."""
    plans = {name: roles.plan.column(name) for name in names}
    kept = [name for name, specified in plans.items() if specified.kind != "drop"]
    lists = []
    if isinstance(file, StoredTable) and (is_paired or _find_lists(file, kept)):
        numbers = [name for name in kept if plans[name].kind == "number"]
        file = file.plain({*numbers, *roles.labels, *roles.features}, file.share)
        lists = _find_lists(file, kept)
    wanted = [
        WantedColumn(name, specified, gaps=(*roles.plan.missing, *specified.missing))
        for name, specified in plans.items()
        if name in kept and name not in lists
    ]
    if lists and not wanted:
        return read_whole(file, lists)
    scan = scan_columns(file, wanted)[0]
    marks = find_marks(((scan.profiles[c.name], c.specified) for c in wanted), file.separator)
    columns = dict.fromkeys(names, arrow.nulls(scan.rows))
    pieces: dict[str, list[Any]] = {name: [] for name in kept}
    for start, batch in file.whole().pieces(kept):  # as strings, all cells may not fit in memory
        for name in lists:
            pieces[name].append(batch[name])
        for name, specified, _, gaps, _ in wanted:
            about = Column(name, scan.profiles[name], specified, where=where, marks=marks)
            cells = _keep_nanoseconds(batch[name], about) if is_paired else None
            place = shifted(file.place, start)
            pieces[name].append(_typed(batch[name], about, gaps, place) if cells is None else cells)
    return columns | {name: arrow.concat_arrays(pieces.pop(name)) for name in kept}


def _find_lists(file: StoredTable, names: Collection[str]) -> list[str]:
    fields = zip(file.names, file.schema, strict=True)
    return [name for name, field in fields if name in names and is_array(field.type)]


def _keep_nanoseconds(cells: Any, about: Column) -> Any:
    """Return times that may be keys finer than the microseconds of `_typed`; else return None."""
    if arrow.types.is_timestamp(cells.type) and cells.type.unit == "ns":
        return cells.cast(arrow.timestamp("ns"))
    first = about.profile.first.get("date", ("", ""))[1]
    return _texts(cells) if is_text(cells.type) and re.search(r":\d\d\.\d{7}", first) else None


def _typed(cells: Any, about: Column, gaps: Sequence[str], place: Place) -> Any:
    """Convert a column to a type that does not depend on its file's notation."""
    profile, specified = about.profile, about.specified
    if not profile.cells or specified.kind in _AS_TEXT or is_id(about.name, specified):
        return _texts(cells)
    if specified.kind == "date" and "%" in (specified.form or "") and profile.dates < profile.cells:
        return _texts(cells)
    if profile.plain + profile.written == profile.cells and (plan := plan_numbers(about)):
        encoder = Encoder(about.name, about.where, plan, gaps, is_label=True)
        numbers = encoder.encode(cells, place).astype(np.float64)
        is_exact = not profile.whole or profile.written or max(map(abs, profile.extent)) < 2**53
        return to_arrow(numbers) if is_exact else _texts(cells)
    if profile.dates == profile.cells:
        seconds = dates_to_seconds(cells, decide(about).form)
        stamps = to_arrow(np.nan_to_num(np.rint(seconds * 1e6)).astype(np.int64)).cast(
            arrow.timestamp("us")
        )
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
    if len(kinds) > 1 and all(map(arrow.types.is_timestamp, kinds)):
        kinds = {arrow.timestamp("ns")}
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
