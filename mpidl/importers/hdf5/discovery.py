"""Discovers the usable fields of existing HDF5 and NetCDF-4 files, without reading their data."""

from __future__ import annotations

import dataclasses
import math
import os
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from mpidl.base.files import reading
from mpidl.base.messages import MessageText, Option, list_names
from mpidl.data.schema.column_units import check_units
from mpidl.data.schema.field import UNPACKED, FieldMetadata, plain_name
from mpidl.data.schema.grid import FieldGrid
from mpidl.data.schema.grid_comparison import BY_POSITION
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.plan import ArrayPlan, ReadingPlan
from mpidl.data.schema.projection import OF_PROJECTION, projection_error
from mpidl.data.sources.axes import Described, auxiliary, find_dimension, name_axes, sample_axis
from mpidl.data.sources.grids.reading import read_hdf5_grid
from mpidl.data.sources.hdf5_attributes import (
    DAMAGED,
    describe_group,
    is_placeholder,
    packing_attributes,
    read_attributes,
    reference_system,
)
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import Roles
from mpidl.data.storage.arrays.unwritten import UnwrittenRows, find_unwritten
from mpidl.data.storage.chunks import ChunkLayout
from mpidl.data.storage.hdf5 import (
    USE_PYTHON,
    fill_value_of,
    h5py,
    is_record,
    kind_of,
    open_file,
    stored_dtype,
    trusted_dataset,
)
from mpidl.errors import DataError, Reason, nearest, os_words, with_reason

Variable = TypeVar("Variable")
# CF attributes that must match for the values of two files to be comparable
MEANING = ("units", "grid_mapping", "calendar", "positive", "scale_factor", "add_offset", "crs")
LARGEST_SAMPLE = 1 << 36  # bytes
MAX_OBJECTS = 10_000  # datasets and groups of a file
NO_NUMBERS = "it does not hold numbers"
EXOTIC = f"its HDF5 type is not supported; {USE_PYTHON}"
_ARRAY_AND_COMPLEX = (h5py.h5t.ARRAY, 11)  # classes of types; older HDF5 lacks H5T_COMPLEX
RECORDS = "a compound type: it or its members are read if --feature names their full path"
PER_SAMPLE = "if each file or each group is one sample, add --sample-per file or --sample-per group"
_NAME_FIELDS = MessageText(Option("--feature"), " and ", Option("--label"), f"; {PER_SAMPLE}")
_LOOK = "'mpidl look' lists the datasets and members, and suggests a command"
SCALAR = "no first axis"


@dataclass(frozen=True)
class Hdf5Variable:
    """The metadata of one HDF5 dataset: dtype, storage layout, encoding and axes.

    Attributes:
        dtype: NumPy name of the dtype that it is read as.
        plan: The meaning of each axis, if the file names the axes.
        coordinate: Whether it only describes other variables, as coordinates and bounds do.
        meaning: The attributes that define what the values mean, such as units and coordinate
            reference system.
        dimensions: The name of each axis, or "".
    """

    dtype: str
    layout: ChunkLayout
    packing: Packing
    plan: ArrayPlan = field(default=ArrayPlan())
    coordinate: bool = False
    meaning: dict[str, float | str] = field(default_factory=dict)
    dimensions: tuple[str, ...] = ()

    def lacking(self, missing: Sequence[str]) -> Hdf5Variable:
        """Return a copy that also treats these values as missing."""
        return dataclasses.replace(self, packing=self.packing.lacking(missing))

    @property
    def is_map(self) -> bool:
        """Return whether the first axis is a spatial or channel axis, not the sample axis."""
        return bool(self.plan.axes) and sample_axis(self.plan.axes) != 0

    @property
    def samples(self) -> int:
        return self.layout.shape[0]

    @property
    def kind(self) -> tuple[str, tuple[int, ...]]:
        """Return the dtype and the sample shape, which must be equal in all files."""
        return self.dtype, self.layout.shape[1:]

    @property
    def units(self) -> str | None:
        return str(self.meaning["units"]) if self.meaning.get("units") else None

    def describe(self, *, packed: bool) -> FieldMetadata:
        """Return the field's metadata. If `packed`, values are read without scale and offset."""
        aside = {"units", "grid_mapping", *(() if packed else UNPACKED)}  # the second is a path
        return {
            "units": self.units,
            "reference": {name: value for name, value in self.meaning.items() if name not in aside},
            "fill": self.packing.fill if packed or self.packing.unpacked is None else None,
            "fits_float32": self.packed and self.packing.fits_float32,
        }

    @property
    def stands_for(self) -> dict[str, float | str]:
        """Return the attributes that must be equal in all files."""
        return {**self.meaning, "missing values": str(self.packing.marks)}

    @property
    def packed(self) -> bool:
        """Return whether the variable has a `scale_factor` or an `add_offset`."""
        return not {"scale_factor", "add_offset"}.isdisjoint(self.meaning)


