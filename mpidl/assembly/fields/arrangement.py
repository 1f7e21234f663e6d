"""Chooses how a run arranges the axes of its fields, as `data.named_axes` and the model require."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from dataclasses import replace as changed
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from mpidl.base.usercode.code import is_code
from mpidl.config import Config
from mpidl.data.schema.axes import MAP_AXES, FieldAxes
from mpidl.data.schema.field import Field, Statistics, is_cut
from mpidl.data.schema.manifest import Manifest
from mpidl.data.sources.grids.space import count_space, name_space
from mpidl.errors import ConfigError
from mpidl.task.constants import find_constants
from mpidl.task.rollout import frame_order, trajectory_axes
from mpidl.task.spec import FieldSpec, InputSpec, as_grid


@dataclass(frozen=True)
class Arrangement:
    """The axes of the fields that a model does not get as they are stored.

    Attributes:
        axes: By field. Those with a `permutation` have statistics and fill values by level.
        levels: The statistics by level, of fields whose dataset has them by another axis.
    """

    axes: Mapping[str, FieldAxes]
    levels: Mapping[str, Statistics]

    def view(self, fields: Mapping[str, Field]) -> dict[str, Field]:
        """Return the fields with the shapes and statistics that the model sees."""
        return {name: self._view(name, field) for name, field in fields.items()}

    def _view(self, name: str, field: Field) -> Field:
        axes = self.axes.get(name)
        if axes is None:
            return field
        if not axes.permutation:
            return as_grid(field)
        shape, statistics = axes.model_shape, field.statistics
        if field.role == "label" and field.classes is not None and shape[-1] == 1:
            shape = axes.space
        if statistics is not None:
            means, stds = map(axes.per_channel, self.by_level(name, field))
            statistics = statistics.with_checksum(statistics.mean, statistics.std, means, stds)
        return replace(field, shape=shape, statistics=statistics, axis_names=UNSET)

    def by_level(self, name: str, field: Field) -> tuple[tuple[float, ...], tuple[float, ...]]:
        """Return the mean and std of each level of a field, or those of all its values."""
        statistics = self.levels.get(name, field.statistics)
        assert statistics is not None
        if name in self.levels or has_stored_levels(field, self.axes[name]):
            return statistics.channel_means, statistics.channel_stds
        return (statistics.mean,), (statistics.std,)

    def apply(self, spec: InputSpec, fields: Mapping[str, Field]) -> InputSpec:
        """Turn the specs of `view` fields into specs that rearrange the stored `fields`."""

        def rearranging(viewed: FieldSpec) -> FieldSpec:
            axes, field = self.axes.get(viewed.name), fields[viewed.name]
            if axes is None:
                return viewed
            stored = replace(viewed, shape=field.shape, axes=axes.names)
            if not axes.permutation:
                return stored
            missing = self.by_level(viewed.name, field)[0] if field.missing else ()
            return replace(stored, permutation=axes.permutation, missing=missing)

        target = replace(spec.target, fields=tuple(map(rearranging, spec.target.fields)))
        return replace(spec, features=tuple(map(rearranging, spec.features)), target=target)


def has_stored_levels(field: Field, axes: FieldAxes) -> bool:
    """Return whether a dataset's statistics, which follow the last axis, are those by level."""
    is_last = axes.names[-1] == "channel" and axes.names.count("channel") == 1
    return is_last and bool(field.statistics and field.statistics.channel_means)


def has_any_space(config: Config) -> bool:
    """Return whether `data.spatial_axes = "all"` is in effect."""
    return config.data.arranges_axes and config.data.spatial_axes == "all"


def rename_axes(
    config: Config, manifest: Manifest, fields: Mapping[str, Field]
) -> dict[str, Field]:
    """Return a run's fields with the meanings that `data.spatial_axes` gives their axes."""
    if not has_any_space(config) or takes_channels_first(config):
        return dict(fields)
    named = name_space(manifest, fields, staggered=config.data.staggered_axes is not False)
    has_volumes = any(count_space(field) > 2 for field in named.values())
    if has_volumes and config.model.chosen.samples == "image" and not is_code(config.model.name):
        return dict(fields)  # such a model can only take a volume as a stack of maps
    return {**fields, **named}


