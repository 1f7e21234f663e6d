"""Measures which transforms suit a dataset, for `mpidl init`."""

from __future__ import annotations

import math

import numpy as np
from msgspec.structs import replace

from mpidl.config import Config
from mpidl.config.suggest.refine import TransformAdvice
from mpidl.data.storage.mixture import Mixture
from mpidl.modeling.baselines.fitting import MAX_LINEAR_INPUTS
from mpidl.modeling.baselines.ridge import cross_validate_ridge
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
    errors = {
        "standard": _measure_error(config, training, robust=False, ramps=0),
        "robust": _measure_error(config, training, robust=True, ramps=0),
    }
    if ramps := count_ramps(task, manifest.samples, has_flags=FLAG_MISSING in usable):
        errors["ramps"] = _measure_error(config, training, robust=True, ramps=ramps)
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


def _measure_error(config: Config, training: Mixture, *, robust: bool, ramps: int) -> float:
    """Return the leave-one-out mean squared error of a linear model on an encoding of a table."""
    config = replace(config, data=replace(config.data, robust=robust, ramps=ramps))
    task = choose_task(training.manifest, config)
    x, y = read_fitting_rows(task.with_transforms(fit_transforms(config, task, training)), training)
    held_out = cross_validate_ridge(x, y, shares_penalty=not isinstance(task, Regression))[1]
    return float(np.nanmean(np.square(y - held_out)))