class FileListing(NamedTuple):
    """A file with its result of `list_variables`."""

    path: Path
    variables: dict[str, Hdf5Variable]
    left_out: dict[str, str]

    @property
    def paths(self) -> list[str]:
        """Return the paths of all HDF5 datasets, usable or not."""
        return [*self.variables, *self.left_out]


@dataclass(frozen=True)
class ExaminedFile:
    """The HDF5 datasets of one file that can be used as fields, found without reading the data.

    Attributes:
        path: Absolute path.
        variables: The variable of each field.
        paths: The HDF5 path of each field.
        left_out: For each unusable HDF5 dataset, the reason.
        unwritten: The samples that were never written, by HDF5 path.
        columns: The HDF5 datasets with one number per sample by path, fields or not.
        arrays: The paths of all numeric HDF5 datasets.
        grids: The grids of the fields, by HDF5 path.
        others: The HDF5 paths of the fields whose samples need not be their rows.
    """

    path: Path
    variables: dict[str, Hdf5Variable]
    paths: dict[str, str]
    left_out: dict[str, str]
    unwritten: dict[str, UnwrittenRows]
    columns: dict[str, Hdf5Variable]
    arrays: tuple[str, ...]
    grids: dict[str, FieldGrid]
    others: frozenset[str]

    @property
    def samples(self) -> int:
        return next(iter(self.variables.values())).samples

    def called(self, names: Mapping[str, str]) -> ExaminedFile:
        """Return a copy with fields renamed; `names` maps HDF5 paths to new names."""
        new = {name: names.get(path) or name for name, path in self.paths.items()}
        return dataclasses.replace(
            self,
            variables={new[name]: variable for name, variable in self.variables.items()},
            paths={new[name]: path for name, path in self.paths.items()},
        )

    def lacking(self, specified: ReadingPlan) -> ExaminedFile:
        """Return a copy that also treats the values listed in `specified` as missing."""
        variables = {
            name: var.lacking(specified.missing_in(name)) for name, var in self.variables.items()
        }
        return dataclasses.replace(self, variables=variables)


def examine(path: Path, wanted: Sequence[str], others: Sequence[str] = ()) -> ExaminedFile:
    """Return the fields of a file, reading at most a few of its rows.

    Args:
        wanted: Names or paths of HDF5 datasets whose rows are the samples. If neither these nor
            `others` are given, all such HDF5 datasets are fields.
        others: Names or paths of HDF5 datasets that have another sample axis, or none.

    Raises:
        DataError: The file is unreadable, lacks a wanted HDF5 dataset, or has mismatched lengths.
    """
    path = absolute_path(path)
    with reading(path), open_file(path) as file:
        usable, left_out = _list_members(file, path, ())
        usual = [name for name, var in usable.items() if not (var.coordinate or var.is_map)]
        chosen = choose_datasets(usable, left_out, wanted or (() if others else usual), path)
        further = choose_datasets(usable, left_out, others, path)
        maps = {n: var for n, var in usable.items() if var.is_map and not var.coordinate}
        left_out |= {} if wanted else dict.fromkeys(maps, "a map without time")
        if chosen or not further:
            _check_lengths(chosen, maps, path)
        chosen |= further
        datasets = {name: trusted_dataset(file, name, path) for name in chosen}
        arrays = {name: (item, None if name in further else 0) for name, item in datasets.items()}
        unwritten = {
            name: find_unwritten(item, path, axis, list(arrays.values()))
            for name, (item, axis) in arrays.items()
        }
        grids = {name: read_hdf5_grid(item, path) for name, item in datasets.items()}
    names = field_names(chosen)
    rows = next(iter(chosen.values())).samples
    return ExaminedFile(
        path,
        dict(zip(names, chosen.values(), strict=True)),
        dict(zip(names, chosen, strict=True)),
        left_out,
        unwritten,
        {name: variable for name, variable in usable.items() if variable.layout.shape == (rows,)},
        tuple(usable),
        grids,
        frozenset(further),
    )