def takes_maps(config: Config) -> bool:
    """Return whether the model gets the time steps of maps as channels."""
    model = config.model
    is_spatial = not is_code(model.name) and (
        model.chosen.samples == "image" or model.name == "fno"
    )
    return is_spatial or config.data.layout == "axes"


def takes_channels_first(config: Config) -> bool:
    """Return the value of `model.series_channels_first`, unless the model itself takes it."""
    name = "series_channels_first"
    if getattr(config.model.options, name, False) is not True:
        return False
    from mpidl.models.custom import OwnModel  # built-in models must not import its PyTorch parts

    model = config.model.chosen
    return isinstance(model, OwnModel) and not model.has_argument(name)


def _arrange_series(config: Config, fields: Mapping[str, Field]) -> dict[str, FieldAxes]:
    """Return the fields that are stored as (channels, time): all series whose names allow it."""
    planes = {name: field for name, field in fields.items() if len(field.shape) == 2}
    has_series = any(field.role != "label" for field in planes.values())
    if not has_series or config.task.name == "rollout" or config.data.layout == "image":
        raise ConfigError(
            'requires inputs with two axes, without a rollout or data.layout = "image"',
            setting="model.series_channels_first",
            remedy="remove it, or store each sample as (channels, time)",
        )
    arranged = {}
    for name, field in planes.items():
        first, last = field.axis_names or ("other", "other")
        if not (first == "time" or last == "channel" or is_cut(field) or field.classes):
            arranged[name] = FieldAxes(field.shape, ("channel", "other"), (1, 0))
    return arranged


def arrange_fields(
    config: Config, features: Mapping[str, Field], labels: Mapping[str, Field], *, volumes: bool
) -> dict[str, FieldAxes]:
    """Return the axes of the fields that are rearranged.

    Args:
        volumes: Whether the features that `find_volumes` lists have no channel axis.
    """
    fields = {**features, **labels}
    if takes_channels_first(config):
        return _arrange_series(config, fields)
    if config.task.name == "rollout":
        return _arrange_trajectories(config, features) if config.data.arranges_axes else {}
    if not labels:
        return {}
    chosen = {}
    if takes_maps(config):
        maps = {name: FieldAxes.of_map(field) for name, field in fields.items()}
        chosen = {name: axes for name, axes in maps.items() if axes.names}
    if config.data.named_axes is False:
        return chosen
    whole = find_volumes(config, features, labels) if volumes else []
    named = _follow_names(config, fields, features, has_volumes=bool(whole))
    if config.data.arranges_axes:
        chosen |= named
    elif is_code(config.model.name) or takes_maps(config):
        chosen |= _find_transposed(named, chosen)
    for name, field in fields.items():
        if name not in chosen and any(field.shape == features[other].shape for other in whole):
            order = tuple(range(len(field.shape)))
            chosen[name] = FieldAxes(field.shape, tuple("other" for _ in order), order)
    for name, label in labels.items():  # masks need no channel axis
        is_mask = name in chosen and label.classes is not None
        if is_mask and chosen[name].spatial_axes == tuple(range(len(label.shape))):
            del chosen[name]
    return chosen


def _follow_names(
    config: Config, fields: Mapping[str, Field], features: Mapping[str, Field], *, has_volumes: bool
) -> dict[str, FieldAxes]:
    """Return the axes by their names, with the spatial ones in the order of the first feature."""
    named = {}
    for name, field in fields.items():
        if names := _interpret(config, field):
            is_open = not (config.data.arranges_axes or has_volumes)
            if is_open and len(names) > 2 and names[-1] == "other":
                names = (*names[:-1], "channel")
            axes = FieldAxes(field.shape, names)
            named[name] = changed(axes, permutation=axes.order)
    # A run has one layout for all fields with two axes, which is "series" for (x, channels).
    lines = {name for name, axes in named.items() if len(axes.space) == 1}
    planes = {name for name, field in features.items() if len(field.shape) == 2} - named.keys()
    is_unused = lines.isdisjoint(features)
    is_image = config.data.layout == "image"
    if has_any_space(config):
        is_image = is_image and not any("channel" in named[name].names for name in lines)
        planes -= set(find_constants(features))
        is_unused = False
    if planes or is_unused or is_image:
        named = {name: axes for name, axes in named.items() if name not in lines}
    first = next((named[name] for name in features if name in named), None)
    return {name: axes.aligned_with(first) if first else axes for name, axes in named.items()}


