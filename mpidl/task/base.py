"""The task interface.

A task defines the targets, the applicable losses, the metrics and the format of predictions.
Training, evaluation, prediction, checkpoints and plots query the task instead of handling
particular losses or metrics.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, ClassVar

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.backend import accumulator
from mpidl.comm.transport import is_device
from mpidl.data.schema.field import Arrays, Field, refuse_other
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.missing import refuse_gaps
from mpidl.data.schema.plan_options import advise_on_empty_classes, name_in_source
from mpidl.errors import ConfigError, DataError, Reason, with_reason
from mpidl.log import route_messages
from mpidl.nn import Forward, Loss, LossResult, Model
from mpidl.nn.layers.skip_path import SkipPath
from mpidl.nn.layers.tiled import Tiled
from mpidl.nn.losses.base import WeightedLoss, squeeze
from mpidl.options import Section
from mpidl.task.distill import SoftLoss
from mpidl.task.limits import LimitProjection
from mpidl.task.log_metrics import MedianRelativeError, mark_as_log
from mpidl.task.log_scale import LogScale
from mpidl.task.metrics import Evaluation, Metric, Sums, is_larger_better
from mpidl.task.metrics import Scored as Scored
from mpidl.task.spec import CUSTOM, FieldSpec, InputSpec, Shape, TargetSpec, join_shapes
from mpidl.task.transforms import InputTransforms
from mpidl.task.variables import TargetVariable, list_quantities


@dataclass(frozen=True)
class TaskData:
    """The input and label fields of a dataset, from which a task derives its targets.

    Attributes:
        layout: Whether a 2-D field is an "image" or a "series"; see `DataConfig`.
        where: Path of the dataset, for error messages.
    """

    features: Mapping[str, Field]
    labels: Mapping[str, Field]
    layout: str
    where: str


class Task(ABC):
    """Base class of tasks.

    Args:
        options: The settings of the task, an instance of its `Options` class.
        spec: The inputs and targets that the model expects from a dataset.

    Attributes:
        losses: Names of the supported losses. The first is the default.
        best: The metric that selects the best checkpoint, or "loss".
        maximize: Whether larger values of the metric `best` are better.
        counts_correct: Whether training steps count correct predictions.
        needs_label: Whether the dataset must have a label.
        draws: Whether each training step uses a random part of each sample, such as a time window.
        gives_tokens: Whether the inputs are token ids of shape (t,).
        divisible: Whether model parallelism is supported, which requires a single forward pass per
            sample.
        has_rows: Whether evaluation supports spatial parallelism, in which each rank holds some
            rows of each image or grid. The metrics must be sums over these rows (see
            `Metric.join`).
        leaves_out: Whether the metrics ignore missing targets.
        declares_metrics: Whether `metric_names` is complete before the first evaluation.
        maximized: Names of the custom metrics for which larger is better (the setting
            `task.maximize`).
        soft: The loss against a teacher's outputs (soft targets), or None if the task does not
            support distillation.
    """

    class Options(Section, frozen=True):
        """Base class of the options of a task."""

    losses: ClassVar[tuple[str, ...]]
    best: str = "loss"
    maximize: bool = False
    counts_correct: ClassVar[bool] = False
    needs_label: ClassVar[bool] = True
    draws: ClassVar[bool] = False
    gives_tokens: ClassVar[bool] = False
    divisible: ClassVar[bool] = True
    has_rows: ClassVar[bool] = False
    leaves_out: ClassVar[bool] = False
    declares_metrics: ClassVar[bool] = True
    maximized: tuple[str, ...] | None = None
    probability_dtype = "float32"  # "float64" if `train.precision` is
    soft: ClassVar[type[SoftLoss] | None] = None

    def __init__(self, options: Any, spec: InputSpec) -> None:
        self.options = options
        self.spec = spec
        self.dtype: np.dtype[Any] = np.dtype(np.float32)  # set to the model's dtype later
        self.metrics = self.make_metrics()
        if self._target_log:
            self.metrics.append(MedianRelativeError(self._target_log))
        if weights := spec.target.weights:
            for metric in self.metrics:
                metric.weights = weights.values
        self._has_weights = False  # if set, the last sum is the denominator of the loss

    # --- the data ---
    @classmethod
    def choose_features(
        cls, options: Any, manifest: Manifest, wanted: str | tuple[str, ...] | None
    ) -> str | tuple[str, ...] | None:
        """Return the names of the input fields; None selects the dataset's only feature.

        Args:
            wanted: The setting `data.feature`.
        """
        return wanted

    @classmethod
    @abstractmethod
    def describe_targets(cls, options: Any, data: TaskData) -> TargetSpec:
        """Derive the target specification from the label fields of a dataset.

        Args:
            options: The settings of the task, an instance of its `Options` class.

        Raises:
            DataError: The labels are not valid for the task.
            ConfigError: A setting conflicts with the labels.
        """

    def check(self, manifest: Manifest, where: str, *, needs_label: bool = True) -> None:
        """Check that a dataset has the fields that the model expects.

        Args:
            needs_label: Also check the targets.

        Raises:
            DataError: A field is missing or differs from the training data.
        """
        for field in self.spec.features:
            field.check(manifest, where)
        with route_messages(None):  # choose_task has logged the notes
            refuse_gaps(manifest, [field.name for field in self.spec.features], where)
        if needs_label:
            self.check_targets(manifest, where)
            self._check_weights(where)
            for field in self.spec.target.fields:
                refuse_other(field.name, manifest.fields[field.name], field, where, "training")
            with route_messages(None):
                refuse_gaps(manifest, self.spec.field_names, where)

    def _check_weights(self, where: str) -> None:
        weights = self.spec.target.weights
        sizes = self.spec.target.shape or self.input_shape
        if weights and any(n not in (1, m) for n, m in zip(weights.shape, sizes, strict=True)):
            raise DataError(
                f"the targets have the shape {sizes}, but the run's weights {weights.shape}",
                file=where,
                setting="data.spatial_weights",
                remedy="compute metrics on the grid of the training data",
            )

    @abstractmethod
    def check_targets(self, manifest: Manifest, where: str) -> None:
        """Raise `DataError` if the labels of a dataset differ from the training labels."""

    @property
    def _planned_label_columns(self) -> Sequence[str]:
        return self.spec.plan.label_columns if self.spec.plan else ()

    def note_absent_classes(self, labels: Mapping[str, Field], note: Callable[[str], None]) -> None:
        """Report classes without any training sample, which the model cannot learn.

        Args:
            labels: The label fields of the training data.
        """
        ignored = getattr(self.options, "ignore", -1)
        for name, field in labels.items():
            known = field.class_names or ()
            absent = [
                f"{number} ({known[number]})" if number < len(known) else str(number)
                for number in field.absent
                if number < (self.spec.target.classes or 0) and number != ignored
            ]
            if absent not in ([], ["0"]):  # labels often count from 1
                shown = ", ".join(absent[:10]) + (", ..." if len(absent) > 10 else "")
                label = name_in_source(name, self._planned_label_columns)
                note(
                    f"{len(absent)} class(es) of {label!r} have no sample in the training data, "
                    f"and will not be learned: {shown}"
                )

    def missing_in(self, fields: Mapping[str, Field]) -> dict[str, Sequence[Any]]:
        """Return the values that replace missing elements in a dataset with these `fields`.

        Missing targets become NaN if the task can ignore them, even if the training data had no
        missing targets.
        """
        if self.spec.task == CUSTOM:
            return {name: field.instead for name, field in fields.items()}
        fill_values = dict(self.spec.missing)
        names = [target.name for target in self.spec.target.fields if target.name in fields]
        if self.leaves_out:
            fill_values |= {
                name: fields[name].instead for name in names if fields[name].present < 1
            }
        return fill_values

    @property
    def extra_fields(self) -> list[str]:
        """Return the additional fields that the metrics read if the dataset has them."""
        return []

    # --- the model ---
    @property
    def input_shape(self) -> Shape:
        """The shape of one input sample of the model."""
        return self.spec.shape

    @property
    @abstractmethod
    def output_sizes(self) -> Sequence[int]:
        """Return the candidates for the model's `outputs` argument; the first that fits is used."""

    @abstractmethod
    def fits(self, output_shape: Shape) -> bool:
        """Return whether a model's output shape is compatible with the targets."""

    def refuse_model(self, name: str, output_shape: Shape) -> ConfigError:
        """Return the error for a model whose output shape is incompatible with the targets.

        Args:
            output_shape: Output shape of one sample, for the last candidate that was built.
        """
        expected, remedy = self._expected_outputs()
        what = f"{name!r} has outputs of shape {output_shape} for a sample, but {expected}"
        target = self.spec.target
        are_numbered = target.classes and target.fields and not target.class_names
        if are_numbered and output_shape and 1 < output_shape[-1] < (target.classes or 0):
            label = name_in_source(target.fields[0].name, self._planned_label_columns)
            advice = advise_on_empty_classes(label, is_column=bool(self._planned_label_columns))
            remedy += f"; if the labels start at 1 or skip numbers, {advice}"
        error = ConfigError(what, setting="model", remedy=remedy)
        return with_reason(Reason.UNSUITABLE_OUTPUTS, error)

    def _expected_outputs(self) -> tuple[str, str]:
        """Return a description of the required output shape and a remedy, for an error message."""
        wanted = " or ".join(str((size,)) for size in self.output_sizes)
        remedy = "change the model or its options, or choose another task.name"
        return f"the task {self.spec.task!r} expects {wanted}", remedy

    @property
    def needs_input_gradient(self) -> bool:
        """Whether training needs the gradient of the inputs of the model."""
        return False

    def with_transforms(self, transforms: InputTransforms) -> Task:
        """Return the same task with fitted transforms."""
        return self._copy_with_input_spec(self.spec.with_transforms(transforms))

    def _copy_with_input_spec(self, spec: InputSpec) -> Task:
        task = type(self)(self.options, spec)
        task.maximized = self.maximized
        return task

    def with_skip(self, model: Model) -> Model | SkipPath:
        """Return the model with its skip path, if it has one."""
        skip = self.spec.fitted.skip
        return model if skip is None else SkipPath(model, skip.unpack())

    def through_steps(self, model: Model) -> Forward:
        """Return the model to call in training steps; possibly a wrapper around `model`."""
        return self.with_skip(model)

    def through_samples(self, model: Model) -> Forward:
        """Return the model to call in evaluation and prediction; possibly a wrapper."""
        tiles = self.spec.tiles
        if not tiles:
            return self.with_skip(model)
        size = self.for_model().input_shape[:-1]
        return Tiled(self.with_skip(model), self.input_shape[:-1], size, tiles.margins)

    def for_model(self) -> Task:
        """Return the task for which the model is built: that of one tile, if there are tiles.

        Raises:
            ConfigError: The task or the samples cannot be divided into such tiles.
        """
        tiles, space = self.spec.tiles, self.input_shape[:-1]
        if not tiles:
            return self
        size = tuple(map(min, tiles.size, space))
        whole = type(self)(self.options, replace(self.spec, tiles=UNSET))
        part = whole.for_part(size) if len(tiles.size) == len(space) else None
        if part is None or not part.fits((*size, part.output_sizes[0])) or self.draws:
            raise ConfigError(
                f"tiles of {list(tiles.size)} need a regression or a segmentation with a target at "
                f"each point of as many spatial axes, but the inputs are {self.input_shape}",
                setting="data.tile",
                remedy="give one size for each spatial axis, or remove the setting",
            )
        if tiles.margin is not None and 2 * tiles.margin >= min(tiles.size):
            what = f"a margin of {tiles.margin} leaves nothing of tiles of {list(tiles.size)}"
            raise ConfigError(what, setting="data.tile_margin", remedy="choose larger tiles")
        return part

    def for_part(self, size: Shape) -> Task | None:
        """Return the task for parts of the samples with this spatial shape; None if it has none."""
        shapes = {field.name: _on_grid(field, size).shape for field in self.spec.gridded_features}
        part = regrid(self, shapes)
        return part if part.input_shape == (*size, self.input_shape[-1]) else None

    def _weigh_loss(self, loss: Loss, shape: Shape) -> Loss:
        """Give a loss the spatial weights, if there are any, of targets with this shape."""
        weights = self.spec.target.weights
        if not weights or loss.is_own:
            return loss
        if not isinstance(loss, WeightedLoss):
            what = "this loss cannot apply data.spatial_weights"
            raise ConfigError(what, setting="loss.name", remedy="choose mse, mae or huber")
        if all(n in (1, size) for n, size in zip(weights.shape, shape, strict=True)):
            loss.weigh_elements(np.broadcast_to(weights.values, shape))
        return loss

    def loss_of_sample(self, loss: Loss) -> Loss:
        """Adapt the configured loss to the targets of this task."""
        return loss

    def loss_of_evaluation(self, loss: Loss) -> Loss:
        """Adapt the loss to evaluation data, whose missing targets may differ from training's."""
        self._has_weights = loss.has_weights
        return loss

    # --- batches ---
    def draw(
        self, arrays: Arrays, samples: NDArray[np.int64], place: tuple[int, int], seed: int
    ) -> Arrays:
        """Select a random part of each sample to train on; it does not depend on the rank count.

        Args:
            samples: (n,) indices of the samples in the dataset.
            place: (epoch, step within the epoch). The step distinguishes samples that occur twice
                in an epoch.
        """
        return arrays

    @property
    def input_fields(self) -> Sequence[FieldSpec]:
        """Return the shape and normalization of each array that `features` returns."""
        if self.spec.fitted.table:
            return [FieldSpec(self.spec.feature_names, self.input_shape)]  # already scaled
        return self.spec.features

    def features(self, arrays: Arrays) -> list[NDArray[Any]]:
        """Return the input arrays of a batch, before normalization."""
        spec = self.spec
        if spec.fitted.table:
            return [spec.fitted.table.encode(*spec.join_columns(arrays), self.dtype)]
        return [f.to_log(f.to_model(spec.fill_gaps(f, arrays))) for f in spec.features]

    def batch_shape(self, features: Sequence[NDArray[Any]]) -> Shape:
        """Return the shape of the training input that is assembled from `features`."""
        return (len(features[0]), *self.input_shape)

    @abstractmethod
    def targets(self, arrays: Arrays) -> NDArray[Any]:
        """Return the targets (n, ...): int64 class indices, or normalized values in `dtype`."""

    # --- results ---
    @cached_property
    def _target_log(self) -> LogScale | None:
        """The scale of `data.log` for each target channel; None if all are linear.

        Restored outputs, stored targets and baselines are on this scale. Only predictions and
        custom metrics have the data's units.
        """
        return None

    @property
    def _target_limits(self) -> LimitProjection | None:
        """The last stage of a prediction, in the data's units; None without `task.limits`."""
        limits = self.spec.target.limits
        return limits.make_projection(self.dtype) if limits else None

    def _to_data_units(self, outputs: np.ndarray) -> np.ndarray:
        """Convert a block of host outputs to float64 predictions."""
        restored: np.ndarray = self._restore_block(outputs)
        return self._target_log.invert(restored) if self._target_log else restored

    def _list_linear_targets(self) -> set[str]:
        """Return the names in the keys of metrics to which `data.log` does not apply."""
        variables = self.locate_variables()
        names = {q.name for q in list_quantities(variables, self.spec.plan) if not q.is_log}
        return names | {variable.field.name for variable in variables if not variable.field.log}

    def _is_on_log_scale(self, metric: Metric) -> bool:
        return bool(self._target_log) and getattr(metric, "_takes_log_scale", False)

    def make_metrics(self) -> list[Metric]:
        """Create the metrics for evaluation."""
        return []

    def locate_variables(self) -> list[TargetVariable]:
        """Return the place of each target field in the outputs, if they have its shape."""
        return []

    @property
    def metric_names(self) -> list[str]:
        """The names of the metrics, excluding the loss."""
        return list(self.evaluation(np.ones(self.sums)).metrics)

    def choose_best(self, metric: str) -> None:
        """Set the metric, or "loss", that selects the best checkpoint."""
        self.best, self.maximize = metric, self.is_larger_better(metric)

    def is_larger_better(self, metric: str) -> bool:
        """Return whether a metric grows as the model improves."""
        if self.maximized is None or (self.declares_metrics and metric in self.metric_names):
            return is_larger_better(metric)
        return metric in self.maximized

    def scored(self, outputs: NDArray[Any], result: LossResult, arrays: Arrays) -> Scored:
        """Combine the outputs of a batch with its targets, as input to the metrics.

        Args:
            outputs: (n, ...) model outputs on the host.
        """
        outputs = self._select_prediction(outputs)
        return Scored(self._restore_outputs(outputs), self._metric_targets(arrays), result, arrays)

    def _select_prediction(self, outputs: Any) -> Any:
        """Return the part of the model's host or device outputs that predicts the targets."""
        packed = self.spec.packed
        return packed.select(outputs) if packed else outputs

    def _list_other_outputs(self, outputs: NDArray[Any]) -> dict[str, NDArray[Any]]:
        """Return a module's further outputs by name, unchanged."""
        if (packed := self.spec.packed) is None:
            return {}
        parts = packed.structure.split(outputs)
        return {name: np.array(parts[index]) for name, index in packed.name_others().items()}

    def _restore_outputs(self, outputs: Any) -> Any:
        """Convert host or device outputs to the units of the targets, without losing precision."""
        dtype = accumulator(outputs.dtype) if is_device(outputs) else np.float64
        return outputs.astype(dtype, copy=not is_device(outputs))

    def _metric_targets(self, arrays: Arrays) -> NDArray[Any]:
        """Return the targets of a batch as the metrics compare them."""
        return self.targets(arrays)

    def _stored_targets(self, arrays: Arrays) -> NDArray[Any]:
        """Return the values of `_metric_targets` in any dtype, if possible as a view."""
        return self._metric_targets(arrays)

    def _restore_block(self, outputs: Any) -> Any:
        """Apply `_restore_outputs` to a block of outputs that have the shape of the targets."""
        return self._restore_outputs(outputs)

    @property
    def sums(self) -> int:
        """Return how many sums an evaluation accumulates: loss, sample count and metrics."""
        return 2 + sum(metric.size for metric in self.metrics) + self._has_weights

    def add(self, sums: Sums, scored: Scored) -> None:
        """Accumulate the loss and the metrics of a batch.

        Args:
            sums: (self.sums,) float64, changed in place.
        """
        sums[:2] += scored.result.total, scored.count
        if self._has_weights:
            sums[-1] += scored.result.present
        for metric, metric_sums in self._split_sums(sums):
            batch = scored
            if self._target_log and not self._is_on_log_scale(metric):
                outputs, targets = map(self._target_log.invert, (scored.outputs, scored.targets))
                batch = Scored(outputs, targets, scored.result, scored.arrays)
            metric.add(metric_sums, batch)

    def _split_sums(self, sums: Sums) -> Iterator[tuple[Metric, Sums]]:
        """Yield each metric with the slice of `sums` that belongs to it."""
        start = 2
        for metric in self.metrics:
            yield metric, sums[start : start + metric.size]
            start += metric.size

    def evaluation(self, sums: Sums) -> Evaluation:
        """Compute the final loss and metrics from the sums over all ranks."""
        samples = int(sums[1])
        valid_fraction = math.prod(
            metric.present(metric_sums) for metric, metric_sums in self._split_sums(sums)
        )
        loss = float(sums[0] / valid_fraction / sums[1]) if valid_fraction else math.nan
        if self._has_weights:
            loss = float(sums[0] / sums[-1]) if sums[-1] else math.nan
        values: dict[str, float] = {}
        details: dict[str, Any] = {}
        for metric, metric_sums in self._split_sums(sums):
            results = [metric.values(metric_sums), metric.details(metric_sums)]
            if self._is_on_log_scale(metric):
                results = [mark_as_log(each, self._list_linear_targets()) for each in results]
            values |= results[0]
            details |= results[1]
        return Evaluation(loss, samples, values, self.score(loss, values), details)

    def score(self, loss: float, metrics: Mapping[str, float]) -> float:
        """Return the score that selects the best checkpoint; larger is better."""
        value = metrics.get(self.best, loss)
        return value if self.maximize and self.best in metrics else -value

    @abstractmethod
    def predictions(self, outputs: NDArray[Any]) -> dict[str, NDArray[Any]]:
        """Convert model outputs to the predictions that are written: arrays (n, ...) by name.

        Args:
            outputs: (n, ...) model outputs on the host.
        """


