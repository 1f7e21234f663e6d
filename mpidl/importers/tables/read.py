"""Converts a table of any format to a `Source`: scans its columns, infers types, encodes them."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import product
from typing import Any, NamedTuple

import numpy as np
import pyarrow as arrow
from msgspec import structs
from numpy.typing import NDArray

from mpidl.base.messages import list_names
from mpidl.comm.context import Context, together
from mpidl.data.schema.column_units import check_units, list_units
from mpidl.data.schema.description import SampleBlocks
from mpidl.data.schema.field import FieldMetadata
from mpidl.data.schema.missing import advise_on_infinity
from mpidl.data.schema.plan import SeriesPlan
from mpidl.data.schema.plan_options import write_option
from mpidl.data.schema.ragged import Ragged, join_samples
from mpidl.data.sources.layout.places import SourcePlaces
from mpidl.data.sources.questions import combine_errors, suggest_option
from mpidl.data.sources.source import Roles, Source, gather_ranks
from mpidl.errors import DataError, Reason, with_reason
from mpidl.importers.tables.arrays import matches
from mpidl.importers.tables.columns.choice import ColumnRoles, choose_columns, rename_columns
from mpidl.importers.tables.columns.counters import (
    is_counter,
    is_grouped,
    is_row_names,
    is_row_number,
    why_identifier,
)
from mpidl.importers.tables.columns.dates import (
    dates_to_seconds,
    form_of,
    is_text,
    prefer_swapped,
    prefer_year_first,
    swap,
)
from mpidl.importers.tables.columns.encoding import (
    UNKNOWN,
    Columns,
    Encoder,
    label_candidates,
    spell,
)
from mpidl.importers.tables.columns.kinds import is_doubtful_date, is_id
from mpidl.importers.tables.columns.layout import Planner, TableLayout, not_a_time
from mpidl.importers.tables.columns.names import match_names
from mpidl.importers.tables.columns.notes import list_unknown, note_column
from mpidl.importers.tables.columns.profile import TIMES, Profile
from mpidl.importers.tables.columns.summaries import SUBTOTAL, find_subtotal
from mpidl.importers.tables.scan import (
    WantedColumn,
    encode_columns,
    joined,
    read_whole,
    scan_table,
    shifted,
)
from mpidl.importers.tables.source import TableFile, cell_error
from mpidl.importers.tables.stored import (
    HeldTable,
    StoredTable,
    has_any_length,
    is_array,
    is_number_type,
    lists_to_array,
    lists_to_ragged,
    unusable_type,
)

_KNOWN = (is_array, is_number_type, is_text, arrow.types.is_temporal, arrow.types.is_null)
CELLS = 1 << 20  # cells of a text table that are reread at a time to compare keys exactly
SHOWN = 10_000  # rows that are examined to suggest a label column, or to find subtotals


class Table(NamedTuple):
    """A table that is being read, with the user's roles and the ranks that read it."""

    file: TableFile
    roles: Roles
    where: str
    context: Context | None = None

    def encoder(self, name: str, layout: TableLayout) -> Encoder:
        """Return the encoder of a column."""
        plan = layout.columns[name]
        gaps = (*self.roles.plan.missing, *plan.missing)
        keeps_bad_cells = self.roles.keeps_bad_cells and plan.kind == "number"
        return Encoder(name, self.where, plan, gaps, plan.role != "feature", keeps_bad_cells)


