"""Applies --sel and --isel to the axes of a source's samples, also for reading in place."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from msgspec import structs

from mpidl.data.schema.description import FieldSlice, GridCoordinate
from mpidl.data.schema.field import FieldMetadata
from mpidl.data.schema.plan import OPEN, AxisPick, ReadingPlan, has_selection
from mpidl.data.schema.ragged import Ragged
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sequences import IntSequence, PackedArray
from mpidl.data.sources.layout.hdf5_coordinates import read_coordinates, read_names
from mpidl.data.sources.layout.positions import SelectableDimension, find_positions
from mpidl.data.sources.source import Source
from mpidl.data.sources.variables import calendar_of, to_seconds
from mpidl.errors import DataError, MpidlError


def find_axis(source: Source, name: str, dimension: str) -> int | None:
    """Return the axis of a field that has this name in the file, or else this meaning."""
    names = source.metadata.get(name, {}).get("dimensions", ())
    meanings: Sequence[str] = source.fields[name].axis_names or ()
    for known in (names if len(names) == len(source.fields[name].shape) else (), meanings):
        if known.count(dimension) == 1:
            return known.index(dimension)
    return None


def describe_axes(source: Source) -> str:
    """Return the fields with the names and lengths of their axes, for a message."""
    parts = []
    for name, field in source.fields.items():
        names = source.metadata.get(name, {}).get("dimensions", ())
        pairs = zip(names or [""] * 32, field.axis_names or ["?"] * 32, field.shape, strict=False)
        parts.append(f"{name} ({', '.join(f'{a or b}: {size}' for a, b, size in pairs)})")
    return ", ".join(parts)


def apply_picks(source: Source, specified: ReadingPlan, where: str) -> Source:
    """Return the source with the selected parts of its samples, and a plan that records them.

    A selection that names no axis of a sample is recorded without a `length`: it may select
    samples.
    """
    if not has_selection(specified):
        return source
    resolved: list[AxisPick] = []
    for pick in _replace_remembered(specified.picks):
        if pick.field and pick.field not in source.fields and not pick.length:
            what = f"{pick.written} names no field; the files have {describe_axes(source)}"
            raise DataError(what, file=where, option=pick.option, remedy="name one of these")
        names = [name for name in source.fields if pick.field in ("", name)]
        axes = {name: find_axis(source, name, pick.dimension) for name in names}
        found = {name: axis for name, axis in axes.items() if axis is not None}
        for name, axis in found.items():
            source, applied = _pick_axis(source, name, axis, pick, where)
            resolved.append(applied)
        resolved += [] if found else [pick]
    plan = structs.replace(
        source.plan or OPEN, picks=tuple(resolved), skips_gaps=specified.skips_gaps
    )
    return replace(source, plan=plan)


def _replace_remembered(picks: Sequence[AxisPick]) -> list[AxisPick]:
    """Drop the selections of earlier data on the axes for which the user has given new ones."""
    new = {(pick.field, pick.dimension) for pick in picks if not pick.length}
    return [
        pick
        for pick in picks
        if not pick.length or new.isdisjoint({("", pick.dimension), (pick.field, pick.dimension)})
    ]


def _pick_axis(
    source: Source, name: str, axis: int, pick: AxisPick, where: str
) -> tuple[Source, AxisPick]:
    field = source.fields[name]
    if axis in field.axes:
        what = f"{pick.written} cannot select along an axis of {name!r} whose length varies"
        raise DataError(what, file=where, option=pick.option, remedy="select in a Python dataset")
    length = field.shape[axis]
    coordinate = _read_coordinate(source, name, axis)
    is_selected = length == pick.count and (pick.by_position or coordinate is None)
    if is_selected and length != pick.length:  # new files hold only what training has selected
        return source, pick
    positions, is_single = find_positions(pick, _as_dimension(length, coordinate), where)
    if is_single and field.ragged:
        what = f"{pick.written} cannot drop an axis of {name!r}, whose samples differ in shape"
        raise DataError(what, file=where, option=pick.option, remedy="add a comma to keep the axis")

    def take(other: str, array: Any, start: int) -> Any:
        if other != name:
            return array
        if isinstance(array, Ragged):  # its values lack the variable axes
            along = 1 + axis - sum(variable < axis for variable in array.axes)
            return Ragged(array.values.take(positions, along), array.sizes, array.axes)
        return array.take(positions[0] if is_single else positions, axis + 1)

    known = _describe_picked(source, name, axis, positions, is_single=is_single)
    source = replace(source.with_arrays(take), metadata={**source.metadata, name: known})
    if coordinate is not None and not is_single:
        values = PackedArray.of(coordinate.values.values[positions])
        source = _with_coordinate(source, name, axis, GridCoordinate(values, coordinate.attributes))
    return source, structs.replace(pick, field=name, length=length, count=len(positions))


def _as_dimension(length: int, coordinate: GridCoordinate | None) -> SelectableDimension:
    if coordinate is None:
        return SelectableDimension(length)
    values, calendar = coordinate.values.values, calendar_of(coordinate.attributes)
    if calendar:
        values = to_seconds(values, coordinate.attributes["units"], calendar)
    return SelectableDimension(length, values, calendar)


def _read_coordinate(source: Source, name: str, axis: int) -> GridCoordinate | None:
    known = source.metadata.get(name, FieldMetadata())
    dimension = "".join(known.get("dimensions", ())[axis : axis + 1])
    coordinates = source.places.coordinates if source.places else {}
    coordinate = known.get("picked", {}).get(dimension) or coordinates.get(dimension)
    if coordinate is None and (stored := known.get("slice")):
        with suppress(MpidlError):
            coordinate = read_coordinates(known["blocks"], stored).get(dimension)
            coordinate = coordinate or read_names(known["blocks"], stored, axis)
    has_length = coordinate and coordinate.values.length == source.fields[name].shape[axis]
    return coordinate if has_length else None


def _with_coordinate(source: Source, name: str, axis: int, coordinate: GridCoordinate) -> Source:
    """Record a field's new coordinate, under a new name if another field has other values."""
    known = source.metadata[name].copy()
    dimensions = list(known.get("dimensions", ()))
    if len(dimensions) <= axis:
        return source
    picked = {n: m.get("picked", {}).get(dimensions[axis]) for n, m in source.metadata.items()}
    if any(other not in (None, coordinate) for n, other in picked.items() if n != name):
        dimensions[axis] = f"{dimensions[axis]}_{name}"
    known["dimensions"] = tuple(dimensions)
    known["picked"] = {**known.get("picked", {}), dimensions[axis]: coordinate}
    return replace(source, metadata={**source.metadata, name: known})