def regrid(task: Task, shapes: Mapping[str, Shape]) -> Task:
    """Return the task for data whose fields have a different height, width or length.

    Args:
        task: The task of the training data.
        shapes: Shape of each field of the new data, by name.

    Returns:
        A new task, or `task` itself if the shapes are equal or differ in more than the grid size.
    """
    spec = task.spec
    if spec.fitted.fixes_shape:
        return task
    if spec.apart:
        return resize_inputs(task, shapes)
    if spec.has_constants:
        return _regrid_constants(task, shapes)
    first = spec.features[0]
    new = shapes.get(first.name, ())
    axes = len(first.shape) - (len(first.shape) != 2 or spec.layout != "image")
    if any(field.axes for field in (*spec.features, *spec.target.fields)):
        return _regrid_named(task, shapes)
    if task.gives_tokens or axes < 1 or new[:axes] == first.shape[:axes]:
        return task

    def resize(field: FieldSpec) -> FieldSpec:
        if field.shape[:axes] != first.shape[:axes]:
            return field
        return replace(field, shape=(*new[:axes], *field.shape[axes:]))

    features, labels = (
        tuple(map(resize, fields)) for fields in (spec.features, spec.target.fields)
    )
    if any(shapes.get(field.name) != field.shape for field in features):
        return task
    target = replace(spec.target, fields=labels)
    if spec.target.shape and labels != spec.target.fields:
        layout = spec.layout if len(labels) > 1 else "series"
        target = replace(target, shape=join_shapes([field.shape for field in labels], layout))
    return type(task)(task.options, replace(spec, features=features, target=target))