def read_table(file: TableFile, roles: Roles, where: str, context: Context | None = None) -> Source:
    """Return the samples of a table. Collective if `context` is given.

    Raises:
        DataError: A column does not fit its type or role. The message names the cell.
    """
    roles = replace(roles, plan=structs.replace(roles.plan, lines=file.lines or roles.plan.lines))
    with together(context, "reading the table"):
        file = file.renamed(_known_names(file, roles, where))
        try:
            choice = choose_columns(file.names, roles, where)
        except DataError as error:
            sheets = "".join(f"; {note}" for note in file.notes if "--sheet" in note)
            raise error.replace(remedy=error.remedy + sheets) from None
        arrays, stored = list[str](), isinstance(file, StoredTable)
        if isinstance(file, StoredTable):
            choice = choice if roles.known else _with_categoricals(choice, file)
            numbers = [name for name in file.names if choice.of(name).kind == "number"]
            share = (0, 1) if context is None else (context.rank, context.size)
            file = file.plain({*numbers, *choice.labels, *choice.features}, share)
            arrays = _arrays(file, choice, where)
        wanted = _wanted(file.names, choice, roles, arrays)
    table = Table(file, roles, where, context)
    whole, marks, kept = scan_table(file, wanted, context)
    with together(context, "planning the columns"):
        if not whole.rows:
            raise DataError("has no rows", file=where, remedy="check the file")
        _check_trained_units(table, whole.profiles)
        planner = Planner(file.names, whole.profiles, choice, roles, where, marks, file.units)
        planner = planner._replace(has_nulls=file.has_nulls)
        layout = _settle_dates(table, planner, planner.plan(arrays))
    keys = _keys(table, layout, kept)
    ragged = _ragged_columns(table, layout.fields.arrays)
    columns = _lazy_columns(table, layout, ragged) if stored else _load_columns(table, layout, kept)
    with together(context, "looking for subtotals and row counters"):
        is_in_memory = not stored or isinstance(file, HeldTable)
        for name, profile in whole.profiles.items() if is_in_memory and not roles.known else ():
            if "total" in profile.first and not choice.of(name).kind:
                _reject_subtotals(table, layout, name, columns)
        layout = _without_counters(table, planner, layout, whole.rows, columns)
        _check_categories(table, planner, layout, whole.rows, columns)
    if layout.key and layout.fields.number and len(widths := set(map(len, keys))) == 1:
        form = "0" * widths.pop()  # restores the leading zeros of a dataset's integer ids
        layout.columns[layout.key] = structs.replace(layout.columns[layout.key], form=form)
    sizes = {name: column.sizes for name, column in ragged.items()}
    return replace(_source(table, layout, whole.rows, columns), keys=keys, sizes=sizes)


def _with_categoricals(choice: ColumnRoles, file: StoredTable) -> ColumnRoles:
    """Read the features as categories that the file declares as categories of numbers."""
    described = (file.schema.pandas_metadata or {}).get("columns", ())
    declared = {c.get("field_name") for c in described if c.get("pandas_type") == "categorical"}
    specified = dict(choice.specified)
    for name, field in zip(file.names, file.schema, strict=True):
        is_coded = arrow.types.is_dictionary(field.type)
        has_numbers = is_number_type(field.type.value_type if is_coded else field.type)
        plan = choice.of(name)
        is_open = not (plan.kind or plan.role == "other" or is_id(name, plan))
        is_feature = name in (choice.features or file.names)
        is_feature = is_feature and name not in (*choice.labels, *choice.series)
        if (is_coded or field.name in declared) and has_numbers and is_open and is_feature:
            specified[name] = structs.replace(plan, kind="word")
    return choice._replace(specified=specified)


def _check_trained_units(table: Table, profiles: Mapping[str, Profile]) -> None:
    """Compare the units of the header and of cells such as "5 km" with those of the plan."""
    plan = table.roles.plan
    units = dict(table.file.units)
    for name, profile in profiles.items():
        written = sorted(profile.units - {""})
        if len(written) == 1 and not written[0].startswith(TIMES):
            units[name] = written[0]
        elif written:  # with multipliers, as in $5K, the plan has the unit of the cells too
            units.pop(name, None)
    check_units(units, list_units(plan), table.where, "the training data", same=plan.same_units)


def _check_categories(
    table: Table, planner: Planner, layout: TableLayout, rows: int, columns: Columns
) -> None:
    """Reject a category that the training data lack, unless it may count as a missing value."""
    roles = table.roles
    if roles.keeps_bad_cells or (roles.missing and not roles.defers_gaps):
        return
    for name, words, _ in layout.fields.slots:
        profile = planner.profiles[name]
        is_doubtful = not profile.strings or list_unknown(profile, layout.columns[name])
        if words and name in planner.choice.learned and is_doubtful:
            for row in np.flatnonzero(columns([name], 0, rows)[name] == UNKNOWN)[:1].tolist():
                cell = table.file.whole().place(row), read_strings(table.file, name)[row]
                raise _unknown_category(cell, name, words, table.where)


