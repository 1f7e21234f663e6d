"""Checks that the arrays of a field mean the same, and decides how their numbers become values."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from mpidl.data.schema.column_units import check_units
from mpidl.data.schema.field import UNPACKED, FieldMetadata
from mpidl.data.schema.grid_comparison import BY_POSITION
from mpidl.data.schema.packing import Packing, StoredPacking
from mpidl.data.schema.projection import OF_PROJECTION, projection_error
from mpidl.data.sources.questions import or_opener
from mpidl.errors import DataError
from mpidl.importers.hdf5.discovery import MEANING, NAME_FIELDS, Hdf5Variable
from mpidl.importers.hdf5.layout import Hdf5Layout, LayoutKind
from mpidl.importers.hdf5.survey import SurveyedField

MISSING_VALUES = "missing values"


class Decoding(NamedTuple):
    """How the stored numbers of a field become its values.

    Attributes:
        packings: By the keys of `SurveyedField.variables`; empty if the numbers stay as they are.
        stays_packed: Whether the values lack a scale or an offset that the files declare.
    """

    dtype: np.dtype[Any]
    packings: Mapping[int, Packing]
    metadata: FieldMetadata
    stays_packed: bool = False


def choose_decoding(layout: Hdf5Layout, name: str, field: SurveyedField) -> Decoding:
    """Return the decoding of a field of plain numbers.

    Raises:
        DataError: Its arrays differ in their dtypes or attributes, and cannot be converted.
    """
    roles = layout.roles
    variables = {index: _as_read(layout, name, each) for index, each in field.variables.items()}
    first = next(iter(variables.values()))
    packings = {index: variable.packing for index, variable in variables.items()}
    is_scaled = roles.unpack and any(packing.is_scaled for packing in packings.values())
    trained = roles.known.get(name, {})
    is_packed = "scale_factor" in trained  # the model expects the stored numbers
    if is_separate := layout.kind is LayoutKind.SEPARATE:
        is_packed = (trained.get("scale_factor", 1), trained.get("add_offset", 0)) != (1, 0)
    if roles.in_place or layout.kind is LayoutKind.NAMED:
        is_scaled &= not (is_separate and is_packed)
        _check_alike(layout, name, field, variables, is_decoded=is_scaled)
        known = first.describe(packed=not is_scaled)
        known["fits_float32"] = False
        if not is_scaled:
            return Decoding(first.packing.meant, {}, known, first.packing.is_scaled)
        known["fill"] = None  # unpacking gives NaN
        is_narrow = all(packing.fits_float32 for packing in packings.values())
        exact = {index: StoredPacking.of(packing).load() for index, packing in packings.items()}
        return Decoding(np.dtype(np.float32 if is_narrow else np.float64), exact, known)
    # A copy of plain rows keeps their fill values. Other copies get NaN, and keep their precision.
    has_rows = layout.kind is LayoutKind.ROWS and field.arrays.sample_axis is not None
    if is_separate:
        is_decoded = not is_packed
    else:
        is_decoded = not has_rows or (is_scaled and not is_packed)
    _check_alike(layout, name, field, variables, is_decoded=is_decoded)
    known = first.describe(packed=is_packed and not is_decoded)
    if not is_decoded and (is_packed or first.packing.unpacked is None):
        return Decoding(first.packing.meant, {}, known)
    if is_decoded:
        known["fill"] = None
        known["fits_float32"] = has_rows and all(each.fits_float32 for each in packings.values())
        if not is_separate:
            known["marks"] = first.packing.marks
    return Decoding(np.result_type(*map(_decoded_dtype, packings.values())), packings, known)


def _decoded_dtype(packing: Packing) -> np.dtype[Any]:
    return packing.decode(np.empty(0, packing.stored)).dtype


def _as_read(layout: Hdf5Layout, name: str, variable: Hdf5Variable) -> Hdf5Variable:
    """Add the user's missing values, and omit the attributes that the training has ignored."""
    training = layout.roles.training
    packing = variable.packing
    stored = packing.stored
    if not variable.layout.shape and (layout.kind is LayoutKind.NAMED or layout.roles.in_place):
        packing = Packing(stored, stored)  # the attributes of scalars apply only to separate copies
        variable = replace(variable, meaning={})
    elif training.unplanned and layout.first is not None:
        packing = replace(packing, meant=stored, marks=packing.fill_value)
        packing = Packing(stored, stored) if training.raw_numbers else packing
    return replace(variable, packing=packing.lacking(layout.roles.plan.missing_in(name)))


