"""Imports fields that are general slices of HDF5 datasets: in many groups, files or members.

For example, take `--feature 'runs/*/u' --label 'runs/*/nu'` and a file with these arrays:

    runs/a/u (3, 8)    runs/a/nu ()
    runs/b/u (2, 8)    runs/b/nu ()

Each pattern has two matches, whose keys are "a" and "b". The field with the most rows, here u, is
the main field, and defines the five samples. The arrays of nu are paired with those of u by their
keys. They are static (without a sample axis), so the first serves three samples and the second two.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import lru_cache
from itertools import chain, zip_longest
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import reading
from mpidl.comm.context import Context, together
from mpidl.data.schema.description import SampleBlocks
from mpidl.data.schema.field import Field, FieldMetadata, RaggedAxes
from mpidl.data.schema.plan import ReadingPlan, SeriesPlan
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.axes import sample_axis
from mpidl.data.sources.layout.cf_times import calendar_of, to_seconds
from mpidl.data.sources.layout.dates import Times, read_step_times
from mpidl.data.sources.layout.places import PLACE_NAMES, SourcePlaces, is_id_name
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import Roles, Source, name_files
from mpidl.data.storage.arrays.hdf5_values import LibraryRows
from mpidl.data.storage.arrays.unwritten import LOST, note_unwritten
from mpidl.data.storage.described.slices import to_class_name
from mpidl.data.storage.hdf5 import trusted_dataset
from mpidl.errors import DataError
from mpidl.importers.common.array_files import PARTS
from mpidl.importers.common.series.order import CLOCKS
from mpidl.importers.formats.roles import note_absent_drops
from mpidl.importers.formats.sample_list import SampleList, is_sample_list
from mpidl.importers.hdf5.discovery import field_names
from mpidl.importers.hdf5.paths import COLUMN, ArrayMatch, Hdf5Files
from mpidl.importers.hdf5.reading import RangeReader, SliceFiles
from mpidl.importers.hdf5.samples import SamplePer, list_hdf5_files
from mpidl.importers.hdf5.survey import FieldSurvey, SurveyedField

TIME = "time"  # means the time coordinate, whatever its name in the files
_VARIABLE_PART = re.compile(r"^\{[^{}]+\}:|\[\{[^{}]+\}\]$|\{[^{}]+\}|\*")  # {file}: [{row}] {x} *


def name_fields(names: Sequence[str]) -> dict[str, str]:
    """Return the field name of each path or pattern: its last fixed part, if that is unique."""
    paths = {}
    for name in names:
        fixed = _VARIABLE_PART.sub("", name)
        steps = fixed.split("/")
        if fixed != name:  # "run_*/u" has left "run_/u"
            steps = [step.strip("_-. ") for step in steps]
        paths[name] = "/".join(filter(None, steps)) or "_".join(COLUMN.findall(name)) or "data"
    fields = dict(zip(paths, field_names(list(paths.values())), strict=True))
    if len(set(fields.values())) < len(fields):
        what = f"the fields {', '.join(names)} must differ in the fixed parts of their paths"
        raise DataError(what, option="--feature", remedy="name each array in one way")
    return fields


def open_slices(
    paths: Sequence[Path],
    roles: Roles,
    per: SamplePer | None,
    context: Context | None,
    *,
    is_decided: bool = False,
) -> Source:
    """Return the samples that the features and labels of `roles` select. Collective.

    Args:
        is_decided: Whether the user has given --sample-per.

    Raises:
        DataError: An array is missing, or the fields do not have the same samples.
    """
    with together(context, f"opening {name_files(paths)}"):
        tables = [path for path in paths if is_sample_list(path)]
        files = Hdf5Files(list_hdf5_files([path for path in paths if path not in tables]))
        table = SampleList(tables, roles) if tables else None
        names = name_fields([*roles.features, *roles.labels])
        arrays = [given for given in names if table is None or given not in table.names]
        if not (arrays and (roles.features or roles.only_labels)):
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
            if along and field.stored.sample_axis is None and along in field.metadata["grid"].names:
                fields[name] = survey.survey(name, field.given, along)
        with together(context, f"opening {name_files(paths)}"):
            if not (per or is_decided or along) and table is None:
                _refuse_label_of_file(fields, roles, name_files(paths))
            return _SlicedFiles(replace(survey, context=None), fields).source(names)


def _refuse_label_of_file(fields: Mapping[str, SurveyedField], roles: Roles, where: str) -> None:
    """Reject a label that is one number for a whole file, unless the options say what rows are."""
    plan = roles.plan
    is_decided = (
        roles.known or plan.series or plan.axes or any(a.axes for a in plan.arrays.values())
    )
    rows = [name for name, field in fields.items() if field.stored.sample_axis is not None]
    for name, field in fields.items() if rows and not is_decided else ():
        is_scalar = name not in rows and not field.shapes.size
        if field.given in roles.labels and is_scalar and not field.matches[0].group:
            raise DataError(
                f"the label {name!r} is one value for each file, so a sample may be a file or a "
                f"row of {rows[0]!r}",
                file=where,
                option="--sample-per",
                remedy="add --sample-per file, or --sample-per row",
            )


class _SlicedFiles:
    """Pairs surveyed fields with the one that defines the samples, and reads them."""

    def __init__(self, survey: FieldSurvey, fields: Mapping[str, SurveyedField]) -> None:
        self._survey = survey
        self._fields = fields
        self._paths = survey.files.paths
        self._files = SliceFiles(self._paths)
        self._main = max(
            fields.values(),
            key=lambda f: (f.rows.sum(), f.stored.sample_axis is not None, len(f.matches)),
        )
        self._blocks = self._list_blocks(self._main.matches, self._main.rows)
        self._samples = int(self._main.rows.sum())
        self._has_rows = self._main.stored.sample_axis is not None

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
            return cells[name][start:stop] if name in cells else readers[name].read(start, stop)

        plans = {name: field.plan for name, field in self._fields.items() if field.plan.axes}
        return Source(
            self._samples,
            lambda start, stop: {name: column(name, start, stop) for name in metadata},
            metadata,
            notes=(*self._list_notes(), *self._note_absent(names)),
            column=column,
            plan=ReadingPlan(arrays=plans, series=self._plan_series()),
            values=self._read_values,
            sizes={name: lengths for name, lengths in sizes.items() if lengths.shape[1]},
            places=SourcePlaces(
                self._blocks,
                self._has_rows,
                lru_cache(4)(self._read_column),
                self._list_ids(names),
                has_table=table is not None,
                times=lru_cache(1)(self._read_time_variable),
            ),
            is_scattered=self._samples == len(self._main.matches),
            aliases=names,
        )

    def _list_ids(self, names: Iterable[str]) -> tuple[str, ...]:
        """Return the columns that identify a sample; `names` are those of the options."""
        plan = self._survey.roles.plan
        ids = []
        if table := self._survey.table:
            ids += [column for given in names for column in COLUMN.findall(given)]
            ids += filter(is_id_name, table.names)
        ids += [name for name, array in plan.arrays.items() if array.kind == "id"]
        return tuple(name for name in ids if plan.array(name).kind != "drop")

    def _note_absent(self, names: Mapping[str, str]) -> list[str]:
        """Report dropped names that match no field, member, column or time coordinate."""
        roles = self._survey.roles
        known = {*names, *names.values()}
        if table := self._survey.table:
            known.update(table.names)
        if roles.plan.series is not None:
            known.update(CLOCKS, [self._main.sample_dimension])
        for field in self._fields.values():
            for member in field.all_members:
                known.update([member, f"{field.given.strip('/')}/{member}"])
        return note_absent_drops(roles, known.__contains__)

    def _list_notes(self) -> tuple[str, ...]:
        notes: list[str] = []
        if table := self._survey.table:
            notes += table.notes
        unwritten = [text for field in self._fields.values() for text in field.unwritten]
        if not all(field.unwritten for field in self._fields.values()):  # each was surveyed alone
            unwritten = [text.removesuffix(LOST) for text in unwritten]
        notes += note_unwritten(unwritten)
        for name, field in self._fields.items():
            is_repeated = self._has_rows and field.stored.sample_axis is None and field.shapes.size
            if is_repeated and field.given in self._survey.roles.labels:
                notes.append(
                    f"the label {name!r} has no sample axis, so all samples of a file or group get "
                    f"the same array; --axes {name}=... names its axes"
                )
            if len(members := field.stored.members) > 1:
                notes.append(f"the last axis of {name!r} holds {', '.join(members)}")
            elif field.stored.is_complex:
                notes.append(f"the last axis of {name!r} holds the real and the imaginary part")
        return tuple(notes)

    def _check_files(self) -> None:
        """Reject a file without any field, unless a table chooses among the files."""
        used = {match.file for field in self._fields.values() for match in field.matches}
        unused = [path for number, path in enumerate(self._paths) if number not in used]
        if unused and not self._survey.table:
            given = self._main.given
            what = f"has no dataset {given!r}, nor any other field"
            raise DataError(what, file=unused[0], column=given, remedy="omit the file")

    def _list_blocks(self, matches: Sequence[ArrayMatch], rows: Indices) -> SampleBlocks:
        files, groups, _, first = zip(*matches, strict=True)
        first = tuple(row or 0 for row in first)
        return SampleBlocks.of(self._paths, rows, files=files, groups=groups, first=first)

    def _open_reader(self, name: str, field: SurveyedField) -> tuple[RangeReader, Indices]:
        """Return the reader of a field, and the lengths of its variable axes in each sample."""
        chosen, rows = self._pair(field)
        blocks = self._list_blocks([field.matches[index] for index in chosen], rows)
        shapes = field.shapes[chosen]
        filled = shapes[rows > 0] if rows.any() else shapes
        axes = np.flatnonzero(filled.min(axis=0) != filled.max(axis=0)).tolist()
        shape = tuple(filled.max(axis=0).tolist())
        described = Field(field.dtype, shape, "other")
        if axes:
            described = Field(field.dtype, shape, "other", ragged=RaggedAxes(tuple(axes), 0))
        reader = self._files.reader(name, described, field.stored, blocks)
        return reader, np.repeat(shapes[:, axes], rows, axis=0) if axes else shapes[:0, :0]

    def _pair(self, field: SurveyedField) -> tuple[Sequence[int], Indices]:
        """Return which of a field's arrays serve the samples, and how many samples each serves."""
        main = self._main
        is_parallel = len(field.matches) == len(main.matches)
        is_listed = bool(COLUMN.search(field.given + main.given))
        if field.matches[0].key and main.matches[0].key:
            shared = self._pair_by_key(field)
        elif is_listed and (is_parallel or field.matches[0].group):
            shared = None  # the rows of the table pair the arrays
        else:
            shared = self._pair_by_file(field)
        if shared is not None:
            return shared, main.rows
        every = range(len(field.matches))
        if is_parallel and field.stored.sample_axis is None:
            return every, main.rows
        self._check_rows(field)
        return every, field.rows

    def _pair_by_key(self, field: SurveyedField) -> list[int] | None:
        """Return the static array for each main array, or None if they pair up one to one.

        The static array with the key "a" also serves the nested groups "a/1" and "a/2".
        """
        main = self._main
        indices = {(match.file, match.key): n for n, match in enumerate(field.matches)}
        depth = field.matches[0].key.count("/") + 1
        outer = [(match.file, "/".join(match.key.split("/")[:depth])) for match in main.matches]
        if field.stored.sample_axis is None and indices.keys() == set(outer):
            return [indices[key] for key in outer]
        for ours, theirs in zip_longest(field.matches, main.matches):
            if ours is None or theirs is None or ours.key != theirs.key:
                raise self._unpaired(field, ours, theirs)
        return None

    def _pair_by_file(self, field: SurveyedField) -> list[int] | None:
        """Return the static array for each main array: that of its file, or the only one."""
        matches = self._main.matches
        by_file = {match.file: index for index, match in enumerate(field.matches)}
        lacking = [match for match in matches if match.file not in by_file]
        if 0 < len(lacking) < len(matches):
            raise self._unpaired(field, None, lacking[0])
        if field.stored.sample_axis is not None or field.matches[0].group:
            return None
        if not lacking:
            return [by_file[match.file] for match in matches]
        if len(by_file) == 1:
            return [0] * len(matches)
        return None

    def _check_rows(self, field: SurveyedField) -> None:
        """Check that a field has the rows of the main field: in each array, or else in total."""
        main = self._main
        if len(field.matches) == len(main.matches) and (field.rows != main.rows).any():
            index = int(np.argmax(field.rows != main.rows))
            ours = self._name(field, field.matches[index]), field.rows[index]
            theirs = self._name(main, main.matches[index]), main.rows[index]
            raise self._unequal(field, ours, theirs)
        if (total := int(field.rows.sum())) != self._samples:
            raise self._unequal(
                field, (repr(field.given), total), (repr(main.given), self._samples)
            )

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
        return DataError(
            what,
            column=field.given,
            remedy=or_opener("complete the files, or select fewer", "pair the arrays"),
        )

    def _unequal(
        self, field: SurveyedField, ours: tuple[str, int], theirs: tuple[str, int]
    ) -> DataError:
        return DataError(
            f"{ours[0]} has {ours[1]:,} samples, but {theirs[0]} has {theirs[1]:,}",
            column=field.given,
            remedy=or_opener(
                "if each array is one sample, add --sample-per group; if all rows share an "
                "array, name its axes without a sample axis, as in --axes NAME=channel",
                "give the arrays one sample axis",
            ),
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
        by: tuple[str, ...] = ()
        if self._blocks.groups and main.matches[0].row is None:
            by = ("group",)
        axes = main.plan.axes
        is_timed = axes and axes[sample_axis(axes) or 0] == "time"
        if is_timed and self._read_times():
            return SeriesPlan(
                by, (main.sample_dimension,), why="the time coordinate orders the steps"
            )
        return SeriesPlan(by)

    def _read_times(self) -> Times | None:
        return read_step_times(
            {**self._main.metadata, "blocks": self._blocks}, self._survey.roles.plan
        )

    def _read_time_variable(self, name: str) -> Times:
        """Implement `SourcePlaces.times`."""
        values = self._read_values(name)
        table = self._survey.table
        if name in (TIME, "file") or (table is not None and name in table.names):
            return Times(values, "")
        with closing(self._survey.files):
            known = self._survey.survey(name, name).metadata
        units = known.get("units") or ""
        calendar = calendar_of({**known.get("reference", {}), "units": units})
        return Times(to_seconds(values, units, calendar, self._survey.roles.plan), calendar)

    def _read_values(self, name: str) -> NDArray[Any]:
        """Implement `Source.values`. Arrays are read only if an option names them."""
        specified = self._survey.roles.plan.series or SeriesPlan()
        if name in (TIME, self._main.sample_dimension) and (times := self._read_times()):
            return times.values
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
        return np.ravel(self._open_reader(name, field)[0].read(0, self._samples))

    def _read_split_lists(self, name: str) -> NDArray[Any]:
        """Return each sample's split, if arrays such as `name`/train list the groups."""
        splits: dict[tuple[int, str], str] = {}
        for number, path in enumerate(self._paths):
            for split in chain(*PARTS.values()):
                for group in self._read_strings(number, f"{name}/{split}"):
                    if splits.setdefault((number, group), split) != split:
                        what = f"{name!r} lists {group!r} in two splits"
                        raise DataError(what, file=path, remedy="give fractions to --split")
        if not splits:
            raise KeyError(name)
        keys = ((match.file, match.group.rpartition("/")[2]) for match in self._main.matches)
        return np.repeat(np.array([splits.get(key, "") for key in keys], object), self._main.rows)

    def _read_strings(self, number: int, name: str) -> list[str]:
        """Return the strings of an array in one of the files; none if it has no such array."""
        files = self._survey.files
        if files.split(number, name) != (name.strip("/"), ""):
            return []
        with reading(path := self._paths[number]):
            dataset = trusted_dataset(files.file(number), name, path)
            return [to_class_name(text) for text in np.ravel(LibraryRows(dataset)[()]).tolist()]