def resize_inputs(task: Task, shapes: Mapping[str, Shape], *, are_ids: bool = False) -> Task:
    """Implement `regrid` for inputs that a model takes separately, or as one sequence of ids.

    Only the normalization limits their sizes; the model's own trial decides the rest. A target
    that `shapes` lacks follows the input whose leading axes it has.
    """
    spec = task.spec
    features = []
    grids: dict[Shape, Shape] = {}
    for field in spec.features:
        resized = replace(field, shape=shapes.get(field.name, field.shape))
        if len(resized.shape) != len(field.shape):
            return task
        old, new = field.model_shape, resized.model_shape
        is_scaled_by_channel = max(len(field.mean), len(field.missing)) > 1 and not are_ids
        if old[-1:] != new[-1:] and (field.columns or is_scaled_by_channel):
            return task
        if changed := [axis for axis in range(len(old)) if old[axis] != new[axis]]:
            grids[old[: changed[-1] + 1]] = new[: changed[-1] + 1]
        features.append(resized)
    if not grids:
        return task
    target = spec.target
    for old, new in grids.items():
        are_on_grid = (
            f.model_shape[: len(old)] == old and shapes.get(f.name) != f.shape
            for f in target.fields
        )
        is_scaled_by_step = target.shape == old and any(len(f.mean) > 1 for f in target.fields)
        if all(are_on_grid) and not is_scaled_by_step:
            labels = tuple(_on_grid(field, new) for field in target.fields)
            shape = target.shape and (*new, *target.shape[len(new) :])
            target = replace(target, fields=labels, shape=shape)
            break
    return type(task)(task.options, replace(spec, features=tuple(features), target=target))