def _describe_picked(
    source: Source, name: str, axis: int, positions: Indices, *, is_single: bool
) -> FieldMetadata:
    known = source.metadata.get(name, FieldMetadata()).copy()
    known["role"] = source.fields[name].role
    rank = len(source.fields[name].shape)
    if stored := known.get("slice"):
        known["slice"] = _pick_slice(stored, axis, rank, positions, is_single=is_single)
    for key in ("axis_names", "dimensions") if is_single else ():
        if len(names := known.get(key, ())) == rank:  # type: ignore[arg-type]
            known[key] = names[:axis] + names[axis + 1 :]  # type: ignore[literal-required,index]
    return known


def _pick_slice(
    stored: FieldSlice, axis: int, rank: int, positions: Indices, *, is_single: bool
) -> FieldSlice | None:
    """Return the slice with the selection; None if that cannot be read in place."""
    order = stored.order or tuple(range(rank))
    is_added = (len(stored.members) > 1 or stored.is_complex) and order[axis] == max(order)
    if is_added or stored.coding:
        return None
    along = stored.stored_axis(axis)
    earlier = dict(stored.picks)
    if along in earlier:
        positions = earlier[along].take(positions)
    picks = tuple((earlier | {along: IntSequence.of(positions)}).items())
    if not is_single:
        return structs.replace(stored, picks=picks)
    moved = (*order[:axis], *order[axis + 1 :], order[axis])  # readers drop last axes of length 1
    return structs.replace(stored, picks=picks, order=moved)
