"""Imports fields that are general slices of HDF5 datasets: in many groups, files or members."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import lru_cache
from itertools import zip_longest
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.comm.context import Context, together
from mpidl.data.formats.hdf5_paths import COLUMN, ArrayMatch, Hdf5Files
from mpidl.data.formats.hdf5_samples import SamplePer, list_hdf5_files
from mpidl.data.formats.hdf5_survey import FieldSurvey, SurveyedField
from mpidl.data.formats.sample_list import SampleList, is_sample_list
from mpidl.data.schema.description import SampleBlocks
from mpidl.data.schema.field import Field, FieldMetadata, RaggedAxes
from mpidl.data.schema.manifest import Shard
from mpidl.data.schema.plan import ReadingPlan, SeriesPlan
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.array_files import PARTS
from mpidl.data.sources.axes import sample_axis
from mpidl.data.sources.hdf5_discovery import field_names
from mpidl.data.sources.layout.hdf5_coordinates import read_step_times
from mpidl.data.sources.layout.places import PLACE_NAMES, SourcePlaces, is_id_name
from mpidl.data.sources.source import Roles, Source, name_files
from mpidl.data.storage.arrays.hdf5_values import LibraryRows
from mpidl.data.storage.arrays.unwritten import note_unwritten
from mpidl.data.storage.described.slices import SliceReader, to_class_name
from mpidl.data.storage.hdf5 import trusted_dataset
from mpidl.data.storage.shard_cache import ShardCache
from mpidl.data.storage.shard_file import ShardFile
from mpidl.errors import DataError
from mpidl.files import reading

TIME = "time"  # the column that `Source.values` takes from the time coordinate


def name_fields(names: Sequence[str]) -> dict[str, str]:
    """Return the field name of each path or pattern: its last fixed part, if that is unique."""
    paths = {}
    for name in names:
        fixed = re.sub(r"^\{[^{}]+\}:|\[\{[^{}]+\}\]$|\{[^{}]+\}|\*", "", name)
        steps = fixed.split("/") if fixed == name else [s.strip("_-. ") for s in fixed.split("/")]
        paths[name] = "/".join(filter(None, steps)) or "_".join(COLUMN.findall(name)) or "data"
    fields = dict(zip(paths, field_names(list(paths.values())), strict=True))
    if len(set(fields.values())) < len(fields):
        what = f"the fields {', '.join(names)} must differ in the fixed parts of their paths"
        raise DataError(what, option="--feature", remedy="name each array in one way")
    return fields


def open_slices(
    paths: Sequence[Path], roles: Roles, per: SamplePer | None, context: Context | None
) -> Source:
    """Return the samples that the features and labels of `roles` select. Collective.

    Raises:
        DataError: An array is missing, or the fields do not have the same samples.
    """
    with together(context, f"opening {name_files(paths)}"):
        tables = [path for path in paths if is_sample_list(path)]
        files = Hdf5Files(list_hdf5_files([path for path in paths if path not in tables]))
        table = SampleList(tables, roles) if tables else None
        names = name_fields([*roles.features, *roles.labels])
        arrays = [given for given in names if table is None or given not in table.names]
        if not (roles.features and arrays):
            raise DataError(
                "the arrays of these samples must be named",
                file=name_files(paths),
                option="--feature",
                remedy="add --feature PATH, which may contain * or a table's {COLUMN}; 'mpidl "
                "look' suggests one",
            )
    survey = FieldSurvey(files, table, roles, None if per is None else per != "row", context)
    with closing(files):
        fields = {names[given]: survey.survey(names[given], given) for given in arrays}
        along = next(filter(None, (field.sample_dimension for field in fields.values())), "")
        for name, field in fields.items():
            # A name such as "depth" suggests a channel, unless the samples lie along it.
            if along and field.stored.sample_axis is None and along in field.metadata["dimensions"]:
                fields[name] = survey.survey(name, field.given, along)
        with together(context, f"opening {name_files(paths)}"):
            return _SlicedFiles(replace(survey, context=None), fields).source(names)


class _SlicedFiles:
    """Aligns surveyed fields with the one that defines the samples, and reads them."""

    def __init__(self, survey: FieldSurvey, fields: Mapping[str, SurveyedField]) -> None:
        self._survey = survey
        self._fields = fields
        self._paths = survey.files.paths
        self._numbers = {path: number for number, path in enumerate(self._paths)}
        self._cache = ShardCache()
        self._main = max(
            fields.values(),
            key=lambda f: (f.rows.sum(), f.stored.sample_axis is not None, len(f.matches)),
        )
        self._blocks = self._list_blocks(self._main.matches, self._main.rows)
        self._samples = int(self._main.rows.sum())

    def source(self, names: Mapping[str, str]) -> Source:
        """Return the samples; `names` maps the options' names to those of the fields."""
        roles = self._survey.roles
        table = self._survey.table
        readers = {}
        sizes = {}
        cells = {}
        metadata: dict[str, FieldMetadata] = {}
        for given, name in names.items():
            if field := self._fields.get(name):
                readers[name], sizes[name] = self._open_reader(name, field)
                metadata[name] = field.metadata.copy()
                metadata[name].update({"slice": field.stored, "blocks": readers[name].blocks})
            elif table is not None:
                values, metadata[name] = table.read_field(given, is_label=given in roles.labels)
                cells[name] = self._per_sample(values)
            metadata[name]["role"] = "label" if given in roles.labels else "feature"
        self._check_files()

        def column(name: str, start: int, stop: int) -> Any:
            return cells[name][start:stop] if name in cells else _read(readers[name], start, stop)

        ids = [column for given in names for column in COLUMN.findall(given)] if table else []
        ids += filter(is_id_name, table.names if table else ())
        ids += [name for name, array in roles.plan.arrays.items() if array.kind == "id"]
        ids = [name for name in ids if roles.plan.array(name).kind != "drop"]
        has_rows = self._main.stored.sample_axis is not None
        notes = note_unwritten(text for f in self._fields.values() for text in f.unwritten)
        for name, field in self._fields.items():
            is_repeated = has_rows and field.stored.sample_axis is None and field.shapes.size
            if is_repeated and field.given in roles.labels:
                notes.append(
                    f"the label {name!r} has no sample axis, so all samples of a file or group get "
                    f"the same array; --axes {name}=... names its axes"
                )
            if len(members := field.stored.members) > 1:
                notes.append(f"the last axis of {name!r} holds {', '.join(members)}")
            elif field.stored.is_complex:
                notes.append(f"the last axis of {name!r} holds the real and the imaginary part")
        plans = {name: field.plan for name, field in self._fields.items() if field.plan.axes}
        return Source(
            self._samples,
            lambda start, stop: {name: column(name, start, stop) for name in metadata},
            metadata,
            notes=(*(table.notes if table else ()), *notes),
            column=column,
            plan=ReadingPlan(arrays=plans, series=self._plan_series()),
            values=self._read_values,
            sizes={name: lengths for name, lengths in sizes.items() if lengths.shape[1]},
            places=SourcePlaces(
                self._blocks,
                has_rows,
                lru_cache(4)(self._read_column),
                tuple(ids),
                has_table=table is not None,
            ),
            is_scattered=self._samples == len(self._main.matches),
            aliases=names,
        )

    def _check_files(self) -> None:
        used = {match.file for field in self._fields.values() for match in field.matches}
        for number in sorted(set(self._numbers.values()) - used) if not self._survey.table else ():
            given = self._main.given
            what = f"has no dataset {given!r}, nor any other field"
            raise DataError(what, file=self._paths[number], column=given, remedy="omit the file")

    def _list_blocks(self, matches: Sequence[ArrayMatch], rows: Indices) -> SampleBlocks:
        files, groups, _, first = zip(*matches, strict=True)
        first = tuple(row or 0 for row in first)
        return SampleBlocks.of(self._paths, rows, files=files, groups=groups, first=first)

    def _open_reader(self, name: str, field: SurveyedField) -> tuple[SliceReader, Indices]:
        """Return the reader of a field, and the lengths of its variable axes in each sample."""
        chosen, rows = self._align(field)
        blocks = self._list_blocks([field.matches[index] for index in chosen], rows)
        shapes = field.shapes[chosen]
        filled = shapes[rows > 0] if rows.any() else shapes
        axes = np.flatnonzero(filled.min(axis=0) != filled.max(axis=0)).tolist()
        shape = tuple(filled.max(axis=0).tolist())
        described = Field(field.dtype, shape, "other")
        if axes:
            described = Field(field.dtype, shape, "other", ragged=RaggedAxes(tuple(axes), 0))
        reader = SliceReader(name, described, field.stored, blocks, self._use_file)
        return reader, np.repeat(shapes[:, axes], rows, axis=0) if axes else shapes[:0, :0]

    def _align(self, field: SurveyedField) -> tuple[Sequence[int], Indices]:
        """Return which of a field's arrays serve the samples, and how many samples each serves."""
        main = self._main
        every = range(len(field.matches))
        is_static = field.stored.sample_axis is None
        is_parallel = len(field.matches) == len(main.matches)
        if field.matches[0].key and main.matches[0].key:
            keys = {(match.file, match.key): n for n, match in enumerate(field.matches)}
            depth = field.matches[0].key.count("/") + 1
            outer = [(m.file, "/".join(m.key.split("/")[:depth])) for m in main.matches]
            if is_static and keys.keys() == set(outer):  # also one value for nested groups
                return [keys[key] for key in outer], main.rows
            for ours, theirs in zip_longest(field.matches, main.matches):
                if ours is None or theirs is None or ours.key != theirs.key:
                    raise self._unpaired(field, ours, theirs)
        elif not COLUMN.search(field.given + main.given) or not (
            is_parallel or field.matches[0].group
        ):
            by_file = {match.file: index for index, match in enumerate(field.matches)}
            lacking = [match for match in main.matches if match.file not in by_file]
            if lacking and len(lacking) < len(main.matches):
                raise self._unpaired(field, None, lacking[0])
            if is_static and not field.matches[0].group and (not lacking or len(by_file) == 1):
                return [by_file.get(match.file, 0) for match in main.matches], main.rows
        if is_static and is_parallel:
            return every, main.rows
        for index in np.flatnonzero(field.rows != main.rows)[:1] if is_parallel else ():
            ours, theirs = (self._name(f, f.matches[index]) for f in (field, main))
            raise self._unequal(field, (ours, field.rows[index]), (theirs, main.rows[index]))
        if field.rows.sum() != self._samples:
            counts = [(repr(each.given), each.rows.sum()) for each in (field, main)]
            raise self._unequal(field, *counts)
        return every, field.rows

    def _name(self, field: SurveyedField, match: ArrayMatch) -> str:
        path = f"{match.group}/{field.stored.path}".strip("/")
        return f"{path!r} in {self._paths[match.file]}"

    def _unpaired(
        self, field: SurveyedField, ours: ArrayMatch | None, theirs: ArrayMatch | None
    ) -> DataError:
        if ours and (theirs is None or all(ours.key != m.key for m in self._main.matches)):
            what = f"{self._name(field, ours)} has no counterpart {self._main.given!r}"
        else:
            assert theirs is not None
            what = f"{self._name(self._main, theirs)} has no counterpart {field.given!r}"
        return DataError(what, column=field.given, remedy="complete the files, or select fewer")

    def _unequal(
        self, field: SurveyedField, ours: tuple[str, int], theirs: tuple[str, int]
    ) -> DataError:
        return DataError(
            f"{ours[0]} has {ours[1]:,} samples, but {theirs[0]} has {theirs[1]:,}",
            column=field.given,
            remedy="if each array is one sample, add --sample-per group; if all rows share an "
            "array, name its axes without a sample axis, as in --axes NAME=channel",
        )

    def _per_sample(self, cells: NDArray[Any]) -> NDArray[Any]:
        """Return a column of the table with a value for each sample."""
        table = self._survey.table
        assert table is not None
        if COLUMN.search(self._main.given):
            return np.repeat(cells, self._main.rows)
        if len(cells) == self._samples and not self._main.matches[0].key:
            return cells
        raise DataError(
            f"its {len(cells):,} rows cannot be matched with the {self._samples:,} samples of "
            f"{self._main.given!r}",
            file=name_files(table.paths),
            remedy="take each row's array from a column, as in --feature 'data/{COLUMN}'",
        )

    def _plan_series(self) -> SeriesPlan | None:
        """Make each group a series, and order the steps by their time coordinate."""
        main = self._main
        if self._survey.roles.plan.series is None or main.stored.sample_axis is None:
            return None
        by = ("group",) if self._blocks.groups and main.matches[0].row is None else ()
        axes = main.plan.axes
        is_timed = axes and axes[sample_axis(axes) or 0] == "time"
        if is_timed and read_step_times(self._blocks, main.stored):
            return SeriesPlan(by, (TIME,), why="the time coordinate orders the steps")
        return SeriesPlan(by)

    def _read_values(self, name: str) -> NDArray[Any]:
        """Implement `Source.values`. Arrays are read only if an option names them."""
        specified = self._survey.roles.plan.series or SeriesPlan()
        if name == TIME and (times := read_step_times(self._blocks, self._main.stored)):
            return times[0]
        if name == "file":
            return self._blocks.per_sample(self._blocks.files.values)
        if name not in specified.order:
            raise KeyError(name)
        try:
            return self._read_column(name).astype(np.float64)
        except ValueError:
            what = f"{name!r} must hold numbers to order the time steps"
            raise DataError(what, column=name, remedy="name another column") from None

    def _read_column(self, name: str) -> NDArray[Any]:
        """Implement `SourcePlaces.column`, for a column of the table or any array."""
        table = self._survey.table
        if table is not None and name in table.names:
            return self._per_sample(np.array(table.strings(name), object))
        files = self._survey.files
        with closing(files):
            if name in PLACE_NAMES:
                raise KeyError(name)
            if (field := self._fields.get(name)) is None:
                if not (files.needs_slices(name) or files.split(self._main.matches[0].file, name)):
                    return self._read_split_lists(name)
                field = self._survey.survey(name, name)
        if (field.shapes != 1).any():
            raise KeyError(name)
        return np.ravel(_read(self._open_reader(name, field)[0], 0, self._samples))

    def _read_split_lists(self, name: str) -> NDArray[Any]:
        """Return each sample's split, if arrays such as `name`/train list the groups."""
        files = self._survey.files
        splits: dict[tuple[int, str], str] = {}
        for number, path in enumerate(self._paths):
            for word in (word for words in PARTS.values() for word in words):
                if files.split(number, f"{name}/{word}") == (f"{name}/{word}".strip("/"), ""):
                    with reading(path):
                        dataset = trusted_dataset(files.file(number), f"{name}/{word}", path)
                        groups = np.ravel(LibraryRows(dataset)[()]).tolist()
                    for group in map(to_class_name, groups):
                        if splits.setdefault((number, group), word) != word:
                            what = f"{name!r} lists {group!r} in two splits"
                            raise DataError(what, file=path, remedy="give fractions to --split")
        if not splits:
            raise KeyError(name)
        keys = ((match.file, match.group.rpartition("/")[2]) for match in self._main.matches)
        return np.repeat(np.array([splits.get(key, "") for key in keys], object), self._main.rows)

    @contextmanager
    def _use_file(self, path: str) -> Iterator[ShardFile]:
        def open_shard(number: int) -> ShardFile:
            return ShardFile(Path(path), Shard(path, 0, 0), {}, self._cache.memory)

        entry = self._cache.acquire(self._numbers[path], open_shard)
        try:
            assert entry.file is not None
            yield entry.file
        finally:
            self._cache.release(entry)


def _read(reader: SliceReader, start: int, stop: int) -> Any:
    numbers = np.arange(start, stop)
    if reader.field.ragged:
        return reader.read_ragged(numbers)
    out = np.empty((len(numbers), *reader.field.shape), reader.field.dtype)
    reader.read_into(numbers, out)
    return out
