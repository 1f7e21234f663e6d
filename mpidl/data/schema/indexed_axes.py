"""Guesses whether a field refers to stations or nodes by position, so that they must not move.

`data.aligned_axes` overrides this guess for the axes that it lists.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from mpidl.data.schema.field import Field
from mpidl.data.schema.grid import NO_GRID, FieldGrid
from mpidl.data.schema.grid_comparison import INDEXED_AXES, list_described_axes


def guess_fixed_axes(
    fields: Mapping[str, Field], grids: Mapping[str, FieldGrid], classes: int | None = None
) -> tuple[str, ...]:
    """Return the meanings of the axes that keep their order, because a field may index them.

    Args:
        classes: The number of a model's classes, which may be one for each node. By default, the
            labels in `fields` decide.
    """
    sizes = {a.size for grid in grids.values() for a in grid.axes if a.meaning in INDEXED_AXES}
    if classes and _can_name_most(classes, sizes):
        return INDEXED_AXES
    for name, field in fields.items():
        grid = grids.get(name, NO_GRID)
        if _may_index_nodes(field, grid) or (classes is None and _may_name_node(field, sizes)):
            return INDEXED_AXES
    return ()


def _may_name_node(field: Field, sizes: set[int]) -> bool:
    """Return whether a label may have a class for each node, such as the node that leaks."""
    if field.role != "label" or field.shape or field.encoded:
        return False
    if count := field.classes or len(field.class_names or ()):
        return _can_name_most(count, sizes)
    return np.dtype(field.dtype).kind in "iu"


def _can_name_most(classes: int, sizes: set[int]) -> bool:
    """Allow for nodes that no training sample names, and for further classes such as "none"."""
    return any(1 < size < 2 * classes for size in sizes)


def _may_index_nodes(field: Field, grid: FieldGrid) -> bool:
    """Return whether a field may refer to nodes or stations by their positions."""
    described = list_described_axes(grid)
    bare_sizes = {
        axis.size
        for number, axis in enumerate(grid.axes)
        if axis.name and axis.meaning in INDEXED_AXES and number not in described
    }
    if any(grid.shape[number] in bare_sizes for number in described):  # an adjacency matrix
        return True
    is_identifier = field.role == "other" and not field.shape
    if field.role == "label" or field.encoded or is_identifier:
        return False
    if bare_sizes and not described:  # such as the edges of a mesh
        return True
    if field.dtype in ("int8", "uint8") and len(field.shape) > 1:  # an image or a mask
        return False
    return np.dtype(field.dtype).kind in "iu" or any(axis.may_be_indexed for axis in grid.axes)
