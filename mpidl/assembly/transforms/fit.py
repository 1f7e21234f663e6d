"""Checks the settings that request transforms, and fits them or takes them from a checkpoint."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from mpidl import checkpoint as ckpt
from mpidl.assembly.baselines.fitting import list_row_samples, read_training_sample
from mpidl.assembly.baselines.groups import read_sample_groups
from mpidl.assembly.baselines.linear_limits import (
    MAX_LINEAR_OUTPUTS,
    find_dense_obstacle,
    list_fit_limits,
)
from mpidl.assembly.baselines.ridge import Matrix
from mpidl.assembly.inputs import read_checkpoint_spec, read_learned_spec
from mpidl.assembly.transforms.log import NOTHING_WIDE, fit_logs, name_logs
from mpidl.assembly.transforms.skip import (
    CHANGE,
    LINEAR_PATH,
    UNFITTED_DENSE_PATH,
    count_row_values,
    find_change_obstacle,
    find_linear_obstacle,
    fit_skip,
    list_rows,
)
from mpidl.assembly.transforms.table import fit_table
from mpidl.base.log import logger
from mpidl.config import Config
from mpidl.config.features import RunFeatures
from mpidl.data.schema.field import Arrays, is_cut
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.ranges import Indices, Ranges
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError
from mpidl.task import FieldSpec, InputSpec, Task
from mpidl.task.log_scale import LOG, FittedLog, read_log_request
from mpidl.task.transforms import InputTransforms

FORWARD_FILL = "data.forward_fill"
FLAG_MISSING = "data.flag_missing"
ROBUST = "data.robust"
RAMPS = "data.ramps"
TABLE_SETTINGS = ROBUST, RAMPS, FLAG_MISSING
BY_COMPONENT = ROBUST, RAMPS, LINEAR_PATH, CHANGE
WINDOWS = 8  # that are drawn from each trajectory
MAX_ROW_VALUES = 1 << 22
THINNING = 3  # odd, because most grids have an even width


def _find_task_obstacle(setting: str, task: Task, manifest: Manifest) -> str:
    """Return what a setting requires and the task lacks, or ""."""
    features = task.spec.features
    fields = manifest.fields
    if setting == LOG:
        return "inputs or targets of real numbers" if task.gives_tokens else ""
    if task.spec.apart or any(fields[field.name].classes for field in features):
        return "a model with one input of real numbers"
    if setting == CHANGE:
        return find_change_obstacle(task)
    if setting == LINEAR_PATH:
        return find_linear_obstacle(task, manifest.samples)
    if setting in (FORWARD_FILL, FLAG_MISSING):
        dtypes = {fields[field.name].dtype for field in features if field.missing}
        if not dtypes or not dtypes <= {"float32", "float64"}:
            return "float32 or float64 inputs that may have missing values (--missing mean)"
    if setting == FORWARD_FILL:
        if task.draws or not any(map(is_cut, features)):
            return "labeled windows of a series (--frames)"
    elif task.draws or any(len(f.shape) > 1 or is_cut(f) or f.repeated_over for f in features):
        return "samples that are vectors, such as the rows of a table"
    return ""


def find_run_obstacle(setting: str, config: Config, task: Task, manifest: Manifest) -> str:
    """Return what a setting requires and the run lacks, or ""."""
    data = config.data
    if "train" in data.custom_splits:
        return "a stored training set (mpidl shard)"
    if setting in (ROBUST, LOG) and _has_given_scales(config) and not read_learned_spec(config):
        return "that data.mean and data.std are not set, because it replaces them"
    if data.tensors and setting in BY_COMPONENT:
        return "that data.tensors is not set, because it treats each component differently"
    if data.tensors and setting == LOG and not read_log_request(data.log):
        return "the names of its values, because the components of data.tensors must stay linear"
    obstacle = _find_task_obstacle(setting, task, manifest)
    learned = read_learned_spec(config) if obstacle and setting == LINEAR_PATH else None
    if learned and setting in select_transferable(learned, task.spec).settings:
        return ""  # it is not fitted again, so the limits of a fit do not apply
    return obstacle


def _has_given_scales(config: Config) -> bool:
    return config.data.mean is not None or config.data.std is not None


def _check_settings(config: Config, task: Task, manifest: Manifest) -> None:
    for setting in config.transform_settings:
        if obstacle := find_run_obstacle(setting, config, task, manifest):
            what = f"{setting} requires {obstacle}"
            raise ConfigError(what, setting=setting, remedy=f"remove {setting}")


def fit_transforms(config: Config, task: Task, training: Reader | Mixture) -> InputTransforms:
    """Return the transforms that the settings request. Not collective.

    Raises:
        ConfigError: A setting does not apply to the task, or differs from that of `model.weights`.
    """
    from threadpoolctl import threadpool_limits

    _check_settings(config, task, training.manifest)
    settings = config.transform_settings
    if learned := read_learned_spec(config):
        if (replacing := settings.keys() & {ROBUST, LOG}) and _has_given_scales(config):
            logger.info(
                f"data.mean and data.std have no effect: model.weights has {max(replacing)}"
            )
        _check_log_request(config, learned, "model.weights")
        return _inherit(learned, task.spec, settings)
    transforms = InputTransforms(settings)
    if LOG in settings:
        transforms = _add_logs(transforms, config, task, training)
        task = task.with_transforms(transforms)
    has_table = not settings.keys().isdisjoint(TABLE_SETTINGS)
    if has_table and (teacher := read_teacher_spec(config)):  # it gets the student's inputs
        transforms = replace(transforms, table=select_transferable(teacher, task.spec).table)
    fits_table = has_table and transforms.table is None
    fits_skip = CHANGE in settings or LINEAR_PATH in settings
    RunFeatures(config).check({"fitting": fits_table or fits_skip})
    if fits_table:
        batches = [arrays for _, arrays in _read_batches(task, training)]
        arrays = {name: np.concatenate([batch[name] for batch in batches]) for name in batches[0]}
        table = fit_table(task.spec, arrays, config.data)
        transforms = replace(transforms, table=table)
    if fits_skip:
        task = task.with_transforms(transforms)
        _check_settings(config, task, training.manifest)  # there may be more inputs now
        linear = LINEAR_PATH in settings
        use_groups = linear and bool(config.data.use_groups)
        if _connects_all_points(config, task, training.manifest):
            task = task.with_transforms(replace(transforms, skip=UNFITTED_DENSE_PATH))
        x, y, groups = read_fitting_rows(task, training, use_groups=use_groups)
        if linear:
            available = len(training) * math.prod(task.input_shape) // x.shape[1]
            for limit in list_fit_limits(LINEAR_PATH, task, x, y, available):
                logger.info(limit)
        # The number of ranks sets the number of BLAS threads, which would change the rounding.
        with threadpool_limits(1):
            skip = fit_skip(task, x, y, change=CHANGE in settings, linear=linear, groups=groups)
        transforms = replace(transforms, skip=skip)
    return transforms


def _add_logs(
    transforms: InputTransforms, config: Config, task: Task, training: Reader | Mixture
) -> InputTransforms:
    request = read_log_request(config.data.log)
    if teacher := read_teacher_spec(config):  # both models get the same inputs
        _check_log_request(config, teacher, "task.distill.run")
        logs = select_transferable(teacher, task.spec).log
    elif logs := fit_logs(task, training, request):
        logger.info(f"on a logarithmic scale ({LOG}): {name_logs(task, training.manifest, logs)}")
    elif not request:
        logger.info(f"{LOG} has no effect: {NOTHING_WIDE}")
    return replace(transforms, log=logs or UNSET, log_request=request or UNSET)


def _check_log_request(config: Config, trained: InputSpec, source: str) -> None:
    if not trained.fitted.follows_log_request(read_log_request(config.data.log)):
        what = f"{LOG} must have the value with which the model of {source} was trained"
        raise ConfigError(what, setting=LOG, remedy=f'set {LOG} = "auto"')


def _connects_all_points(config: Config, task: Task, manifest: Manifest) -> bool:
    """Return whether the linear path of a field is dense, like its network and its baseline."""
    if config.model.name != "mlp" or CHANGE in config.transform_settings:
        return False
    return not find_dense_obstacle(task, manifest)


def _inherit(learned: InputSpec, spec: InputSpec, settings: dict[str, int]) -> InputTransforms:
    """Return the transforms of pretrained weights, which are meaningless with any others."""
    transforms = select_transferable(learned, spec)
    if transforms.settings == settings:
        return transforms
    if learned.fitted.settings == settings:
        raise ConfigError(
            f"the model was trained with {', '.join(settings)}, which are fitted to other inputs "
            "or targets than this dataset has",
            setting="model.weights",
            remedy='set them to "auto", or train without model.weights',
        )
    name = min(transforms.settings.items() ^ settings.items())[0]
    what = f"{name} must have the value with which the model of model.weights was trained"
    raise ConfigError(what, setting=name, remedy=f'set {name} = "auto"')


def select_transferable(learned: InputSpec, spec: InputSpec) -> InputTransforms:
    """Return the transforms of a trained model that fit the inputs and targets of a new run."""
    transforms = learned.fitted

    def list_shapes(each: InputSpec) -> list[tuple[int, ...]]:
        return [field.model_shape for field in each.features]

    def describe_skip(each: InputSpec) -> list[object]:
        if not transforms.fixes_shape:
            return [each.task, len(each.features), each.shape[-1]]
        return [each.task, list_shapes(each), each.target.shape, each.target.classes]

    if transforms.table and list_shapes(learned) != list_shapes(spec):
        return InputTransforms()
    has_same_targets = describe_skip(learned) == describe_skip(spec) if transforms.skip else True
    if transforms.log:
        inputs = _match_logs(transforms.log, learned.features, spec.features)
        if inputs is None:
            return InputTransforms()
        labels = spec.target.fields if spec.task == learned.task else ()
        targets = _match_logs(transforms.log, learned.target.fields, labels)
        has_same_targets &= targets is not None
        transforms = replace(transforms, log=inputs | (targets or {}) or UNSET)
    if transforms.skip and not has_same_targets:
        kept = {k: v for k, v in transforms.settings.items() if k not in (CHANGE, LINEAR_PATH)}
        return replace(transforms, settings=kept, skip=None)
    return transforms


def _match_logs(
    logs: Mapping[str, FittedLog], trained: Sequence[FieldSpec], fields: Sequence[FieldSpec]
) -> dict[str, FittedLog] | None:
    """Return the scales of `trained` under the names of `fields`; None if their channels differ."""

    def count_channels(field: FieldSpec) -> tuple[int, int]:
        return len(field.without_log().mean), len(field.columns)

    if not any(field.log for field in trained):
        return {}
    if list(map(count_channels, trained)) != list(map(count_channels, fields)):
        return None
    return {new.name: logs[old.name] for old, new in zip(trained, fields, strict=True) if old.log}


def read_teacher_spec(config: Config) -> InputSpec | None:
    """Return the spec of the teacher of `task.distill`, if the run has one."""
    if not config.task.distill.run:
        return None
    return read_checkpoint_spec(ckpt.find(Path(config.task.distill.run)))


def _read_batches(task: Task, training: Reader | Mixture) -> Iterator[tuple[Ranges, Arrays]]:
    count = 0
    for pieces, arrays in read_training_sample(task, training, task.spec.field_names):
        numbers = count + np.arange(len(next(iter(arrays.values()))))
        count += len(numbers)
        if not task.draws:
            yield pieces, arrays
            continue
        for draw in range(WINDOWS):
            yield pieces, task.draw(arrays, numbers, (0, draw), 0)


def read_fitting_rows(
    task: Task, training: Reader | Mixture, *, use_groups: bool
) -> tuple[Matrix, Matrix, Indices | None]:
    """Return the normalized inputs, targets and groups of a bounded sample of the training data."""
    inputs: list[Matrix] = []
    targets: list[Matrix] = []
    samples: list[Indices] = []
    rows_per_sample = math.prod(task.input_shape) // count_row_values(task)[0]
    stride = 1
    for pieces, arrays in _read_batches(task, training):
        x, y = list_rows(task, arrays, stride)
        inputs.append(x)
        targets.append(y)
        if use_groups:
            samples.append(list_row_samples(pieces, rows_per_sample, stride))
        width = x.shape[1]
        if rows_per_sample > 1 and y.shape[1] > MAX_LINEAR_OUTPUTS:
            width = max(width, y.shape[1])
        if sum(map(len, inputs)) * width > MAX_ROW_VALUES:
            stride *= THINNING
            inputs = [part[::THINNING].copy() for part in inputs]
            targets = [part[::THINNING].copy() for part in targets]
            samples = [part[::THINNING].copy() for part in samples]
    groups = read_sample_groups(training, np.concatenate(samples)) if use_groups else None
    return np.concatenate(inputs), np.concatenate(targets), groups
