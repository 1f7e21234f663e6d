"""Reads attributes of untrusted HDF5 and NetCDF-4 files, with type and size limits."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import ASIDE
from mpidl.data.schema.packing import ATTRIBUTES as PACKING
from mpidl.data.schema.plan import ArrayPlan
from mpidl.data.schema.projection import describe_projection
from mpidl.data.sources.axes import Described, Dimension, name_axes
from mpidl.data.storage.hdf5 import h5py, kind_of

OF_FILE = ("crs", "projection")
OF_AXES = ("axis", "standard_name", "units", "positive", "formula_terms")
OF_OTHERS = ("bounds", "climatology", "grid_mapping", "coordinates", "cell_measures")
LONGEST_TEXT = 1 << 16  # characters per attribute; a CRS in WKT has thousands
MAX_NUMBERS = 1000  # elements per attribute
# h5py raises all of these; the last two for types that NumPy lacks
DAMAGED = (OSError, RuntimeError, KeyError, TypeError, ValueError)


def read_attributes(item: Any, names: Collection[str]) -> dict[str, float | str]:
    """Return the named attributes that are a single number or a string."""
    values = {name: read_attribute(item, name) for name in names}
    return {name: value for name, value in values.items() if value is not None}


def read_attribute(item: Any, name: str) -> float | str | None:
    """Return an attribute if it is a single number or a string, otherwise None."""
    value = _read(item, name, 1)
    if value is None or isinstance(value, str):
        return value
    return float(value[0])


def packing_attributes(dataset: Any) -> dict[str, Any]:
    """Return an HDF5 dataset's scale, offset and missing-value attributes, in their dtypes."""
    values = {name: _read(dataset, name, MAX_NUMBERS) for name in PACKING}
    return {name: value for name, value in values.items() if value is not None}


def _read(item: Any, name: str, most: int) -> NDArray[Any] | str | None:
    """Return an attribute if it is a string or an array of at most `most` numbers, else None."""
    if not h5py.h5a.exists(item.id, name.encode()):  # several times as fast as `item.attrs`
        return None
    attribute = h5py.h5a.open(item.id, name.encode())
    kind, count = kind_of(attribute), attribute.get_space().get_simple_extent_npoints()
    if kind == "other" or not 0 < count <= (most if kind == "numbers" else 1):
        return None
    value = item.attrs[name]
    if kind == "numbers":
        return np.asarray(value).reshape(-1)
    scalar = np.asarray(value).reshape(-1)[0] if isinstance(value, np.ndarray) else value
    text = scalar.decode(errors="replace") if isinstance(scalar, bytes) else str(scalar)
    return text[:LONGEST_TEXT].encode(errors="replace").decode()


def describe_group(group: Any, members: Iterable[str]) -> Described:
    """Return the dimension names and axis attributes of each HDF5 dataset in a group."""
    described = {}
    for name in members:
        with suppress(*DAMAGED):
            if isinstance(group.get(name, getlink=True), h5py.HardLink):
                item = group[name]
                if isinstance(item, h5py.Dataset):
                    attributes = read_attributes(item, (*OF_AXES, *OF_OTHERS))
                    described[str(name)] = tuple(dimension_names(item)), attributes
    return described


def is_placeholder(dataset: Any) -> bool:
    """Return whether NetCDF created this HDF5 dataset for a dimension without a variable."""
    specified = str(read_attribute(dataset, "NAME") or "")
    return specified.startswith("This is a netCDF dimension but not a netCDF variable")


def dimension_names(dataset: Any) -> Iterable[str]:
    """Yield each axis's name, from its HDF5 dimension scale or label; "" if it has none."""
    if not h5py.h5a.get_num_attrs(dataset.id):  # scales and labels are attributes
        yield from [""] * dataset.ndim
        return
    for axis in range(dataset.ndim):
        name = ""
        with suppress(*DAMAGED):
            scales = dataset.dims[axis].values()
            if scales or h5py.h5ds.is_scale(dataset.id):
                name = (scales[0] if scales else dataset).name.rpartition("/")[2]
        if not name:
            with suppress(*DAMAGED):
                name = str(dataset.dims[axis].label)
        yield name


def describe_dimensions(dataset: Any) -> tuple[tuple[str, ...], ArrayPlan]:
    """Return the names and meanings of an HDF5 dataset's axes, without listing its group."""
    names = tuple(dimension_names(dataset))
    dimensions = list(map(Dimension, names))
    for axis, name in enumerate(names):
        with suppress(*DAMAGED):
            for scale in dataset.dims[axis].values()[:1]:
                dimensions[axis] = Dimension(name, read_attributes(scale, OF_AXES))
    return names, name_axes(dimensions) if any(names) else ArrayPlan()


def reference_system(dataset: Any) -> dict[str, float | str]:
    """Return the attributes that define an HDF5 dataset's coordinate reference system (CF 5.6)."""
    whole = read_attributes(h5py.Group(h5py.h5g.open(dataset.id, b"/")), OF_FILE)
    reference = {f"{name} of the file": value for name, value in whole.items()}
    mapping = str(read_attribute(dataset, "grid_mapping") or "").partition(":")[0]
    if not mapping:
        return reference
    group = dataset.parent
    if mapping in group and isinstance(group.get(mapping, getlink=True), h5py.HardLink):
        variable = group[mapping]
        names = {str(name) for name in variable.attrs} - ASIDE
        attributes = read_attributes(
            variable, sorted(name for name in names if not name.startswith("_"))
        )
        reference |= {f"{name} of the grid": value for name, value in attributes.items()}
        lists = {name: _read(variable, name, MAX_NUMBERS) for name in sorted(names)}
        reference |= describe_projection(lists)
    return reference
