"""Writes axis names, coordinates and units into a shard as NetCDF-4 does, for xarray to read."""

from __future__ import annotations

from collections.abc import Mapping

from mpidl.data.schema.field import Field
from mpidl.data.schema.grid import NO_GRID, FieldGrid
from mpidl.data.storage.hdf5 import h5py

SAMPLE_AXIS = "sample"
NO_VARIABLE = "This is a netCDF dimension but not a netCDF variable."


def write_scales(
    file: h5py.File, fields: Mapping[str, Field], grids: Mapping[str, FieldGrid]
) -> None:
    """Attach a dimension scale to each axis of each field; NetCDF allows no axis without one."""
    for name, field in fields.items():
        dataset = file[name]
        grid = grids.get(name, NO_GRID)
        names = grid.names or [f"{name}_axis_{axis}" for axis in range(len(field.shape))]
        for key in sorted(grid.coordinates.keys() - set(file)):
            _write_coordinate(file, key, grid)
        _attach(file, dataset, (SAMPLE_AXIS, *names))
        if others := [key for key in grid.coordinates if key not in names]:
            dataset.attrs["coordinates"] = " ".join(others)
        for key in others:
            _attach(file, file[key], tuple(names[axis] for axis in grid.coordinates[key].axes))
        if field.units:
            dataset.attrs["units"] = field.units


def _write_coordinate(file: h5py.File, name: str, grid: FieldGrid) -> None:
    coordinate = grid.coordinates[name]
    values = coordinate.values.values.reshape([grid.shape[axis] for axis in coordinate.axes])
    dtype = h5py.string_dtype() if values.dtype.kind == "S" else values.dtype
    dataset = file.create_dataset(name, data=values.astype(dtype, copy=False))
    dataset.attrs.update(coordinate.attributes)
    if name in grid.names:
        dataset.make_scale(name)


def _attach(file: h5py.File, dataset: h5py.Dataset, names: tuple[str, ...]) -> None:
    for axis, (name, size) in enumerate(zip(names, dataset.shape, strict=True)):
        if name not in file:
            file.create_dataset(name, (size,), "f4").make_scale(f"{NO_VARIABLE}{size:10}")
        if not len(dataset.dims[axis]):
            dataset.dims[axis].attach_scale(file[name])
