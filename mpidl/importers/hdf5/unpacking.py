"""Applies each file's scale and offset to fields that stay in place."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import FieldMetadata
from mpidl.data.schema.packing import StoredPacking
from mpidl.data.sources.source import Source
from mpidl.importers.hdf5.discovery import Hdf5Variable, note_packed

Variables = Mapping[str, Hdf5Variable]  # of one file, by field name


def find_scaled(files: Sequence[Variables]) -> set[str]:
    """Return the fields whose scale or offset changes their values in some file."""
    return {name for variables in files for name, var in variables.items() if var.packing.is_scaled}


def unpack_in_place(source: Source, files: Sequence[Variables], unpack: bool) -> Source:
    """Unpack the dense fields of a source of stored numbers, or note that they stay packed."""
    scaled = find_scaled(files) - source.sizes.keys() if unpack else set()
    packings = {n: tuple(StoredPacking.of(file[n].packing) for file in files) for n in scaled}
    narrow = {name for name in scaled if all(file[name].packing.fits_float32 for file in files)}

    def decode(name: str, stored: NDArray[Any], start: int) -> NDArray[Any]:
        if name not in scaled:
            return stored
        blocks = source.metadata[name]["blocks"]
        numbers = blocks.files.values[blocks.locate(start + np.arange(len(stored))).blocks]
        values = np.empty(stored.shape, np.float32 if name in narrow else np.float64)
        for number in np.unique(numbers):
            rows = numbers == number
            packing = packings[name][number]  # files of several dtypes are read in a common one
            values[rows] = packing.load().decode(stored[rows].astype(packing.dtype, copy=False))
        return values

    metadata: dict[str, FieldMetadata] = {name: {"fits_float32": False} for name in files[0]}
    for name in scaled:
        metadata[name]["reference"] = files[0][name].describe(packed=False)["reference"]
        metadata[name]["fill"] = None  # unpacking gives NaN
    packed = {n: var for n, var in files[0].items() if n not in scaled and var.packing.is_scaled}
    changes = {name: {"packing": packing} for name, packing in packings.items()}
    decoded = source.with_arrays(decode).with_slices(changes)
    return decoded.with_metadata(metadata, notes=(*source.notes, *note_packed(packed)))
