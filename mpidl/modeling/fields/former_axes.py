"""Warns a run with earlier defaults if it misreads the axes of a field."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from mpidl.config import Config
from mpidl.config.defaults import has_default
from mpidl.data.schema.axes import FieldAxes, channel_shape
from mpidl.data.schema.field import Field, Shape
from mpidl.data.schema.grid import NO_GRID
from mpidl.data.schema.manifest import Manifest
from mpidl.data.sources.grids.space import count_space, name_space
from mpidl.log import logger
from mpidl.modeling.fields.arrangement import has_any_space
from mpidl.modeling.fields.levels import read_manifest_levels
from mpidl.modeling.inputs import choose_model_fields, read_learned_spec
from mpidl.task import FieldSpec, Task
from mpidl.task.rollout import Rollout

MAX_SCALE_RATIO = 30  # between a common standard deviation and that of one variable
REMEDY = (
    'begin a new run with defaults = "0.11", as in mpidl.fit(..., defaults="0.11") or at the top '
    'of the settings; data.spatial_axes = "maps" keeps this run without the warning'
)


def warn_of_former_axes(task: Task, manifest: Manifest) -> None:
    """Log a warning for the first field whose channels the newest defaults would correct."""
    spec = task.spec
    if spec.series_channels_first:
        return
    specs = {field.name: field for field in (*spec.gridded_features, *spec.target.fields)}
    fields: Mapping[str, Field] = {name: manifest.fields[name] for name in specs}
    for name, field in name_space(manifest, fields).items():
        if len(field.shape) < 2 or "channel" not in (field.axis_names or ()):
            continue
        problem = _compare_scales(task, specs[name], field, manifest)
        if problem := problem or _compare_axes(task, specs[name], field):
            logger.warning(f"{problem}\n  what to do: {REMEDY}")
            return


def warn_of_staggered_axes(config: Config, manifest: Manifest) -> None:
    """Log a warning if the default "staggered_axes" would arrange a run's fields differently."""
    if not has_any_space(config) or has_default(config.defaults, "staggered_axes"):
        return
    features, labels = choose_model_fields(manifest, config)
    fields = {name: manifest.fields[name] for name in features | labels}
    former = _order_space(fields, name_space(manifest, fields))
    matched = _order_space(fields, name_space(manifest, fields, staggered=True))
    if names := [repr(name) for name in fields if former[name] != matched[name]]:
        logger.warning(
            "the fields name their axes differently, as on a staggered grid, so the axes of "
            f"{', '.join(names)} are transposed or taken for channels\n  what to do: begin a new "
            'run with defaults = "0.12", which matches such axes by position'
        )


def warn_of_rearranged_weights(config: Config, task: Task) -> None:
    """Log a warning if `model.weights` was trained before staggered axes were matched."""
    weights = Path(config.model.weights or "")
    if not (has_default(config.defaults, "staggered_axes") and weights.is_file()):
        return
    spec = task.spec
    if not ((learned := read_learned_spec(config)) and learned.grids and spec.grids):
        return
    before = {field.name: field.order for field in (*learned.features, *learned.target.fields)}
    for field in (*spec.features, *spec.target.fields):
        axes = {
            grids.fields.get(field.name, NO_GRID).names for grids in (spec.grids, learned.grids)
        }
        order = before.get(field.name, ())
        if len(axes) == 1 and len(order) == len(field.order) and order != field.order:
            logger.warning(
                f"model.weights was trained with the axes of {field.name!r} in another order"
                "\n  what to do: train without it, or set defaults as in its run"
            )


def _order_space(fields: Mapping[str, Field], named: Mapping[str, Field]) -> dict[str, Shape]:
    """Return the stored axes of each field that are space, in the order of the model."""
    orders = {name: tuple(range(len(field.shape))) for name, field in fields.items()}
    first = None
    for name, field in named.items():
        axes = FieldAxes(field.shape, field.axis_names or ())
        if first is None and axes.space:
            first = axes
        orders[name] = axes.aligned_with(first or axes).spatial_axes
    return orders


def _list_space(task: Task, spec: FieldSpec) -> tuple[int, ...]:
    """Return the stored axes of a field that the model takes for space."""
    if isinstance(task, Rollout):
        has_time = spec.name in task.time_axes
        return task.order_of(spec.name)[has_time:][: len(task.grid)]
    return spec.order[: len(channel_shape(spec.model_shape, task.spec.layout)) - 1]


def _compare_axes(task: Task, spec: FieldSpec, named: Field) -> str:
    meanings = named.axis_names or ()
    space = [meanings[axis] for axis in _list_space(task, spec) if meanings[axis] != "time"]
    if "channel" in space:
        return f"the channel axis of {spec.name!r} {spec.shape} is taken for a spatial axis"
    if len(space) < count_space(named):
        return f"a spatial axis of {spec.name!r} {spec.shape} is taken for channels"
    return ""


def _compare_scales(task: Task, spec: FieldSpec, named: Field, manifest: Manifest) -> str:
    axes = FieldAxes(named.shape, named.axis_names or ())
    levels = read_manifest_levels([manifest], {spec.name: axes})
    stds = [std for std in levels[spec.name].channel_stds if std] if levels else []
    is_normalized = set(spec.std) != {1.0}
    if not (stds and is_normalized) or min(spec.std) <= MAX_SCALE_RATIO * min(stds):
        return ""
    return (
        f"the variables of {spec.name!r} share the scale {min(spec.std):.3g}, but one varies by "
        f"only {min(stds):.3g}, so the {task.spec.task} cannot resolve it"
    )
