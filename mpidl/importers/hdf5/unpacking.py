"""Decides how the scale, offset and missing values of each HDF5 file apply to a field."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.data.schema.field import FieldMetadata
from mpidl.data.schema.packing import NO_MARKS, Packing, StoredPacking
from mpidl.data.sources.source import Source
from mpidl.importers.hdf5.discovery import Hdf5Variable, note_packed


class Decoding(NamedTuple):
    """How the stored numbers of a field become its values.

    Attributes:
        packing: The scale, offset and missing values of each file; empty if none are applied.
    """

    dtype: np.dtype[Any]
    packing: tuple[StoredPacking, ...]
    metadata: FieldMetadata


def decode_copy(
    first: Hdf5Variable, packings: Sequence[Packing], is_decoded: bool, is_packed: bool
) -> Decoding:
    """Return the decoding of a field that is copied.

    Args:
        is_decoded: Whether each file's missing values become NaN, even if it has no scale.
        is_packed: Whether a trained model expects the packed numbers.
    """
    known = first.describe(packed=is_packed and not is_decoded)
    if not is_decoded and (is_packed or first.packing.unpacked is None):
        return Decoding(first.packing.meant, (), known)
    dtype = np.result_type(*(each.decode(np.empty(0, each.stored)) for each in packings))
    if is_decoded:
        known["fill"] = None
        known["marks"] = first.packing.marks
        known["fits_float32"] = all(each.fits_float32 for each in packings)
    if dtype.kind != "f" and all(each.meant == dtype for each in packings):
        return Decoding(dtype, (), known)
    return Decoding(dtype, tuple(map(_store_exactly, packings)), known)


def _store_exactly(packing: Packing) -> StoredPacking:
    """Return a stored packing that decodes bitwise like `packing`, but may not fit into JSON."""
    marks = NO_MARKS if packing.stays_whole(label=False) else packing.marks
    offset = -0.0 if packing.unpacked is None else packing.offset  # adding 0.0 would change -0.0
    return structs.replace(StoredPacking.of(packing), marks=marks, offset=offset)


def decode_in_place(first: Hdf5Variable, packings: Sequence[Packing], is_scaled: bool) -> Decoding:
    """Return the decoding of a field that can be read in place."""
    known = first.describe(packed=not is_scaled)
    known["fits_float32"] = False
    if not is_scaled:
        return Decoding(first.packing.meant, (), known)
    known["fill"] = None  # unpacking gives NaN
    dtype = np.dtype(np.float32 if all(each.fits_float32 for each in packings) else np.float64)
    return Decoding(dtype, tuple(map(StoredPacking.of, packings)), known)


def unpack_in_place(
    source: Source, variables: Mapping[str, Hdf5Variable], files: int, unpack: bool
) -> Source:
    """Unpack the dense fields of a source of stored numbers, or note that they stay packed.

    Args:
        files: Number of files, which all have the packing of `variables`.
    """
    packed = {name: var for name, var in variables.items() if var.packing.is_scaled}
    scaled = {
        name: decode_in_place(variable, [variable.packing], is_scaled=True)
        for name, variable in packed.items()
        if unpack and name not in source.sizes
    }

    def decode(name: str, stored: NDArray[Any], start: int) -> NDArray[Any]:
        if name not in scaled:
            return stored
        return scaled[name].packing[0].load().decode(stored).astype(scaled[name].dtype)

    metadata: dict[str, FieldMetadata] = {name: {"fits_float32": False} for name in variables}
    metadata |= {name: decoding.metadata for name, decoding in scaled.items()}
    changes = {name: {"packing": decoding.packing * files} for name, decoding in scaled.items()}
    decoded = source.with_arrays(decode).with_slices(changes).with_metadata(metadata)
    return decoded.with_notes(note_packed({n: v for n, v in packed.items() if n not in scaled}))