def absolute_path(path: Path) -> Path:
    """Return the absolute path for a manifest. Symlinks are not resolved: they may vary by node.

    Raises:
        DataError: It is not UTF-8.
    """
    path = Path(os.path.normpath(path.absolute()))
    if not _writable_in_json(str(path)):
        raise DataError(
            "its name is not UTF-8", where=repr(path), file=path, remedy="rename the file"
        )
    return path


def list_variables(
    path: Path, group: str = "", skipped: Collection[str] = ()
) -> tuple[dict[str, Hdf5Variable], dict[str, str]]:
    """Return the numeric datasets of a file or group by path, and why the others are unusable.

    Raises:
        DataError: The file cannot be read.
    """
    with reading(path), open_file(path) as file:
        return _list_members(file[group] if group else file, path, skipped)


def _list_members(
    group: h5py.Group, path: Path, skipped: Collection[str]
) -> tuple[dict[str, Hdf5Variable], dict[str, str]]:
    known = dict(_walk(group, path, skipped))
    return (
        {name: entry for name, entry in known.items() if isinstance(entry, Hdf5Variable)},
        {name: entry for name, entry in known.items() if isinstance(entry, str)},
    )


def _check_lengths(
    chosen: Mapping[str, Hdf5Variable], maps: Mapping[str, Hdf5Variable], path: Path
) -> None:
    """Check that there is at least one field and that all have the same number of samples."""
    whole = [name for name in chosen or maps if name in maps]
    if whole and len(whole) == len(chosen or maps):
        raise DataError(
            f"the first axis of {whole[0]!r} must be time or samples, but its axes are "
            f"{maps[whole[0]].plan.why}",
            file=path,
            column=whole[0],
            remedy=or_opener(
                "if each file is one sample, add --sample-per file; or name the sample "
                "dimension with --dim",
                "stack the dimensions",
            ),
        )
    if not chosen:
        raise DataError(
            "has no numeric HDF5 datasets that could be fields",
            file=path,
            remedy=or_opener(
                "check the path; see what it holds with h5dump -H; tables of named columns are "
                "copied by 'mpidl shard'",
                "extract the arrays",
            ),
        )
    lengths = {name: variable.samples for name, variable in chosen.items()}
    if len(set(lengths.values())) > 1:
        is_ragged = any(f"{name}_index" in lengths for name in lengths)
        ragged = f"; for ragged arrays with an _index, {USE_PYTHON}" if is_ragged else ""
        shown = list_names([f"{name} ({count:,})" for name, count in lengths.items()])
        raise DataError(
            "its datasets have different lengths along the first axis, which counts the samples: "
            f"{shown}",
            file=path,
            remedy=or_opener(
                "name those to use with " + _NAME_FIELDS + ragged, "give the arrays one sample axis"
            ),
        )


def _writable_in_json(text: str) -> bool:
    return text.encode(errors="replace").decode() == text


def _walk(
    top: Any, file: Path, skipped: Collection[str]
) -> Iterator[tuple[str, Hdf5Variable | str]]:
    """Yield each HDF5 dataset's path with its variable, or with the reason that it is unusable.

    Only hard links are followed, and each group is visited once.
    """
    groups, seen, count = [("", top)], set(), 0
    while groups:
        prefix, group = groups.pop()
        address = h5py.h5o.get_info(group.id).addr
        if address in seen:
            continue
        seen.add(address)
        members = [name for name in group if f"{prefix}{name}" not in skipped]
        described = describe_group(group, members[:MAX_OBJECTS])
        beside = auxiliary(described)
        for given in members:
            name = given if isinstance(given, str) else ""  # h5py gives bytes that are no UTF-8
            path, count = prefix + (name or repr(given)), count + 1
            if count > MAX_OBJECTS:
                raise DataError(
                    f"holds more than {MAX_OBJECTS:,} datasets and groups",
                    file=file,
                    remedy=or_opener(
                        f"select them with a pattern, as in --feature 'data/*/x'; {PER_SAMPLE}",
                        "select the arrays",
                    ),
                )
            if not _writable_in_json(path) or not plain_name(name):
                yield repr(path), "its name cannot be used"
            elif not isinstance(group.get(name, getlink=True), h5py.HardLink):
                yield path, "a link to elsewhere"
            elif isinstance(item := group[name], h5py.Group):
                if not (name.startswith("_i_") and "CLASS" in item.attrs):  # an index of PyTables
                    groups.append((f"{path}/", item))
            elif isinstance(item, h5py.Dataset):
                try:
                    if is_placeholder(item):
                        continue
                    yield path, _describe(item, name, described, beside)
                except DAMAGED as error:
                    yield path, f"cannot be read: {os_words(error)}"


