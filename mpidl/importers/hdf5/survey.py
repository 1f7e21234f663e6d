"""Describes the HDF5 datasets that a name selects as one field, from their metadata."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np

from mpidl.base.files import reading
from mpidl.comm.context import Context, together
from mpidl.data.schema.description import FieldSlice
from mpidl.data.schema.field import UNPACKED, FieldMetadata
from mpidl.data.schema.grid import FieldGrid, GridAxis
from mpidl.data.schema.grid_comparison import JoinedGrid
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.plan import ArrayPlan, Axes
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.axes import SAID, read_axes, sample_axis, with_sample_axis
from mpidl.data.sources.grids.reading import read_hdf5_grid
from mpidl.data.sources.hdf5_attributes import (
    describe_dimensions,
    packing_attributes,
    read_attributes,
)
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import Roles, gather_ranks, rank_range
from mpidl.data.storage.arrays.unwritten import find_unwritten
from mpidl.data.storage.hdf5 import (
    USE_PYTHON,
    h5py,
    is_record,
    kind_of,
    stored_dtype,
    trusted_dataset,
)
from mpidl.errors import DataError, nearest
from mpidl.importers.common.joining import (
    gather_joined,
)
from mpidl.importers.formats.sample_list import SampleList
from mpidl.importers.hdf5.discovery import (
    LARGEST_SAMPLE,
    MEANING,
    Hdf5Variable,
    describe_dataset,
)
from mpidl.importers.hdf5.paths import COLUMN, ArrayMatch, ArrayMatches, Hdf5Files
from mpidl.importers.hdf5.unpacking import decode_in_place


@dataclass
class SurveyedField:
    """A field whose arrays have been found and compared.

    Attributes:
        given: Its name in the options.
        rows: Number of samples in each of `matches`.
        shapes: Shape of a sample in each of `matches`.
        dtype: The dtype after unpacking.
        unwritten: Results of `UnwrittenRows.describe`.
        all_members: The members of a compound dataset, including the omitted ones.
    """

    given: str
    matches: list[ArrayMatch]
    rows: Indices
    shapes: Indices
    dtype: str
    stored: FieldSlice
    plan: ArrayPlan
    metadata: FieldMetadata
    unwritten: list[str]
    all_members: tuple[str, ...] = ()

    @property
    def sample_dimension(self) -> str:
        """The file's name for the sample axis, or ""."""
        axis = self.stored.sample_axis
        return "" if axis is None else self.metadata["joined"].first.names[axis]


