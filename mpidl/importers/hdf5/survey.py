"""Reads the shapes and attributes of all HDF5 datasets of a layout, in one pass over the files."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import msgspec
import numpy as np

from mpidl.base.files import reading
from mpidl.comm.context import Context, together
from mpidl.data.schema.description import FieldSlice
from mpidl.data.schema.field import UNPACKED
from mpidl.data.schema.grid_comparison import INDEXED_AXES, JoinedGrid
from mpidl.data.schema.plan import ArrayPlan
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.grids.reading import read_hdf5_grid
from mpidl.data.sources.hdf5_attributes import OF_FILE, describe_dimensions, read_attributes
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import Roles, gather_ranks, name_files, rank_range
from mpidl.data.storage.arrays.unwritten import UnwrittenRows, find_unwritten
from mpidl.data.storage.hdf5 import h5py, is_record, kind_of, stored_dtype
from mpidl.errors import DataError, nearest
from mpidl.importers.hdf5.by_sample import reject_extra_members
from mpidl.importers.hdf5.discovery import LARGEST_SAMPLE, MEANING, Hdf5Variable, describe_dataset
from mpidl.importers.hdf5.layout import FieldArrays, Hdf5Layout, LayoutKind
from mpidl.importers.hdf5.lists import is_variable_length

EMPTY = ""  # the encoding of an array without elements, whose dtype does not matter


@dataclass
class SurveyedField:
    """A field with the facts about each of its arrays.

    Attributes:
        stored: How elements become numbers or strings; None for `ListSamples`.
        joined: The grids of the arrays.
        rows: Number of samples in each array.
        shapes: The shape of a sample in each array, once it is aligned with the first.
        added: The last axes of a sample, which hold members or the parts of complex numbers.
        chunk_rows: The length of each array's chunks along the sample axis; 0 without chunks.
        encodings: For each array of plain numbers, the index of the first array with its dtype and
            attributes.
        variables: The description of these first arrays, by index.
        unwritten: The arrays that lack values, by index.
        all_members: The members of a compound dataset, including the omitted ones.
    """

    arrays: FieldArrays
    stored: FieldSlice | None
    joined: JoinedGrid
    rows: Indices
    shapes: Indices
    added: tuple[int, ...]
    chunk_rows: Sequence[int]
    encodings: Sequence[int]
    variables: Mapping[int, Hdf5Variable]
    unwritten: Mapping[int, UnwrittenRows]
    all_members: tuple[str, ...]

    @property
    def sample_dimension(self) -> str:
        """The file's name for the sample axis, or ""."""
        axis = self.arrays.sample_axis
        return "" if axis is None else self.joined.first.names[axis]


def survey_fields(layout: Hdf5Layout, context: Context | None) -> dict[str, SurveyedField]:
    """Return the fields of a layout. Collective: the ranks divide the files or groups.

    Raises:
        DataError: An array is missing, or has other elements or axes than the field's first.
    """
    activity = f"examining the arrays of {name_files(layout.files.paths)}"
    with together(context, activity):
        surveys = {name: _FieldScan(layout, arrays) for name, arrays in layout.fields.items()}
        places = {
            (match.file, index)
            for arrays in layout.fields.values()
            for index, match in enumerate(arrays.matches)
        }
        ordered = sorted(places)
        for position in rank_range(len(ordered), context):
            _scan_place(layout, list(surveys.values()), *ordered[position])
    local = {name: survey.findings for name, survey in surveys.items()}
    ranks = gather_ranks(context, local, dict[str, _Findings])
    with together(context, activity):
        return {name: s.finish([rank[name] for rank in ranks]) for name, s in surveys.items()}