def _unknown_category(
    cell: tuple[str, str], name: str, words: Sequence[str], where: str
) -> DataError:
    what = "a category that the training data did not have"
    error = cell_error(cell, name, where, what, f"use one of {list_names(words, 20)}")
    return with_reason(Reason.BAD_SAMPLE, error)


def _without_counters(
    table: Table, planner: Planner, layout: TableLayout, rows: int, columns: Columns
) -> TableLayout:
    """Drop the row counters from the features, and add a note on each feature that may be an id.

    A column is dropped if its name and its values both say that it counts rows, or if it holds the
    row numbers of a table that is sorted by class, and so gives away the label.
    """
    slots, labels = layout.fields.slots, layout.fields.labels
    names = [slot.name for slot in slots if _may_identify(slot.name, planner)]
    values = columns(names, 0, min(rows, SHOWN)) if names else {}
    counters = [name for name in names if is_counter(name, values[name])]
    numbers = [name for name in names if is_row_number(values[name])]
    has_classes = len(labels) == 1 and layout.columns[labels[0]].kind == "class"
    if numbers and has_classes and table.roles.plan.series is None:
        counters += numbers if is_grouped(columns(labels, 0, rows)[labels[0]]) else []
    if 0 < len(set(counters)) < len(slots):
        planner = planner._replace(counters=counters)
        layout = _settle_dates(table, planner, planner.plan(layout.arrays))
    remedy = "; to ignore it, add --read NAME=drop" if len(layout.fields.slots) > 1 else ""
    notes = [
        note_column(name, f"a feature, but it may be an id, as {why}{remedy}")
        for name in names
        if name not in (*planner.counters, table.roles.split_by)
        if (why := why_identifier(name, values[name]))
    ]
    return layout._replace(notes=(*layout.notes, *notes))


def _may_identify(name: str, planner: Planner) -> bool:
    """Return whether a feature holds integers or row names, and has no specified type or role."""
    profile, choice = planner.profiles[name], planner.choice
    is_open = not (choice.features or choice.of(name).kind or name in choice.series)
    is_integer = profile.whole and profile.plain == profile.cells
    is_candidate = is_integer and profile.extent[1] - profile.extent[0] > 1
    return is_open and (is_candidate or (is_row_names(name) and profile.plain == profile.cells))


def _reject_subtotals(table: Table, layout: TableLayout, name: str, columns: Columns) -> None:
    """Reject rows that have a label such as "Total" in column `name`, and summarize others."""
    cells = spell(read_whole(table.file, [name])[name])
    rows = np.flatnonzero(matches(cells, SUBTOTAL))[:SHOWN].tolist()
    plans = {n: layout.columns[n] for n in layout.fields.names if n not in layout.arrays}
    numeric = [n for n, plan in plans.items() if plan.kind != "id" and not plan.words]
    numbers = columns(numeric, 0, len(cells) if len(rows) < SHOWN else rows[-1] + 1).values()
    labels = {row: cells[row].as_py() for row in rows}
    if numeric and (row := find_subtotal(labels, np.stack([*numbers], axis=1))) is not None:
        place, remedy = table.file.whole().place(row), "delete these rows"
        is_prefix = name == table.file.names[0] and len({*labels.values()}) == 1
        if is_prefix and place.startswith("line"):
            remedy += ", or skip them with " + suggest_option(
                f"--comment {shlex.quote(labels[row])}"
            )
        keep = write_option("--read", name, layout.columns[name].kind or "")
        what = "and the sums or means of the rows next to it: such rows may be subtotals"
        remedy += f"; if they are samples, add {keep}"
        raise cell_error((place, labels[row]), name, table.where, what, remedy)


