"""Reads the values with one entry per sample that need not be fields: times, ids and splits."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import chain
from typing import Any

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.base.files import reading
from mpidl.data.schema.field import FieldMetadata
from mpidl.data.schema.plan import OPEN, SeriesPlan
from mpidl.data.sources.axes import sample_axis
from mpidl.data.sources.hdf5_attributes import describe_dimensions, is_placeholder, read_attributes
from mpidl.data.sources.layout.cf_times import calendar_of, to_seconds
from mpidl.data.sources.layout.dates import Times, read_step_times
from mpidl.data.sources.layout.places import PLACE_NAMES, is_id_name
from mpidl.data.sources.source import Source, read_values
from mpidl.data.storage.arrays.hdf5_values import LibraryRows
from mpidl.data.storage.described.slices import to_class_name
from mpidl.data.storage.hdf5 import is_record, kind_of, trusted_dataset
from mpidl.errors import DataError
from mpidl.importers.common.array_files import PARTS
from mpidl.importers.common.series.order import CLOCKS
from mpidl.importers.formats.roles import note_absent_drops
from mpidl.importers.hdf5.by_name import resolve_field
from mpidl.importers.hdf5.discovery import NO_NUMBERS, describe_dataset
from mpidl.importers.hdf5.fields import OpenedField, open_field
from mpidl.importers.hdf5.layout import Hdf5Layout, LayoutKind
from mpidl.importers.hdf5.pairing import SamplePairing
from mpidl.importers.hdf5.paths import COLUMN
from mpidl.importers.hdf5.reading import SliceFiles
from mpidl.importers.hdf5.survey import SurveyedField, survey_fields

TIME = "time"  # means the time coordinate, whatever its name in the files


def with_columns(
    source: Source,
    layout: Hdf5Layout,
    fields: Mapping[str, SurveyedField],
    samples: SamplePairing,
    files: SliceFiles,
) -> Source:
    """Return the source with its `values`, and with the ids and times of its `places`."""
    assert source.places is not None
    blocks = samples.blocks
    columns: _NearColumns | _NamedColumns | None = None
    if layout.kind is LayoutKind.ROWS:
        columns = _NearColumns(source, layout, samples)
    elif layout.kind is LayoutKind.NAMED:
        columns = _NamedColumns(source, layout, fields, samples, files)

    def values(name: str) -> NDArray[Any]:
        if name == "file":
            return blocks.per_sample(blocks.files.values)
        return read_values(source, name) if columns is None else columns.read_values(name)

    if columns is None:
        return replace(source, values=values)
    plan = layout.roles.plan
    ids = [*columns.list_ids(), *(name for name, a in plan.arrays.items() if a.kind == "id")]
    places = replace(
        source.places,
        column=lru_cache(4)(columns.read),
        ids=tuple(name for name in ids if plan.array(name).kind != "drop"),
        has_table=layout.table is not None,
        times=lru_cache(1)(columns.read_times),
    )
    series = None if plan.series is None else columns.plan_series()
    described = replace(
        source,
        values=values,
        places=places,
        plan=structs.replace(source.plan or OPEN, series=series),
    )
    return described.with_notes(_note_absent(layout, fields, samples) if layout.aliases else ())


def _note_absent(
    layout: Hdf5Layout, fields: Mapping[str, SurveyedField], samples: SamplePairing
) -> list[str]:
    """Report dropped names that match no named field, member, column or time coordinate."""
    known = {*layout.aliases, *layout.aliases.values()}
    if layout.table:
        known.update(layout.table.names)
    if layout.roles.plan.series is not None:
        known.update(CLOCKS, [samples.main.sample_dimension])
    for field in fields.values():
        for member in field.all_members:
            known.update([member, f"{field.arrays.given.strip('/')}/{member}"])
    return note_absent_drops(layout.roles, known.__contains__)


@dataclass(frozen=True)
class _NearColumns:
    """The arrays in the group of a file's fields or its parents. Other names raise `KeyError`."""

    source: Source
    layout: Hdf5Layout
    samples: SamplePairing

    def list_ids(self) -> list[str]:
        first = self.layout.first
        assert first is not None
        shape = (self.samples.main.rows[0],)
        paths = [path for path, each in first.variables.items() if each.layout.shape == shape]
        paths += [path for path, reason in first.left_out.items() if reason == NO_NUMBERS]
        names = (path.rpartition("/")[2] for path in paths)
        return [
            name
            for name in names
            if is_id_name(name) and not self.layout.roles.plan.array(name).kind
        ]

    def plan_series(self) -> SeriesPlan:
        """Return the order of the steps, if the first axis of a field has a time coordinate."""
        first = self.layout.first
        assert first is not None
        for field in self.layout.fields.values():
            variable = first.variables[field.given]
            name = next(iter(variable.dimensions), "")
            if variable.plan.axes[:1] == ("time",) and self._open_numbers(0, name) is not None:
                return SeriesPlan(order=(name,), why=f"{name} is the coordinate of time")
        return SeriesPlan()

    def read_values(self, name: str) -> NDArray[Any]:
        roles = self.layout.roles
        with closing(self.layout.files):
            is_clock = roles.plan.series is not None and name in self.plan_series().order
        if roles.in_place or is_clock:
            return self.read_times(name).values
        return read_values(self.source, name)

    def read(self, name: str) -> NDArray[Any]:
        """Return an array or a member with one number or string per row, as it is stored."""
        with closing(self.layout.files):
            numbers = range(len(self.layout.files.paths))
            return np.concatenate([self._read_stored(number, name) for number in numbers])

    def read_times(self, name: str) -> Times:
        """Return a numeric column unpacked, with dates as seconds since 1970."""
        parts = []
        with closing(self.layout.files):
            for number, path in enumerate(self.layout.files.paths):
                if (dataset := self._open_numbers(number, name)) is None:
                    raise KeyError(name)
                with reading(path):
                    variable = describe_dataset(dataset, *describe_dimensions(dataset))
                    stored = np.asarray(LibraryRows(dataset)[:], variable.packing.stored)
                    calendar = calendar_of(read_attributes(dataset, ("units", "calendar")))
                numbers = variable.packing.decode(stored)
                units = variable.units or ""
                parts.append(to_seconds(numbers, units, calendar, self.layout.roles.plan))
        return Times(np.concatenate(parts), calendar)

    def _open_numbers(self, number: int, name: str) -> Any:
        """Return the h5py dataset with a number for each row of a file, or None."""
        dataset, member = self._open(number, name)
        if dataset is None or member or dataset.shape != (self.samples.main.rows[number],):
            return None
        return dataset if kind_of(dataset.id) == "numbers" else None

    def _read_stored(self, number: int, name: str) -> NDArray[Any]:
        dataset, member = self._open(number, name)
        rows = int(self.samples.main.rows[number])
        if dataset is None or dataset.shape not in ((rows,), (rows, 1), ()):
            raise KeyError(name)
        is_usable = kind_of(dataset.id) != "other"
        if member:
            is_usable = is_record(dataset) and member in (dataset.dtype.names or ())
        if not is_usable:
            raise KeyError(name)
        with reading(self.layout.files.paths[number]):
            values = np.asarray(LibraryRows(dataset)[()])
        values = (values[member] if member else values).reshape(-1)
        if len(values) not in (1, rows):
            raise KeyError(name)
        return np.broadcast_to(values, rows)

    def _open(self, number: int, name: str) -> tuple[Any, str]:
        """Return the nearest h5py dataset of a name, or None, and the member that it names."""
        files = self.layout.files
        groups = next(iter(self.layout.fields.values())).path_of(number).split("/")
        for depth in reversed(range(len(groups))):
            path = "/".join([*groups[:depth], name.strip("/")])
            place = None
            with suppress(DataError):  # a link to elsewhere is no column
                place = files.split(number, path)
            if place is not None:
                with reading(file := files.paths[number]):
                    dataset = trusted_dataset(files.file(number), place[0], file, records=True)
                    if not is_placeholder(dataset):
                        return dataset, place[1]
        return None, ""


