"""Imports and concatenates NetCDF-4 files, applying CF scale, offset and fill attributes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.plan import ReadingPlan
from mpidl.data.sources.source import Importer, Roles, Source, concatenated
from mpidl.data.sources.variables import (
    ChosenVariables,
    VariableOptions,
    beside,
    check_variables,
    choose_variables,
    holds_words,
    reference_of,
    series_of,
)
from mpidl.data.storage.hdf5 import LOCKING, open_file, trusted_dataset
from mpidl.extras import load_extra
from mpidl.files import COPY, read_error, reading


class NetcdfImporter(Importer):
    """Imports the variables that have the sample dimension; missing values become NaN."""

    INPUT = "NetCDF-4 files, joined along the dimension of their samples (needs the netcdf extra)"
    SUFFIXES = (".nc", ".nc4")
    SEVERAL_FILES = True

    Options = VariableOptions

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: VariableOptions) -> Source:
        return join_datasets(paths, [_open(path) for path in paths], roles, options)


def join_datasets(
    paths: Sequence[Path], opened: Sequence[Any], roles: Roles, options: VariableOptions
) -> Source:
    """Concatenate the undecoded xarray datasets `opened` along their sample dimension.

    Raises:
        DataError: A variable is missing, or differs in units, grid or dtype between the files.
    """
    first = opened[0]
    chosen = choose_variables(first, paths[0], roles, options)
    for path, dataset in zip(paths, opened, strict=True):
        check_variables((paths[0], first), (path, dataset), chosen)
    return replace(
        concatenated([_part(path, each, chosen) for path, each in zip(paths, opened, strict=True)]),
        metadata={name: _describe(first, name, chosen) for name in chosen.names},
        plan=ReadingPlan(arrays=chosen.plans, series=series_of(first, chosen)),
        notes=chosen.notes,
    )


def _describe(dataset: Any, name: str, chosen: ChosenVariables) -> FieldMetadata:
    packing, units = chosen.packing(dataset, name), dataset[name].attrs.get("units")
    return {
        "units": None if units is None else str(units),
        "reference": reference_of(dataset, name, packed=name in chosen.packed),
        "fill": packing.fill if packing.stays_whole(label=name in chosen.whole) else None,
    }


def _open(path: Path) -> Any:
    xarray = load_extra("xarray", "reading NetCDF")
    load_extra("h5netcdf", "reading NetCDF")
    unwritten = {}
    with reading(path, COPY), open_file(path) as file:
        for name in file:
            if file.get(name, getclass=True, getlink=True).__name__ != "HardLink" or hasattr(
                file[name], "dtype"
            ):
                # no data in other files, and no links to them
                dataset = trusted_dataset(file, name, path)
                if dataset.dtype.kind in "iu":
                    unwritten[name] = dataset.fillvalue
    try:
        # HDF5 refuses to open a file twice with different locking: as in `open_file`
        opened = xarray.open_dataset(
            path,
            engine="h5netcdf",
            mask_and_scale=False,
            decode_times=False,
            cache=False,
            driver_kwds={"locking": False} if LOCKING else None,
        )
    except (OSError, RuntimeError, KeyError, ValueError, TypeError, AttributeError) as error:
        raise read_error(error, path) from error
    for name, number in unwritten.items():
        if name in opened.variables:
            opened[name].encoding["unwritten"] = number
    return opened


def _part(path: Path, dataset: Any, chosen: ChosenVariables) -> Source:
    dim = chosen.dim
    packings = {name: chosen.packing(dataset, name) for name in chosen.names}

    def column(name: str, start: int, stop: int) -> NDArray[Any]:
        variable = dataset[name]
        try:
            if dim is None:
                cut = np.asarray(variable.values)[None][start:stop]
            elif name in chosen.static:
                cut = np.broadcast_to(variable.values, (stop - start, *variable.shape))
            else:
                cut = variable.isel({dim: slice(start, stop)}).transpose(dim, ...).values
        except (OSError, RuntimeError, KeyError, ValueError, TypeError) as error:  # also of codecs
            raise read_error(error, path) from error
        if holds_words(variable):
            return np.ascontiguousarray(cut, object)
        cut = np.ascontiguousarray(cut, cut.dtype.newbyteorder("="))
        return packings[name].decode(cut, whole=name in chosen.whole)

    def read(start: int, stop: int) -> Arrays:
        return {name: column(name, start, stop) for name in chosen.names}

    samples = 1 if dim is None else int(dataset.sizes[dim])
    return Source(samples, read, column=column, values=lambda name: beside(dataset, name, dim))