def _ragged_columns(table: Table, names: Sequence[str]) -> dict[str, Ragged]:
    """Return the variable-length list columns, with their sizes but no values. Collective."""
    ragged, file = {}, table.file
    for name in names:
        assert isinstance(file, StoredTable)
        if not has_any_length(file.schema.field(name).type):
            continue
        sizes, shapes = [np.empty(0, np.int64)], set()
        with together(table.context, f"reading the lengths of {name!r}"):
            for piece in file.pieces([name]):
                lists = lists_to_ragged(piece.batch.column(0), name, table.where)
                sizes.append(lists.lengths)
                shapes |= {lists.values.shape[1:]} if len(lists.values) else set()
        lengths = np.concatenate(gather_ranks(table.context, np.concatenate(sizes), np.ndarray))
        shapes = set().union(*gather_ranks(table.context, sorted(shapes), list[tuple[int, ...]]))
        if lengths.min() < lengths.max() and len(shapes) == 1:
            ragged[name] = Ragged(np.empty((0, *shapes.pop())), lengths[:, None])
    return ragged


def _known_names(file: TableFile, roles: Roles, where: str) -> Sequence[str]:
    """Return the column names after applying the user's renames and a trained model's names."""
    if not file.named:
        return rename_columns(file.names, roles, where)
    columns = roles.plan.columns.items() if roles.known else ()
    renames = match_names(file.names, {n: plan.unit or "" for n, plan in columns}, roles.plan.names)
    return [renames.get(name, name) for name in file.names]


def _settle_dates(table: Table, planner: Planner, layout: TableLayout) -> TableLayout:
    """Resolve the day/month order of ambiguous date columns of a time series.

    Raises:
        DataError: The order cannot be inferred, and it affects the order of the steps.
    """
    for name in layout.dates:
        plan, profile, known = layout.columns[name], planner.profiles[name], planner.choice.of(name)
        is_known = known.form == plan.form or (known.form or "")[:2] in ("%d", "%m")
        is_doubtful = is_doubtful_date(plan, profile)
        if is_known or not (is_doubtful or "%y" in (plan.form or "")[1:]):
            continue
        cells, cell = read_whole(table.file, [name])[name], profile.first["date"]
        if not known.why and (other := prefer_year_first(cells, plan.form or "")):
            first, last = (write_option("--time-format", name, f or "") for f in (other, plan.form))
            what = "and the year may come first or last"
            raise cell_error(
                cell, name, table.where, what, "add " + suggest_option(first) + f" or {last}"
            )
        if not is_doubtful:
            continue
        times = dates_to_seconds(cells)  # with the month first
        day, month = (write_option("--read", name, word) for word in ("day", "month"))
        if (is_day_first := prefer_swapped(times)) is None:
            what = "and it is unclear whether the day or the month comes first"
            raise cell_error(
                cell, name, table.where, what, "add " + suggest_option(day) + f" or {month}"
            )
        if is_day_first:
            layout.columns[name] = structs.replace(plan, form=form_of(cell[1], day_first=True))
            note = f"column {name!r}: the day comes first, as the steps are then even (or {month})"
            layout = layout._replace(notes=(*layout.notes, note))
        elif not prefer_swapped(swap(times)) and (times != swap(times)).any():  # either order fits
            layout.columns[name] = structs.replace(plan, form=None)
    return layout


def _keys(table: Table, layout: TableLayout, kept: Mapping[str, list[Any]]) -> Sequence[str]:
    """Return the sample ids as written; () if they are unused or plain integers. Collective."""
    name, are_integers = layout.key, layout.fields.number is not None
    if name is None or not (table.roles.known or are_integers):
        return ()
    with together(table.context, "reading the names of samples"):
        pieces = kept.get(name) or [batch[name] for _, batch in table.file.pieces([name])]
        are_plain = are_integers and all(
            not is_text(cells.type) or matches(cells.cast("string"), "^(0|-?[1-9][0-9]*)$").all()
            for cells in pieces
        )
    if all(gather_ranks(table.context, are_plain, bool)):
        return ()
    strings = [text for cells in pieces for text in spell(cells).to_pylist()]
    return [text for part in gather_ranks(table.context, strings, list[str]) for text in part]


