"""Reads the dimension scales (NetCDF coordinates) of the arrays that hold a field."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import groupby
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.description import FieldSlice, GridCoordinate, SampleBlocks
from mpidl.data.schema.field import MAX_CHANNELS
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.sequences import PackedArray, to_utf8
from mpidl.data.sources.hdf5_attributes import (
    DAMAGED,
    is_placeholder,
    packing_attributes,
    read_attributes,
)
from mpidl.data.sources.variables import COORDINATE_ATTRIBUTES, calendar_of, to_seconds
from mpidl.data.storage.arrays.hdf5_values import LibraryRows
from mpidl.data.storage.described.slices import to_class_name
from mpidl.data.storage.hdf5 import kind_of, open_file, trusted_dataset
from mpidl.files import reading


def read_coordinates(blocks: SampleBlocks, stored: FieldSlice) -> dict[str, GridCoordinate]:
    """Return the coordinates of a sample's axes that are equal in all blocks, by dimension."""
    common: dict[str, GridCoordinate] = {}
    for block, dataset in _open_blocks(blocks, stored):
        axes = set(range(dataset.ndim)) - {stored.sample_axis, stored.time_axis}
        local = dict(filter(None, (_read_scale(dataset, n, blocks.file(block)) for n in axes)))
        common = {name: c for name, c in local.items() if not block or common.get(name) == c}
        if not common:
            break
    return common


def read_names(blocks: SampleBlocks, stored: FieldSlice, axis: int) -> GridCoordinate | None:
    """Return the strings that name the positions along an axis of a sample, if all blocks agree."""
    names = set()
    for _, dataset in _open_blocks(blocks, stored):
        try:
            attached = dataset.dims[stored.stored_axis(axis)][0]
            scale = trusted_dataset(dataset.file, attached.name, dataset.file.filename)
            if kind_of(scale.id) != "texts" or scale.ndim != 1 or len(scale) > MAX_CHANNELS:
                return None
            names.add(tuple(map(to_class_name, LibraryRows(scale)[:].tolist())))
        except (*DAMAGED, IndexError):
            return None
    return GridCoordinate(PackedArray.of(to_utf8(names.pop()))) if len(names) == 1 else None


def read_step_times(blocks: SampleBlocks, stored: FieldSlice) -> tuple[NDArray[Any], str] | None:
    """Return the coordinate of each source number and its calendar; None if a block lacks it."""
    axis = stored.sample_axis if blocks.steps is None else stored.time_axis
    if axis is None:
        return None
    parts = []
    calendar = ""
    for block, dataset in _open_blocks(blocks, stored):
        if (scale := _read_scale(dataset, axis, blocks.file(block))) is None:
            return None
        attributes = scale[1].attributes
        calendar = calendar_of(attributes)
        times = to_seconds(scale[1].values.values, attributes.get("units", ""), calendar)
        if picked := dict(stored.picks).get(axis):
            times = times[picked.values]
        places = blocks.locate(np.arange(*blocks.starts[block : block + 2]))
        parts.append(times[places.rows if blocks.steps is None else places.steps])
    return np.concatenate(parts), calendar


def _open_blocks(blocks: SampleBlocks, stored: FieldSlice) -> Iterator[tuple[int, Any]]:
    for path, numbers in groupby(range(blocks.files.length), blocks.file):
        with reading(path), open_file(path) as file:
            for block in numbers:
                name = f"{blocks.group(block)}/{stored.path}"
                yield block, trusted_dataset(file, name, path, records=True)


def _read_scale(dataset: Any, axis: int, path: str) -> tuple[str, GridCoordinate] | None:
    with suppress(*DAMAGED):
        for attached in dataset.dims[axis].values()[:1]:
            fits = attached.shape == (dataset.shape[axis],) and attached.size
            if not fits or kind_of(attached.id) != "numbers" or is_placeholder(attached):
                return None
            scale = trusted_dataset(dataset.file, attached.name, path)
            packing = Packing.of(scale.dtype, packing_attributes(scale))
            values = packing.decode(np.asarray(LibraryRows(scale)[:], packing.stored))
            attributes = read_attributes(scale, COORDINATE_ATTRIBUTES)
            strings = {key: str(value) for key, value in attributes.items()}
            return scale.name.rpartition("/")[2], GridCoordinate(PackedArray.of(values), strings)
    return None
