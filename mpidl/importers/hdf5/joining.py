"""Describes the same arrays of several HDF5 files as slices, aligned with the first file.

An array has its samples along any axis, or is static: it then serves all samples of its file.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.description import FieldSlice, SampleBlocks, block_key
from mpidl.data.schema.field import Field
from mpidl.data.schema.grid_comparison import JoinedGrid
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.ranges import overlaps
from mpidl.data.sources.layout.places import SourcePlaces
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import Roles, Source, equal_lengths, read_values
from mpidl.errors import DataError
from mpidl.importers.common.joining import describe_joined
from mpidl.importers.hdf5.chunk_cache import ChunkedArray, RowSource, read_by_chunks
from mpidl.importers.hdf5.discovery import ExaminedFile, check_alike, note_packed
from mpidl.importers.hdf5.reading import RangeReader, SliceFiles
from mpidl.importers.hdf5.unpacking import decode_copy, decode_in_place

Column = tuple[str, np.dtype[Any]]  # the HDF5 path and dtype of one value per sample, read as it is


def join_arrays(
    paths: Sequence[Path],
    files: Sequence[ExaminedFile],
    axes: Mapping[str, int | None],
    columns: Mapping[str, Column],
    roles: Roles,
) -> Source:
    """Return the samples of all files, with their blocks in `Source.places`.

    Args:
        axes: The sample axis of each field in the first file; None if the field is static.
        columns: Further fields, which all files have under one path.

    Raises:
        DataError: The files do not have the same fields.
    """
    first = files[0]
    packed = {name for name, known in roles.known.items() if "scale_factor" in known}
    scaled = {n for file in files for n, var in file.variables.items() if var.packing.is_scaled}
    scaled = scaled if roles.unpack else set()
    # Copies of arrays that are not plain rows get NaN for missing values, and keep their precision.
    others = {name for name, path in first.paths.items() if path in first.others}
    decoded = scaled - packed if roles.in_place else (scaled - packed) | others
    common = [name for name in first.paths if all(name in file.paths for file in files)]
    joined = {name: _join_grids(paths, files, name, axes[name], roles) for name in common}
    check_alike(files, decoded, roles)
    rows = [_count_samples(number, file, joined) for number, file in enumerate(files)]
    blocks = SampleBlocks.of(paths, rows)
    # Planning reads little, and must not leave the user's files open.
    opened = SliceFiles(blocks.paths, keeps_open=not roles.in_place or roles.plan.files is not None)
    metadata = {}
    readers = {}
    for name, variable in first.variables.items():
        packings = [file.variables[name].packing for file in files]
        if roles.in_place:
            dtype, packing, known = decode_in_place(variable, packings, name in scaled)
        else:
            dtype, packing, known = decode_copy(variable, packings, name in decoded, name in packed)
        known["fits_float32"] &= name not in others
        if axes[name] is None:
            _check_static_dtypes(name, paths, packings)
        if axes[name] is None and dtype.kind == "b":
            known["encoded"] = "bool"
            dtype = np.dtype(np.uint8)
        groups = _list_groups(files, name)
        path = "" if groups else first.paths[name]
        stored = FieldSlice(
            path,
            _name_dtype(variable.packing.meant),
            axes[name],
            packing=packing,
            alignments=joined[name].alignments,
        )
        field_blocks = SampleBlocks.of(paths, rows, groups=groups) if groups else blocks
        metadata[name] = known | describe_joined(joined[name], stored, field_blocks)
        field = Field(dtype.name, _drop_axis(variable.layout.shape, axes[name]), "other")
        chunks = [(file.variables[name].layout.chunks or (0,))[0] for file in files]
        readers[name] = _read_by_files(opened.reader(name, field, stored, field_blocks), chunks)
    further = {name: _read_column(opened, name, column, blocks) for name, column in columns.items()}
    readers = readers | further if roles.in_place else further | readers
    unscaled = {n: v for n, v in first.variables.items() if v.packing.is_scaled and n not in scaled}
    notes = note_packed(unscaled) if roles.in_place else ()
    return _as_source(readers, blocks).with_metadata(metadata).with_notes(notes)


def _as_source(readers: Mapping[str, RowSource], blocks: SampleBlocks) -> Source:
    source = Source(
        int(blocks.starts[-1]),
        lambda start, stop: {name: read(start, stop) for name, read in readers.items()},
        column=lambda name, start, stop: readers[name](start, stop),
        places=SourcePlaces(blocks),
    )

    def values(name: str) -> NDArray[Any]:
        if name == "file":
            return blocks.per_sample(blocks.files.values)
        return read_values(source, name)

    return replace(source, values=values)


def _read_column(opened: SliceFiles, name: str, column: Column, blocks: SampleBlocks) -> RowSource:
    path, dtype = column
    stored = FieldSlice(path, _name_dtype(dtype))
    reader = opened.reader(name, Field(dtype.str, (), "other"), stored, blocks)
    return _read_by_files(reader, [0] * len(blocks.paths))


def _name_dtype(dtype: np.dtype[Any]) -> str:
    """Return the `FieldSlice.dtype` of stored values."""
    if dtype.kind in "SO":
        return "text"
    return "uint8" if dtype.kind == "b" else dtype.name


def _list_groups(files: Sequence[ExaminedFile], name: str) -> list[str]:
    """Return the HDF5 path of a field in each file, or nothing if all files have the same."""
    inner = [file.paths[name] for file in files]
    return inner if len(set(inner)) > 1 else []


def _join_grids(
    paths: Sequence[Path], files: Sequence[ExaminedFile], name: str, axis: int | None, roles: Roles
) -> JoinedGrid:
    """Compare the grids of a field. Plain rows may be transposed only if their shape stays."""
    first, *others = (file.grids[file.paths[name]] for file in files)
    groups = _list_groups(files, name)
    has_rows = files[0].paths[name] not in files[0].others
    joined = JoinedGrid(first, axis, str(paths[0]), roles.by_position, roles.fixed_axes)
    for number, grid in enumerate(others, 1):
        group = groups[number] if groups else ""
        alignment = joined.add(grid, number, group, str(paths[number])).alignment
        is_moved = alignment.transposes and (
            alignment.order[0] or grid.shape[1:] != first.shape[1:]
        )
        if has_rows and is_moved:
            what = f"{name!r} has the dimensions {grid.names} here, but {first.names}"
            remedy = f"name the fields to have them aligned, as in --feature {name}"
        elif not has_rows and _drop_axis(alignment.permute(grid.shape), axis) != _drop_axis(
            first.shape, axis
        ):
            what = f"{name!r} has the shape {grid.shape} here, but {first.shape}"
            remedy = "omit this array, or read each kind of file separately"
        else:
            continue
        raise DataError(
            f"{what} in {joined.origin}",
            file=paths[number],
            column=name,
            remedy=or_opener(remedy, "give the arrays one layout"),
        )
    return joined


def _check_static_dtypes(name: str, paths: Sequence[Path], packings: Sequence[Packing]) -> None:
    first, *others = (packing.decode(np.empty(0, packing.stored)).dtype for packing in packings)
    for path, dtype in zip(paths[1:], others, strict=True):
        if dtype != first:
            what = f"{name!r} is {dtype} here, but {first} in {paths[0]}"
            remedy = or_opener("give it one dtype in all files", "convert the arrays")
            raise DataError(what, file=path, column=name, remedy=remedy)


def _drop_axis(shape: Sequence[int], axis: int | None) -> tuple[int, ...]:
    return tuple(size for number, size in enumerate(shape) if number != axis)


def _count_samples(number: int, file: ExaminedFile, joined: Mapping[str, JoinedGrid]) -> int:
    """Return the number of samples in a file, which is 1 if all its fields are static."""
    lengths = {}
    for name, grids in joined.items():
        shape = file.variables[name].layout.shape
        if file.paths[name] in file.others:
            keys = (block_key(number, group) for group in ("", file.paths[name]))
            for alignment in filter(None, map(grids.alignments.get, keys)):
                shape = alignment.permute(shape)
        if grids.sample_axis is not None:
            lengths[name] = shape[grids.sample_axis :]
    return equal_lengths(lengths, str(file.path)) if lengths else 1


def _read_by_files(reader: RangeReader, chunk_rows: Sequence[int]) -> RowSource:
    """Return a function that reads ranges of samples without decompressing a chunk many times.

    Args:
        chunk_rows: The length of the chunks along the first axis, in each file.
    """
    starts = reader.blocks.starts.tolist()
    field = reader.field

    def open_rows(number: int, rows: int) -> RowSource:
        read = partial(reader.read_rows, number)
        if reader.stored.sample_axis:  # each sample is spread over the whole array
            load = cache(partial(read, 0, rows))
            return lambda start, stop: load()[start:stop]
        chunk = 0 if reader.stored.sample_axis is None else chunk_rows[number]
        return read_by_chunks(
            ChunkedArray(reader.name, read, rows, rows * field.sample_bytes, chunk)
        )

    files = [open_rows(*entry) for entry in enumerate(np.diff(starts).tolist())]

    def read(start: int, stop: int) -> NDArray[Any]:
        parts = [files[number](low, high) for number, low, high in overlaps(starts, start, stop)]
        out = np.empty((sum(map(len, parts)), *field.shape), field.dtype)  # in C order
        return np.concatenate(parts, out=out) if parts else out

    return read
