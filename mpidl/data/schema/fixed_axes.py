"""Finds the axes that keep their stored order when data are aligned with other grids."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from mpidl.data.schema.field import Field
from mpidl.data.schema.grid import NO_GRID, FieldGrid, GridAlignment
from mpidl.data.schema.grid_comparison import INDEXED_AXES, is_unnamed, list_described_axes
from mpidl.data.schema.indexed_axes import guess_fixed_axes


def list_fixed_axes(
    fields: Mapping[str, Field],
    grids: Mapping[str, FieldGrid],
    declared: Collection[str] | None,
    classes: int | None = None,
) -> tuple[str, ...]:
    """Return the names or the meanings of the axes of stations or nodes that keep their order.

    Args:
        declared: The value of `data.aligned_axes`; these axes move even if a field may index them.
        classes: See `guess_fixed_axes`.
    """
    meanings = guess_fixed_axes(fields, grids, classes)
    if not declared:
        return meanings
    names = {axis.name for grid in grids.values() for axis in grid.axes if axis.meaning in meanings}
    return tuple(sorted(names.difference(declared)))


def list_blocked_axes(
    grid: FieldGrid,
    alignment: GridAlignment,
    shapes: Mapping[str, tuple[int, ...]],
    grids: Mapping[str, FieldGrid],
) -> list[str]:
    """Return the reordered axes that must stay, because a field without coordinates may share them.

    Args:
        grid: The grid of the aligned field, after the transposition of `alignment`.
        shapes: The result of `list_step_shapes`.
    """
    blocked = []
    for number, positions in alignment.picks:
        axis = grid.axes[number]
        for name, shape in shapes.items():
            if _may_stay_behind(grids.get(name, NO_GRID), shape, axis.name, positions.length):
                # Other files may have another name for a latitude or a level.
                blocked.append(axis.name if axis.meaning in INDEXED_AXES else axis.meaning)
    return blocked


def _may_stay_behind(grid: FieldGrid, shape: tuple[int, ...], axis: str, size: int) -> bool:
    """Return whether a field may have an axis, but has no coordinate by which to align it."""
    if axis in grid.names:
        number = grid.names.index(axis)
        return grid.shape[number] == size and number not in list_described_axes(grid)
    return size in shape and is_unnamed(grid)
