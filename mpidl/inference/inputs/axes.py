"""Relates the axes of new input to those of a trained model."""

from __future__ import annotations

from itertools import cycle

from mpidl.data.schema.grid import NO_GRIDS, StoredGrids
from mpidl.data.schema.grid_comparison import is_unnamed
from mpidl.data.sources.source import Source
from mpidl.task import InputSpec


def find_missing_axes(found: tuple[int, ...], wanted: tuple[int, ...]) -> str:
    """Return the index that adds a missing sample axis or channel axis to a grid, or ""."""
    missing = len(wanted) - len(found)
    if not found or len(wanted) < 3:
        return ""
    if wanted[-1] == 1 and found[-1] != 1:
        return {1: "..., None", 2: "None, ..., None"}.get(missing, "")
    return "None" if missing == 1 else ""


def has_ambiguous_target(spec: InputSpec) -> bool:
    """Return whether only its length suggests that a target vector runs along an input's axis."""
    stored = (spec.grids or NO_GRIDS).fields
    grids = {name: grid for name, grid in stored.items() if not is_unnamed(grid)}
    named = {tuple(axis.size for axis in grid.axes if axis.name) for grid in grids.values()}
    return any(
        len(label.shape) == 1 and label.shape in named and label.name not in grids
        for label in spec.target.fields
    )


def under_source_names(spec: InputSpec, grids: StoredGrids, source: Source) -> StoredGrids:
    """Return the model's grids, also for the fields that may stand for one under another name."""
    fields = dict(grids.fields)
    for role, specs in (("feature", spec.features), ("label", spec.target.fields)):
        offered = [name for name, field in source.fields.items() if field.role == role]
        if all(field.name in offered for field in specs):
            continue
        for name, field in zip(offered, cycle(specs)):
            if field.name in grids.fields:
                fields.setdefault(name, grids.fields[field.name])
    return grids.with_fields(fields)