def _scan_place(layout: Hdf5Layout, surveys: Sequence[_FieldScan], file: int, index: int) -> None:
    """Examine the arrays that are match number `index` of their fields, and are in one file."""
    present = [
        survey
        for survey in surveys
        if index < len(survey.arrays.matches) and survey.arrays.matches[index].file == file
    ]
    path = layout.files.paths[file]
    with reading(path):
        opened = [(survey, array) for survey in present if (array := survey.add(index))]
        for survey, (dataset, axis) in opened:
            rows = None if axis is None else dataset.shape[axis]
            others = [(d, a) for _, (d, a) in opened if a is None or d.shape[a] == rows]
            unwritten = find_unwritten(dataset, path, axis, others)
            if unwritten.ranges != []:
                survey.findings.unwritten[index] = unwritten
    reject_extra_members(layout, present[0].arrays.matches[index])


class _ArrayFacts(msgspec.Struct, array_like=True):
    """The aligned shape of an array, and the length of its chunks along the sample axis.

    Attributes:
        encoding: The index of the rank's first array with the same dtype and attributes.
    """

    shape: tuple[int, ...]
    chunk_rows: int
    encoding: int


class _Findings(msgspec.Struct):
    """What one rank has found out about its share of a field's arrays, by their indices.

    Attributes:
        encodings: The first array with each dtype and set of attributes, which the key describes.
    """

    joined: JoinedGrid
    arrays: dict[int, _ArrayFacts] = {}
    encodings: dict[str, int] = {}
    unwritten: dict[int, UnwrittenRows] = {}


