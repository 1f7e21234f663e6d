"""Measures which transforms suit a dataset, for `mpidl init`."""

from __future__ import annotations

import math

import numpy as np
from msgspec.structs import replace

from mpidl.config import Config
from mpidl.config.suggest.refine import TransformAdvice
from mpidl.data.schema.ranges import Indices
from mpidl.data.storage.mixture import Mixture
from mpidl.modeling.baselines.fitting import MAX_LINEAR_INPUTS
from mpidl.modeling.baselines.ridge import Matrix, cross_validate_ridge
from mpidl.modeling.inputs import choose_task
from mpidl.modeling.transforms.fit import (
    FLAG_MISSING,
    FORWARD_FILL,
    RAMPS,
    ROBUST,
    find_transform_obstacle,
    fit_transforms,
    read_fitting_rows,
)
from mpidl.modeling.transforms.skip import CHANGE, LINEAR_PATH, MAX_PATH_INPUTS, count_row_values
from mpidl.task import Task
from mpidl.task.regression import Regression
from mpidl.task.spec import names_category

MAX_RAMPS = 16
MIN_RAMPS = 4
ROWS_PER_RAMP = 8


def advise_transforms(config: Config, training: Mixture) -> TransformAdvice:
    """Return the settings that apply to a configuration without transforms, and their effects."""
    manifest = training.manifest
    task = choose_task(manifest, config)
    names = CHANGE, LINEAR_PATH, FORWARD_FILL, FLAG_MISSING, ROBUST, RAMPS
    usable = {name for name in names if not find_transform_obstacle(name, task, manifest.fields)}
    if LINEAR_PATH not in usable:
        return TransformAdvice(usable)
    fits, inputs = _size_linear_fit(task, has_flags=FLAG_MISSING in usable)
    if fits * inputs > MAX_PATH_INPUTS:
        return TransformAdvice(usable - {LINEAR_PATH})
    if ROBUST not in usable:
        return TransformAdvice(usable)
    config = replace(config, data=replace(config.data, flag_missing=FLAG_MISSING in usable))
    standard, _ = _measure_errors(config, training, robust=False, ramps=0)
    robust, _ = _measure_errors(config, training, robust=True, ramps=0)
    errors = {"standard": float(np.nanmean(standard)), "robust": float(np.nanmean(robust))}
    if ramps := count_ramps(task, manifest.samples, has_flags=FLAG_MISSING in usable):
        ramped, groups = _measure_errors(config, training, robust=True, ramps=ramps)
        errors["ramps"] = float(np.nanmean(ramped))
        # A few groups often favor ramps by chance, hence the one-standard-error rule. It needs
        # the same rows, which a large table does not have after thinning.
        if groups is not None and ramped.shape == robust.shape:
            errors["ramps"] += _find_standard_error(ramped - robust, groups)
    return TransformAdvice(usable, errors)


def _size_linear_fit(task: Task, *, has_flags: bool) -> tuple[int, int]:
    """Return how many linear models are fitted, and the most inputs that each may have."""
    inputs, outputs = count_row_values(task)
    if has_flags:
        inputs *= 2
    has_gaps = any(field.present < 1 for field in task.spec.target.fields)
    return outputs if has_gaps else 1, inputs


def count_ramps(task: Task, samples: int, *, has_flags: bool) -> int:
    """Return the ramps per column that a linear model can afford; 0 if these are too few."""
    fits, inputs = _size_linear_fit(task, has_flags=has_flags)
    one_hot = sum(
        names_category(column) for field in task.spec.features for column in field.columns
    )
    numeric = max(1, math.prod(task.input_shape) - one_hot)
    ramps = min(MAX_RAMPS, (MAX_LINEAR_INPUTS // fits - inputs) // numeric)
    ramps = min(ramps, samples // ROWS_PER_RAMP)
    return ramps if ramps >= MIN_RAMPS else 0


def _measure_errors(
    config: Config, training: Mixture, *, robust: bool, ramps: int
) -> tuple[Matrix, Indices | None]:
    """Return a linear model's out-of-fold squared errors on an encoding, and each row's group."""
    config = replace(config, data=replace(config.data, robust=robust, ramps=ramps))
    task = choose_task(training.manifest, config)
    task = task.with_transforms(fit_transforms(config, task, training))
    x, y, groups = read_fitting_rows(task, training, use_groups=True)
    shares_penalty = not isinstance(task, Regression)
    held_out = cross_validate_ridge(x, y, shares_penalty=shares_penalty, groups=groups)[1]
    return np.square(y - held_out), groups


def _find_standard_error(values: Matrix, groups: Indices) -> float:
    """Return the cluster-robust standard error of the mean of the values that are not NaN."""
    sums = np.bincount(groups, np.nansum(values - np.nanmean(values), axis=1))
    return float(np.linalg.norm(sums) / np.count_nonzero(~np.isnan(values)))
