"""Chooses the task of a run, and converts stored samples to normalized model inputs."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, cast

import numpy as np
from msgspec import UNSET
from msgspec.structs import asdict, replace
from numpy.typing import ArrayLike, NDArray

from mpidl.assembly.custom_loss import has_own_loss
from mpidl.assembly.fields.arrangement import (
    Arrangement,
    arrange_fields,
    as_stack,
    has_any_space,
    rename_axes,
    takes_channels_first,
    takes_maps,
)
from mpidl.assembly.fields.channels import expand_entry
from mpidl.assembly.fields.given_scales import KEYS, read_given, scale_targets
from mpidl.assembly.normalization import may_take_pretrained
from mpidl.backend import Array, Ops
from mpidl.base.files.decoding import decode_tree
from mpidl.base.log import logger, merge_notes
from mpidl.base.usercode.code import is_code
from mpidl.config import Config, DataConfig
from mpidl.config.recommended import apply_recommended_data
from mpidl.data.schema.axes import FieldAxes, channel_shape
from mpidl.data.schema.field import Arrays, Field, Statistics, is_cut
from mpidl.data.schema.grid import NO_GRIDS, StoredGrids
from mpidl.data.schema.grid_comparison import GridComparison, compare_grids, compare_steps
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.missing import refuse_gaps
from mpidl.data.storage.described.origins_file import find_grids
from mpidl.data.storage.reader import Reader
from mpidl.errors import (
    UNDECODABLE,
    CheckpointError,
    ConfigError,
    DataError,
)
from mpidl.models.arguments import FieldArguments
from mpidl.nn import Model
from mpidl.nn.layers.containers import FieldBatch
from mpidl.task import AUTO, TASKS, FieldSpec, InputSpec, Task, TaskData, check_loss
from mpidl.task.columns import one_hot_columns
from mpidl.task.constants import find_common_space, find_constants, repeat_over
from mpidl.task.rounding import keep_constants_unscaled
from mpidl.task.spec import CUSTOM_LOSS, Tiles, normalization
from mpidl.task.transforms import make_distinct
from mpidl.task.variables import with_level_names

if TYPE_CHECKING:
    from mpidl.assembly.model_parallel import LocalRows

SIZES = {"image": ("height", "width", "channels"), "series": ("steps", "channels")}


def _find_arguments(manifest: Manifest, config: Config) -> FieldArguments | None:
    """Return the arguments of a model that gets its input fields separately; else None."""
    model = config.model.chosen
    features = [name for name, field in manifest.fields.items() if field.role == "feature"]
    arguments: FieldArguments | None = getattr(model, "arguments", None)
    wanted = config.data.feature or [n for n, f in manifest.fields.items() if f.role != "label"]
    has_several = not isinstance(wanted, str) and len(wanted) > 1
    if has_several and hasattr(model, "find_arguments"):
        arguments = model.find_arguments(asdict(config.model.options))
    if arguments is not None or config.data.feature or config.task.name == "rollout":
        return arguments
    # `forward(x, mask=None)` takes one array, unless the dataset has features of both names.
    arguments = getattr(model, "all_arguments", None)
    chosen = arguments.choose(features, None) if arguments else ()
    return arguments if len(chosen) > 1 and set(chosen) <= set(features) else None


def choose_model_fields(
    manifest: Manifest, config: Config
) -> tuple[dict[str, Field], dict[str, Field]]:
    """Return the features and the labels of a run, by name.

    Raises:
        DataError: The dataset lacks a field that the run needs.
    """
    where = ", ".join(config.data.folders)
    arguments = _find_arguments(manifest, config)
    wanted = config.data.feature
    if config.task.name != AUTO:
        wanted = TASKS[config.task.name].choose_features(config.task.options, manifest, wanted)
    if arguments is not None:
        inputs = [name for name, field in manifest.fields.items() if field.role == "feature"]
        wanted = arguments.choose(inputs, wanted)
    features = _choose(manifest, "feature", wanted, where)
    labels = _choose_labels(manifest, config, features, where)
    if both := [name for name in labels if name in features]:
        what = f"{both[0]!r} cannot be both the feature and the label: a model would only copy it"
        remedy = "set data.feature and data.label to different fields"
        raise DataError(what, where=where, setting="data.label", column=both[0], remedy=remedy)
    fields = rename_axes(config, manifest, features | labels)
    return {name: fields[name] for name in features}, {name: fields[name] for name in labels}


def choose_task(
    manifest: Manifest,
    config: Config,
    reader: Reader | None = None,
    *,
    levels: Mapping[str, Statistics] | None = None,
    volumes: bool = False,
    stacks: Collection[str] = (),
    is_unpaired: bool = False,
) -> Task:
    """Determine the task of a run: its features, labels, layout and normalization.

    Args:
        manifest: The manifest of the training data. It supplies what `config` leaves unset.
        config: The run configuration. Its model decides whether a 2-D field is an image or a time
            series.
        reader: The training data, whose coordinates name the levels of the targets.
        levels: See `Arrangement`. Without them, such levels share their statistics.
        volumes: See `arrange_fields`.
        stacks: The fields whose channels are the first spatial axis of a volume.
        is_unpaired: Choose the task `custom_loss`, because no output fits the label.

    Raises:
        DataError: The dataset lacks a field that the run needs.
        ConfigError: The model, the task or the loss does not fit the data.
    """
    config = apply_recommended_data(config)
    data = config.data
    where = ", ".join(data.folders)
    stored = choose_model_fields(manifest, config)
    manifest = replace(manifest, fields=manifest.fields | stored[0] | stored[1])
    refuse_gaps(manifest, [*stored[0], *stored[1]], where)
    axes = arrange_fields(config, *stored, volumes=volumes)
    axes |= {name: as_stack(manifest.fields[name], axes.get(name)) for name in stacks}
    arrangement = Arrangement(axes, {n: s for n, s in (levels or {}).items() if n not in stacks})
    features, labels = map(arrangement.view, stored)
    is_apart = _find_arguments(manifest, config) is not None
    constants = [] if is_apart or config.task.name == "rollout" else find_constants(stored[0])
    gridded = {name: field for name, field in features.items() if name not in constants}
    name, options = config.task.decide(config.loss.name, gridded or features, labels, manifest.plan)
    if is_unpaired or _lacks_task(config, name, TaskData(features, labels, "image", where)):
        name, options = CUSTOM_LOSS, config.task._options_for(CUSTOM_LOSS)
    check_loss(name, config.loss.name)
    if config.task._has_open_options and name != "regression":
        logger.info(f"task.normalize has no effect: the task is {name}, not regression")
    layout, specs = _describe_features(config, features, labels, arrangement, constants)
    described = stored[0] if name == "rollout" else features  # a rollout arranges its own frames
    target = TASKS[name].describe_targets(options, TaskData(described, labels, layout, where))
    spec = InputSpec(name, specs, target, layout, is_apart, manifest.plan).with_grids(
        manifest.grids
    )
    if takes_channels_first(config):
        spec = replace(spec, series_channels_first=True)
    if data.tile:
        spec = replace(spec, tiles=Tiles(data.tile, data.tile_margin))
    spec = arrangement.apply(spec, manifest.fields)
    if name == "rollout":
        from mpidl.task.rollout import Rollout

        spec = Rollout.with_axes(
            options,
            spec,
            stored[0],
            moves_channels=takes_maps(config),
            trusts_names=has_any_space(config),
        )
    are_normalized = name == "regression" and options.normalize is not False
    spec = scale_targets(spec, data, are_normalized=are_normalized)
    if data.tensors:
        from mpidl.assembly.fields.tensors import scale_tensors

        spec = scale_tensors(spec, data.tensors, manifest.fields)
    spec = keep_constants_unscaled(_as_learned(spec, config))
    spec = _without_limits(_with_input_options(spec, data, features, where), config)
    task = TASKS[name](options, _name_targets(spec, manifest, reader))
    if data.spatial_weights and reader is not None:
        from mpidl.assembly.fields.spatial_weights import with_spatial_weights

        task = with_spatial_weights(task, data.spatial_weights, reader)
    task.maximized = config.task.maximize
    task.note_absent_classes(labels, logger.info)
    if data.layout in SIZES and all(len(field.shape) != 2 for field in stored[0].values()):
        names, shape = task.spec.feature_names, specs[0].shape
        logger.info(f"data.layout has no effect: samples of {names!r} have the shape {shape}")
    _check_dimensions(task, config.model.name, config.model.chosen.samples, where)
    return task


def _without_limits(spec: InputSpec, config: Config) -> InputSpec:
    """Return `spec` without the sentinel limits of trusted fields, and of private data."""
    names = spec.field_names if config.privacy.is_on else config.data.trust_fields or ()
    features, labels = (
        tuple(replace(f, sentinel_limits=UNSET) if f.name in names else f for f in fields)
        for fields in (spec.features, spec.target.fields)
    )
    return replace(spec, features=features, target=replace(spec.target, fields=labels))


def _has_own_module_and_loss(config: Config) -> bool:
    return is_code(config.model.name) and has_own_loss(config.loss)


def _are_tokens(features: Mapping[str, Field]) -> bool:
    return all(len(f.shape) == 1 and f.classes is not None for f in features.values())


def _lacks_task(config: Config, name: str, data: TaskData) -> bool:
    """Return whether only a custom loss can use these labels, and log why."""
    if config.task.name != AUTO or config.task.prediction is not None:
        return False
    if name == "language_model" and not _are_tokens(data.features):
        text = "there is no label, so the loss gets the model's inputs as its targets"
    elif name == "classification" and _has_own_module_and_loss(config):
        try:
            TASKS[name].describe_targets(TASKS[name].Options(), data)
            return False
        except DataError as error:
            text = f"{error.what}, so the loss gets the stored labels (task.name chooses a task)"
    else:
        return False
    logger.info(f"{text}. The task is {CUSTOM_LOSS!r}, whose only metric is the loss")
    return True


def _with_input_options(
    spec: InputSpec, data: DataConfig, features: Mapping[str, Field], where: str
) -> InputSpec:
    """Return `spec` with recognizable imputed values and with dtypes, if the run needs them."""
    if data.flag_missing is True or data.forward_fill is True:
        marked = (replace(field, missing=make_distinct(field.missing)) for field in spec.features)
        spec = replace(spec, features=tuple(marked))
    _check_exact(data, spec, where)
    if spec.apart and not data.legacy_inputs:
        typed = (_with_dtype(field, features[field.name], data) for field in spec.features)
        spec = replace(spec, features=tuple(typed))
    return spec


def _describe_features(
    config: Config,
    features: dict[str, Field],
    labels: dict[str, Field],
    arrangement: Arrangement,
    candidates: Collection[str],
) -> tuple[Literal["image", "series"], tuple[FieldSpec, ...]]:
    """Return the layout and the inputs, of which `candidates` may become constant channels."""
    gridded = {name: field for name, field in features.items() if name not in candidates}
    layout = _choose_layout(config, gridded, labels, arrangement)
    space = find_common_space(gridded, {name: features[name] for name in candidates}, layout)
    if not space:
        layout = _choose_layout(config, features, labels, arrangement)
    if config.data.layout == "image" and layout != "image" and not config.data.tensors:
        logger.info('data.layout = "image" has no effect, because an axis is named as channels')
    if config.data.std is None:
        _note_constants(features)
    specs = []
    for name, field in features.items():
        if space and name in candidates:
            spec = repeat_over(_describe_feature(name, field, config.data, "series", None), space)
        else:
            spec = _describe_feature(name, field, config.data, layout, arrangement.axes.get(name))
        specs.append(spec)
    return layout, tuple(specs)


def _note_constants(features: dict[str, Field]) -> None:
    notes = (
        f"the feature {name!r} is {field.statistics.mean:g} in all samples: nothing can be learned "
        "from it"
        for name, field in features.items()
        if field.classes is None and field.statistics is not None and field.statistics.std == 0
    )
    for note in merge_notes(notes):
        logger.info(note)


def _choose_layout(
    config: Config, features: dict[str, Field], labels: dict[str, Field], arrangement: Arrangement
) -> Literal["image", "series"]:
    """Return whether the fields with two axes are grayscale images, or series with channels."""
    takes, layout = config.model.chosen.samples, config.data.layout
    flat = {name: field for name, field in features.items() if len(field.shape) == 2}
    if has_any_space(config) and config.task.name != "rollout":
        has_lines = any(len(axes.space) == 1 for axes in arrangement.axes.values())
        is_named = any(field.axis_names == ("time", "channel") for field in flat.values())
        if has_lines or (is_named and "image" not in (layout, takes)):
            return "series"
    matrices = [name for name, field in (features | labels).items() if len(field.shape) == 2]
    if any(any(expand_entry(entry, matrices).values()) for entry in config.data.tensors or ()):
        return "series"
    if layout == "image":
        return "image"
    if takes_channels_first(config):
        return "series"
    if "series" in (layout, takes) or not flat.keys().isdisjoint(arrangement.axes):
        return "series"
    if takes != "any" or not flat:
        return "image"
    if len(flat) == len(features) and all(map(is_cut, flat.values())):
        return "series"
    if is_code(config.model.name):  # custom models declare no layout
        from mpidl.config.suggest.facts import choose_layout

        if choose_layout(next(iter(flat.values())), labels) == "series":
            return "series"
    return "image"


def _name_targets(spec: InputSpec, manifest: Manifest, reader: Reader | None) -> InputSpec:
    """Add the names that metrics and pictures need to targets with several fields or axes."""
    targets = spec.features if spec.task == "rollout" else spec.target.fields
    is_single = len(targets) == 1 and math.prod(targets[0].shape) == 1
    if is_single or spec.task not in ("regression", "segmentation", "rollout"):
        return spec
    has_levels = any("channel" in (manifest.fields[f.name].axis_names or ()) for f in targets)
    grids = NO_GRIDS
    if has_levels and reader is not None:
        grids = find_grids(Path(reader.place), reader.manifest)
    named = tuple(
        with_level_names(field, manifest.fields[field.name], manifest.plan, grids.fields)
        for field in targets
    )
    if spec.task == "rollout":
        return replace(spec, features=named)
    return replace(spec, target=replace(spec.target, fields=named))


def _check_exact(data: DataConfig, spec: InputSpec, where: str) -> None:
    """Reject names in `data.exact` that would have no effect."""
    known = spec.fields if spec.apart and not data.legacy_inputs else {}
    if unknown := [name for name in data.exact or () if name not in known]:
        raise ConfigError(
            f"data.exact lists {unknown[0]!r}, which is not a separate input argument of the model",
            where=where,
            setting="data.exact",
            remedy=f"choose from {', '.join(known)}"
            if known
            else "remove data.exact; data.mean = 0 and data.std = 1 leave all inputs unchanged",
        )


def _with_dtype(spec: FieldSpec, field: Field, data: DataConfig) -> FieldSpec:
    """Return `spec` with the dtype (float, integer or mask) in which the model gets the field."""
    is_mask, is_bytes = _is_mask(field), field.dtype == "uint8"
    if data.exact is None:
        is_unscaled = is_mask
        # Small values in bytes are codes, such as a map of regions.
        is_image = is_bytes and len(field.shape) > 1 and (field.extent or (0, 255))[1] > 127
        is_integer = not is_image or field.classes is not None
    else:
        is_unscaled = is_integer = spec.name in data.exact
    spec = spec.unscaled() if is_unscaled else spec
    if not is_integer or np.dtype(field.dtype).kind == "f" or field.missing:
        return replace(spec, dtype="float")
    return replace(spec, dtype=("bool" if is_bytes else "mask") if is_mask else "int64")


def _is_mask(field: Field) -> bool:
    """Return whether all values of a field are 0 or 1."""
    if field.extent is None or field.statistics is None or not set(field.extent) <= {0, 1}:
        return False
    # Values in [0, 1] have this variance only if none lies between the two ends.
    mean, std = field.statistics.mean, field.statistics.std
    is_binary = math.isclose(std**2, mean * (1 - mean), rel_tol=1e-5, abs_tol=1e-12)
    return is_binary or np.dtype(field.dtype).kind != "f"


def read_learned_spec(config: Config) -> InputSpec | None:
    """Return the spec of the checkpoint `model.weights`, if there is one.

    If that file is gone, a checkpoint of the run itself has what the run has taken from it.
    """
    from mpidl.checkpoint import list_checkpoints

    path = Path(config.model.weights or "")
    if path.suffix != ".h5":
        return None
    if not path.exists():  # a new run fails when it loads the weights
        for checkpoint in list_checkpoints(Path(config.train.output) / "checkpoints"):
            with suppress(CheckpointError):
                return read_checkpoint_spec(checkpoint)
    return read_checkpoint_spec(path)


def read_checkpoint_spec(path: Path) -> InputSpec | None:
    """Return the spec of a checkpoint; None if it is that of a loop."""
    from mpidl.checkpoint import read_input_spec
    from mpidl.checkpoint.file.reader import open_checkpoint, read_meta

    with open_checkpoint(path) as file:
        meta = read_meta(file, path)
    if meta.network and meta.is_hand_built and not meta.network.has_normalization:
        return None
    return read_input_spec(meta, str(path)) if meta.inputs else None


def read_learned_grids(config: Config) -> StoredGrids | None:
    """Return the grids of `model.weights`, if that checkpoint or export has any."""
    path = Path(config.model.weights or "")
    if not path.is_file():  # a resumed run may not need it any more
        return None
    if path.suffix == ".safetensors":
        from mpidl.models.weights.safetensors import read_preprocessing

        with suppress(*UNDECODABLE, KeyError):
            return decode_tree(read_preprocessing(path)["grids"], StoredGrids)
    learned = read_learned_spec(config)
    return learned.grids or None if learned else None


def warn_of_other_grids(now: InputSpec, before: InputSpec, owner: str = "the checkpoint") -> None:
    """Log a warning if the training data has other coordinates than a trained model."""
    if not (now.grids and before.grids):
        return
    findings = GridComparison(different=compare_steps(now.grids, before.grids))
    for name, grid in now.grids.fields.items():
        findings.include(compare_grids(grid, before.grids.fields.get(name, grid), aligns=False))
    for text in findings.warnings("data.train", owner):
        logger.info(text)


def _as_learned(spec: InputSpec, config: Config) -> InputSpec:
    """Return `spec` with the normalization stored in the checkpoint `model.weights`, if any."""
    if config.data.mean is not None or config.data.std is not None:
        return spec
    learned = read_learned_spec(config)
    if learned is None:
        return spec
    if may_take_pretrained(config, spec) and may_take_pretrained(config, learned):
        first = learned.features[0]  # it may have a pretrained model's value for each channel
        if len(first.mean) > len(spec.features[0].mean):
            spec = replace(
                spec, features=(replace(spec.features[0], mean=first.mean, std=first.std),)
            )
    return spec.normalized_as(learned)


def _choose(
    manifest: Manifest,
    role: Literal["feature", "label"],
    wanted: str | tuple[str, ...] | None,
    where: str,
) -> dict[str, Field]:
    """Return the requested feature or label fields, by name."""
    names = [wanted] if wanted is None or isinstance(wanted, str) else list(wanted)
    chosen = [manifest.field_with_role(role, name, where) for name in names]
    return {name: manifest.fields[name] for name in chosen}


def _choose_labels(
    manifest: Manifest, config: Config, features: dict[str, Field], where: str
) -> dict[str, Field]:
    """Return the label fields; none for a self-supervised task."""
    wanted, task = config.data.label, config.task.name
    if task != AUTO and not TASKS[task].needs_label:
        return {}
    labelled = wanted is not None or any(f.role == "label" for f in manifest.fields.values())
    if not labelled and task in (AUTO, CUSTOM_LOSS):
        is_autoencoder = config.task.prediction is None and _has_own_module_and_loss(config)
        if is_autoencoder or (task == AUTO and _are_tokens(features)):
            return {}
    return _choose(manifest, "label", wanted, where)


def _check_dimensions(task: Task, model: str, takes: str, where: str) -> None:
    """Reject samples whose number of axes the model does not support."""
    shape, spec = task.input_shape, task.spec
    if takes == "any" or len(shape) == len(SIZES[takes]):
        return
    if takes == "series" and task.gives_tokens:
        return  # (t,), which such a model embeds
    wanted = f"{takes if takes == 'series' else takes + 's'} ({', '.join(SIZES[takes])})"
    plain = len(spec.features[0].shape) == 2
    other = f'set data.layout = "{takes}", or ' if plain else ""
    raise ConfigError(
        f"{model!r} takes {wanted}, but samples of {spec.feature_names!r} have the shape {shape}",
        where=where,
        setting="model.name",
        remedy=f"{other}choose another model: mlp takes any samples",
    )


def _describe_feature(
    name: str, field: Field, data: DataConfig, layout: str, axes: FieldAxes | None
) -> FieldSpec:
    """Return a feature with its mean and std: from the settings, else from the dataset."""
    spec = FieldSpec.of(name, field)
    if field.classes is not None and field.role == "feature":
        return spec  # tokens
    # bytes are pixels, which share their units; channels of real values may have any
    channels = data.normalize == "channel" or (
        data.normalize == "auto" and np.dtype(field.dtype).kind == "f"
    )
    mean, std = normalization(field, layout, channels=channels)
    count = channel_shape(field.shape, layout)[-1]
    given_mean, given_std = (read_given(data, key, spec, count, axes) for key in KEYS)
    if given_mean is None and given_std is None and not data.standardize_one_hot:
        # Standardizing would turn a rare category into an outlier.
        unscaled = set(one_hot_columns(field.columns, mean, std))
        mean = tuple(0.0 if place in unscaled else value for place, value in enumerate(mean))
        std = tuple(1.0 if place in unscaled else value for place, value in enumerate(std))
    mean, std = given_mean or mean, given_std or std
    is_list = any(not isinstance(value, float | int | None) for value in (data.mean, data.std))
    if len(std) == 1 and (is_list or not data.legacy_inputs):  # see `Scale`
        std *= len(mean)
    if is_list and len(mean) == 1:
        mean *= len(std)
    return replace(spec, mean=mean, std=std)


class Inputs:
    """Convert the arrays of a reader to model inputs and targets, in buffers that are reused.

    Args:
        task: Defines the input and target fields.
        model: Determines the dtype and the backend.
        rows: The rows of each sample that this rank reads. If None, whole samples.
    """

    def __init__(self, task: Task, model: Model, rows: LocalRows | None = None) -> None:
        self.task = task = task if rows is None else rows.task
        self.model = model
        self.rows = rows
        self.spec = task.spec
        self.ops = model.ops
        task.dtype = model.parameters.dtype
        # A float64 PyTorch module has float32 probabilities, unless `train.precision` is set.
        if model.runtime.precision == "float64" or not model.autocasts:
            task.probability_dtype = task.dtype.name
        self.ids = model.ends.takes_ids
        self.dtype = np.dtype(np.int64 if self.ids else model.parameters.compute_dtype)
        if self.spec.fitted.skip:
            self.dtype = model.parameters.dtype  # see `SkipPath`
        self._space = self.ops.workspace()
        self._scales = [Scale(field.mean, field.std, self.ops) for field in task.input_fields]

    @property
    def scalar(self) -> tuple[float, float] | None:
        """The input normalization as (scale, shift); None if it varies by field or channel."""
        first = self._scales[0]
        return (
            (first.scale, first.shift) if len(self._scales) == 1 and first.scales is None else None
        )

    def features(self, arrays: Arrays) -> Array:
        """Return a batch's model inputs on the device: normalized values, or token IDs.

        A PyTorch module with several inputs gets a `FieldBatch`, which stands in for the array.

        Args:
            arrays: The fields of a batch, (n, *field shape).
        """
        raw = self.task.features(arrays)
        if self.spec.apart and self.model.layers[0].field_shapes:
            return cast(Array, self._fields(raw))
        x = self._space.get("x", self.task.batch_shape(raw), self.dtype)
        if self.spec.apart:
            return self._fields(raw).write_rows(x)
        if self.ids:
            x[...] = self.ops.stage(np.ascontiguousarray(raw[0], np.int64), "features")
            return x
        if len(raw) == 1:
            self._scales[0].apply(self.ops.stage(raw[0], "features").reshape(x.shape), x)
            return x
        start = 0
        for part in self._fields(raw).arrays.values():
            x[..., start : start + part.shape[-1]] = part
            start += part.shape[-1]
        return x

    def _fields(self, raw: list[NDArray[Any]]) -> FieldBatch:
        """Copy each input field to the device, as normalized floats or as unchanged integers."""
        parts = {}
        for index, (field, values) in enumerate(zip(self.spec.features, raw, strict=True)):
            shape = (len(values), *channel_shape(values.shape[1:], self.spec.layout))
            dtype = np.dtype(np.int64) if field.is_integer else self.dtype
            part = parts[field.name] = self._space.get(f"x{index}", shape, dtype)
            values = _as_integers(values, field) if field.is_integer else values
            staged = self.ops.stage(values, f"features{index}").reshape(shape)
            if field.is_integer:
                part[...] = staged
            else:
                self._scales[index].apply(staged, part)
        return FieldBatch(parts)

    def targets(self, arrays: Arrays) -> Array:
        """Return the targets on the device: int64 classes, or values in `task.dtype`.

        Args:
            arrays: The fields of a batch, (n, *field shape).
        """
        values = self.task.targets(arrays)
        buffer = self._space.get("targets", values.shape, values.dtype)
        buffer[...] = self.ops.stage(values, "targets")
        return buffer


def _as_integers(values: NDArray[Any], field: FieldSpec) -> NDArray[np.int64]:
    """Convert values to int64, and raise if the conversion would change any value."""
    with np.errstate(invalid="ignore"):
        converted = values.astype(np.int64 if field.dtype == "int64" else np.bool_, copy=False)
    if converted is not values and (is_changed := converted != values).any():
        raise DataError(
            f"the model takes {field.name!r} as {field.dtype}, but got {values[is_changed][0]}",
            column=field.name,
            remedy="give integers, and 0 or 1 for a mask",
        )
    return converted.astype(np.int64, copy=False)


class Scale:
    """Normalization by a scalar or per-channel mean and standard deviation.

    Args:
        mean: One number, or one for each channel (the last axis).
        std: A scalar, or one value per channel. With a scalar, only the first mean is used, as
            `data.legacy_inputs` requires.
    """

    def __init__(self, mean: ArrayLike, std: ArrayLike, ops: Ops) -> None:
        self.ops = ops
        scale, shift = 1.0 / np.array(std), -np.array(mean) / np.array(std)
        self.scale, self.shift = float(scale[0]), float(shift[0])
        self.scales: Array | None = None
        self._numbers = mean, std
        if len(scale) > 1:
            self.scales = ops.to_device(scale.astype(np.float32))
            kinds = map(np.dtype, ("float32", "float64"))
            self.means = {kind: ops.to_device(np.array(mean, kind)) for kind in kinds}

    @cached_property
    def _exact(self) -> list[Array]:
        return [self.ops.to_device(np.array(values, np.float64)) for values in self._numbers]

    def apply(self, raw: Array, out: Array) -> None:
        """Compute out = (raw - mean) / std. Both arrays have the same shape."""
        if out.dtype == np.float64:
            mean, std = self._exact
            self.ops.xp.subtract(raw, mean, out=out, casting="unsafe")
            out /= std
        elif self.scales is not None:
            # Subtract the mean first, to keep the precision of values far from 0.
            mean = self.means[np.result_type(raw.dtype, np.float32)]
            buffer = out if out.dtype.itemsize > 2 else None  # raw may be beyond float16
            centered = self.ops.xp.subtract(raw, mean, out=buffer, casting="unsafe")
            self.ops.xp.multiply(centered, self.scales, out=out, casting="unsafe")
        elif raw.dtype == np.uint8:
            self.ops.scale_u8(raw, out, self.scale, self.shift)
        else:
            self.ops.scale_float(raw, out, self.scale, self.shift)
