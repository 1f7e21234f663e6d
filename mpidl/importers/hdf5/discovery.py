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
from mpidl.data.schema.field import UNPACKED, FieldMetadata, plain_name
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.plan import ArrayPlan
from mpidl.data.sources.axes import Described, auxiliary, find_dimension, name_axes, sample_axis
from mpidl.data.sources.hdf5_attributes import (
    DAMAGED,
    describe_group,
    is_placeholder,
    packing_attributes,
    read_attributes,
    reference_system,
)
from mpidl.data.sources.questions import or_opener
from mpidl.data.storage.chunks import ChunkLayout
from mpidl.data.storage.hdf5 import (
    USE_PYTHON,
    fill_value_of,
    h5py,
    is_record,
    kind_of,
    open_file,
    stored_dtype,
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
NAME_FIELDS = MessageText(Option("--feature"), " and ", Option("--label"), f"; {PER_SAMPLE}")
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

    @property
    def is_map(self) -> bool:
        """Return whether the first axis is a spatial or channel axis, not the sample axis."""
        return bool(self.plan.axes) and sample_axis(self.plan.axes) != 0

    @property
    def samples(self) -> int:
        return self.layout.shape[0]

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
        known = dict(_walk(file[group] if group else file, path, skipped))
    return (
        {name: entry for name, entry in known.items() if isinstance(entry, Hdf5Variable)},
        {name: entry for name, entry in known.items() if isinstance(entry, str)},
    )


def list_file(path: Path) -> FileListing:
    """Return a file with its result of `list_variables`."""
    return FileListing(path, *list_variables(path))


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
