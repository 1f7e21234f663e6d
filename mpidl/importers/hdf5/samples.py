"""Reads HDF5 samples one at a time: each is a file, a group, or a row of variable length."""

from __future__ import annotations

import shlex
from bisect import bisect_right
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import accumulate, chain
from pathlib import Path
from typing import Any, Literal

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.base.files import reading
from mpidl.base.messages import list_names
from mpidl.comm.context import Context, together
from mpidl.data.schema.description import FieldSlice, SampleBlocks, block_key
from mpidl.data.schema.field import plain_name
from mpidl.data.schema.grid_comparison import INDEXED_AXES, JoinedGrid
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.plan import ArrayPlan, ReadingPlan
from mpidl.data.sources.axes import read_axes, sample_axis
from mpidl.data.sources.grids.reading import read_hdf5_grid
from mpidl.data.sources.hdf5_attributes import packing_attributes, read_attributes
from mpidl.data.sources.layout.places import SourcePlaces
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import (
    LABEL_NAMES,
    Roles,
    Source,
    gather_ranks,
    name_files,
    rank_range,
    read_values,
)
from mpidl.data.storage.arrays.chunk_sizes import ChunkSizeCheck
from mpidl.data.storage.arrays.hdf5_values import open_array_rows
from mpidl.data.storage.arrays.unwritten import find_unwritten, note_unwritten
from mpidl.data.storage.hdf5 import fill_value_of, h5py, kind_of, open_file, trusted_dataset
from mpidl.errors import DataError, Reason, find_reason
from mpidl.importers.common.file_order import natural_key
from mpidl.importers.common.joining import (
    describe_joined,
    gather_joined,
)
from mpidl.importers.common.samples import TEXT, ValueType, source_of_samples
from mpidl.importers.common.series.order import is_steady
from mpidl.importers.formats.roles import note_absent_drops
from mpidl.importers.hdf5.discovery import (
    MEANING,
    Hdf5Variable,
    choose_datasets,
    field_names,
    list_variables,
)
from mpidl.importers.hdf5.unpacking import unpack_in_place

SamplePer = Literal["row", "file", "group"]
SUFFIXES = (".h5", ".hdf5", ".hdf")
NETCDF_SUFFIXES = (".nc", ".nc4")  # of a folder that has none of the others