@dataclass(frozen=True)
class _NamedColumns:
    """The columns of the table, and the arrays that a name selects as it would for a field."""

    source: Source
    layout: Hdf5Layout
    fields: Mapping[str, SurveyedField]
    samples: SamplePairing
    files: SliceFiles

    def list_ids(self) -> list[str]:
        if not (table := self.layout.table):
            return []
        used = [column for given in self.layout.aliases for column in COLUMN.findall(given)]
        return [*used, *filter(is_id_name, table.names)]

    def plan_series(self) -> SeriesPlan | None:
        """Make each group a series, and order the steps by their time coordinate."""
        main = self.samples.main
        if main.arrays.sample_axis is None:
            return None
        by: tuple[str, ...] = ()
        if self.samples.blocks.groups and main.arrays.matches[0].row is None:
            by = ("group",)
        axes = main.arrays.plan.axes
        if axes and axes[sample_axis(axes) or 0] == "time" and self._read_coordinate():
            why = "the time coordinate orders the steps"
            return SeriesPlan(by, (main.sample_dimension,), why=why)
        return SeriesPlan(by)

    def _read_coordinate(self) -> Times | None:
        known: FieldMetadata = {"joined": self.samples.main.joined, "blocks": self.samples.blocks}
        return read_step_times(known, self.layout.roles.plan)

    def read_times(self, name: str) -> Times:
        """Implement `SourcePlaces.times`."""
        blocks = self.samples.blocks
        values = (
            blocks.per_sample(blocks.files.values) if name == "file" else self.read_values(name)
        )
        table = self.layout.table
        if name in (TIME, "file") or (table is not None and name in table.names):
            return Times(values, "")
        with closing(self.layout.files):
            known = self._open(name).metadata
        units = known.get("units") or ""
        calendar = calendar_of({**known.get("reference", {}), "units": units})
        return Times(to_seconds(values, units, calendar, self.layout.roles.plan), calendar)

    def read_values(self, name: str) -> NDArray[Any]:
        """Implement `Source.values`. Arrays are read only if an option names them."""
        is_time = name in (TIME, self.samples.main.sample_dimension)
        if is_time and (times := self._read_coordinate()):
            return times.values
        if name not in (self.layout.roles.plan.series or SeriesPlan()).order:
            raise KeyError(name)
        try:
            return self.read(name).astype(np.float64)
        except ValueError:
            what = f"{name!r} must hold numbers to order the time steps"
            raise DataError(what, column=name, remedy="name another column") from None

    def read(self, name: str) -> NDArray[Any]:
        """Implement `SourcePlaces.column`, for a column of the table or any array."""
        table = self.layout.table
        if table is not None and name in table.names:
            return self.samples.repeat_cells(np.array(table.strings(name), object))
        if name in PLACE_NAMES:
            raise KeyError(name)
        with closing(files := self.layout.files):
            number = self.samples.main.arrays.matches[0].file
            if not (name in self.fields or files.needs_slices(name) or files.split(number, name)):
                return self._read_split_lists(name)
            field = self.fields.get(name) or self._survey(name)
        if (field.shapes != 1).any():
            raise KeyError(name)
        reader = open_field(self.layout, name, field, self.samples, self.files).reader
        return np.ravel(reader.read(0, self.samples.samples))

    def _survey(self, name: str) -> SurveyedField:
        found = self.layout.files.find(name, self.layout.table)
        arrays = resolve_field(self.layout, name, name, found)[0]
        return survey_fields(replace(self.layout, fields={name: arrays}), None)[name]

    def _open(self, name: str) -> OpenedField:
        field = self.fields.get(name) or self._survey(name)
        return open_field(self.layout, name, field, self.samples, self.files)

    def _read_split_lists(self, name: str) -> NDArray[Any]:
        """Return each sample's split, if arrays such as `name`/train list the groups."""
        splits: dict[tuple[int, str], str] = {}
        for number, path in enumerate(self.layout.files.paths):
            for split in chain(*PARTS.values()):
                for group in self._read_strings(number, f"{name}/{split}"):
                    if splits.setdefault((number, group), split) != split:
                        what = f"{name!r} lists {group!r} in two splits"
                        raise DataError(what, file=path, remedy="give fractions to --split")
        if not splits:
            raise KeyError(name)
        main = self.samples.main
        keys = ((match.file, match.group.rpartition("/")[2]) for match in main.arrays.matches)
        return np.repeat(np.array([splits.get(key, "") for key in keys], object), main.rows)

    def _read_strings(self, number: int, name: str) -> list[str]:
        """Return the strings of an array in one of the files; none if it has no such array."""
        files = self.layout.files
        if files.split(number, name) != (name.strip("/"), ""):
            return []
        with reading(path := files.paths[number]):
            dataset = trusted_dataset(files.file(number), name, path)
            return [to_class_name(text) for text in np.ravel(LibraryRows(dataset)[()]).tolist()]