def _arrays(file: StoredTable, choice: ColumnRoles, where: str) -> list[str]:
    """Return the needed list columns, after checking that all needed columns have usable types."""
    kinds = {name: file.schema.field(name).type for name in file.names if choice.needs(name)}
    errors = []
    for name, kind in kinds.items():
        item = kind
        while has_any_length(item) or arrow.types.is_fixed_size_list(item):
            item = item.value_type
        holds_objects = arrow.types.is_nested(item) or (item is not kind and is_text(item))
        if holds_objects or not any(is_one(kind) for is_one in _KNOWN):
            errors.append(unusable_type(kind, name, where))
    if errors:
        raise combine_errors(errors)
    return [name for name, kind in kinds.items() if is_array(kind)]


def _wanted(
    names: Sequence[str], choice: ColumnRoles, roles: Roles, arrays: Sequence[str]
) -> list[WantedColumn]:
    """Return the non-list columns that must be profiled."""
    return [
        WantedColumn(
            name,
            specified,
            is_label=name in choice.labels,
            gaps=(*roles.plan.missing, *specified.missing),
            names_series=name in choice.series,
        )
        for name, specified in ((name, choice.of(name)) for name in names)
        if choice.needs(name) and name not in arrays
    ]


def _source(table: Table, layout: TableLayout, rows: int, columns: Columns) -> Source:
    fields, roles = layout.fields, table.roles
    names = fields.names

    def read(start: int, stop: int) -> dict[str, NDArray[Any]]:
        return fields.read(columns(names, start, stop))

    def column(name: str, start: int, stop: int) -> NDArray[Any]:
        part = fields.only(name)
        array: NDArray[Any] = part.read(columns(part.names, start, stop))[name]
        return array

    first = read(0, min(rows, SHOWN))
    candidates: tuple[str, ...] = ()
    if not fields.labels and fields.slots:
        candidates = label_candidates(first["features"], fields.slots)
    known: dict[str, FieldMetadata] = {name: {"role": "feature"} for name in fields.arrays}
    known |= {name: {"role": "other"} for name in fields.kept}
    if fields.slots:
        known["features"] = {"role": "feature", "columns": fields.features}
    if fields.labels:
        several = fields.labels if len(fields.labels) > 1 else ()
        known["label"] = {"role": "label", "columns": several, "class_names": layout.class_names}
    return Source(
        rows,
        read,
        known,
        candidates=candidates,
        notes=(*table.file.notes, *layout.notes),
        column=column,
        values=_exact_values(table, layout, rows, columns),
        places=_describe_places(table, layout, rows, columns),
        plan=structs.replace(roles.plan, columns=layout.columns, arrays={}, axes=(), labels=None),
    )


def read_strings(file: TableFile, name: str) -> NDArray[Any]:
    """Return the cells of a column as they are written. Not collective."""
    return np.array(spell(read_whole(file, [name])[name]).to_pylist(), object)


def _describe_places(
    table: Table, layout: TableLayout, rows: int, columns: Columns
) -> SourcePlaces:
    """Return the ids, and the rows of each file. `with_places` adds the names of the files."""

    @lru_cache(4)
    def column(name: str) -> NDArray[Any]:
        if name not in table.file.names or name in layout.arrays:
            raise KeyError(name)
        if name == layout.fields.number and not layout.columns[name].form:
            return columns([name], 0, rows)[name]
        return read_strings(table.file, name)

    def find_bad_cell(field: str, among: list[int]) -> DataError | None:
        names = [name for name in layout.fields.only(field).names if name not in layout.arrays]
        for row, name in product(among, names if field in ("features", "label") else ()):
            value = columns([name], row, row + 1)[name][0]
            is_code = value.dtype.kind == "i"
            is_gap = value < 0 if is_code else np.isnan(value)
            if np.isinf(value) or (is_gap and not table.roles.missing):
                cell = table.file.whole().place(row), str(column(name)[row])
                what = "which is a missing value" if is_gap else "which is no finite float32 number"
                advice = "" if is_gap else f"; {advise_on_infinity(name, cell[1].strip())}"
                error = cell_error(cell, name, table.where, what, f"correct that cell{advice}")
                if is_code and value == UNKNOWN:
                    error = _unknown_category(cell, name, layout.columns[name].words, table.where)
                return error.replace(column=field)  # as for other sources
        return None

    lengths = table.file.lengths if sum(table.file.lengths) == rows else [rows]
    ids = tuple(name for name, plan in layout.columns.items() if plan.kind == "id")
    blocks = SampleBlocks.of([""] * len(lengths), lengths)
    return SourcePlaces(
        blocks, column=column, ids=ids, find_bad_cell=find_bad_cell, columns=table.file.names
    )


