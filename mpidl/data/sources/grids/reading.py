"""Reads the grid of an array in an HDF5, NetCDF or Zarr file.

As in chapter 5 of the CF conventions, its coordinates are the variables that are named like its
dimensions, and those that its attribute `coordinates` lists: scalars, labels and 2-D positions.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import logger
from mpidl.comm import launcher
from mpidl.data.schema.grid import MAX_COORDINATE, FieldGrid, GridAxis, GridCoordinate
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.plan import Axis
from mpidl.data.schema.sequences import PackedArray, to_utf8
from mpidl.data.sources.axes import Dimension, recognize
from mpidl.data.sources.hdf5_attributes import (
    DAMAGED,
    dimension_names,
    is_placeholder,
    packing_attributes,
    read_attribute,
    read_attributes,
)
from mpidl.data.storage.arrays.hdf5_values import LibraryRows
from mpidl.data.storage.described.slices import to_class_name
from mpidl.data.storage.hdf5 import trusted_dataset
from mpidl.errors import DataError, UnreadableError

ATTRIBUTES = ("units", "calendar", "standard_name", "long_name", "axis", "positive")
MAX_LISTED = 64  # names in the attribute `coordinates`
MAX_LABELS = 1 << 20  # strings of a coordinate
MAX_LABEL = 256  # characters


class CoordinateVariable(NamedTuple):
    """A coordinate as the file stores it, with the array's axis for each of its dimensions."""

    name: str
    axes: tuple[int, ...]
    values: NDArray[Any]
    attributes: Mapping[str, Any]


def read_hdf5_grid(dataset: Any, path: Path | str) -> FieldGrid:
    """Return the grid of an h5py dataset. Coordinates that cannot be read are omitted."""
    names = tuple(dimension_names(dataset))
    variables = []
    for place, axis in _list_hdf5_coordinates(dataset, names):
        try:
            item = trusted_dataset(dataset.file, place, path)
            is_dimension = axis is not None and item.shape == (dataset.shape[axis],)
            if _is_usable(item, is_dimension=is_dimension) and not is_placeholder(item):
                variables.append(_read_hdf5_variable(item, names, axis))
        except UnreadableError:
            raise
        except (*DAMAGED, DataError):
            continue
    return build_field_grid(names, dataset.shape, variables)


def _list_hdf5_coordinates(dataset: Any, names: Sequence[str]) -> Iterator[tuple[str, int | None]]:
    """Yield the path of each coordinate, with its axis if it is a dimension scale."""
    if not any(names):
        return
    for axis in range(dataset.ndim):
        with suppress(*DAMAGED):
            for scale in dataset.dims[axis].values()[:1]:
                yield scale.name, axis
    for name in str(read_attribute(dataset, "coordinates") or "").split()[:MAX_LISTED]:
        if name not in names:
            yield posixpath.normpath(posixpath.join(dataset.parent.name, name)), None


def _read_hdf5_variable(item: Any, names: Sequence[str], axis: int | None) -> CoordinateVariable:
    """Read a coordinate; raise `ValueError` if it has a dimension that the array lacks."""
    values = np.asarray(LibraryRows(item)[()])
    if values.dtype == "S1" and values.ndim > 1:  # NetCDF's strings of characters
        values = np.ascontiguousarray(values).view(f"S{values.shape[-1]}")[..., 0]
    if axis is None:
        axes = tuple(map(names.index, list(dimension_names(item))[: values.ndim]))
    else:
        axes = (axis,)
    attributes = read_attributes(item, ATTRIBUTES) | packing_attributes(item)
    return CoordinateVariable(item.name.rpartition("/")[2], axes, values, attributes)


def read_xarray_grid(array: Any, read: Callable[[str], NDArray[Any]]) -> FieldGrid:
    """Return the grid of an undecoded `xarray.DataArray`; `read` returns a coordinate's values."""
    listed = array.encoding.get("coordinates")
    variables = []
    for name, item in array.coords.variables.items():
        # xarray gives each array the scalars of all others, such as their heights.
        is_foreign = not item.dims and name not in str(listed).split()
        if _is_usable(item, is_dimension=item.dims == (name,)) and not is_foreign:
            axes = tuple(map(array.dims.index, item.dims))
            variables.append(CoordinateVariable(str(name), axes, read(name), item.attrs))
    return build_field_grid(tuple(map(str, array.dims)), array.shape, variables)


def _is_usable(item: Any, *, is_dimension: bool) -> bool:
    most = MAX_COORDINATE if item.dtype.kind in "biuf" else MAX_LABELS
    if (item.size or 0) > most:
        _note_large_coordinate(most)
    if item.dtype.kind in "biuf":
        fits = is_dimension or item.size <= MAX_COORDINATE  # all times are needed
        return bool(item.size and fits and item.dtype.itemsize <= 8)
    is_text = item.dtype.kind in "SUOT" and item.dtype.itemsize <= 4 * MAX_LABEL
    return bool(is_text and 0 < item.size <= MAX_LABELS)


@lru_cache  # each field of each file has the coordinate
def _note_large_coordinate(most: int) -> None:
    if not launcher.rank():
        logger.notice(f"a coordinate has over {most:,} values, so grids are not aligned by it")


def build_field_grid(
    names: Sequence[str], shape: Sequence[int], variables: Sequence[CoordinateVariable]
) -> FieldGrid:
    """Return the grid of an array with these axis names, with the coordinates that fit it."""
    attributes = {variable.name: variable.attributes for variable in variables}
    meanings = [_find_meaning(name, attributes.get(name, {})) for name in names]
    coordinates: dict[str, GridCoordinate] = {}
    for name, axes, values, stored in sorted(variables, key=lambda variable: variable.name):
        if values.shape != tuple(shape[axis] for axis in axes) or len({*axes}) < len(axes):
            continue
        if len(axes) > 1 and meanings[axes[0]] in ("time", "sample"):
            if not (values == values[0]).all():
                continue
            values = values[0]  # WRF repeats its latitudes and longitudes at each step
            axes = axes[1:]
        strings = {key: str(stored[key]) for key in ATTRIBUTES if key in stored}
        packed = PackedArray.shared(_decode(values.ravel(), stored))
        is_repeated = name in coordinates and coordinates[name].axes != axes and len(axes) == 1
        key = f"{name}_{axes[0]}" if is_repeated else name
        coordinates[key] = GridCoordinate(packed, strings, axes, _find_meaning(name, stored))
    return FieldGrid(tuple(map(GridAxis, names, map(int, shape), meanings)), coordinates)


def _decode(values: NDArray[Any], attributes: Mapping[str, Any]) -> NDArray[Any]:
    if values.dtype.kind not in "biuf":
        return to_utf8(to_class_name(text)[:MAX_LABEL] for text in values.tolist())
    packing = Packing.of(values.dtype, attributes)
    return packing.decode(np.asarray(values, packing.stored))


def _find_meaning(name: str, attributes: Mapping[str, Any]) -> Axis:
    known = recognize(Dimension(name, {k: attributes[k] for k in ATTRIBUTES if k in attributes}))
    return known[0] if known else "other"