class _FieldScan:
    """Compares the arrays of one field with its first."""

    def __init__(self, layout: Hdf5Layout, arrays: FieldArrays) -> None:
        self.arrays = arrays
        self._layout = layout
        self._seen: dict[tuple[int, str], _ArrayFacts] = {}  # a table may name an array many times
        self._plain: dict[str, str] = {}  # the encodings without attributes, by dtype
        self._variables: dict[str, Hdf5Variable] = {}
        roles = layout.roles
        is_separate = layout.kind is LayoutKind.SEPARATE
        first = layout.open(arrays, 0)
        path = layout.files.paths[arrays.matches[0].file]
        with reading(path):
            is_list = is_separate and kind_of(first.id) != "numbers"
            self._stored = None if is_list else _describe_values(first, arrays, roles)
            self._form = _describe_form(first, arrays.member)
            self._added = _list_added_axes(first, self._stored) if self._stored else ()
            self._all_members = first.dtype.names or ()
            grid = read_hdf5_grid(first, path)
        # Other fields of a separate sample may refer to its atoms or nodes by position.
        fixed = INDEXED_AXES * is_separate + roles.fixed_axes
        origin = layout.locate(arrays.matches[0])
        joined = JoinedGrid(grid, arrays.sample_axis, origin, roles.by_position, fixed)
        self.findings = _Findings(joined)

    def add(self, index: int) -> tuple[Any, int | None] | None:
        """Record an array. Return its h5py dataset and its sample axis, unless it is a repeat."""
        match = self.arrays.matches[index]
        if facts := self._seen.get((match.file, match.group)):
            self.findings.arrays[index] = facts
            return None
        dataset = self._layout.open(self.arrays, index)
        joined = self.findings.joined
        if (form := _describe_form(dataset, self.arrays.member)) != self._form:
            what = f"has {form}, but the first array, in {joined.origin}, has {self._form}"
            raise _unusable(dataset, what, "store both with one dtype and layout")
        self._layout.files.remember(match.file, self.arrays.path_of(index), dataset)
        order: Sequence[int] = range(dataset.ndim)
        if index and any(joined.first.names):
            grid = read_hdf5_grid(dataset, self._layout.files.paths[match.file])
            where = self._layout.locate(match)
            order = joined.add(grid, match.file, match.group, where).alignment.order
        axis = None if joined.sample_axis is None else order[joined.sample_axis]
        shape = dataset.shape
        size = math.prod(length for at, length in enumerate(shape) if at != axis)
        if size * dataset.dtype.itemsize > LARGEST_SAMPLE:
            what = f"has samples of more than {LARGEST_SAMPLE >> 30} GiB"
            raise _unusable(dataset, what, "name its sample axis with --axes")
        chunks = None if axis is None else dataset.chunks
        facts = _ArrayFacts(
            tuple(shape[at] for at in order),
            chunks[axis] if chunks else 0,
            self.findings.encodings.setdefault(self._encode(dataset), index),
        )
        self.findings.arrays[index] = self._seen[match.file, match.group] = facts
        return dataset, axis

    def _encode(self, dataset: Any) -> str:
        """Return a text that is equal for arrays whose numbers have the same meaning."""
        if not (self._stored and self._stored.is_numeric and dataset.size):
            return EMPTY
        is_plain = not h5py.h5a.get_num_attrs(dataset.id) and not any(
            h5py.h5a.exists(dataset.id, name.encode(), obj_name=b"/") for name in OF_FILE
        )
        if is_plain and dataset.dtype.str in self._plain:
            return self._plain[dataset.dtype.str]
        variable = self._describe(dataset)
        encoding = repr((variable.packing, variable.meaning))
        self._variables.setdefault(encoding, variable)
        if is_plain:
            self._plain[dataset.dtype.str] = encoding
        return encoding

    @staticmethod
    def _describe(dataset: Any) -> Hdf5Variable:
        if not h5py.h5a.get_num_attrs(dataset.id):
            return describe_dataset(dataset, ("",) * dataset.ndim, ArrayPlan())
        return describe_dataset(dataset, *describe_dimensions(dataset))

    def finish(self, ranks: Sequence[_Findings]) -> SurveyedField:
        """Combine the findings of all ranks."""
        arrays = self.arrays
        joined = ranks[0].joined
        for rank in ranks[1:]:
            joined.merge(rank.joined)
        found = {index: facts for rank in ranks for index, facts in rank.arrays.items()}
        facts = [found[index] for index in range(len(arrays.matches))]
        shapes = np.array([each.shape for each in facts], np.int64)
        rows = np.ones(len(facts), np.int64)
        if (axis := arrays.sample_axis) is not None:
            self._check_listed_rows(shapes[:, axis])
            rows = shapes[:, axis] if arrays.matches[0].row is None else rows
            shapes = np.delete(shapes, axis, axis=1)
        shapes = np.hstack([shapes, np.tile(np.array(self._added, np.int64), (len(facts), 1))])
        firsts, variables = self._merge_encodings(ranks)
        stored = self._stored and msgspec.structs.replace(
            self._stored, sample_axis=axis, alignments=joined.alignments
        )
        return SurveyedField(
            arrays=replace(arrays, plan=_with_added_axes(arrays.plan, len(self._added))),
            stored=stored,
            joined=joined,
            rows=rows,
            shapes=shapes,
            added=self._added,
            chunk_rows=[each.chunk_rows for each in facts],
            encodings=[firsts[each.encoding] for each in facts] if variables else (),
            variables=variables,
            unwritten={index: each for rank in ranks for index, each in rank.unwritten.items()},
            all_members=self._all_members,
        )

    def _merge_encodings(
        self, ranks: Sequence[_Findings]
    ) -> tuple[dict[int, int], dict[int, Hdf5Variable]]:
        """Return the first array of all ranks for each one's first array, and its variable."""
        if not (self._stored and self._stored.is_numeric):
            return {}, {}
        entries = sorted((index, text) for rank in ranks for text, index in rank.encodings.items())
        firsts: dict[str, int] = {}
        for index, text in entries:
            if text != EMPTY:
                firsts.setdefault(text, index)
        firsts = firsts or {EMPTY: 0}
        variables = {}
        for text, index in firsts.items():
            with reading(self._layout.files.paths[self.arrays.matches[index].file]):
                known = self._variables.get(text)
                variables[index] = known or self._describe(self._layout.open(self.arrays, index))
        return {index: firsts.get(text, min(variables)) for index, text in entries}, variables

    def _check_listed_rows(self, lengths: Indices) -> None:
        table = self._layout.table
        for index, match in enumerate(self.arrays.matches):
            if table is not None and match.row is not None and match.row >= lengths[index]:
                file = self._layout.files.paths[match.file]
                what = (
                    f"names row {match.row:,}, but its array in {file} has {lengths[index]:,} rows"
                )
                raise table.error(index, what, "correct the row, or remove it")


