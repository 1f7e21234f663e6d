"""Decides which axis of an input each axis of a target follows. A training run stores the result.

A checkpoint without `links` gets them from the same rules, so a change affects its outputs too.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import product
from typing import Literal

import numpy as np

from mpidl.data.schema.grid import (
    NO_GRID,
    AxisLink,
    FieldGrid,
    GridCoordinate,
)
from mpidl.data.schema.grid_comparison import (
    are_same_values,
    compare_grids,
    is_numbering,
    match_axes,
)
from mpidl.data.sources.layout.dates import decode_times

CELL_TOLERANCE = 0.1  # the fraction of a cell by which a file may have rounded its coordinate
AxisOfGrid = tuple[FieldGrid, int]


def link_target_axes(
    grids: Mapping[str, FieldGrid], features: Sequence[str], targets: Sequence[str]
) -> tuple[AxisLink, ...]:
    """Return the links between the axes of the training data, in the order of the features."""
    links = []
    for label, feature in product(targets, features):
        target = grids.get(label, NO_GRID)
        grid = grids.get(feature, NO_GRID)
        for axis in range(len(target.axes)):
            match: Literal["name", "values", "numbering"] = "name"
            partner = _find_named_axis(target, axis, grid)
            if partner is None:
                match = "numbering" if is_numbering(target.along(axis)) else "values"
                partner = _find_renamed_axis(target, axis, grid)
            if partner is not None:
                is_same = is_same_axis((target, axis), (grid, partner))
                links.append(AxisLink(label, axis, feature, partner, match, is_same))
    return tuple(links)


def _find_named_axis(target: FieldGrid, axis: int, feature: FieldGrid) -> int | None:
    """Return the axis of an input that has the name or the meaning of a target's axis."""
    if target.names == feature.names and target.names[axis]:  # also if two axes share a name
        return axis
    return match_axes(target, feature).get(axis)


def _find_renamed_axis(target: FieldGrid, axis: int, feature: FieldGrid) -> int | None:
    """Return the only axis of an input that has a target's coordinate under another name."""
    if (wanted := target.along(axis)) is None:
        return None
    numbers = [
        number
        for number, name in enumerate(feature.names)
        if name not in target.names
        and (coordinate := feature.along(number))
        and are_same_values(coordinate.values.values, wanted.values.values)
    ]
    return numbers[0] if len(numbers) == 1 else None


def _are_same_times(first: GridCoordinate, second: GridCoordinate) -> bool:
    if first.attributes == second.attributes:
        return are_same_values(first.values.values, second.values.values)
    ours = decode_times(first)
    theirs = decode_times(second)
    return bool(ours and theirs and are_same_values(ours.values, theirs.values))


def _are_same_cells(first: GridCoordinate, second: GridCoordinate) -> bool:
    ours = first.values.values
    theirs = second.values.values
    if not (ours.dtype.kind == theirs.dtype.kind == "f" and len(ours) == len(theirs) > 1):
        return False
    return bool(np.abs(ours - theirs).max() < CELL_TOLERANCE * np.abs(np.diff(ours)).min())


def is_same_axis(first: AxisOfGrid, second: AxisOfGrid) -> bool:
    """Return whether two axes have one length, and the same coordinate or auxiliary ones."""
    ours, theirs = (
        grid.keeping(name for name, each in grid.coordinates.items() if axis in each.axes)
        for grid, axis in (first, second)
    )
    own = ours.along(first[1])
    other = theirs.along(second[1])
    if own and other:
        if own.meaning == "time":  # `compare_grids` lets times differ
            return _are_same_times(own, other)
        if _are_same_cells(own, other):
            return True
        ours = ours.keeping([ours.names[first[1]]])  # each file may have its own land mask
    result = compare_grids(ours, theirs, aligns=False, transposes=False)
    return ours.shape[first[1]] == theirs.shape[second[1]] and not result.different
