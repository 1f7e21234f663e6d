"""Finds the keys of sources that hold different variables of the same samples, and joins them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import PurePath
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import FieldMetadata
from mpidl.data.schema.grid_comparison import Sides, are_same_values, find_order
from mpidl.data.schema.plan import OPEN
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.dates import Times, read_row_coordinate, write_time
from mpidl.data.sources.layout.origins import KEY
from mpidl.data.sources.layout.places import PLACE_NAMES, is_id_name, is_run_name
from mpidl.data.sources.selection import reordered, subset
from mpidl.data.sources.source import Source, read_values
from mpidl.errors import DataError
from mpidl.importers.common.evidence import KeyColumns, SharedColumn
from mpidl.importers.common.join import JoinSide, RowJoin
from mpidl.importers.common.keys import Match, is_running, spell_keys
from mpidl.importers.common.row_ids import is_particle_id

SMALL_SAMPLE = 1 << 12  # bytes; shuffled samples up to this size are reordered in memory


class _Rows(NamedTuple):
    """The coordinate that identifies the samples of a field."""

    name: str
    times: Times
    is_time: bool


def _read_rows(known: FieldMetadata) -> _Rows | None:
    if "joined" not in known or known["blocks"].steps:
        return None
    grid = known["joined"].first
    axis = known["joined"].sample_axis
    if axis is not None:
        names = [grid.names[axis]]
    elif known["blocks"].rows.extent == (1, 1):  # each file is a sample, and may have a date
        single = (name for name, each in grid.coordinates.items() if each.values.length == 1)
        names = [name for name in single if grid.coordinates[name].meaning == "time"]
    else:
        return None
    times = read_row_coordinate(known, names[0]) if len(names) == 1 else None
    if times is None:
        return None
    return _Rows(names[0], times, axis is None or grid.axes[axis].meaning == "time")


def compare_rows(actual: FieldMetadata, expected: FieldMetadata) -> Sides:
    """Return both sides if the samples of two fields have different times or other coordinates."""
    return _describe_difference(_read_rows(actual), _read_rows(expected))


def _describe_difference(actual: _Rows | None, expected: _Rows | None) -> Sides:
    if (
        actual is None
        or expected is None
        or are_same_values(actual.times.values, expected.times.values)
    ):
        return {}
    first = int(np.argmax(actual.times.values != expected.times.values))

    def show(times: Times) -> str:
        shown = times.values[sorted({0, first, len(times.values) - 1})]
        return ", ..., ".join(write_time(value, times.calendar) for value in shown.tolist())

    return {repr(actual.name): (show(actual.times), show(expected.times))}


def pair_rows(
    inputs: tuple[str, Source],
    labels: tuple[str, Source],
    *,
    by_position: bool = False,
    skips_unmatched: bool | None = None,
    key: Sequence[str] = (),
) -> tuple[Source, Source]:
    """Return two sources with the same samples, in the order of the first; see `RowJoin`.

    Args:
        inputs: The name of the files, and their samples.
    """
    ours, theirs = inputs[1], labels[1]
    sides = _describe_side(*inputs), _describe_side(*labels)
    columns: list[SharedColumn] = []
    if not (by_position or _label_each_other(*sides)):
        columns += _compare_coordinates(ours, theirs)
        columns += _compare_columns(ours, theirs)
        columns += _compare_with_files(*sides) if not sides[1].is_list else []
        swapped = _compare_with_files(*sides[::-1]) if not sides[0].is_list else []
        columns += [replace(each, inputs=each.labels, labels=each.inputs) for each in swapped]
    pairs = RowJoin(*sides, by_position, skips_unmatched, key).pair(columns)
    return _with_rows(ours, pairs.inputs), _with_rows(theirs, pairs.labels).with_notes(pairs.notes)


def _label_each_other(inputs: JoinSide, labels: JoinSide) -> bool:
    return inputs.files != labels.files and sorted(inputs.files) == sorted(labels.files)


def _describe_side(where: str, source: Source) -> JoinSide:
    places = source.places
    read = partial(_read_key_column, source)
    rows = _find_rows(source)
    names = [*_list_columns(source), *([rows.name] if rows else [])]
    columns = KeyColumns(names, read, partial(_identifies, source))
    if source.keys and not (places and places.columns):
        return JoinSide(where, list(source.keys), [1] * source.samples, columns)
    if places is None or places.blocks.starts[-1] != source.samples:
        return JoinSide(where, [where], [source.samples], columns)
    blocks = places.blocks
    numbers = range(blocks.rows.length)
    files = ["/".join(filter(None, (blocks.file(n), blocks.group(n)))) for n in numbers]
    return JoinSide(where, files, np.diff(blocks.starts).tolist(), columns)


def _find_rows(source: Source) -> _Rows | None:
    """Return the coordinate of the samples, or the only column of dates of a table."""
    dates = [name for name, plan in (source.plan or OPEN).columns.items() if plan.kind == "date"]
    if len(dates) == 1 and dates[0] not in (source.plan or OPEN).label_columns:
        return _Rows(dates[0], Times(read_values(source, dates[0]), "standard"), True)
    return next(filter(None, map(_read_rows, source.metadata.values())), None)


def _compare_coordinates(inputs: Source, labels: Source) -> Iterator[SharedColumn]:
    ours, theirs = _find_rows(inputs), _find_rows(labels)
    if not (ours and theirs and (ours.name == theirs.name or (ours.is_time and theirs.is_time))):
        return
    first, second = ours.times.values, theirs.times.values
    if (order := find_order(second, first)) is not None:  # equal apart from rounding
        second = np.empty_like(first)
        second[order] = first
    if ours.times.calendar and theirs.times.calendar:
        first, second = (np.round(seconds * 1e3).astype("M8[ms]") for seconds in (first, second))
    is_weak = not ours.is_time and is_running(first) and np.array_equal(first, second)
    is_index = ours.name == "index" and not _identifies(inputs, ours.name)
    yield SharedColumn(ours.name, first, second, not is_weak, is_weak, is_index)


def _list_columns(source: Source) -> list[str]:
    """Return the names of the columns and arrays with one value per sample, except the labels."""
    places = source.places
    if places is None:
        return []
    plan = source.plan or OPEN
    scalars = [n for n, field in source.fields.items() if not field.shape and field.role != "label"]
    names = places.columns or (*places.ids, *places.coordinates, *scalars)
    rows = _find_rows(source)
    skipped = {KEY, rows and rows.name, *plan.label_columns}
    return [name for name in dict.fromkeys(names) if name not in skipped]


def _read_column(source: Source, name: str) -> NDArray[Any] | None:
    with suppress(KeyError, DataError, UnicodeError):
        if source.places and source.places.column:
            values = np.asarray(source.places.column(name))
            return values if values.shape == (source.samples,) else None
    return None


def _read_key_column(source: Source, name: str) -> NDArray[Any] | None:
    rows = _find_rows(source)
    if rows is None or rows.name != name:
        return _read_column(source, name)
    values = rows.times.values
    return np.round(values * 1e3).astype("M8[ms]") if rows.times.calendar else values


def _identifies(source: Source, name: str) -> bool:
    plan = source.plan or OPEN
    is_named = is_particle_id(name) or is_run_name(name)
    return is_named or "id" in (plan.array(name).kind, plan.column(name).kind)


def _compare_columns(inputs: Source, labels: Source) -> Iterator[SharedColumn]:
    ours = {name.casefold(): name for name in _list_columns(inputs)}
    theirs = {name.casefold(): name for name in _list_columns(labels)}
    skipped = {*labels.labels, *(labels.plan or OPEN).label_columns}
    skipped |= set(PLACE_NAMES) - (ours.keys() & theirs.keys())  # every reader has these
    for key, name in (theirs | ours).items():  # a reader need not list the arrays that it skips
        first = None if name in skipped else _read_column(inputs, name)
        second = None if first is None else _read_column(labels, theirs.get(key, name))
        if first is not None and second is not None:
            identifies = _identifies(inputs, name) or _identifies(labels, name)
            is_index = name == "index" and not identifies
            yield SharedColumn(name, first, second, identifies, is_index, is_index)


def _compare_with_files(files: JoinSide, table: JoinSide) -> Iterator[SharedColumn]:
    """Yield the columns of a table, or the arrays, that name the files of the other side."""
    names = np.array(files.files, object)
    suffix = PurePath(names[0]).suffix.casefold()
    for name in filter(None, table.columns.names) if files.is_list else ():
        if (values := table.columns.read(name)) is None or values.dtype.kind == "M":
            continue
        column = SharedColumn(name, names, values, identifies=True)
        texts = spell_keys(values[:9])
        if not all(map(str.isdigit, texts)):
            if column.codes.shared or (suffix and texts[0].casefold().endswith(suffix)):
                yield (
                    column if column.codes.mostly_match else replace(column, at_best=Match.PARTIAL)
                )
        # Numbers match those in the names by chance, if they count the rows.
        elif table.columns.identifies(name) or is_id_name(name) or _has_numbers_as_names(files):
            is_repeated = len(np.unique(column.codes.labels)) < 0.8 * len(values)
            if column.codes.mostly_match:
                yield replace(column, at_best=Match.CHANCE if is_repeated else Match.NUMBERS)


def _has_numbers_as_names(files: JoinSide) -> bool:
    return all(name.rpartition("/")[2].partition(".")[0].isdigit() for name in files.files)


def _with_rows(source: Source, rows: Indices | None) -> Source:
    """Return a source whose sample i is sample rows[i], also in place."""
    if rows is None:
        return source
    assert source.places is not None
    places = replace(source.places, blocks=source.places.blocks.reordered(rows), moving=())
    if (column := places.column) is not None:
        places = replace(places, column=lambda name: column(name)[rows])
    if read_times := places.times:
        places = replace(
            places, times=lambda name: (read_times(name)[0][rows], read_times(name)[1])
        )
    metadata: dict[str, FieldMetadata] = {}
    for name, known in source.metadata.items():
        metadata[name] = known.copy()
        if "blocks" in known:
            metadata[name]["blocks"] = known["blocks"].reordered(rows)
    ascending = np.sort(rows)
    selected = subset(source, ascending) if len(rows) < source.samples else source
    if not np.array_equal(rows, ascending):
        size = sum(field.sample_bytes for field in source.fields.values())
        is_small = size <= SMALL_SAMPLE and not source.sizes
        selected = reordered(selected, ascending.searchsorted(rows), caches=is_small)
    return replace(
        selected,
        metadata=metadata,
        places=places,
        numbers=None,
        keys=[source.keys[row] for row in rows] if source.keys else (),
        values=lambda name: read_values(source, name)[rows],
        sizes={name: sizes[rows] for name, sizes in source.sizes.items()},
    )