@dataclass
class FieldSurvey:
    """Examines the arrays of fields. The ranks of `context` divide the groups among them.

    Attributes:
        is_whole: Whether each array is one sample; None if its axes decide.
    """

    files: Hdf5Files
    table: SampleList | None
    roles: Roles
    is_whole: bool | None
    context: Context | None

    def survey(self, name: str, given: str, along: str = "") -> SurveyedField:
        """Return the field `name`, which the option `given` selects. Collective.

        Args:
            along: The dimension of another field's samples, whatever its name suggests.
        """
        activity = f"looking for {given!r}"
        if self.context is None:
            arrays = self.files.find(given, self.table)
        else:
            arrays = self.context.on_root(
                lambda: self.files.find(given, self.table), activity, ArrayMatches
            )
        with together(self.context, activity):
            first = arrays.matches[0]
            dataset, member = self._open(arrays, 0, given)
            with reading(self.files.paths[first.file]):
                path = arrays.suffix.removesuffix(member).strip("/")
                stored = self._describe_values(dataset, path, member, given)
                all_members = dataset.dtype.names or ()
                plan, axis = self._find_axes(name, given, dataset, first, along)
                grid = read_hdf5_grid(dataset, self.files.paths[first.file])
            joined = JoinedGrid(
                grid, axis, self._locate(first), self.roles.by_position, self.roles.fixed_axes
            )
            local = self._read_shapes(arrays, given, joined)
        joined = gather_joined(joined, self.context)
        stored = msgspec.structs.replace(stored, sample_axis=axis, alignments=joined.alignments)
        parts = gather_ranks(self.context, local, tuple[list[tuple[int, ...]], list[str]])
        shapes = np.array([shape for part in parts for shape in part[0]], np.int64)
        rows = np.ones(len(shapes), np.int64)
        if axis is not None:
            rows = shapes[:, axis] if first.row is None else rows
            shapes = np.delete(shapes, axis, axis=1)
        added = _added_axes(dataset, stored)
        shapes = np.hstack([shapes, np.tile(np.array(added, np.int64), (len(shapes), 1))])
        if added and plan.axes:
            last: Axes = ("other",) if "channel" in plan.axes else ("channel",)
            other: Axes = ("other",)
            plan = ArrayPlan((*plan.axes, *other * (len(added) - 1), *last), why=plan.why)
        grid = joined.common
        grid = FieldGrid((*grid.axes, *(GridAxis("", size) for size in added)), grid.coordinates)
        known: FieldMetadata = {"grid": grid, "joined": joined}
        if len(stored.members) > 1:
            known["reference"] = {"members": ", ".join(stored.members)}
        unwritten = [text for part in parts for text in part[1]]
        dtype = "O" if stored.dtype == "text" else stored.dtype
        field = SurveyedField(
            given, arrays.matches, rows, shapes, dtype, stored, plan, known, unwritten, all_members
        )
        with together(self.context, activity):
            if stored.is_numeric and dataset.ndim:
                self._add_attributes(name, field, arrays)
            elif self.roles.in_place and dtype != "O":
                missing = self.roles.plan.missing_in(name)
                known["fill"] = Packing.of(dtype, {}, unwritten=0, missing=missing).fill
        return field

    def _locate(self, match: ArrayMatch) -> str:
        file = self.files.paths[match.file]
        return f"{match.group!r} of {file}" if match.group else file

    def _open(self, arrays: ArrayMatches, index: int, given: str) -> tuple[Any, str]:
        """Return the h5py dataset of a match, and the name of the member if there is one."""
        match = arrays.matches[index]
        path = f"{match.group}/{arrays.suffix}".strip("/")
        file = self.files.paths[match.file]
        place = self.files.split(match.file, path)
        if place is not None and len(place[1]) <= len(arrays.suffix):
            with reading(file):
                dataset = trusted_dataset(self.files.file(match.file), place[0], file, records=True)
            return dataset, place[1]
        if self.table is not None and COLUMN.search(given):
            what = f"names {path!r}, which is no dataset of {file}"
            remedy = f"correct the row, or remove it; if rows name slices, {USE_PYTHON}"
            raise self.table.error(index, what, remedy)
        remedy = f"complete the group, or narrow the pattern {given!r}"
        raise DataError(f"has no dataset {path!r}", file=file, column=given, remedy=remedy)

    def _error(self, dataset: Any, what: str, remedy: str) -> DataError:
        name = dataset.name.lstrip("/")
        return DataError(
            f"{name!r} {what}",
            file=dataset.file.filename,
            column=name,
            remedy=or_opener(remedy, "convert the arrays"),
        )

    def _describe_values(self, dataset: Any, path: str, member: str, given: str) -> FieldSlice:
        """Return how to get numbers or strings from the elements of an h5py dataset."""
        if dataset.shape is None or (kind_of(dataset.id) == "other" and not is_record(dataset)):
            raise self._error(dataset, "does not hold numbers", "read it in a Python dataset")
        dtype = dataset.dtype
        names = dtype.names or ()
        if member and member not in names:
            remedy = nearest(member, names) if names else "name the dataset itself"
            raise self._error(dataset, f"has no member {member!r}", remedy)
        members = (member,) if member else tuple(n for n in names if self._is_kept(given, n, dtype))
        if len(members) > 1:
            element = np.result_type(np.float32, *(dtype[name] for name in members))
        else:
            element = dtype[members[0]].base if members else dtype
        if element.kind == "S" or h5py.check_string_dtype(element):
            return FieldSlice(path, "text", members=members)
        number = np.empty(0, element).real
        if number.dtype.kind not in "biuf" or number.itemsize > 8:
            raise self._error(dataset, "does not hold numbers", "name one of its members")
        return FieldSlice(
            path, stored_dtype(number), members=members, is_complex=element.kind == "c"
        )

    def _is_kept(self, given: str, member: str, dtype: np.dtype[Any]) -> bool:
        """Return whether a member is a number that no option gives another use."""
        specified = self.roles.plan
        path = f"{given.strip('/')}/{member}"
        labels = (*self.roles.labels, *(specified.files.labels if specified.files else ()))
        is_label = path in (label.strip("/") for label in labels)
        is_omitted = {specified.array(path).kind, specified.array(member).kind} & {"drop", "id"}
        return dtype[member].kind in "biuf" and not (is_label or is_omitted)

    def _find_axes(
        self, name: str, given: str, dataset: Any, first: ArrayMatch, along: str
    ) -> tuple[ArrayPlan, int | None]:
        """Return the axis names and the sample axis of the array."""
        specified = self.roles.plan
        file = self.files.paths[first.file]
        dimensions, named = describe_dimensions(dataset)
        is_listed = self.table is not None and bool(COLUMN.search(given))
        is_whole = first.row is None and (is_listed if self.is_whole is None else self.is_whole)
        if along and along in dimensions:
            named = with_sample_axis(named, dimensions.index(along))
        key = given if specified.array(given).axes else name
        plan = read_axes(key, dataset.ndim, specified, file) or named
        if is_whole and not plan.axes and len(specified.axes) == dataset.ndim + 1:
            plan = ArrayPlan(specified.axes[1:], why=SAID)
        axis = sample_axis(plan.axes) if plan.axes else 0
        if is_whole or axis is None or not dataset.ndim:
            axes: Axes = ("sample", *plan.axes) if plan.axes else ()
            return ArrayPlan(axes, why=plan.why), None
        return plan, axis

    def _read_shapes(
        self, arrays: ArrayMatches, given: str, joined: JoinedGrid
    ) -> tuple[list[tuple[int, ...]], list[str]]:
        """Add this rank's arrays to `joined`; return their aligned shapes and unwritten rows."""
        axis = joined.sample_axis
        first, member = self._open(arrays, 0, given)
        has_groups = bool(arrays.matches[0].group)
        expected = _describe_kind(first, member, has_groups)
        seen: dict[tuple[int, str], tuple[int, ...]] = {}
        shapes = []
        unwritten = []
        for index in rank_range(len(arrays.matches), self.context):
            number, group, _, row = arrays.matches[index]
            file = self.files.paths[number]
            if (number, group) not in seen:
                dataset = self._open(arrays, index, given)[0]
                with reading(file):
                    actual = _describe_kind(dataset, member, has_groups)
                    if actual != expected and (
                        has_groups or not self._unpack_alike(first, dataset)
                    ):
                        what = f"has {actual}, but {first.name.lstrip('/')!r} has {expected}"
                        raise self._error(dataset, what, "store both with one dtype and layout")
                    order = tuple(range(dataset.ndim))
                    if any(joined.first.names):
                        grid = read_hdf5_grid(dataset, file)
                        where = self._locate(arrays.matches[index])
                        order = joined.add(grid, number, group, where).alignment.order
                    along = None if axis is None else order[axis]
                    size = math.prod(n for at, n in enumerate(dataset.shape) if at != along)
                    if size * dataset.dtype.itemsize > LARGEST_SAMPLE:
                        what = f"has samples of more than {LARGEST_SAMPLE >> 30} GiB"
                        raise self._error(dataset, what, "name its sample axis with --axes")
                    unwritten.append(find_unwritten(dataset, file, along).describe())
                seen[number, group] = tuple(dataset.shape[at] for at in order)
            shapes.append(seen[number, group])
            length = 0 if axis is None else shapes[-1][axis]
            if self.table is not None and row is not None and row >= length:
                what = f"names row {row:,}, but its array in {file} has {length:,} rows"
                raise self.table.error(index, what, "correct the row, or remove it")
        return shapes, list(filter(None, unwritten))

    def _unpack_alike(self, *datasets: Any) -> bool:
        """Return whether h5py datasets differ only in their dtypes, and some are unpacked."""
        if any(kind_of(dataset.id) != "numbers" for dataset in datasets):
            return False
        keys = [key for key in MEANING if key not in UNPACKED]
        kinds = {(dataset.ndim, str(read_attributes(dataset, keys))) for dataset in datasets}
        packings = (Packing.of(dataset.dtype, packing_attributes(dataset)) for dataset in datasets)
        return self.roles.unpack and len(kinds) == 1 and any(each.is_scaled for each in packings)

    def _add_attributes(self, name: str, field: SurveyedField, arrays: ArrayMatches) -> None:
        """Apply the units, fill values, scale and offset that each file declares."""
        variables: dict[int, Hdf5Variable] = {}
        for index, match in enumerate(arrays.matches):
            if match.file not in variables:
                dataset = self._open(arrays, index, field.given)[0]
                with reading(self.files.paths[match.file]):
                    variable = describe_dataset(dataset, *describe_dimensions(dataset))
                variables[match.file] = variable.lacking(self.roles.plan.missing_in(name))
        first = variables[arrays.matches[0].file]
        packings = [variables.get(n, first).packing for n in range(len(self.files.paths))]
        is_scaled = self.roles.unpack and any(packing.is_scaled for packing in packings)
        dtype, scales, known = decode_in_place(first, packings, is_scaled)
        field.metadata.update(known)
        field.dtype = dtype.name if is_scaled else first.dtype
        field.stored = msgspec.structs.replace(field.stored, dtype=first.dtype, packing=scales)
        if not is_scaled and any(packing != first.packing for packing in packings):
            what = f"{field.given!r} must have the same scale and missing values in all files"
            raise DataError(
                what,
                column=name,
                remedy=or_opener("read each kind of file separately", "unpack the values"),
            )


def _added_axes(dataset: Any, stored: FieldSlice) -> tuple[int, ...]:
    """Return the axes that members or complex parts add to a sample."""
    if len(stored.members) > 1:
        return (len(stored.members),)
    inner = dataset.dtype[stored.members[0]].shape if stored.members else ()
    return (*inner, 2) if stored.is_complex else inner


def _describe_kind(dataset: Any, member: str, has_groups: bool) -> str:
    """Return what must be equal in all arrays of a field. Files may differ in their scale."""
    if dataset.shape is None or (kind_of(dataset.id) == "other" and not is_record(dataset)):
        return "no numbers"
    dtype = dataset.dtype
    if member and member not in (dtype.names or ()):
        return f"no member {member!r}"
    dtype = dtype[member] if member else dtype
    attributes: dict[str, Any] = {}
    if len(dataset.attrs):
        attributes = read_attributes(dataset, [key for key in MEANING if key not in UNPACKED])
        attributes |= packing_attributes(dataset) if has_groups else {}
    name = "strings" if dtype.kind in "SO" else str(dtype if dtype.kind == "V" else dtype.name)
    return f"{dataset.ndim} axes of {name} {attributes or ''}".strip()