class Hdf5Samples:
    """A `SampleStore` that reads HDF5 samples one at a time, keeping one file open. Collective.

    Args:
        paths: Files, or folders that contain them.
        roles: The requested features and labels. If it names features, only these features and the
            labels become fields. In place, strings are omitted.

    Attributes:
        files: Paths of the files.
        datasets: Field -> path of its dataset within a sample's group.
        variables: Maps each non-scalar field to its attributes and axes in the first sample.

    Raises:
        DataError: The files have no such samples.
    """

    def __init__(
        self,
        paths: Sequence[Path],
        per: SamplePer,
        roles: Roles,
        context: Context | None,
    ) -> None:
        self._per, self._raw, self._roles = per, roles.in_place, roles
        self._size_checks: dict[str, ChunkSizeCheck] = {}  # of the open file
        self._open: tuple[int, Any] = (-1, None)
        self._members: list[list[str]] = []
        self._starts: Sequence[int]
        self.notes: list[str] = []
        self._unwritten: list[str] = []
        self._joined: dict[str, JoinedGrid] = {}  # of the fields with dimension names
        activity = f"listing the samples of {name_files(paths)}"
        with together(context, activity):
            self.files = list_hdf5_files(paths)
            local = rank_range(len(self.files), context) if per == "group" else ()
            members = [self._find_groups(number) for number in local]
        if per == "group":
            parts = gather_ranks(context, members, list[list[str]])
            self._members = [groups for part in parts for groups in part]
        with together(context, activity):
            self._choose_fields()
            local = rank_range(len(self.files), context) if per == "row" else ()
            rows = [self._count_rows(number) for number in local]
        if per == "file":
            self._starts = range(len(self.files) + 1)
        else:
            counts = [n for part in gather_ranks(context, rows, list[int]) for n in part]
            self._starts = [0, *accumulate(counts or map(len, self._members))]

    def __len__(self) -> int:
        return self._starts[-1]

    def groups(self, number: int) -> Sequence[str]:
        """Return the paths of the samples' groups in a file; "" is the file itself."""
        return self._members[number] if self._members else ("",)

    def file_numbers(self) -> NDArray[np.int64]:
        """Return, for each sample, the index of the file that contains it."""
        return np.repeat(np.arange(len(self.files)), np.diff(self._starts))

    def locate(self, index: int) -> str:
        number, row, group = self._position(index)
        inner = f"row {row} of " if self._per == "row" else f"group {group!r} of " if group else ""
        return inner + self.files[number]

    def describe(self, index: int) -> dict[str, ValueType]:
        number, row, group = self._position(index)
        types = {}
        with reading(self.files[number]):
            datasets = list(self._datasets(number, group, self.datasets))
            axis = 0 if self._per == "row" else None
            others = [(dataset, axis) for _, dataset in datasets]
            for name, dataset in datasets:
                if self._per != "row" or not row:
                    unwritten = find_unwritten(dataset, self.files[number], axis, others)
                    self._unwritten += filter(None, [unwritten.describe()])
                is_text = kind_of(dataset.id) == "texts"
                shape = dataset.shape[self._per == "row" :]
                if is_text or is_variable_length(dataset):
                    shape = self._value(dataset, row).shape
                if name in self._joined:
                    grid = read_hdf5_grid(dataset, self.files[number])
                    result = self._joined[name].add(grid, number, group, self.locate(index))
                    shape = result.alignment.permute(shape)
                empty = self._decode(name, dataset, np.empty(0, _element(dataset)))
                keys = () if not len(dataset.attrs) else MEANING if self._raw else ("units",)
                meaning = read_attributes(dataset, keys)
                if self._raw and keys and (fill := self._packing(name, dataset).fill) is not None:
                    meaning["missing"] = str(fill)
                dtype = TEXT if is_text else empty.dtype.name
                types[name] = ValueType(dtype, shape, str(meaning or ""))
            if self._per != "row" and not self._roles.features:
                self._reject_extra(index)
        return types

    def load(self, index: int, names: Collection[str]) -> dict[str, NDArray[Any]]:
        number, row, group = self._position(index)
        with reading(self.files[number]):
            arrays = {
                name: self._decode(name, dataset, self._value(dataset, row))
                for name, dataset in self._datasets(number, group, names)
            }
        for name in arrays.keys() & self._joined.keys():
            if alignment := self._joined[name].alignments.get(block_key(number, group)):
                arrays[name] = alignment.apply(arrays[name])
        return arrays

    def _position(self, index: int) -> tuple[int, int, str]:
        """Return a sample's file index, its index within that file, and its HDF5 group."""
        number = bisect_right(self._starts, index) - 1
        row = index - self._starts[number]
        return number, row, self._members[number][row] if self._members else ""

    def _file(self, number: int) -> Any:
        if self._open[0] != number:
            self.close()
            self._open = number, open_file(self.files[number])
        return self._open[1]

    def close(self) -> None:
        """Close the open file; later reads open it again."""
        (_, file), self._open = self._open, (-1, None)
        self._size_checks.clear()
        if file is not None:
            file.close()

    def _datasets(
        self, number: int, group: str, names: Collection[str]
    ) -> Iterator[tuple[str, Any]]:
        file, path = self._file(number), self.files[number]
        for name in names:
            inner = f"{group}/{self.datasets[name]}".strip("/")
            try:
                dataset = trusted_dataset(file, inner, path, records=True)
            except DataError as error:
                if find_reason(error) != Reason.NO_DATASET:
                    raise
                raise error.replace(remedy=self._remedy_for_missing(name)) from None
            if reason := self._unusable(dataset):
                raise DataError(
                    f"{inner!r} cannot be a field: {reason}",
                    file=path,
                    column=name,
                    remedy=or_opener(
                        f"omit it with --read {name}=drop, or name the others with --feature",
                        "convert it to numbers",
                    ),
                )
            yield name, dataset

    def _remedy_for_missing(self, name: str) -> str:
        """Return the advice for a sample that lacks a field of the first sample."""
        remedy = "name the fields that all samples have with --feature and --label"
        outer, _, inner = self.groups(0)[0].rpartition("/")
        if not outer:
            return remedy
        path = shlex.quote(f"{inner}/{self.datasets[name]}")
        return f"{remedy}; if {outer!r} is one sample, give paths within it, as in --feature {path}"

    def _unusable(self, dataset: Any) -> str:
        """Return why a dataset cannot be a field, or ""."""
        kind, rows = kind_of(dataset.id), self._per == "row"
        if dataset.shape is None or (rows and not dataset.shape):
            return "it has no samples"
        if kind == "numbers":
            return "" if dataset.dtype.itemsize <= 8 else f"it holds {dataset.dtype}"
        is_string = dataset.id.get_type().get_class() == h5py.h5t.STRING
        if (is_string or is_variable_length(dataset)) and dataset.ndim == rows:
            return "only 'mpidl shard' reads strings and lists" if self._raw else ""
        return "it holds neither numbers nor one string or list per sample"

    def _value(self, dataset: Any, row: int) -> NDArray[Any]:
        if self._per == "row":
            if dataset.name not in self._size_checks:
                self._size_checks[dataset.name] = ChunkSizeCheck(dataset)
            self._size_checks[dataset.name].check(dataset, [(row, row + 1)])
            value = dataset[row]
        else:
            value = open_array_rows(dataset, self.files[self._open[0]])[()]
        if isinstance(value, bytes):
            return np.frombuffer(value, np.uint8)
        return np.asarray(value, _element(dataset))

    def _packing(self, name: str, dataset: Any) -> Packing:
        named = name in self.variables and self.variables[name].plan.axes
        unwritten = None if named and dataset.dtype.kind == "f" else fill_value_of(dataset)
        attributes = packing_attributes(dataset) if len(dataset.attrs) else {}
        return Packing.of(dataset.dtype, attributes, unwritten=unwritten)

    def _decode(self, name: str, dataset: Any, stored: NDArray[Any]) -> NDArray[Any]:
        if dataset.dtype.kind not in "iuf":
            return stored
        packing = self._packing(name, dataset)
        decode = packing.signed if self._raw else packing.decode
        return decode(stored.reshape(-1)).reshape(stored.shape)

    def _find_groups(self, number: int) -> list[str]:
        """Return the HDF5 groups of a file that are one sample each.

        A sample is an outermost group that directly contains an HDF5 dataset, or that contains the
        path which the user has named as a feature.
        """
        path = self.files[number]
        wanted = next((name.strip("/") for name in self._roles.features if "/" in name), "")
        groups, seen = [], set()
        with reading(path):
            waiting = [("", self._file(number)["/"])]
            while waiting:
                prefix, parent = waiting.pop()
                for name, group in _children(parent):
                    if isinstance(group, h5py.Group) and group.id not in seen:
                        members = dict(_children(group))
                        direct = any(isinstance(m, h5py.Dataset) for m in members.values())
                        if direct or wanted.partition("/")[0] in members:
                            groups.append(prefix + name)
                        else:
                            seen.add(group.id)
                            waiting.append((f"{prefix}{name}/", group))
        if not groups:
            remedy = "if the file is one sample, use --sample-per file"
            raise DataError(
                "has no groups of datasets to read as samples",
                file=path,
                remedy=or_opener(remedy, "select the samples"),
            )
        return sorted(groups, key=natural_key)

    def _choose_fields(self) -> None:
        """Choose the fields from the HDF5 datasets of the first sample."""
        path, group, roles = Path(self.files[0]), self.groups(0)[0], self._roles
        variables, left_out = list_variables(path, group)
        usable: dict[str, Hdf5Variable | None] = dict(variables)
        with reading(path):
            top = self._file(0)[group or "/"]
            for name, reason in list(left_out.items()):
                if "link" not in reason and name in top:
                    left_out[name] = self._unusable(top[name])
                    usable |= {} if left_out[name] else {name: None}
        stored = {name for each in (*variables, *left_out) for name in _spellings(each)}
        self.notes += note_absent_drops(roles, stored.__contains__)
        self._grids = self._find_grids(variables, group)
        usual = [
            name
            for name, variable in usable.items()
            if not (variable and variable.coordinate) and not _is_dropped(name, roles.plan)
        ]
        wanted = [*usual, *roles.labels]
        if roles.features:
            labels = [name for name in usual if name.rpartition("/")[2].lower() in LABEL_NAMES]
            labels = [name for name in labels if name not in self._grids]
            wanted = [*roles.features, *(roles.labels or labels)]
        chosen = choose_datasets(usable, left_out, wanted, path)
        self.datasets = dict(zip(field_names(chosen), chosen, strict=True))
        self.variables = {n: variables[p] for n, p in self.datasets.items() if p in variables}
        named = [name for name, variable in self.variables.items() if any(variable.dimensions)]
        if self._per != "row":
            origin = f"group {group!r} of {path}" if group else str(path)
            with reading(path):
                for name, dataset in self._datasets(0, group, named):
                    grid = read_hdf5_grid(dataset, path)
                    # Other fields of a sample may refer to its atoms or nodes by position.
                    self._joined[name] = JoinedGrid(
                        grid, None, origin, roles.by_position, INDEXED_AXES + roles.fixed_axes
                    )
        self._first_members = self._list_members(0, group)
        if omitted := [f"{name} ({reason})" for name, reason in left_out.items() if reason]:
            self.notes.append(f"cannot be fields: {list_names(omitted)}")

    def _find_grids(self, variables: Mapping[str, Hdf5Variable], group: str) -> set[str]:
        """Return the vectors t, x, y and z that are coordinates: the same in all samples."""
        shapes = [variable.layout.shape for variable in variables.values()]
        sizes = {(size,) for shape in shapes if len(shape) > 1 for size in shape}
        names = {
            name
            for name, variable in variables.items()
            if name.rpartition("/")[2].lower() in ("t", "x", "y", "z")
            if variable.layout.shape in sizes
        }
        last = len(self.files) - 1
        if len(names) < 2 or self._per == "row" or (0, group) == (last, self.groups(last)[-1]):
            return set()

        def read(number: int, group: str, name: str) -> NDArray[Any]:
            path = self.files[number]
            with reading(path):
                dataset = trusted_dataset(self._file(number), f"{group}/{name}", path)
                return np.asarray(open_array_rows(dataset, path)[()])

        with suppress(DataError):
            other = last, self.groups(last)[-1]
            names = {n for n in names if np.array_equal(read(0, group, n), read(*other, n))}
            return {name for name in names if is_steady(read(0, group, name).astype(np.float64))}
        return set()

    def _list_members(self, number: int, group: str) -> set[str]:
        """Return the paths of all objects in the HDF5 groups that hold one sample's fields."""
        parents = {path.rpartition("/")[0] for path in self.datasets.values()}
        file = self._file(number)
        return {f"{p}/{name}".strip("/") for p in parents for name in file[f"/{group}/{p}"]}

    def _reject_extra(self, index: int) -> None:
        number, _, group = self._position(index)
        extra = self._list_members(number, group) - self._first_members
        if names := sorted(name for name in extra if not _is_dropped(name, self._roles.plan)):
            raise DataError(
                f"{self.locate(index)} has {list_names(names)}, which the first sample lacks",
                column=names[0],
                remedy=or_opener(
                    "name the fields that all samples have with --feature and --label",
                    "select the arrays",
                ),
            )

    def _count_rows(self, number: int) -> int:
        with reading(self.files[number]):
            rows = {name: len(item) for name, item in self._datasets(number, "", self.datasets)}
        if len(set(rows.values())) > 1:
            lengths = list_names([f"{name} ({count:,})" for name, count in rows.items()])
            raise DataError(
                f"its HDF5 datasets must have equally many rows, but have {lengths}",
                file=self.files[number],
                remedy=or_opener("name the fields with --feature and --label", "select the arrays"),
            )
        return max(rows.values(), default=0)

    def plan(self) -> ReadingPlan:
        """Return the axis names of each field, from the user, the file or a trained model."""
        plans = {}
        for name, variable in self.variables.items():
            count, stored = len(variable.layout.shape), self._roles.plan.array(name)
            plan = read_axes(name, count, self._roles.plan, self.files[0]) or variable.plan
            plan = plan if plan.axes or len(stored.axes) != count else stored
            if self._per != "row" and sample_axis(plan.axes) is not None:
                plan = structs.replace(plan, axes=("sample", *plan.axes))
            plans[name] = ArrayPlan(plan.axes, why=plan.why)
        return ReadingPlan(arrays={name: plan for name, plan in plans.items() if plan.axes})

    def source(self, context: Context | None) -> Source:
        """Scan the shapes of all samples, and return the samples as a `Source`. Collective."""
        source = source_of_samples(self, name_files(self.files), context)
        self._joined = {name: gather_joined(each, context) for name, each in self._joined.items()}
        self.notes += note_unwritten(chain(*gather_ranks(context, self._unwritten, list[str])))
        with together(context, f"opening {self.files[0]}"):
            plan = self.plan()
            scalars = [n for n, f in source.fields.items() if f.role == "feature" and not f.shape]
            missing = self._roles.plan.missing_in
            variables = {name: var.lacking(missing(name)) for name, var in self.variables.items()}
        metadata = {name: var.describe(packed=self._raw) for name, var in variables.items()}
        scalars += [name for name, path in self.datasets.items() if path in self._grids]
        for known in () if self._raw else metadata.values():
            known["fill"] = None  # `Packing.decode` has replaced it by NaN
            known["fits_float32"] = False  # other samples may have other scales
        for name in scalars:  # times, weights and the like, unless --feature names them
            metadata.setdefault(name, {})["role"] = "other"
        blocks = self._list_blocks()
        for name, field in source.fields.items() if self._per != "row" else ():
            known = metadata.setdefault(name, {})
            known["slice"] = FieldSlice(self.datasets[name], field.dtype, None)
            known["blocks"] = blocks
            if name in self._joined:
                known.update(describe_joined(self._joined[name], known["slice"], blocks))
        described = source.with_metadata(
            metadata,
            places=SourcePlaces(blocks, self._per == "row"),
            plan=plan,
            notes=tuple(self.notes),
            values=lambda n: self.file_numbers() if n == "file" else read_values(source, n),
        )
        if not self._raw:
            return described
        return unpack_in_place(described, variables, len(self.files), self._roles.unpack)

    def _list_blocks(self) -> SampleBlocks:
        if not self._members:
            return SampleBlocks.of(self.files, np.diff(self._starts))
        groups = list(chain(*self._members))
        files = self.file_numbers()
        return SampleBlocks.of(self.files, np.ones_like(files), files=files, groups=groups)