def _interpret(config: Config, field: Field) -> tuple[Any, ...]:
    """Return the names for `FieldAxes`, in which every axis that the model keeps is spatial."""
    names: list[str] = [*(field.axis_names or ())]
    takes = config.model.chosen.samples
    has_space = not set(MAP_AXES).isdisjoint(names)
    layouts = ("series",) if {*names} == {*MAP_AXES} else ("image", "series")
    is_decided = len(names) == 2 and config.data.layout in layouts
    if has_any_space(config) and "channel" in names:
        is_decided = False
    if field.ragged or is_decided or (field.role == "feature" and field.classes):
        return ()
    if not has_space and ("channel" not in names[:-1] or {*names} == {"channel"}):
        return ()
    if takes == "series" and len(names) - names.count("channel") != 1:
        return ()
    if takes == "image" and not is_code(config.model.name):
        if sorted(name for name in names if name in MAP_AXES) != ["x", "y"]:
            return ()
        names = ["channel" if name == "other" else name for name in names]
    merged = ("channel", "time") if has_space and takes_maps(config) else ("channel",)
    return tuple(name if name in (*merged, *MAP_AXES) else "other" for name in names)


def _find_transposed(
    named: Mapping[str, FieldAxes], chosen: Mapping[str, FieldAxes]
) -> dict[str, FieldAxes]:
    """Return the fields whose spatial axes have the first feature's sizes in another order.

    Other orders need no correction: they fail, unless the module itself transposes its outputs.
    """
    transposed = {}
    for name, axes in named.items():
        stored = tuple(sorted(axes.spatial_axes))
        is_plain = name in chosen or stored == tuple(range(len(stored)))
        is_square = axes.space == tuple(axes.shape[axis] for axis in stored)
        if axes.spatial_axes != stored and is_plain and is_square:
            transposed[name] = axes
    return transposed


def find_volumes(
    config: Config, features: Mapping[str, Field], labels: Mapping[str, Field]
) -> list[str]:
    """Return the features of a module whose last axis may be space, as the label has it too."""
    if not is_code(config.model.name) or config.data.named_axes is False:
        return []
    volumes = []
    for name, field in features.items():
        rank = len(field.shape)
        is_shared = any(label.shape[:rank] == field.shape for label in labels.values())
        is_map = takes_maps(config) and FieldAxes.of_map(field).names
        has_channels = "channel" in (field.axis_names or ()) or is_cut(field)
        is_named = config.data.arranges_axes and _interpret(config, field)
        if rank >= 3 and is_shared and not (is_map or has_channels or is_named):
            volumes.append(name)
    return volumes


def as_stack(field: Field, arranged: FieldAxes | None) -> FieldAxes:
    """Return the axes of a volume that has a field's channels as its first spatial axis."""
    *space, planes = (arranged or FieldAxes(field.shape)).order
    names: Any = tuple(name if name in MAP_AXES else "other" for name in field.axis_names or ())
    return FieldAxes(field.shape, names, (planes, *space))


def _arrange_trajectories(config: Config, features: Mapping[str, Field]) -> dict[str, FieldAxes]:
    """Return the axes of one rollout's fields, in which time counts as the first spatial axis."""
    static = getattr(config.task.options, "static", ())
    named = {}
    for name, field in features.items():
        if names := trajectory_axes(field, is_static=name in static):
            kept: Any = tuple(n if n in ("channel", *MAP_AXES) else "other" for n in names)
            named[name] = FieldAxes(field.shape, kept, frame_order(names, len(names)))
    first = next((axes for name, axes in named.items() if name not in static), None)
    if first is None:
        return {}
    frame = changed(first, permutation=first.order[1:])  # which a static field may match
    aligned = {name: axes.aligned_with(first).aligned_with(frame) for name, axes in named.items()}
    return {name: axes for name, axes in aligned.items() if axes.order != tuple(sorted(axes.order))}
