"""Applies --sel and --isel to the axes of a source's samples, also for reading in place."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from msgspec import structs

from mpidl.data.schema.description import FieldSlice
from mpidl.data.schema.field import FieldMetadata
from mpidl.data.schema.grid import FieldGrid, GridCoordinate, is_longitude
from mpidl.data.schema.grid_comparison import find_order, is_reordered
from mpidl.data.schema.plan import OPEN, AxisPick, ReadingPlan, has_selection
from mpidl.data.schema.ragged import Ragged
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.cf_times import calendar_of, to_seconds
from mpidl.data.sources.layout.positions import SelectableDimension, find_positions
from mpidl.data.sources.source import Source
from mpidl.errors import DataError


def find_axis(source: Source, name: str, dimension: str) -> int | None:
    """Return the axis of a field that has this name in the file, or else this meaning."""
    names = source.grid(name).names
    meanings: Sequence[str] = source.fields[name].axis_names or ()
    for known in (names, meanings):
        if known.count(dimension) == 1:
            return known.index(dimension)
    return None


def describe_axes(source: Source) -> str:
    """Return the fields with the names and lengths of their axes, for a message."""
    parts = []
    for name, field in source.fields.items():
        names = source.grid(name).names
        pairs = zip(names or [""] * 32, field.axis_names or ["?"] * 32, field.shape, strict=False)
        parts.append(f"{name} ({', '.join(f'{a or b}: {size}' for a, b, size in pairs)})")
    return ", ".join(parts)


def list_axis_names(source: Source, field: str = "") -> list[str]:
    """Return the names with which a selection finds an axis of a field; "" means any field."""
    names = [
        axis
        for name, entry in source.fields.items()
        for axis in (*source.grid(name).names, *(entry.axis_names or ()))
        if axis and field in ("", name) and find_axis(source, name, axis) is not None
    ]
    return list(dict.fromkeys(names))


def apply_picks(source: Source, specified: ReadingPlan, where: str, *, by_position: bool) -> Source:
    """Return the source with the selected parts of its samples, and a plan that records them.

    A selection that names no axis of a sample is recorded without a `length`: it may select
    samples.
    """
    if not has_selection(specified):
        return source
    resolved: list[AxisPick] = []
    for pick in _replace_remembered(specified.picks):
        if by_position:
            pick = structs.replace(pick, among=None)
        if pick.field and pick.field not in source.fields and not pick.length:
            what = f"{pick.written} names no field; the files have {describe_axes(source)}"
            remedy = f"before the colon, write one of {', '.join(source.fields)}"
            raise DataError(what, file=where, option=pick.option, remedy=remedy)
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


def _find_coordinate(grid: FieldGrid, axis: int) -> GridCoordinate | None:
    """Return the coordinate of an axis. If two axes share a scale, the second has it as NAME_N."""
    if own := grid.along(axis):
        return own
    for name, coordinate in grid.coordinates.items():
        stem, _, number = name.rpartition("_")
        if coordinate.axes == (axis,) and stem == grid.names[axis] and number.isdigit():
            return coordinate
    return None


def _pick_axis(
    source: Source, name: str, axis: int, pick: AxisPick, where: str
) -> tuple[Source, AxisPick]:
    field = source.fields[name]
    if axis in field.axes:
        what = f"{pick.written} cannot select along an axis of {name!r} whose length varies"
        raise DataError(what, file=where, option=pick.option, remedy="select in a Python dataset")
    length = field.shape[axis]
    grid = source.grid(name)
    coordinate = _find_coordinate(grid, axis) if grid.axes else None
    is_selected = length == pick.count and (pick.by_position or coordinate is None)
    if is_selected and length != pick.length:  # new files hold only what training has selected
        return source, pick
    dimension = SelectableDimension(length)
    if coordinate is not None:
        dimension = _as_dimension(grid.names[axis], coordinate, source.plan or OPEN)
    elif grid.axes and not pick.by_position:
        _reject_varying(source.metadata[name], grid.names[axis], pick, where)
    positions, is_single, notes = _find_as_trained(pick, dimension, where)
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
    if grid.axes:
        known["grid"] = grid.take(axis, positions, drops_axis=is_single)
        if not is_single:
            known["grid"] = _with_title(source, name, known["grid"], axis)
    source = replace(source.with_arrays(take), metadata={**source.metadata, name: known})
    depends_on_order = pick.by_position or ":" in pick.text
    if coordinate and depends_on_order and not (dimension.calendar or pick.among):
        pick = structs.replace(pick, among=coordinate.values)
    applied = structs.replace(pick, field=name, length=length, count=len(positions))
    return source.with_notes(notes), applied


def _find_as_trained(
    pick: AxisPick, dimension: SelectableDimension, where: str
) -> tuple[Indices, bool, list[str]]:
    """Return the result of `find_positions` in the order of `pick.among`, and notes."""
    if pick.among and dimension.values is not None:
        trained = replace(dimension, values=pick.among.values)
        order = find_order(dimension.values, pick.among.values, is_cyclic=dimension.is_longitude)
        if order is not None:
            positions, is_single = find_positions(pick, trained, where)
            text = (
                f"aligned the order of {pick.dimension!r} before {pick.written}: {where} has "
                f"{dimension.describe()}, but the earlier data had {trained.describe()}; "
                "--by-position keeps the stored positions"
            )
            return order[positions], is_single, [text] if is_reordered(order) else []
    return *find_positions(pick, dimension, where), []


def _reject_varying(known: FieldMetadata, name: str, pick: AxisPick, where: str) -> None:
    if "joined" in known and name in known["joined"].varying:
        raise DataError(
            f"{pick.written} needs the same values of {name!r} in all files, but they differ",
            file=where,
            option=pick.option,
            remedy="make one dataset from the files of each grid, and list them in data.train",
        )


def _as_dimension(name: str, coordinate: GridCoordinate, plan: ReadingPlan) -> SelectableDimension:
    values = coordinate.values.values
    if calendar := calendar_of(coordinate.attributes):
        values = to_seconds(values, coordinate.attributes["units"], calendar, plan)
    return SelectableDimension(len(values), values, calendar, is_longitude(name, coordinate))


def _with_title(source: Source, name: str, grid: FieldGrid, axis: int) -> FieldGrid:
    """Mark an axis as selected, under a new name if another field has selected other values."""
    title = dimension = grid.names[axis]
    coordinate = grid.along(axis)
    for other in map(source.grid, source.fields.keys() - {name}):
        theirs = other.coordinates.get(dimension)
        is_taken = any(each.picked_as == dimension for each in other.axes)
        if is_taken and coordinate and theirs and theirs.values != coordinate.values:
            title = f"{dimension}_{name}"
    return grid.with_axis(axis, structs.replace(grid.axes[axis], picked_as=title, file_order=None))


def _describe_picked(
    source: Source, name: str, axis: int, positions: Indices, *, is_single: bool
) -> FieldMetadata:
    known = source.metadata.get(name, FieldMetadata()).copy()
    known["role"] = source.fields[name].role
    rank = len(source.fields[name].shape)
    if stored := known.get("slice"):
        known["slice"] = _pick_slice(stored, axis, rank, positions, is_single=is_single)
    if is_single and len(names := known.get("axis_names", ())) == rank:
        known["axis_names"] = names[:axis] + names[axis + 1 :]
    return known


def _pick_slice(
    stored: FieldSlice, axis: int, rank: int, positions: Indices, *, is_single: bool
) -> FieldSlice | None:
    """Return the slice with the selection; None if that cannot be read in place."""
    order = stored.order or tuple(range(rank))
    is_added = (len(stored.members) > 1 or stored.is_complex) and order[axis] == max(order)
    if is_added or stored.coding:
        return None
    stored = stored.picked(axis, positions)
    if not is_single:
        return stored
    moved = (*order[:axis], *order[axis + 1 :], order[axis])  # readers drop last axes of length 1
    return structs.replace(stored, order=moved)