def _on_grid(field: FieldSpec, grid: Shape) -> FieldSpec:
    """Return a field whose leading axes, in the model's order, have the sizes of `grid`."""
    sizes = dict(zip(field.order, grid, strict=False))
    return replace(field, shape=tuple(sizes.get(n, size) for n, size in enumerate(field.shape)))


def _regrid_constants(task: Task, shapes: Mapping[str, Shape]) -> Task:
    """Implement `regrid` for inputs of which some are repeated over the grid of the others."""
    gridded = type(task)(task.options, replace(task.spec, features=task.spec.gridded_features))
    resized = regrid(gridded, shapes)
    if resized is gridded:
        return task
    by_name = {field.name: field for field in resized.spec.features}
    features = tuple(
        by_name.get(field.name) or replace(field, repeated_over=resized.input_shape[:-1])
        for field in task.spec.features
    )
    return type(task)(task.options, replace(resized.spec, features=features))


def fit_sample(task: Task, shapes: Mapping[str, Shape], where: str) -> Task:
    """Return the task for one of the samples that differ in size, given its fields' shapes.

    Raises:
        DataError: They differ in more than the size of one common grid.
    """
    fitted = regrid(task, shapes)
    fitted.dtype = task.dtype
    for field in (*fitted.spec.features, *fitted.spec.target.fields):
        if squeeze(shape := shapes.get(field.name, field.shape)) != squeeze(field.shape):
            raise DataError(
                f"expected {field.name!r} of shape {field.shape}, got {shape}",
                file=where,
                column=field.name,
                remedy="give all fields of a sample one grid, with the channels of the training",
            )
    return fitted


def _regrid_named(task: Task, shapes: Mapping[str, Shape]) -> Task:
    """Implement `regrid` for fields that the task rearranges by the names of their axes."""
    spec = task.spec
    if any(len(shapes.get(f.name, ())) != len(f.shape) for f in spec.features):
        return task
    features = tuple(replace(field, shape=shapes[field.name]) for field in spec.features)
    rank = len(features[0].arrangement.space) if features[0].permutation else 2
    if not features[0].axes and task.needs_label and len(spec.shape) > 1:
        rank = len(spec.shape) - 1
    old, new = (fields[0].model_shape[:rank] for fields in (spec.features, features))

    def resize(field: FieldSpec) -> FieldSpec:
        return _on_grid(field, new) if field.model_shape[:rank] == old else field

    if features == spec.features or (
        task.needs_label and features != tuple(map(resize, spec.features))
    ):
        return task
    target = replace(spec.target, fields=tuple(map(resize, spec.target.fields)))
    if target.shape[:rank] == old:
        target = replace(target, shape=(*new, *target.shape[rank:]))
    return type(task)(task.options, replace(spec, features=features, target=target))