def _describe(
    dataset: Any, name: str, described: Described, beside: Collection[str]
) -> Hdf5Variable | str:
    """Return the variable of an h5py dataset, or the reason that it cannot be a field.

    Args:
        described: All HDF5 datasets of its group.
        beside: Names of the variables in its group that only describe others, such as coordinates.
    """
    if not dataset.shape:
        return SCALAR
    if dataset.id.get_type().get_class() in _ARRAY_AND_COMPLEX:
        return EXOTIC
    if kind_of(dataset.id) != "numbers":
        return RECORDS if is_record(dataset) else NO_NUMBERS
    dtype = stored_dtype(dataset)
    if dataset.dtype.kind not in "biuf" or dataset.dtype.itemsize > 8:
        return f"numbers of the type {dtype}"
    if math.prod(dataset.shape[1:]) == 0 or dataset.ndim > 16:
        return f"its shape is {dataset.shape}"
    if math.prod(dataset.shape[1:]) * dataset.dtype.itemsize > LARGEST_SAMPLE:
        return f"a sample has more than {LARGEST_SAMPLE >> 30} GiB"
    dimensions = described.get(name, ((), {}))[0]
    plan = ArrayPlan()
    if any(dimensions):
        plan = name_axes([find_dimension(each, described) for each in dimensions])
    variable = describe_dataset(dataset, dimensions, plan)
    return dataclasses.replace(variable, coordinate=True) if name in beside else variable


def describe_dataset(dataset: Any, dimensions: tuple[str, ...], plan: ArrayPlan) -> Hdf5Variable:
    """Return the variable of a numeric h5py dataset, given the names and meanings of its axes."""
    # NetCDF float variables are assumed to use the default fill value: no real data are that large
    unwritten = None if plan.axes and dataset.dtype.kind == "f" else fill_value_of(dataset)
    packing = Packing.of(dataset.dtype, packing_attributes(dataset), unwritten=unwritten)
    is_scale = dataset.ndim == 1 and bool(h5py.h5ds.is_scale(dataset.id))
    specified = read_attributes(dataset, MEANING) | reference_system(dataset)
    return Hdf5Variable(
        str(packing.meant.name) if dataset.dtype.kind in "iu" else stored_dtype(dataset),
        ChunkLayout.of(dataset),
        packing,
        plan,
        is_scale,
        specified,
        dimensions,
    )


def choose_datasets(
    usable: Mapping[str, Variable],
    left_out: Mapping[str, str],
    wanted: Sequence[str],
    file: Path,
) -> dict[str, Variable]:
    """Return the HDF5 datasets in `wanted`, which lists full paths or unique base names.

    Raises:
        DataError: A name is missing or ambiguous.
    """
    chosen = {}
    for name in wanted:
        path = name.strip("/")
        fitting = match_paths(name, usable)
        if len(fitting) > 1:
            raise DataError(
                f"several datasets are named {name!r}: {list_names(fitting)}",
                file=file,
                column=name,
                remedy="name one by its path, or all with a pattern such as 'data/*/x'; if each "
                "group is one sample, add --sample-per group",
            )
        if not fitting:
            why = f": {left_out[path]}" if path in left_out else ""
            error = DataError(
                f"has no dataset {name!r} that can be a field{why}",
                file=file,
                column=name,
                remedy=or_opener(nearest(name, usable) if usable else _LOOK, "compute it"),
            )
            raise with_reason(Reason.NO_DATASET, error)
        chosen[fitting[0]] = usable[fitting[0]]
    return chosen


def match_paths(name: str, paths: Collection[str]) -> list[str]:
    """Return the HDF5 path that equals a name, or else all paths with that base name."""
    name = name.strip("/")
    return [name] if name in paths else [path for path in paths if path.rpartition("/")[2] == name]


def field_names(paths: Collection[str]) -> list[str]:
    """Return a field name for each HDF5 path: its base name, or the full path if not unique."""
    last = [path.rpartition("/")[2] for path in paths]
    counts = Counter(last)
    return [
        short if counts[short] == 1 else path.replace("/", ".")
        for short, path in zip(last, paths, strict=True)
    ]


