"""Concatenates the rows of HDF5 files, each aligned with the first and with its own packing."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import reading
from mpidl.data.schema.description import FieldSlice, SampleBlocks
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.grid_comparison import JoinedGrid
from mpidl.data.schema.packing import Packing
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import (
    Roles,
    Source,
    concatenated,
)
from mpidl.data.storage.arrays.hdf5_values import open_array_rows
from mpidl.data.storage.hdf5 import open_file, trusted_dataset
from mpidl.errors import DataError
from mpidl.importers.common.joining import (
    as_first_file,
    describe_joined,
    find_common_dtypes,
)
from mpidl.importers.hdf5.chunk_cache import ChunkedArray, read_by_chunks
from mpidl.importers.hdf5.discovery import (
    ExaminedFile,
    check_alike,
)
from mpidl.importers.hdf5.unpacking import find_scaled

MAX_OPEN = 8  # files at a time


def join_hdf5_rows(
    paths: Sequence[Path], files: Sequence[ExaminedFile], datasets: Mapping[str, str], roles: Roles
) -> Source:
    """Return the rows of all files; `datasets` has the HDF5 path of each field in the first.

    Raises:
        DataError: The files do not have the same fields.
    """
    first = files[0]
    variables = [file.variables for file in files]
    packed = {name for name, known in roles.known.items() if "scale_factor" in known}
    scaled = find_scaled(variables) - packed if roles.unpack else set()
    blocks = _list_blocks(paths, files)
    joined = {name: _join_grids(files, name, blocks[name], roles) for name in blocks}
    check_alike(files, scaled, roles)
    # Planning reads little, and must not leave the user's files open.
    kept = 0 if roles.in_place and roles.plan.files is None else MAX_OPEN
    opened = lru_cache(kept * len(datasets))(partial(_open, lru_cache(kept)(open_file)))
    packed |= set(first.variables) if roles.in_place else set()
    packings = [{n: v.packing.kept(n in packed) for n, v in each.items()} for each in variables]
    dtypes = find_common_dtypes(packings)
    parts = []
    for number, file in enumerate(files):
        part = _file_source(
            file, {**datasets, **file.paths}, opened, packings[number], scaled - packed
        )
        groups = {name: each.group(number) for name, each in blocks.items()}
        parts.append(as_first_file(part, number, joined, dtypes, groups))
    metadata = {}
    for name, variable in first.variables.items():
        stored = FieldSlice("" if blocks[name].groups else first.paths[name], variable.dtype)
        metadata[name] = variable.describe(packed=name in packed)
        metadata[name].update(describe_joined(joined[name], stored, blocks[name]))
    for name in scaled - packed:
        metadata[name]["fill"] = None  # unpacking gives NaN
        metadata[name]["marks"] = packings[0][name].marks
        metadata[name]["fits_float32"] = all(each[name].fits_float32 for each in packings)
    return replace(concatenated(parts), metadata=metadata)


def _list_blocks(paths: Sequence[Path], files: Sequence[ExaminedFile]) -> dict[str, SampleBlocks]:
    """Return the blocks of the fields that all files have; with groups if their paths differ."""
    rows = [file.samples for file in files]
    blocks = {}
    for name in files[0].paths:
        inner = [file.paths.get(name, "") for file in files]
        if all(inner):
            blocks[name] = SampleBlocks.of(paths, rows, groups=inner if len({*inner}) > 1 else ())
    return blocks


def _join_grids(
    files: Sequence[ExaminedFile], name: str, blocks: SampleBlocks, roles: Roles
) -> JoinedGrid:
    first, *others = (file.grids[file.paths[name]] for file in files)
    joined = JoinedGrid(first, 0, blocks.file(0), roles.by_position, roles.fixed_axes)
    for number, grid in enumerate(others, 1):
        alignment = joined.add(grid, number, blocks.group(number), blocks.file(number)).alignment
        if alignment.transposes and (alignment.order[0] or grid.shape[1:] != first.shape[1:]):
            raise DataError(
                f"{name!r} has the dimensions {grid.names} here, but {first.names} "
                f"in {joined.origin}",
                file=blocks.file(number),
                column=name,
                remedy=or_opener(
                    f"name the fields to have them aligned, as in --feature {name}",
                    "transpose the arrays",
                ),
            )
    return joined


def _open(opened: Callable[[Path], Any], path: Path, name: str) -> Any:
    """Return a sliceable array; an h5py dataset keeps its file open."""
    return open_array_rows(trusted_dataset(opened(path), name, path), path)


def _file_source(
    file: ExaminedFile,
    datasets: Mapping[str, str],
    opened: Callable[[Path, str], Any],
    packings: Mapping[str, Packing],
    scaled: Collection[str],
) -> Source:
    def stored(name: str, start: int, stop: int) -> NDArray[Any]:
        with reading(file.path):
            return np.asarray(opened(file.path, datasets[name])[start:stop])

    readers = {}
    for name, variable in file.variables.items():
        size = file.samples * variable.layout.sample_bytes
        chunks = variable.layout.chunks or (0,)
        array = ChunkedArray(name, partial(stored, name), file.samples, size, chunks[0])
        readers[name] = read_by_chunks(array)

    def column(name: str, start: int, stop: int) -> NDArray[Any]:
        values = readers[name](start, stop) if name in readers else stored(name, start, stop)
        packing = packings.get(name)
        if packing is not None and name in scaled:  # also in a file that does not pack it
            return packing.decode(values.astype(packing.stored, copy=False))
        if packing is None or (packing.unpacked is None and packing.meant == packing.stored):
            return values
        values = values.astype(packing.stored, copy=False)
        return packing.signed(values) if packing.unpacked is None else packing.decode(values)

    def read(start: int, stop: int) -> Arrays:
        return {name: column(name, start, stop) for name in datasets}

    return Source(file.samples, read, column=column)
