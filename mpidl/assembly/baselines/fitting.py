"""Fits the baselines that need training data, on a bounded and evenly spread sample of it."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.baselines.groups import read_sample_groups
from mpidl.assembly.baselines.linear_limits import (
    MAX_LINEAR_INPUTS,
    MAX_LINEAR_OUTPUTS,
    find_dense_obstacle,
    has_common_grid,
    list_fit_limits,
)
from mpidl.assembly.baselines.logistic import fit_linear_classifier
from mpidl.assembly.baselines.ridge import LinearModel, Matrix, fit_ridge, group_by_mask
from mpidl.assembly.baselines.timeline import (
    SeasonalMeans,
    count_steps_ahead,
    fit_season,
    read_label_times,
)
from mpidl.assembly.fields.survey import read_survey
from mpidl.data.loading.validate import check_values
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.origins import SampleOrigins
from mpidl.data.schema.ranges import Indices, Ranges, list_indices
from mpidl.data.storage.described.origins_file import find_origins
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.task import Task
from mpidl.task.blocks import split_batch
from mpidl.task.classification import Classification, ClassTask, Multilabel
from mpidl.task.regression import Regression
from mpidl.task.rollout import Rollout

MAX_VALUES = 1 << 22  # of all samples together, unless that leaves fewer than `MIN_FRAMES`
MIN_FRAMES = 16  # samples, or frames of trajectories
MIN_POINT_STRIDE = 7  # between the points of fields that the linear model is fitted on


class FittedBaselines(msgspec.Struct, frozen=True):
    """What the baselines have learned from the training data.

    Attributes:
        constant: The frequency of each class or label, or the mean target at each point.
        linear: None if the samples or the targets are neither small vectors nor fields on one grid.
        is_pointwise: Whether `linear` maps the channels of each point of a field.
        season: None unless the samples are forecasts with dates, which cover a whole cycle.
        median: The median target of each channel, if the absolute error decides.
        limits: How the bounds on time and memory have weakened the baselines, for the verdict.
    """

    constant: np.ndarray | None = None
    linear: LinearModel | None = None
    is_pointwise: bool = False
    season: SeasonalMeans | None = None
    median: np.ndarray | None = None
    limits: tuple[str, ...] = ()


def has_baselines(task: Task) -> bool:
    """Return whether baselines are defined for a task."""
    is_known = isinstance(task, Regression | Rollout | ClassTask | Multilabel)
    return is_known and not task.gives_tokens


def fit_baselines(
    task: Task, training: Reader | Mixture, *, use_groups: bool = False
) -> FittedBaselines:
    """Fit the baselines of a task. Not collective, and independent of the number of ranks."""
    obstacle = find_dense_obstacle(task, training.manifest)
    is_linear = not obstacle
    is_pointwise = not is_linear and has_common_grid(task)
    points = math.prod(task.input_shape[:-1]) if is_pointwise else 1
    limits = []
    names = task.spec.field_names
    if not (is_linear or is_pointwise) and task.spec.target.fields:
        names = [field.name for field in task.spec.target.fields]
    mean = _MeanTarget(task)
    rows = []
    origins = _find_dates(task, training)
    if origins is not None and math.prod(task.spec.target.shape) * MIN_FRAMES > MAX_VALUES:
        limits.append(f"a seasonal mean requires at most {MAX_VALUES // MIN_FRAMES:,} outputs")
        origins = None
    dated = []
    samples = []  # of each row
    for pieces, arrays in read_training_sample(task, training, names):
        targets = task._stored_targets(arrays)
        if origins is not None:
            times = read_label_times(origins, list_indices(pieces))
            dated.append((times, linear_targets(task, targets)))
        mean.add(targets)
        if is_linear:
            rows.append((flatten_features(task, arrays), linear_targets(task, targets)))
            samples.append(list_indices(pieces))
        elif is_pointwise:
            rows.append(_thin_out(task, list_points(task, arrays), targets))
            samples.append(list_row_samples(pieces, points, _choose_point_stride(task)))
    constant = mean.finish()
    stored = {training.manifest.fields[name].dtype for name in names}
    if constant.size > MAX_VALUES and "float64" not in stored:
        constant = constant.astype(np.float32)  # storing and broadcasting it make several copies
    season = None
    if origins is not None:
        seconds, values = (np.concatenate(parts) for parts in zip(*dated, strict=True))
        if np.isfinite(seconds).all():
            season = fit_season(seconds, origins.calendar, values)
    model = None
    if rows:
        x, y = (np.concatenate(parts) for parts in zip(*rows, strict=True))
        obstacle = "fewer different gaps in the targets"  # each needs its own decomposition
        if len(group_by_mask(y)) * x.shape[1] <= MAX_LINEAR_INPUTS:
            groups = read_sample_groups(training, np.concatenate(samples)) if use_groups else None
            model = _fit_linear(task, x, y, groups)
            limits += list_fit_limits("the linear model", task, x, y, points * len(training))
    if model is None:
        limits.append(f"a linear baseline requires {obstacle}")
        return FittedBaselines(constant, season=season, limits=tuple(limits))
    if is_pointwise:
        limits.append("the linear model is pointwise")
    return FittedBaselines(constant, model, is_pointwise, season, limits=tuple(limits))


def _fit_linear(task: Task, x: Matrix, y: Matrix, groups: Indices | None) -> LinearModel:
    """Fit the linear baseline. May overwrite `x`."""
    if isinstance(task, Regression):
        return fit_ridge(x, y, shares_penalty=False, groups=groups)
    scale = np.where(np.ptp(x, axis=0) > 0, x.std(axis=0), 1.0)
    x /= scale
    scaled = fit_linear_classifier(
        x, y, is_multilabel=isinstance(task, Multilabel), is_quick=True, groups=groups
    )
    return LinearModel(scaled.center * scale, scaled.weights / scale[:, None], scaled.bias)


def fit_median(task: Regression, training: Reader | Mixture) -> NDArray[np.float64]:
    """Return `FittedBaselines.median`. Not collective."""
    names = [field.name for field in task.spec.target.fields] or task.spec.field_names
    stride = 2 * (MIN_FRAMES * math.prod(task.shape) // MAX_VALUES) + 1
    rows = [
        task._stored_targets(arrays).reshape(-1, task.channels)[::stride].astype(np.float64)
        for _, arrays in read_training_sample(task, training, names)
    ]
    values = np.concatenate(rows)
    values[:, np.isnan(values).all(axis=0)] = 0
    return np.asarray(np.nanmedian(values, axis=0))


def _find_dates(task: Task, training: Reader | Mixture) -> SampleOrigins | None:
    """Return the origins of forecasts that have dates."""
    if not (isinstance(task, Regression | Classification) and isinstance(training, Reader)):
        return None
    if not count_steps_ahead(task):
        return None
    origins = find_origins(training)
    return origins if origins and origins.times and origins.calendar else None


def list_points(task: Task, arrays: Arrays) -> NDArray[Any]:
    """Return the input channels of each point of all samples as one row."""
    points = math.prod(task.input_shape[:-1])
    parts = [part.reshape(len(part) * points, -1) for part in task.features(arrays)]
    return parts[0] if len(parts) == 1 else np.concatenate(parts, axis=1)


def list_row_samples(pieces: Ranges, rows_per_sample: int, stride: int) -> Indices:
    """Return the sample number of every `stride`-th row of a batch."""
    samples = list_indices(pieces)
    return samples[np.arange(0, len(samples) * rows_per_sample, stride) // rows_per_sample]


def _choose_point_stride(task: Task) -> int:
    values = math.prod(task.input_shape)
    if task.output_sizes[0] > MAX_LINEAR_OUTPUTS:
        values = max(values, math.prod(task.spec.target.shape))
    excess = -(-MIN_FRAMES * values // MAX_VALUES)
    return (MIN_POINT_STRIDE + 1) * excess - 1  # odd, unlike most widths of grids


def _thin_out(task: Task, x: NDArray[Any], targets: NDArray[Any]) -> tuple[Any, Any]:
    """Return some points of a batch, so that even `MIN_FRAMES` large fields have few of them."""
    stride = _choose_point_stride(task)
    return x[::stride].astype(np.float64), targets.reshape(len(x), -1)[::stride].astype(np.float64)


def flatten_features(task: Task, arrays: Arrays) -> NDArray[np.float64]:
    """Return all input values of each sample as one row."""
    parts = []
    for field in task.spec.features:
        part = task.spec.fill_gaps(field, arrays)
        if field.log and field.repeated_over:
            part = field.log.apply(part.reshape(len(part), -1))
        elif field.log:
            part = field.log.apply(field.to_model(part))
        parts.append(part)
    return np.concatenate([part.reshape(len(part), -1) for part in parts], 1, dtype=np.float64)


def read_training_sample(
    task: Task, training: Reader | Mixture, names: list[str]
) -> Iterator[tuple[Ranges, Arrays]]:
    """Yield ranges and checked batches of these fields, which together have a bounded size."""
    frames = task.ahead if isinstance(task, Rollout) else 1
    fewest = max(2, MIN_FRAMES // frames)
    for reader, pieces, arrays in read_survey(training, names, MAX_VALUES, fewest):
        check_values(reader, arrays, pieces, missing=task.missing_in(reader.fields))
        yield pieces, arrays


class _MeanTarget:
    """Accumulates `FittedBaselines.constant` in place, because a field may be large."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self._total: NDArray[np.float64] = np.zeros(0)
        self._count: NDArray[np.int32] = np.zeros(0, np.int32)

    def add(self, targets: NDArray[Any]) -> None:
        task = self._task
        if isinstance(task, ClassTask):
            counts = np.bincount(targets[targets >= 0], minlength=task.classes)
            self._total = np.resize(self._total, task.classes) + counts
            return
        axes = (0, 1) if isinstance(task, Rollout) else (0,)
        if not self._total.size:
            self._total = np.zeros(targets.shape[len(axes) :])
            self._count = np.zeros(self._total.shape, np.int32)
        for index in split_batch(targets, len(axes)):
            block = np.ascontiguousarray(targets[index], np.float64)
            self._total[index[len(axes) :]] += np.nansum(block, axes)
            self._count[index[len(axes) :]] += (~np.isnan(block)).sum(axes)

    def finish(self) -> NDArray[Any]:
        """Divide the sums. A point that never has a value gets the mean of its channel."""
        task = self._task
        total = self._total
        count = self._count
        if isinstance(task, ClassTask):
            return total / max(float(total.sum()), 1)
        if isinstance(task, Regression) and not count.all():
            totals, counts = (sums.reshape(-1, task.channels) for sums in (total, count))
            np.copyto(totals, totals.sum(0) / np.maximum(counts.sum(0), 1), where=counts == 0)
        np.divide(total, count, out=total, where=count > 0)
        return total


def linear_targets(task: Task, targets: NDArray[Any]) -> NDArray[np.float64]:
    """Return the targets as (n, outputs): the values, or +1 and -1 for each class or label."""
    rows = targets.reshape(len(targets), -1)
    if isinstance(task, ClassTask):
        return np.where(rows == np.arange(task.classes), 1.0, -1.0)
    if isinstance(task, Multilabel):
        return np.where(np.isnan(rows), 0.0, np.where(rows > 0.5, 1.0, -1.0))  # 0: missing
    return rows.astype(np.float64)
