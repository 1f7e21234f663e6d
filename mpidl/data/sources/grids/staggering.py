"""Recognizes the axes of a staggered grid, whose fields are on the centers or faces of cells."""

from __future__ import annotations

from collections.abc import Collection

from mpidl.data.schema.grid import NO_GRID, NO_GRIDS, STAGGERED
from mpidl.data.schema.manifest import Manifest


def find_staggered_directions(manifest: Manifest) -> dict[str, str]:
    """Return the direction of each lowercase axis name that shares it: "x" for "xc" and "xf"."""
    grids = (manifest.grids or NO_GRIDS).fields.values()
    by_direction: dict[str, dict[str, str]] = {}
    for axis in (axis for grid in grids for axis in grid.axes):
        if match := STAGGERED.fullmatch(axis.name.lower()):
            by_direction.setdefault(match[1], {})[match[0]] = axis.meaning
    directions = {}
    for direction, meanings in by_direction.items():
        are_levels = set(meanings.values()) == {"channel"}
        are_crossed = any(sum(n.lower() in meanings for n in grid.names) > 1 for grid in grids)
        if len(meanings) > 1 and not (are_levels or are_crossed):
            directions.update(dict.fromkeys(meanings, direction))
    return directions


def advise_on_faces(manifest: Manifest, names: Collection[str]) -> str:
    """Return how to trim the fields that have one point more than others; "" if there are none."""
    grids = [(manifest.grids or NO_GRIDS).fields.get(name, NO_GRID) for name in names]
    options = {
        f"--isel {ours.name}=:-1"
        for grid in grids
        for other in grids
        for ours, theirs in zip(grid.axes[::-1], other.axes[::-1], strict=False)
        if ours.size == theirs.size + 1 and ours.name not in ("", *other.names)
    }
    if not options:
        return ""
    selection = " ".join(sorted(options))
    return f"on a staggered grid, drop the last face: pass {selection} to 'mpidl index'"