def _exact_values(
    table: Table, layout: TableLayout, rows: int, columns: Columns
) -> Callable[[str], NDArray[Any]]:
    """Return the function `Source.values`. It rereads the cells, since features are float32."""
    file, series = table.file, table.roles.plan.series or SeriesPlan()
    width = 1 if isinstance(file, StoredTable) else max(1, CELLS // rows)
    places = {name: place // width * width for place, name in enumerate(file.names)}
    read = lru_cache(2)(lambda first: read_whole(file, file.names[first : first + width]))

    @lru_cache(8)
    def values(name: str) -> NDArray[Any]:
        if name == "file" and name not in places:
            lengths = file.lengths or [rows]
            return np.repeat(np.arange(len(lengths)), lengths)
        if name in layout.arrays:
            raise KeyError(name)
        if name not in layout.dates:
            cells, encoder = read(places[name])[name], table.encoder(name, layout)
            return encoder.exact(cells, file.whole().place, is_key=name in series.by)
        times = columns([name], 0, rows)[name]
        is_named = name in series.order or table.roles.plan.column(name).kind == "date"
        for row in np.flatnonzero(np.isnan(times) & is_named)[:1].tolist():
            text = spell(read(places[name])[name][row : row + 1])[0].as_py()
            raise not_a_time((file.whole().place(row), text), name, table.where)
        return times

    return values


def _load_columns(table: Table, layout: TableLayout, kept: dict[str, list[Any]]) -> Columns:
    """Encode this rank's rows and gather all rows in memory on every rank. Collective."""
    encoders = {name: table.encoder(name, layout) for name in (*layout.fields.names, *layout.dates)}
    with together(table.context, "encoding the columns"):
        encoded = encode_columns(table.file, encoders, kept)
    if table.context is not None and table.context.size > 1:
        table.context.join_arrays(encoded)
    return lambda names, start, stop: {name: encoded[name][start:stop] for name in names}


def _lazy_columns(table: Table, layout: TableLayout, ragged: Mapping[str, Ragged]) -> Columns:
    """Return a function that reads and encodes rows from the files on demand."""
    file = table.file
    assert isinstance(file, StoredTable)
    needed = (*layout.fields.names, *layout.dates)
    encoders = {name: table.encoder(name, layout) for name in needed}
    arrays = layout.arrays

    def encode(name: str, cells: Any, first: int) -> Any:
        if name in ragged:
            return lists_to_ragged(cells, name, table.where, ragged[name].values.shape[1:])
        if name in arrays:
            return lists_to_array(cells, name, table.where)
        return encoders[name].encode(cells, shifted(file.place, first - file.first_row))

    def columns(names: Sequence[str], start: int, stop: int) -> Mapping[str, NDArray[Any]]:
        chunks: dict[str, list[NDArray[Any]]] = {name: [] for name in names}
        for batch in file.read(names, start, stop):
            for name in names:
                chunks[name].append(encode(name, batch.column(name), start))
            start += batch.num_rows
        for name in arrays:
            if name not in ragged and len({cells.shape[1:] for cells in chunks.get(name, ())}) > 1:
                what = f"the lists in column {name!r} must have the same length in all rows"
                remedy = "pad the lists to one length"
                raise DataError(what, file=table.where, column=name, remedy=remedy)
        return {n: (join_samples if n in ragged else joined)(parts) for n, parts in chunks.items()}

    return columns
