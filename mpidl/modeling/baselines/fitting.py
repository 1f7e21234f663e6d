"""Fits the baselines that need training data, on a bounded and evenly spread sample of it."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.data.admission import readers_of
from mpidl.data.loading.validate import check_values
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.ranges import split_ranges, spread_ranges
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.modeling.baselines.ridge import LinearModel, fit_ridge, group_by_mask
from mpidl.task import Task
from mpidl.task.classification import Classification, ClassTask, Multilabel
from mpidl.task.regression import Regression
from mpidl.task.rollout import Rollout

MAX_SAMPLES = 20_000
MAX_VALUES = 1 << 22  # of all samples together, unless that leaves fewer than `MIN_FRAMES`
MIN_FRAMES = 16  # samples, or frames of trajectories
MAX_FILES = 256  # or HDF5 groups, each of which takes a call to open
PIECES = 64  # contiguous ranges, so that sorted data contribute all their parts
MAX_LINEAR_INPUTS = 1024
MAX_LINEAR_OUTPUTS = 128


class FittedBaselines(msgspec.Struct, frozen=True):
    """What the baselines have learned from the training data.

    Attributes:
        constant: The frequency of each class or label, or the mean target at each point.
        linear: None if the samples or the targets are not small vectors.
    """

    constant: np.ndarray | None = None
    linear: LinearModel | None = None


def has_baselines(task: Task) -> bool:
    """Return whether baselines are defined for a task."""
    is_known = isinstance(task, Regression | Rollout | ClassTask | Multilabel)
    return is_known and not task.gives_tokens


def fit_baselines(task: Task, training: Reader | Mixture) -> FittedBaselines:
    """Fit the baselines of a task. Not collective, and independent of the number of ranks."""
    is_linear = _suits_linear_model(task, training.manifest)
    names = task.spec.field_names
    if not is_linear and task.spec.target.fields:
        names = [field.name for field in task.spec.target.fields]
    total: Any = 0.0
    count: Any = 0.0
    rows = []
    for arrays in _read_sample(task, training, names):
        targets = task._metric_targets(arrays)
        batch_total, batch_count = _sum_targets(task, targets)
        total += batch_total
        count += batch_count
        if is_linear:
            rows.append((flatten_features(task, arrays), _linear_targets(task, targets)))
    constant = _average(task, total, count)
    if not is_linear:
        return FittedBaselines(constant)
    x, y = (np.concatenate(parts) for parts in zip(*rows, strict=True))
    # Targets with different gaps need a decomposition each.
    if len(group_by_mask(y)) * x.shape[1] > MAX_LINEAR_INPUTS:
        return FittedBaselines(constant)
    return FittedBaselines(
        constant, fit_ridge(x, y, shares_penalty=not isinstance(task, Regression))
    )


def flatten_features(task: Task, arrays: Arrays) -> NDArray[np.float64]:
    """Return all input values of each sample as one row."""
    parts = [arrays[field.name] for field in task.spec.features]
    return np.concatenate([part.reshape(len(part), -1) for part in parts], 1, dtype=np.float64)


def _suits_linear_model(task: Task, manifest: Manifest) -> bool:
    """Return whether the inputs are vectors or windows of vectors, and few enough."""
    if not isinstance(task, Regression | Classification | Multilabel):
        return False
    for field in task.spec.features:
        is_image = len(field.shape) == 2 and manifest.fields[field.name].dtype == "uint8"
        if is_image or field.is_integer or sum(size > 1 for size in field.shape) > 2:
            return False
    inputs = sum(math.prod(field.shape) for field in task.spec.features)
    outputs = task.spec.target.classes or math.prod(task.spec.target.shape)
    return inputs <= MAX_LINEAR_INPUTS and outputs <= MAX_LINEAR_OUTPUTS


def _read_sample(task: Task, training: Reader | Mixture, names: list[str]) -> Iterator[Arrays]:
    # These readers have whole samples and need no MPI, whatever the run's readers do.
    readers = [reader.reopen(names) for reader in readers_of(training)]
    with closing(readers[0] if len(readers) == 1 else Mixture(readers)) as reader:
        size = sum(math.prod(field.shape) for field in reader.fields.values())
        files = sum(_count_files(part.manifest) for part in readers)
        count = min(MAX_SAMPLES, MAX_VALUES // size, MAX_FILES * len(reader) // files)
        frames = task.ahead if isinstance(task, Rollout) else 1
        ranges = spread_ranges(len(reader), max(count, 2, MIN_FRAMES // frames), PIECES)
        for piece in split_ranges(ranges, max(1, MAX_VALUES // size)):
            arrays = reader.read([piece])
            check_values(reader, arrays, [piece], missing=task.missing_in(reader.fields))
            yield arrays


def _count_files(manifest: Manifest) -> int:
    if manifest.table:
        return max(blocks.files.length for blocks in manifest.table.blocks)
    return sum(len(shard.groups or [""]) for shard in manifest.shards)


def _sum_targets(task: Task, targets: NDArray[Any]) -> tuple[Any, Any]:
    """Return the numerator and the denominator of `FittedBaselines.constant` for a batch."""
    if isinstance(task, ClassTask):
        known = targets[targets >= 0]
        return np.bincount(known, minlength=task.classes), len(known)
    axes = (0, 1) if isinstance(task, Rollout) else (0,)
    return np.nansum(targets, axes, np.float64), (~np.isnan(targets)).sum(axes)


def _average(task: Task, total: Any, count: Any) -> NDArray[np.float64]:
    """Divide the sums. A point that never has a value gets the mean of its channel."""
    mean = np.array(total / np.maximum(count, 1), np.float64)
    if isinstance(task, Regression) and not np.all(count):
        totals, counts = (np.reshape(sums, (-1, task.channels)).sum(0) for sums in (total, count))
        mean = np.where(count > 0, mean, np.resize(totals / np.maximum(counts, 1), mean.shape))
    return mean


def _linear_targets(task: Task, targets: NDArray[Any]) -> NDArray[np.float64]:
    """Return the targets as (n, outputs): the values, or +1 and -1 for each class or label."""
    rows = targets.reshape(len(targets), -1)
    if isinstance(task, ClassTask):
        return np.where(rows == np.arange(task.classes), 1.0, -1.0)
    if isinstance(task, Multilabel):
        return np.where(rows > 0.5, 1.0, -1.0)
    return rows
