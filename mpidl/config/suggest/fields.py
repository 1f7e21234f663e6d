"""The shapes in which a suggested model gets the fields of a dataset."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from mpidl.config.suggest.facts import Layout
from mpidl.data.schema.axes import FieldAxes
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import Manifest
from mpidl.data.sources.grids.space import count_space, is_unstructured
from mpidl.task.constants import find_common_space, find_constants
from mpidl.task.spec import as_grid


class FieldView(NamedTuple):
    """The members of `Facts` that depend on the arrangement of the axes."""

    features: dict[str, Field]
    labels: dict[str, Field]
    constants: tuple[str, ...]
    space: Literal["grid", "points"] | None
    layout: Layout | None = None
    follows_names: bool = False


def _arrange(named: Mapping[str, Field]) -> dict[str, FieldAxes]:
    """Return the axes that `data.layout = "axes"` gives the results of `name_space`."""
    arranged: dict[str, FieldAxes] = {}
    for name, field in named.items():
        if count_space(field):
            axes = FieldAxes(field.shape, field.axis_names or ())
            arranged[name] = axes.aligned_with(next(iter(arranged.values()), axes))
        elif field.axis_names == ("channel", "time"):
            arranged[name] = FieldAxes(field.shape, ("channel", "other"))
    return arranged


def _is_usual_map(axes: FieldAxes, stored: Field) -> bool:
    """Return whether a field is stored as (y, x) or (y, x, channels), and stays so."""
    is_plain = axes.order == tuple(range(len(axes.shape))) and axes.names[2:] in ((), ("channel",))
    return is_plain and len(axes.space) == 2 and axes.names == stored.axis_names


def view_fields(
    manifest: Manifest,
    features: dict[str, Field],
    labels: dict[str, Field],
    named: Mapping[str, Field],
    *,
    joins: bool,
    task: str,
) -> FieldView:
    """Arrange the fields, and set the numbers and vectors beside them apart.

    Args:
        named: The result of `name_space`; empty without that rule.
        joins: See `DataWish`.
    """
    arranged = _arrange({name: named[name] for name in features | labels if name in named})
    space: Literal["grid", "points"] | None = None
    if spatial := [name for name in features if name in named and count_space(named[name])]:
        space = "points" if is_unstructured(manifest, spatial[0]) else "grid"
    if not labels:
        constants = find_constants(features) if space and task == "rollout" else []
        gridded = {name: field for name, field in features.items() if name not in constants}
        return FieldView(gridded, labels, tuple(constants), space)

    def view(name: str, field: Field) -> Field:
        if name not in arranged:
            return as_grid(field)
        shape = arranged[name].model_shape
        is_mask = field.classes is not None and shape[-1] == 1
        return replace(field, shape=shape[:-1] if is_mask else shape, axis_names=UNSET)

    constants = find_constants(features) if joins or space else []
    unarranged = [f for name, f in features.items() if name not in (*arranged, *constants)]
    if any(len(field.shape) == 2 for field in unarranged):  # whose layout would apply to lines too
        arranged = {name: axes for name, axes in arranged.items() if len(axes.space) > 1}
    if all(_is_usual_map(axes, manifest.fields[name]) for name, axes in arranged.items()):
        arranged = {}
    features = {name: view(name, field) for name, field in features.items()}
    labels = {name: view(name, field) for name, field in labels.items()}
    layout: Layout | None = None
    if any(len(axes.space) == 1 for axes in arranged.values()):
        layout = "series"
    gridded = {name: field for name, field in features.items() if name not in constants}
    if not find_common_space(gridded, {n: features[n] for n in constants}, layout or "image"):
        return FieldView(features, labels, (), space, layout, bool(arranged))
    return FieldView(gridded, labels, tuple(constants), space, layout, bool(arranged))
