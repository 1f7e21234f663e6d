"""Turns a surveyed field into its reader and its metadata."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from msgspec import structs

from mpidl.data.schema.field import Field, FieldMetadata, RaggedAxes
from mpidl.data.schema.grid import FieldGrid, GridAxis
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.questions import or_opener
from mpidl.errors import DataError
from mpidl.importers.hdf5.layout import Hdf5Layout, LayoutKind
from mpidl.importers.hdf5.pairing import SamplePairing
from mpidl.importers.hdf5.reading import RangeReader, SliceFiles
from mpidl.importers.hdf5.survey import SurveyedField
from mpidl.importers.hdf5.unpacking import Decoding, choose_decoding, list_file_packings


class OpenedField(NamedTuple):
    """A field that is ready to be read.

    Attributes:
        sizes: The lengths of its variable axes in each sample; None if it has one shape.
        stays_packed: See `Decoding`.
    """

    reader: RangeReader
    metadata: FieldMetadata
    sizes: Indices | None
    stays_packed: bool


def open_field(
    layout: Hdf5Layout, name: str, field: SurveyedField, samples: SamplePairing, files: SliceFiles
) -> OpenedField:
    """Return a field whose arrays are slices, paired with the samples.

    Raises:
        DataError: Its arrays differ from each other, or do not have these samples.
    """
    stored = field.stored
    assert stored is not None
    arrays = field.arrays
    decoding = _decode(layout, name, field)
    dtype = decoding.dtype
    if field.variables:
        first = next(iter(field.variables.values()))
        packing = list_file_packings(layout, name, field, decoding)
        stored = structs.replace(stored, dtype=first.dtype, packing=packing)
    chosen, rows = samples.pair(field)
    blocks = samples.list_blocks([arrays.matches[index] for index in chosen], rows)
    shapes = field.shapes[chosen]
    filled = shapes[rows > 0] if rows.any() else shapes
    axes = _find_variable_axes(layout, name, field, filled)
    known = _describe(layout, name, field, decoding.metadata)
    if layout.kind is not LayoutKind.SEPARATE or layout.per != "row":
        known["slice"] = stored
        known["blocks"] = blocks
    if dtype.kind == "b" and (layout.first is None or arrays.sample_axis is None):
        dtype = np.dtype(np.uint8)
        if layout.kind is not LayoutKind.NAMED:
            known["encoded"] = "bool"
    shape = tuple(filled.max(axis=0).tolist())
    described = Field("O" if dtype.kind == "O" else dtype.name, shape, "other")
    if axes:
        described = structs.replace(described, ragged=RaggedAxes(tuple(axes), 0))
    packings = decoding.packings
    reader = RangeReader(
        name,
        described,
        stored,
        blocks,
        files.use,
        shapes=shapes if axes else None,
        packings=[packings[field.encodings[index]] for index in chosen] if packings else (),
    )
    if arrays.sample_axis is not None and arrays.matches[0].row is None:
        reader.cache_chunks(field.chunk_rows)
    sizes = np.repeat(shapes[:, axes], rows, axis=0) if axes else None
    return OpenedField(reader, known, sizes, decoding.stays_packed)


def _decode(layout: Hdf5Layout, name: str, field: SurveyedField) -> Decoding:
    """Return the decoding of any field. Only arrays of plain numbers have attributes."""
    assert field.stored is not None
    dtype: np.dtype[Any] = np.dtype("O" if field.stored.dtype == "text" else field.stored.dtype)
    decoding = choose_decoding(layout, name, field) if field.variables else Decoding(dtype, {}, {})
    if field.variables and field.joined.first.axes:
        return decoding
    known: FieldMetadata = {}
    if len(field.stored.members) > 1:
        known["reference"] = {"members": ", ".join(field.stored.members)}
    if layout.roles.in_place and dtype.kind != "O":
        missing = layout.roles.plan.missing_in(name)
        known["fill"] = Packing.of(dtype, {}, unwritten=0, missing=missing).fill
    return decoding._replace(metadata=known)


def _describe(
    layout: Hdf5Layout, name: str, field: SurveyedField, decoded: FieldMetadata
) -> FieldMetadata:
    """Return the attributes and the grid of a field."""
    known = decoded.copy()
    if layout.kind is LayoutKind.TURNED and name not in layout.static:
        known = {}  # stored models expect these fields without attributes
    has_grid = layout.per != "row" and any(field.joined.first.names)
    if layout.kind is LayoutKind.SEPARATE and not has_grid:
        return known
    grid = field.joined.common
    added = (GridAxis("", size) for size in field.added)
    known["grid"] = FieldGrid((*grid.axes, *added), grid.coordinates)
    known["joined"] = field.joined
    return known


def _find_variable_axes(
    layout: Hdf5Layout, name: str, field: SurveyedField, shapes: Indices
) -> list[int]:
    """Return the axes along which `shapes` differ; raise a `DataError` if they must not."""
    lowest = shapes.min(axis=0)
    varies = lowest != shapes.max(axis=0)
    if layout.kind is LayoutKind.SEPARATE:
        varies |= lowest == 0
    roles = layout.roles
    if varies.any() and layout.first is not None and not (roles.pads and roles.features):
        index = int((field.shapes != field.shapes[0]).any(axis=1).argmax())
        here, there = (tuple(field.shapes[each].tolist()) for each in (index, 0))
        raise DataError(
            f"{name!r} has samples of the shape {here} here, but {there} in {field.joined.origin}",
            file=layout.files.paths[index],
            column=name,
            remedy=or_opener(
                f"read each kind of file separately, or pad the samples: --feature {name} --pad 0",
                "give the arrays one shape",
            ),
        )
    return list(np.flatnonzero(varies).tolist())