def _unusable(dataset: Any, what: str, remedy: str) -> DataError:
    name = dataset.name.lstrip("/")
    return DataError(
        f"{name!r} {what}",
        file=dataset.file.filename,
        column=name,
        remedy=or_opener(remedy, "convert the arrays"),
    )


def _describe_values(dataset: Any, arrays: FieldArrays, roles: Roles) -> FieldSlice:
    """Return how to get numbers or strings from the elements of an h5py dataset."""
    if dataset.shape is None or (kind_of(dataset.id) == "other" and not is_record(dataset)):
        raise _unusable(dataset, "does not hold numbers", "read it in a Python dataset")
    dtype = dataset.dtype
    names = dtype.names or ()
    member = arrays.member
    if member and member not in names:
        remedy = nearest(member, names) if names else "name the dataset itself"
        raise _unusable(dataset, f"has no member {member!r}", remedy)
    kept = (name for name in names if dtype[name].kind in "biuf" and _is_kept(arrays, name, roles))
    members = (member,) if member else tuple(kept)
    if len(members) > 1:
        element = np.result_type(np.float32, *(dtype[name] for name in members))
    else:
        element = dtype[members[0]].base if members else dtype
    if element.kind == "S" or h5py.check_string_dtype(element):
        return FieldSlice(arrays.path, "text", members=members)
    number = np.empty(0, element).real
    if number.dtype.kind not in "biuf" or number.itemsize > 8:
        raise _unusable(dataset, "does not hold numbers", "name one of its members")
    is_complex = element.kind == "c"
    return FieldSlice(arrays.path, stored_dtype(number), members=members, is_complex=is_complex)


def _is_kept(arrays: FieldArrays, member: str, roles: Roles) -> bool:
    """Return whether no option gives a member another use."""
    plan = roles.plan
    path = f"{arrays.given.strip('/')}/{member}"
    labels = (*roles.labels, *(plan.files.labels if plan.files else ()))
    is_label = path in (label.strip("/") for label in labels)
    return not (is_label or {plan.array(path).kind, plan.array(member).kind} & {"drop", "id"})


def _list_added_axes(dataset: Any, stored: FieldSlice) -> tuple[int, ...]:
    """Return the axes that members or complex parts add to a sample."""
    if len(stored.members) > 1:
        return (len(stored.members),)
    inner = dataset.dtype[stored.members[0]].shape if stored.members else ()
    return (*inner, 2) if stored.is_complex else inner


def _with_added_axes(plan: ArrayPlan, count: int) -> ArrayPlan:
    if not (count and plan.axes):
        return plan
    axes = [*plan.axes]
    axes += ["other"] * count
    if "channel" not in axes:
        axes[-1] = "channel"
    return ArrayPlan(tuple(axes), why=plan.why)


def _describe_form(dataset: Any, member: str) -> str:
    """Return what must be equal in all arrays of a field. `check_alike` compares plain numbers."""
    kind = kind_of(dataset.id)
    if dataset.shape is None:
        return "no values"
    if is_variable_length(dataset):
        return f"{dataset.ndim} axes of lists"
    if kind == "numbers" and not member and dataset.dtype.itemsize <= 8:
        return f"{dataset.ndim} axes of numbers"
    if kind == "other" and not is_record(dataset):
        return "no numbers"
    dtype = dataset.dtype
    if member and member not in (dtype.names or ()):
        return f"no member {member!r}"
    dtype = dtype[member] if member else dtype
    attributes = read_attributes(dataset, [key for key in MEANING if key not in UNPACKED])
    name = "strings" if dtype.kind in "SO" else str(dtype if dtype.kind == "V" else dtype.name)
    return f"{dataset.ndim} axes of {name} {attributes or ''}".strip()
