"""Imports Zarr stores.

If all arrays name their dimensions, as xarray writes them, they are read like NetCDF files.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.extras import load_extra
from mpidl.data.schema.field import Arrays
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import Importer, Roles, Source, equal_lengths, unusable
from mpidl.errors import DataError
from mpidl.importers.common.variables import VariableOptions
from mpidl.importers.formats.netcdf import join_datasets
from mpidl.importers.formats.roles import note_absent_drops
from mpidl.importers.hdf5.chunk_cache import ChunkedArray, read_by_chunks

_MARKS = ("zarr.json", ".zgroup")
_REMEDY = "write it again with zarr or xarray, as a group of arrays"
MAX_CHUNK = 1 << 32  # bytes
Group = dict[str, Any]  # name -> zarr array


class ZarrImporter(Importer):
    """Imports the top-level arrays of a group, reading them in ranges."""

    INPUT = "Zarr folders: arrays of equal length, or written by xarray (needs the zarr extra)"
    SUFFIXES = (".zarr",)
    Options = VariableOptions

    @classmethod
    def accepts(cls, path: Path) -> bool:
        """Accept a folder that contains Zarr group metadata."""
        return path.is_dir() and any((path / name).is_file() for name in _MARKS)

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: VariableOptions) -> Source:
        groups = [_open(path) for path in paths]
        notes = note_absent_drops(roles, groups[0].__contains__)
        if all(_has_dimension_names(array) for group in groups for array in group.values()):
            return _labeled(paths, groups, roles, options).with_notes(notes)
        if len(paths) > 1 or options.dim or options.variables:
            raise DataError(
                "has arrays with unnamed dimensions, so it cannot be read with --dim, --variables "
                "or other inputs",
                file=paths[-1],
                remedy=or_opener(
                    "shard each group on its own, without --dim and --variables",
                    "name the dimensions",
                ),
            )
        return _plain(paths[0], groups[0]).with_notes(notes)


def _open(path: Path) -> Group:
    """Return the top-level arrays of a group, after checking that their chunks fit into memory."""
    zarr = load_extra("zarr", "reading Zarr")
    if not ZarrImporter.accepts(path):
        raise DataError("is not a Zarr group", file=path, remedy=_REMEDY)
    try:
        arrays: Group = dict(sorted(zarr.open_group(str(path), mode="r").arrays()))
    except Exception as error:  # codecs and stores raise their own
        raise unusable(error, path, _REMEDY) from error
    for name, array in arrays.items():
        size = math.prod(array.chunks) * np.dtype(array.dtype).itemsize
        if size > MAX_CHUNK:
            raise DataError(
                f"array {name!r} has chunks of {size:,} bytes, which are too large to be read into "
                "memory",
                file=path,
                column=name,
                remedy=f"write it again with chunks of at most {MAX_CHUNK:,} bytes",
            )
    return arrays


def _has_dimension_names(array: Any) -> bool:
    """Return whether an array names its dimensions, in Zarr format 2 or 3."""
    names = getattr(array.metadata, "dimension_names", None)
    if names is None:
        names = array.attrs.get("_ARRAY_DIMENSIONS")
    return not array.shape or (
        isinstance(names, list | tuple) and all(isinstance(name, str) for name in names)
    )


def _labeled(
    paths: Sequence[Path], groups: Sequence[Group], roles: Roles, options: VariableOptions
) -> Source:
    """Return a source over groups that xarray wrote."""
    xarray = load_extra("xarray", "reading Zarr groups of xarray")
    opened, notes = [], []
    for path, group in zip(paths, groups, strict=True):
        try:
            dataset = xarray.open_dataset(
                path, engine="zarr", mask_and_scale=False, decode_times=False, cache=False
            )
        except Exception as error:
            raise unusable(error, path, _REMEDY) from error
        # Zarr lists arrays concurrently, so their order would differ between ranks and runs.
        dataset = dataset[sorted(dataset.variables)]
        opened.append(dataset)
        notes += _keep_zeros(dataset, group) if path == paths[0] else []
        notes += _note_absent_chunks(group)
    source = join_datasets(paths, opened, roles, options)
    return replace(source, notes=(*source.notes, *notes))


def _keep_zeros(dataset: Any, arrays: Group) -> list[str]:
    """Ignore a fill value of 0 in Zarr format 2, and return a note if that applies.

    In format 2, xarray treats the array's fill value as `_FillValue`, but zarr defaults it to 0.
    """
    zeros = [
        name
        for name, array in arrays.items()
        if name in dataset.variables
        and array.metadata.zarr_format == 2
        and "_FillValue" not in array.attrs
        and array.fill_value is not None
        and array.fill_value == 0
    ]
    for name in zeros:
        dataset[name].attrs.pop("_FillValue", None)
    shown = ", ".join(name for name in zeros if name in dataset.data_vars)
    return [f"zeros of {shown} are values (--missing-value 0 marks them missing)"] if shown else []


def _plain(path: Path, arrays: Group) -> Source:
    """Return a source over arrays of equal length without dimension names."""
    samples = equal_lengths({n: a.shape for n, a in arrays.items()}, str(path))

    def stored(name: str, start: int, stop: int) -> NDArray[Any]:
        try:
            return np.asarray(arrays[name][start:stop])
        except Exception as error:
            raise unusable(error, path, _REMEDY) from error

    readers = {}
    for name, array in arrays.items():
        size = array.size * np.dtype(array.dtype).itemsize
        chunked = ChunkedArray(name, partial(stored, name), samples, size, array.chunks[0])
        readers[name] = read_by_chunks(chunked)

    def read(start: int, stop: int) -> Arrays:
        return {name: reader(start, stop) for name, reader in readers.items()}

    return Source(samples, read, notes=_note_absent_chunks(arrays))


def _note_absent_chunks(arrays: Group) -> tuple[str, ...]:
    """Return notes on absent chunks: Zarr silently reads a lost chunk as the fill value."""
    return tuple(
        f"{array.nchunks - array.nchunks_initialized} of {array.nchunks} chunks of {name!r} are "
        f"absent and read as {array.fill_value}"
        for name, array in arrays.items()
        if array.shape and array.nchunks_initialized < array.nchunks
    )
