"""Attributes of datasets in HDF5 and NetCDF-4 files of others, read without trust in them."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.packing import ATTRIBUTES as PACKING
from mpidl.data.schema.reference import ASIDE
from mpidl.data.sources.axes import Described
from mpidl.data.storage.hdf5 import h5py, kind_of

OF_FILE = ("crs", "projection")
OF_AXES = ("axis", "standard_name", "units", "positive", "formula_terms")
OF_OTHERS = ("bounds", "climatology", "grid_mapping", "coordinates", "cell_measures")
LONGEST_TEXT = 1 << 16  # of an attribute; a CRS in WKT has thousands of letters
MOST_NUMBERS = 1000  # of an attribute
# h5py raises all of these; the last two where it meets types that NumPy does not have
DAMAGED = (OSError, RuntimeError, KeyError, TypeError, ValueError)


def read_attributes(item: Any, names: Collection[str]) -> dict[str, float | str]:
    """Those of the attributes of a dataset or group that are one number or a text."""
    found = {name: read_attribute(item, name) for name in names}
    return {name: value for name, value in found.items() if value is not None}


def read_attribute(item: Any, name: str) -> float | str | None:
    """An attribute of a dataset or group if it is one number or a text."""
    value = _read(item, name, 1)
    if value is None or isinstance(value, str):
        return value
    return float(value[0])


def packing_attributes(dataset: Any) -> dict[str, Any]:
    """What a dataset says of how its numbers are stored, with their types."""
    found = {name: _read(dataset, name, MOST_NUMBERS) for name in PACKING}
    return {name: value for name, value in found.items() if value is not None}


def _read(item: Any, name: str, most: int) -> NDArray[Any] | str | None:
    """An attribute if it is a text or up to `most` numbers, (n,)."""
    if name not in item.attrs:
        return None
    attribute = h5py.h5a.open(item.id, name.encode())
    kind, count = kind_of(attribute), attribute.get_space().get_simple_extent_npoints()
    if kind == "other" or not 0 < count <= (most if kind == "numbers" else 1):
        return None
    value = item.attrs[name]
    if kind == "numbers":
        return np.asarray(value).reshape(-1)
    held = np.asarray(value).reshape(-1)[0] if isinstance(value, np.ndarray) else value
    text = held.decode(errors="replace") if isinstance(held, bytes) else str(held)
    return text[:LONGEST_TEXT].encode(errors="replace").decode()


def describe_group(group: Any) -> Described:
    """The datasets of a group: names of their dimensions, and what they say of axes."""
    found = {}
    for name in group:
        with suppress(*DAMAGED):
            if isinstance(group.get(name, getlink=True), h5py.HardLink):
                item = group[name]
                if isinstance(item, h5py.Dataset):
                    said = read_attributes(item, (*OF_AXES, *OF_OTHERS))
                    found[str(name)] = tuple(dimension_names(item)), said
    return found


def is_placeholder(dataset: Any) -> bool:
    """Whether the NetCDF library made it for a dimension that has no variable."""
    said = str(read_attribute(dataset, "NAME") or "")
    return said.startswith("This is a netCDF dimension but not a netCDF variable")


def dimension_names(dataset: Any) -> Iterable[str]:
    """What the axes of a dataset are called, by their scales or labels; empty: nothing."""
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


def reference_system(dataset: Any) -> dict[str, float | str]:
    """What the file says, and the variable that `grid_mapping` names (CF conventions, 5.6)."""
    whole = read_attributes(dataset.file["/"], OF_FILE)
    found = {f"{name} of the file": value for name, value in whole.items()}
    mapping = str(read_attribute(dataset, "grid_mapping") or "").partition(":")[0]
    group = dataset.parent
    if mapping in group and isinstance(group.get(mapping, getlink=True), h5py.HardLink):
        variable = group[mapping]
        names = {str(name) for name in variable.attrs} - ASIDE
        said = read_attributes(variable, sorted(name for name in names if not name.startswith("_")))
        found |= {f"{name} of the grid": value for name, value in said.items()}
    return found
