"""Decides which linear model suits a task, and can be fitted in bounded time and memory."""

from __future__ import annotations

import math
from collections.abc import Iterator

from mpidl.assembly.baselines.logistic import can_afford_logistic
from mpidl.assembly.baselines.ridge import Matrix
from mpidl.assembly.fields.survey import MAX_SAMPLES
from mpidl.data.schema.manifest import Manifest
from mpidl.nn.losses.base import squeeze
from mpidl.task import Task
from mpidl.task.classification import Classification, Multilabel
from mpidl.task.regression import Regression

MAX_LINEAR_INPUTS = 1024
MAX_LINEAR_OUTPUTS = 128  # more are subject to the limits below
MAX_LINEAR_WEIGHTS = 1 << 20  # each checkpoint stores those of a linear path
MAX_WIDE_OUTPUTS = 1 << 18  # the sample of the training data then has 16 rows
MAX_CLASS_SCORES = 1 << 22  # samples times classes
ROWS_PER_INPUT = 20  # more rows lower the error of least squares by less than 3 %


def find_output_limit(task: Task, inputs: int, outputs: int, samples: int) -> str:
    """Return what a linear model with so many outputs requires and lacks, or ""."""
    if outputs <= MAX_LINEAR_OUTPUTS:
        return ""
    most = min(MAX_WIDE_OUTPUTS, MAX_LINEAR_WEIGHTS // inputs)
    if isinstance(task, Classification):
        most = min(most, MAX_CLASS_SCORES // min(samples, MAX_SAMPLES))
    if outputs > most:
        return f"at most {most:,} outputs for these data, but there are {outputs:,}"
    return ""


def find_dense_obstacle(task: Task, manifest: Manifest) -> str:
    """Return what a linear model of whole samples requires and the task lacks, or ""."""
    if task.spec.tiles or not isinstance(task, Regression | Classification | Multilabel):
        return "a regression or a classification of whole samples"
    inputs = sum(math.prod(field.shape) for field in task.spec.features)
    has_many_axes = any(sum(size > 1 for size in field.shape) > 2 for field in task.spec.features)
    takes_tensors = isinstance(task, Regression)
    for field in task.spec.features:
        is_image = len(field.shape) == 2 and manifest.fields[field.name].dtype == "uint8"
        if is_image or field.is_integer or (has_many_axes and not takes_tensors):
            return "real vectors or windows as inputs"
    if inputs > MAX_LINEAR_INPUTS:
        return f"at most {MAX_LINEAR_INPUTS:,} inputs, but there are {inputs:,}"
    outputs = task.spec.target.classes or math.prod(task.spec.target.shape)
    is_large = outputs > MAX_LINEAR_OUTPUTS or has_many_axes
    if is_large and manifest.samples < 2 * inputs and has_common_grid(task):
        return "twice as many samples as inputs"  # a pointwise model learns from every point
    return find_output_limit(task, inputs, outputs, manifest.samples)


def has_common_grid(task: Task) -> bool:
    """Return whether a regression has few inputs and targets at each point of one grid."""
    if not isinstance(task, Regression) or task.spec.apart or len(task.input_shape) < 2:
        return False
    return is_on_input_grid(task) and max(task.input_shape[-1], task.channels) <= MAX_LINEAR_INPUTS


def is_on_input_grid(task: Regression) -> bool:
    """Return whether the targets differ from the inputs only in their channels."""
    return squeeze((*task.input_shape[:-1], task.channels)) == squeeze(task.shape)


def list_fit_limits(title: str, task: Task, x: Matrix, y: Matrix, available: int) -> Iterator[str]:
    """Yield how the bounds on its cost weaken a fit to `x` and `y`, of `available` rows in all."""
    if len(x) < min(available, ROWS_PER_INPUT * x.shape[1]):
        yield f"{title} is fitted on only {len(x):,} of {available:,} training rows"
    if not isinstance(task, Regression) and not can_afford_logistic(x, y):
        yield f"{title} is a ridge classifier, because logistic regression would take too long"