def _check_alike(
    layout: Hdf5Layout,
    name: str,
    field: SurveyedField,
    variables: Mapping[int, Hdf5Variable],
    *,
    is_decoded: bool,
) -> None:
    """Raise a `DataError` if an array's dtype or attributes differ from those of the first.

    Args:
        is_decoded: Whether each array is unpacked with its own scale, offset and missing values.
    """
    roles = layout.roles
    matches = field.arrays.matches
    (start, first), *others = variables.items()
    there = layout.locate(matches[start])
    is_copied_whole = field.arrays.sample_axis is None or layout.kind is LayoutKind.SEPARATE
    is_copied_whole &= not roles.in_place and layout.kind is not LayoutKind.NAMED
    for index, other in others:
        here = layout.locate(matches[index])
        file = layout.files.paths[matches[index].file]
        dtypes = [other.dtype, first.dtype]
        if is_decoded:
            dtypes = [_decoded_dtype(each.packing).name for each in (other, first)]
        if dtypes[0] != dtypes[1] and (is_copied_whole or not is_decoded):
            raise DataError(
                f"{field.arrays.path_of(index)!r} is {dtypes[0]} here, but {dtypes[1]} in {there}",
                file=file,
                column=name,
                remedy=or_opener(
                    "give it one dtype everywhere, or name other fields with " + NAME_FIELDS,
                    "convert the arrays",
                ),
            )
        keys = _list_compared(layout, {*first.meaning, *other.meaning}, is_decoded=is_decoded)
        if first.units and other.units:
            units = {name: other.units}, {name: first.units}
            check_units(*units, here, there, "array", roles.plan.same_units)
            keys.discard("units")
        ours = {**other.meaning, MISSING_VALUES: str(other.packing.marks)}
        theirs = {**first.meaning, MISSING_VALUES: str(first.packing.marks)}
        for key in sorted(key for key in keys if ours.get(key) != theirs.get(key)):
            if key.endswith(OF_PROJECTION):
                sides = ours.get(key), theirs.get(key)
                raise projection_error(key, sides, here, there, BY_POSITION)
            raise DataError(
                f"the attribute {key} of {field.arrays.path_of(index)!r} is {ours.get(key)!r:.80} "
                f"here, but {theirs.get(key)!r:.80} in {there}",
                file=file,
                column=name,
                remedy=or_opener(
                    "convert the arrays to the same units, grid and packing, or read each kind "
                    "separately",
                    "convert the values",
                ),
            )


def _list_compared(layout: Hdf5Layout, present: Collection[str], *, is_decoded: bool) -> set[str]:
    """Return those of the `present` attributes that must be equal in all arrays."""
    keys = {*present, MISSING_VALUES}
    if layout.kind is LayoutKind.SEPARATE and is_decoded and not layout.roles.in_place:
        keys &= {"units"}
    elif layout.first is None:  # each sample may be a tile with its own projection
        keys &= {*MEANING, MISSING_VALUES}
    if layout.roles.by_position:
        keys = {key for key in keys if not key.endswith(OF_PROJECTION)}
    return keys - {*UNPACKED, MISSING_VALUES} if is_decoded else keys


def list_file_packings(
    layout: Hdf5Layout, name: str, field: SurveyedField, decoding: Decoding
) -> tuple[StoredPacking, ...]:
    """Return the `FieldSlice.packing` of a field, which has one entry for each file.

    Raises:
        DataError: The field is read in place, but the groups of a file differ in their packing.
    """
    is_copy = not layout.roles.in_place and layout.kind is not LayoutKind.NAMED
    packings = decoding.packings
    if not packings or (is_copy and all(each.unpacked is None for each in packings.values())):
        return ()
    stored = {index: StoredPacking.of(packing) for index, packing in packings.items()}
    files: dict[int, StoredPacking] = {}
    for match, index in zip(field.arrays.matches, field.encodings, strict=True):
        if files.setdefault(match.file, stored[index]) != stored[index] and layout.roles.in_place:
            raise DataError(
                f"{field.arrays.given!r} must have one scale and offset in all groups of a file to "
                f"be read in place, but differs in {match.group!r}",
                file=layout.files.paths[match.file],
                column=name,
                remedy="copy the samples with 'mpidl shard'",
            )
    first = next(iter(stored.values()))
    return tuple(files.get(number, first) for number in range(len(layout.files.paths)))
