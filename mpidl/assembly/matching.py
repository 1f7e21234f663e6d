"""Builds a run's task together with its model, and describes the shapes that they agree on."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from mpidl.assembly.fields.arrangement import (
    arrange_fields,
    find_volumes,
    has_any_space,
    takes_channels_first,
    takes_maps,
)
from mpidl.assembly.inputs import choose_model_fields, choose_task
from mpidl.assembly.preprocessing_notes import doubt_series_order
from mpidl.assembly.unpaired import build_unpaired
from mpidl.base.log import logger, route_messages
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.config.transforms import settle_transforms
from mpidl.data.admission import readers_of
from mpidl.data.schema.axes import MAP_AXES, channel_shape
from mpidl.data.schema.field import Field, Statistics
from mpidl.data.schema.manifest import Manifest
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError, Reason, find_reason
from mpidl.nn import Model
from mpidl.nn.frozen import TORCH
from mpidl.nn.losses.base import squeeze
from mpidl.nn.specs import to_torch_order
from mpidl.task import FieldSpec, Task
from mpidl.task.limits import TargetLimits
from mpidl.task.rollout import Rollout
from mpidl.task.spec import InputSpec, Shape
from mpidl.task.transforms import NO_TRANSFORMS, InputTransforms

Levels = Mapping[str, Statistics]
AS_STORED = "data.named_axes = false keeps the axes as they are stored"
AS_CUBES = "if all axes are space, set data.named_axes = true"
AS_SPACE = "level means channels, so name a third spatial axis z in --axes"


def measure_run_levels(config: Config, reader: Reader | Mixture, context: Context) -> Levels:
    """Return the statistics by level that `data.named_axes` needs. Collective."""

    def measure() -> dict[str, Statistics]:
        from mpidl.assembly.fields.levels import find_unmeasured, measure_levels, read_stored_levels

        arranged = arrange_fields(
            config, *choose_model_fields(reader.manifest, config), volumes=False
        )
        unmeasured = find_unmeasured(arranged, reader.manifest.fields)
        if not unmeasured:
            return {}
        if config.data.exact_levels:
            if stored := read_stored_levels(reader, unmeasured):
                return stored
            meanings = (reader.manifest.fields[name].axis_names or () for name in unmeasured)
            if has_any_space(config) and not all("channel" in names for names in meanings):
                return measure_levels(reader, unmeasured)
            logger.info(
                "data.exact_levels has no effect, because the dataset has no statistics by level: "
                "they are estimated from some samples; index or shard the files again"
                + (" with --axes sample,channel,time" if takes_channels_first(config) else "")
            )
        return measure_levels(reader, unmeasured)

    if not (config.data.arranges_axes or takes_channels_first(config)):
        return {}
    return context.on_root(measure, "measuring the levels", dict[str, Statistics])


def settle_run_transforms(
    config: Config, manifest: Manifest, context: Context, *, has_step: bool
) -> Config:
    """Return `config` with a value for each transform that is "auto". Collective."""
    from mpidl.assembly.transforms.automatic import choose_transforms

    choose = partial(choose_transforms, config, manifest, has_step=has_step)
    return settle_transforms(
        config, context.on_root(choose, "setting up the model", dict[str, int])
    )


def fit_run_transforms(
    config: Config, reader: Reader | Mixture, levels: Levels, context: Context
) -> InputTransforms:
    """Return the transforms of a run, which rank 0 fits. Collective."""

    def fit() -> InputTransforms:
        from mpidl.assembly.transforms.fit import fit_transforms

        with route_messages(None):
            task = choose_task(reader.manifest, config, levels=levels)
        return fit_transforms(config, task, reader)

    if not (config.transform_settings or config.model.weights):
        return NO_TRANSFORMS
    return context.on_root(fit, "setting up the model", InputTransforms)


def with_run_limits(config: Config, task: Task, reader: Reader | Mixture, context: Context) -> Task:
    """Return the task with the limits of `task.limits`, which rank 0 resolves. Collective."""
    if not config.task.limit_entries:
        return task
    from mpidl.assembly.limits.setting import resolve_limits

    resolve = partial(resolve_limits, config, task, reader)
    limits = context.on_root(resolve, "setting up the model", TargetLimits | None)
    if limits is None:
        return task
    target = replace(task.spec.target, limits=limits)
    return task._copy_with_input_spec(replace(task.spec, target=target))


def list_label_orders(spec: InputSpec) -> list[Shape]:
    """Return the order in which the model has the axes of each label."""
    return [tuple(map(int, field.order)) for field in spec.target.fields]


def build_task_and_model(
    config: Config,
    reader: Reader | Mixture,
    levels: Levels,
    build: Callable[[Task], Model],
    transforms: InputTransforms = NO_TRANSFORMS,
    resumed_orders: Sequence[Shape] = (),
) -> tuple[Task, Model]:
    """Return the task and the result of `build` for it.

    A field without a named channel axis has its channels last, unless the module shows that this
    axis is space: it fails, or it returns that axis in the place of the first spatial one.

    Args:
        resumed_orders: The `list_label_orders` of the run to resume, which keeps them.
    """
    manifest, first = reader.manifest, readers_of(reader)[0]
    features, labels = choose_model_fields(manifest, config)
    volumes = find_volumes(config, features, labels)

    def choose(is_unpaired: bool) -> Task:
        chosen = choose_task(manifest, config, first, levels=levels, is_unpaired=is_unpaired)
        return chosen.with_transforms(transforms) if transforms.settings else chosen

    task = choose(False)

    def build_for_volumes(stacks: Collection[str] = ()) -> tuple[Task, Model] | None:
        if transforms.settings:  # they are fitted to the first arrangement
            return None
        with suppress(ConfigError):
            with route_messages(None):
                other = choose_task(
                    manifest, config, first, levels=levels, volumes=True, stacks=stacks
                )
            return other, build(other)
        return None

    try:
        built = task, build(task)
    except ConfigError as error:
        if volumes and (corrected := build_for_volumes()):
            return corrected
        if find_reason(error) == Reason.NO_PREDICTION:
            return build_unpaired(config, task, choose, build)
        explained = _with_setting(error, config, features, labels)
        if explained is error:
            raise
        raise explained from error
    keeps_order = resumed_orders == list_label_orders(task.spec)
    checks_planes = keeps_order or config.data.named_axes is not False
    moves = _moves_last_axis(*built, is_certain=config.data.arranges_axes) if volumes else False
    if moves is None:
        logger.routed_warning(f"{_describe_cubes(task)}; {AS_CUBES}")
    if moves:
        built = build_for_volumes() or built
    elif checks_planes and (planes := _returns_planes_first(*built, manifest.fields)) is not False:
        corrected = None
        if planes and not keeps_order:
            # A module that adds the channel axis itself keeps its inputs.
            corrected = build_for_volumes([*features, *labels]) or build_for_volumes(labels)
        if corrected:
            logger.info(f"the module takes the channels of its input for space; {AS_SPACE}")
        else:
            logger.routed_warning(f"{_describe_planes(task)}; {AS_SPACE}, and start a new run")
        built = corrected or built
    if note := doubt_series_order(built[0].spec, config.model.name, features):
        logger.info(note)
    return built


def _moves_last_axis(task: Task, model: Model, *, is_certain: bool) -> bool | None:
    """Return whether a module for cubes takes its second axis for space; None if unknown."""
    shape, output = task.spec.features[0].shape, model.ends.output_shape
    if model.layers[0].kind != TORCH or len(set(shape)) > 1 or output[:-1] != shape:
        return False
    if is_certain:
        return True
    # The module may move that axis back itself. Only a box tells.
    box = (*shape[:-1], 2 * shape[-1])
    if not task.spec.apart and len(task.spec.features) == 1:
        with suppress(ConfigError):
            return model.layers[0].output_shape(box)[:-1] == to_torch_order(box)
    return None


def _describe_cubes(task: Task) -> str:
    return (
        f"the module gets the last axis of {task.spec.feature_names!r} second, as channels, but "
        "the label keeps its order"
    )


def check_cubes(config: Config, manifest: Manifest, task: Task, model: Model) -> None:
    """Reject cubes whose output may be transposed, unless `data.named_axes` decides that.

    This is for new runs. `build_task_and_model` only warns, since it cannot know of a resume yet.
    """
    checks_planes = config.data.named_axes is not False
    if checks_planes and _returns_planes_first(task, model, manifest.fields) is not False:
        remedy = f"{AS_SPACE}; if the module moves that axis last, set data.named_axes = false"
        raise ConfigError(_describe_planes(task), setting="data.named_axes", remedy=remedy)
    if config.data.named_axes is not None or task.spec.has_permutations:
        return
    volumes = find_volumes(config, *choose_model_fields(manifest, config))
    if volumes and _moves_last_axis(task, model, is_certain=False) is None:
        remedy = f"{AS_CUBES}; {AS_STORED}"
        raise ConfigError(_describe_cubes(task), setting="data.named_axes", remedy=remedy)


def _returns_planes_first(task: Task, model: Model, fields: Mapping[str, Field]) -> bool | None:
    """Return whether a module turns cubes (channel, y, x) into volumes (1, channel, y, x).

    The label is (y, x, channel), so it has the size of that output, but another order. The result
    is None if the module takes only cubes, which hide its order.
    """
    spec = task.spec
    shape = task.input_shape
    if model.layers[0].kind != TORCH or spec.apart or len(spec.field_names) != 2:
        return False
    is_cube = len(shape) == 3 and len(set(shape)) == 1 and spec.target.shape == shape
    if not is_cube or model.ends.output_shape != (*shape, 1):
        return False
    if any(sorted(fields[n].axis_names or ()) != ["channel", "x", "y"] for n in spec.field_names):
        return False
    box = (2 * shape[0], 2 * shape[1], shape[2])  # the module may move the axis back itself
    try:
        return model.layers[0].output_shape(box)[:-1] == to_torch_order(box)
    except ConfigError:
        return None


def _describe_planes(task: Task) -> str:
    return (
        f"the module gets the channel axis of {task.spec.feature_names!r} first and returns a "
        "volume, but the label has that axis last"
    )


def _with_setting(
    error: ConfigError, config: Config, features: Mapping[str, Field], labels: Mapping[str, Field]
) -> ConfigError:
    """Add the setting that changes the shapes to the remedy of a shape error."""
    if error.setting not in ("model", "model.name"):
        return error
    axes = [set(field.axis_names or ()) for field in features.values()]
    has_steps = any("time" in names and not names.isdisjoint(MAP_AXES) for names in axes)
    if has_steps and not takes_maps(config) and config.task.name != "rollout":
        advice = 'data.layout = "axes" turns time steps into channels'
    elif takes_channels_first(config):
        return error
    elif config.data.arranges_axes and arrange_fields(config, features, labels, volumes=False):
        advice = AS_STORED
    else:
        return error
    return error.replace(remedy=f"{error.remedy}; {advice}")


def check_volume(task: Task, model: Model) -> None:
    """Reject a module whose cubes fit the label only because their axes are equally long."""
    space = task.input_shape[:-1]
    is_cube = len(space) > 2 and len(set(space)) == 1 and model.layers[0].kind == TORCH
    if is_cube and model.ends.output_shape == space == squeeze(task.spec.target.shape):
        raise ConfigError(
            "the module returns a volume without a channel axis, so its first spatial axis would "
            "be taken for the channels and moved last",
            setting="model.name",
            remedy="return (n, 1, ...)",
        )


def describe_shapes(task: Task, model: Model, fields: Mapping[str, Field]) -> str:
    """Return the shapes and axes that the model gets and returns; "" if they are plain vectors."""
    spec = task.spec
    if len(task.input_shape) < 2 and not spec.apart:
        return ""
    is_module = model.layers[0].kind == TORCH

    def describe(shape: tuple[int, ...], joined: Sequence[FieldSpec], last: str = "channel") -> str:
        first = next(field for field in joined if not field.repeated_over)
        names = _name_axes(task, first, fields, len(shape), last)
        if len(names) < len(shape):  # a static field of a rollout lacks axes of the input
            names = ()
        order = ""
        if len(joined) > 1 and len(shape) > 1 and not isinstance(task, Rollout):
            if names and names[-1] not in MAP_AXES:
                names = (*names[:-1], last)
            order = f" with {', then '.join(_describe_part(task, f, fields) for f in joined)},"
        sizes = [f"{n} {size}".strip() for n, size in zip(names or [""] * 32, shape, strict=False)]
        if spec.series_channels_first and len(sizes) == 2:
            sizes.reverse()
        return (
            f"({', '.join(['n', *(to_torch_order(tuple(sizes)) if is_module else sizes)])}){order}"
        )

    inputs = describe(task.input_shape, spec.features)
    if spec.apart:
        shapes = zip(spec.features, spec.fields.values(), strict=True)
        scalars = spec.interface.scalars if spec.interface else ()
        inputs = ", ".join(
            f"{field.name} {'(n,)' if field.name in scalars else describe(shape, [field])}"
            for field, shape in shapes
        )
    if spec.packed:
        return f"shapes: the model gets {inputs} and returns {spec.packed.structure}"
    last = "class" if spec.target.classes else "channel"
    outputs = describe(model.ends.output_shape, spec.target.fields or spec.features, last)
    return f"shapes: the model gets {inputs} and returns {outputs}".removesuffix(",")


def _describe_part(task: Task, field: FieldSpec, fields: Mapping[str, Field]) -> str:
    """Return a field's part of the joined channels, as in "t_past (time*channel 4)"."""
    shape = channel_shape(field.model_shape, task.spec.layout)
    names = _name_axes(task, field, fields, len(shape), "channel") or ("channel",)
    return f"{field.name} ({names[-1]} {shape[-1]})"


def _name_axes(
    task: Task, field: FieldSpec, fields: Mapping[str, Field], rank: int, last: str
) -> tuple[str, ...]:
    """Return the meaning of each axis of a channels-last sample of this rank; () if unknown."""
    stored: tuple[str, ...] = fields[field.name].axis_names or ()
    if not stored or field.repeated_over:
        return ()
    if isinstance(task, Rollout):
        names = [stored[axis] for axis in task.order_of(field.name)[1:]]
        return (*names[: rank - 1], last)
    if field.axes:
        axes = field.arrangement
        merged = [stored[n] for n in axes.order[len(axes.space) :]]
        names = [*(stored[n] for n in axes.spatial_axes), "*".join(merged) or last]
    else:
        has_added = len(channel_shape(field.shape, task.spec.layout)) > len(stored)
        names = [*stored, last] if has_added or last == "class" else [*stored]
    return tuple(names) if len(names) == rank else ()
