"""The rule of `data.spatial_axes = "all"`: which named axes are channels, and which are space.

An axis that is named as channels holds channels, and so do levels beside a map or a mesh. All other
axes but time are space. A dataset stores a meaning for each axis, but only "x" and "y" mean space
there. `name_space` therefore gives the spatial axes these meanings, whatever their names are, so
that the code for maps serves all grids: (variable, r, z) becomes (channel, y, x). Nothing is
written to the dataset, and a model stores the resulting arrangement for its predictions.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import product
from typing import Literal, NamedTuple

from msgspec.structs import replace

from mpidl.data.schema.axes import MAP_AXES, PAST
from mpidl.data.schema.field import Field
from mpidl.data.schema.grid import DIRECTIONS, NO_GRID, NO_GRIDS, GridAxis
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.plan import OPEN, Axis
from mpidl.data.sources.axes import CELLS, NAMES, has_declared_axes
from mpidl.data.sources.grids.staggering import find_staggered_directions

_Meaning = Axis | Literal["class"]
_CHANNELS = re.compile(
    r"(channel|component|comp|feature|variable|var|field|parameter|param)s?|species|quantity|"
    r"real_imag"
)
# Besides `CELLS`, the axes along which consecutive entries are no neighbors
_POINTS = re.compile(
    r"(station|site|sensor|probe|receiver|particle|atom|edge|dof|member|realization|profile)s?|"
    r"ensemble"
)
_AFFIXES = re.compile(r"^(n|num|mesh)_?|_?(id|index|number)$")
_PLACEHOLDERS = re.compile(r"((phony_)?dim_?\d*)?")
MIN_POINTS = 8  # of a spatial axis with an unknown name, if no field names its channels


class _NamedAxis(NamedTuple):
    """A dimension, whose `meaning` is "channel", "time", or that of a spatial axis."""

    name: str
    meaning: _Meaning
    size: int = 0  # 0 if the user has declared the meaning

    @property
    def is_unknown(self) -> bool:
        """Whether it has a name, and neither that name nor the user gives it a meaning."""
        is_known = DIRECTIONS.fullmatch(self.name) or _lists_points(self.name)
        is_named = self.size > 0 and not _PLACEHOLDERS.fullmatch(self.name)
        return self.meaning == "other" and is_named and not is_known

    @property
    def is_space(self) -> bool:
        return self.meaning not in ("channel", "time", "class")


def _lists_points(name: str) -> bool:
    return any(word in CELLS or _POINTS.fullmatch(word) for word in (name, _AFFIXES.sub("", name)))


def _read_axes(manifest: Manifest, name: str, directions: Mapping[str, str]) -> list[_NamedAxis]:
    field = manifest.fields[name]
    stored: list[_Meaning] = list(field.axis_names or ()) or ["other" for _ in field.shape]
    grid = (manifest.grids or NO_GRIDS).fields.get(name, NO_GRID)
    leading = len(field.shape) - len(grid.axes)  # the time of a window
    dimensions = [GridAxis("", size) for size in field.shape]
    if field.shape[leading:] == grid.shape:
        dimensions[leading:] = grid.axes
    names = [dimension.name.lower() for dimension in dimensions]
    origin = str((field.reference or {}).get(PAST, name))
    if has_declared_axes((manifest.plan or OPEN).array(origin)):  # --axes outranks the dimensions
        return list(map(_NamedAxis, names, stored))
    is_section = False
    for number, word in enumerate(names):
        if direction := directions.get(word):
            names[number] = direction
            stored[number] = NAMES.get(direction, "other")
            dimensions[number] = GridAxis(direction, field.shape[number])
            is_section |= stored[number] in MAP_AXES
    is_map = {*MAP_AXES} <= {*stored}
    has_levels = is_map or any(map(_lists_points, names))
    has_channels = any(map(_CHANNELS.fullmatch, names))
    axes = []
    for word, dimension, meaning in zip(names, dimensions, stored, strict=True):
        is_level = dimension.meaning == "channel" and meaning in ("channel", "other")
        if _CHANNELS.fullmatch(word) or (is_level and has_levels):
            axes.append(_NamedAxis(word, "channel"))
        elif is_map and meaning == "other" and _lists_points(word):
            axes.append(_NamedAxis(word, "channel"))  # such as the members of an ensemble
        elif is_level and (has_channels or is_section or meaning == "other"):
            axes.append(_NamedAxis(word, "other"))  # the depth of a column or a cross section
        else:
            axes.append(_NamedAxis(word, meaning, dimension.size))
    return axes


def _has_space(axes: list[_NamedAxis]) -> bool:
    """Return whether the names prove that a field has spatial axes."""
    space = [axis for axis in axes if axis.is_space]
    if any(axis.meaning == "channel" for axis in axes):
        return bool(space)
    return any(axis.meaning in MAP_AXES or DIRECTIONS.fullmatch(axis.name) for axis in space)


def _settle_unknown(read: dict[str, list[_NamedAxis]]) -> dict[str, list[_NamedAxis]]:
    """Take short axes with unknown names for channels, unless a field shows that they are space."""
    with_channels = (axes for axes in read.values() if any(a.meaning == "channel" for a in axes))
    proven = {axis.name for axes in with_channels for axis in axes}

    def settle(axis: _NamedAxis) -> _NamedAxis:
        if axis.is_unknown and axis.size < MIN_POINTS and axis.name not in proven:
            return axis._replace(meaning="channel")
        return axis

    return {n: list(map(settle, axes)) if _has_space(axes) else axes for n, axes in read.items()}


def _find_grid(read: dict[str, list[_NamedAxis]]) -> list[_NamedAxis]:
    """Return the spatial axes of the first field that has any."""
    spaces = [[axis for axis in axes if axis.is_space] for axes in read.values()]
    for axes, space in zip(read.values(), spaces, strict=True):
        if _has_space(axes):
            return space
    for space in spaces:  # long axes that several fields share
        is_long = all(axis.is_unknown and axis.size >= MIN_POINTS for axis in space)
        if len(space) > 1 and is_long and spaces.count(space) > 1:
            return space
    return []


def _choose_meanings(space: list[_NamedAxis]) -> list[_Meaning]:
    meanings = [axis.meaning for axis in space]
    if sorted(meanings) == ["x", "y"]:
        return meanings
    meanings = ["other" for _ in space]
    meanings += ["y", "x"]
    return meanings[-len(space) :]


def _match_by_position(space: list[_NamedAxis], first: list[_NamedAxis]) -> list[_Meaning]:
    """Pair the axes that share a name or a direction, and then all others in their order."""
    free = dict(enumerate(_choose_meanings(first)))
    paired = {}
    for (ours, axis), (theirs, other) in product(enumerate(space), enumerate(first)):
        is_same = axis.name == other.name != "" or axis.meaning == other.meaning != "other"
        if is_same and ours not in paired and theirs in free:
            paired[ours] = free.pop(theirs)
    rest = iter(free.values())
    return [paired[n] if n in paired else next(rest) for n in range(len(space))]


def _match_space(
    space: list[_NamedAxis], first: list[_NamedAxis], *, staggered: bool
) -> list[_Meaning]:
    """Return the meanings of spatial axes; an axis that `first` has too gets the same meaning."""
    by_name = [axis.name for axis in space], [axis.name for axis in first]
    by_meaning = [axis.meaning for axis in space], [axis.meaning for axis in first]
    for ours, theirs in (by_name, by_meaning):
        if len({*ours}) == len(ours) and sorted(ours) == sorted(theirs):
            chosen = dict(zip(theirs, _choose_meanings(first), strict=True))
            return [chosen[key] for key in ours]
    if staggered and len(space) == len(first):
        return _match_by_position(space, first)
    return _choose_meanings(space)


def name_space(
    manifest: Manifest, fields: Mapping[str, Field], *, staggered: bool = False
) -> dict[str, Field]:
    """Return the fields to which the rule applies, with the `axis_names` that it gives them.

    Args:
        fields: The features and then the labels of a run.
        staggered: Whether the run has the default "staggered_axes".
    """
    directions = find_staggered_directions(manifest) if staggered else {}
    read = {}
    for name, field in fields.items():
        is_tokens = field.role == "feature" and field.classes
        if not (field.ragged or is_tokens):
            read[name] = _read_axes(manifest, name, directions)
    read = _settle_unknown(read)
    first = _find_grid(read)
    shared = {axis.name for axis in first} - {""}
    named = {}
    for name, axes in read.items():
        space = [axis for axis in axes if axis.is_space]
        if _has_space(axes) or any(axis.name in shared for axis in space):
            spatial = iter(_match_space(space, first, staggered=staggered))
            meanings = tuple(next(spatial) if axis.is_space else axis.meaning for axis in axes)
        elif any(axis.meaning == "channel" for axis in axes):
            meanings = tuple(axis.meaning for axis in axes)
        elif first and len(space) == 1 and space[0].name:  # a vector beside the grid
            meanings = tuple("channel" if axis.is_space else axis.meaning for axis in axes)
        else:
            continue
        named[name] = replace(fields[name], axis_names=meanings)
    return named


def count_space(field: Field) -> int:
    """Return the number of spatial axes of a result of `name_space`."""
    return sum(meaning in (*MAP_AXES, "other") for meaning in field.axis_names or ())


def is_unstructured(manifest: Manifest, name: str) -> bool:
    """Return whether a field's points are nodes, cells or stations, which have no neighbors."""
    axes = _read_axes(manifest, name, {})
    return any(axis.is_space and _lists_points(axis.name) for axis in axes)