def check_alike(files: Sequence[ExaminedFile], unpacked: Collection[str], roles: Roles) -> None:
    """Raise a `DataError` if a file's fields differ from the first file's.

    The shapes of `ExaminedFile.others` are not compared, because they may be transposed.

    Args:
        unpacked: Fields that each file unpacks with its own scale, offset and missing values.
    """
    first = files[0]
    for file in files:
        for name in {**first.variables, **file.variables}:
            ours, other = first.variables.get(name), file.variables.get(name)
            has_rows = first.paths.get(name) not in first.others
            if not (
                ours
                and other
                and (ours.dtype == other.dtype or name in unpacked)
                and (ours.kind[1] == other.kind[1] or not has_rows)
            ):
                words = [
                    "no such field" if var is None else f"{var.dtype}{list(var.kind[1])}"
                    for var in (other, ours)
                ]
                raise DataError(
                    f"{name!r} is {words[0]} here, but {words[1]} in {first.path}",
                    file=file.path,
                    column=name,
                    remedy=or_opener(
                        "only index files of one kind together; name their common fields with "
                        + _NAME_FIELDS,
                        "convert the arrays",
                    ),
                )
            ignored = {*UNPACKED, "missing values"} if name in unpacked else set()
            if ours.units and other.units:
                places = str(file.path), str(first.path)
                same = roles.plan.same_units
                check_units({name: other.units}, {name: ours.units}, *places, "array", same)
                ignored.add("units")
            if roles.by_position:
                ignored |= {k for k in ours.meaning | other.meaning if k.endswith(OF_PROJECTION)}
            _check_meaning(name, ours, other, (first.path, file.path), ignored)


def _check_meaning(
    name: str, ours: Hdf5Variable, other: Hdf5Variable, paths: tuple[Path, Path], ignored: set[str]
) -> None:
    """Check that a variable has the same units, grid, scale and offset as in the first file."""
    for key in {**ours.stands_for, **other.stands_for}:
        here, there = other.stands_for.get(key), ours.stands_for.get(key)
        if here != there and key not in ignored:
            if key.endswith(OF_PROJECTION):
                places = str(paths[1]), str(paths[0])
                raise projection_error(key, (here, there), *places, BY_POSITION)
            raise DataError(
                f"the attribute {key} of {name!r} is {here!r:.80} here, but {there!r:.80} in "
                f"{paths[0]}",
                file=paths[1],
                column=name,
                remedy=or_opener(
                    "convert the files to the same units, grid and packing, or index each "
                    "separately",
                    "convert the values",
                ),
            )


def doubt_rows(files: Sequence[ExaminedFile], plan: ReadingPlan) -> list[str]:
    """Return a note if each file or group, and not each row, looks like it is one sample."""
    first = files[0]
    variables = first.variables
    named = (var.plan.axes or plan.array(name).axes for name, var in variables.items())
    if plan.axes or any(axes[0] != "other" for axes in named if axes):
        return []
    name, variable = next(iter(variables.items()))
    taken = f"each of the {variable.samples:,} rows of {first.paths[name]!r} is a sample; if each"
    if max(Counter(path.rpartition("/")[2] for path in first.paths.values()).values()) > 1:
        return [f"{taken} group is one sample, add --sample-per group (else --sample-per row)"]
    no_column = all(len(var.layout.shape) > 1 for var in variables.values())
    if len(files) > 1 and (no_column or SCALAR in first.left_out.values()):
        return [
            f"{taken} file is one sample, add --sample-per file (else --sample-per row); "
            "--axes names the axes"
        ]
    return []


def note_packed(variables: Mapping[str, Hdf5Variable]) -> list[str]:
    """Return a note if variables that are read in place have a `scale_factor` or `add_offset`."""
    packed = [name for name, variable in variables.items() if variable.packed]
    note = (
        f"{', '.join(packed)}: stored as packed numbers (scale_factor, add_offset), and read as "
        "they are stored; normalized inputs are the same, but predicted values are not in the "
        "units of the file"
    )
    return [note] if packed else []


def note_left_out(file: ExaminedFile, used: Collection[str]) -> list[str]:
    """Return a note on the HDF5 datasets that cannot be fields, except for those in `used`."""
    left = [f"{name} ({why})" for name, why in file.left_out.items() if name not in used]
    return [f"cannot be fields: {list_names(left, 8)}"] if left else []