def is_variable_length(dataset: Any) -> bool:
    """Return whether each element of a dataset is a list of numbers."""
    kind = dataset.id.get_type()
    if kind.get_class() != h5py.h5t.VLEN:
        return False
    element = kind.get_super()
    return element.get_class() in (h5py.h5t.INTEGER, h5py.h5t.FLOAT) and element.get_size() <= 8


def _element(dataset: Any) -> np.dtype[Any]:
    """Return the dtype of an HDF5 dataset's numbers in native byte order; uint8 for strings."""
    if kind_of(dataset.id) == "texts":
        return np.dtype(np.uint8)
    dtype: np.dtype[Any] = np.dtype(h5py.check_vlen_dtype(dataset.dtype) or dataset.dtype)
    return dtype.newbyteorder("=")


def _children(group: Any) -> Iterator[tuple[str, Any]]:
    """Yield the (name, object) members of an HDF5 group, skipping soft and external links."""
    for name in group:
        usable = isinstance(name, str) and plain_name(name)
        if usable and isinstance(group.get(name, getlink=True), h5py.HardLink):
            yield name, group[name]


def _spellings(path: str) -> tuple[str, ...]:
    return path, path.replace("/", "."), path.rpartition("/")[2]


def _is_dropped(path: str, plan: ReadingPlan) -> bool:
    return any(plan.array(name).kind == "drop" for name in _spellings(path))


def list_hdf5_files(paths: Sequence[Path]) -> list[str]:
    """Return the files, with each folder replaced by its HDF5 files in natural order."""
    files = []
    for path in paths:
        if not path.is_dir():
            files.append(str(path))
            continue
        with reading(path):
            entries = list(path.iterdir())
        names = [str(file) for file in entries if file.suffix.lower() in SUFFIXES]
        names = names or [str(file) for file in entries if file.suffix.lower() in NETCDF_SUFFIXES]
        if not names:
            remedy = f"name the files, or a folder with files {', '.join(SUFFIXES)}"
            raise DataError("holds no HDF5 files", file=path, remedy=remedy)
        files += sorted(names, key=natural_key)
    return files
