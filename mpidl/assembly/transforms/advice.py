"""Measures which transforms suit a dataset, for `mpidl init`."""

from __future__ import annotations

import math

import numpy as np
from msgspec.structs import replace

from mpidl.assembly.baselines.linear_limits import (
    MAX_LINEAR_INPUTS,
    MAX_LINEAR_WEIGHTS,
    find_output_limit,
)
from mpidl.assembly.baselines.ridge import Matrix, cross_validate_ridge, group_by_mask
from mpidl.assembly.inputs import choose_task
from mpidl.assembly.transforms.fit import (
    FLAG_MISSING,
    FORWARD_FILL,
    RAMPS,
    ROBUST,
    find_run_obstacle,
    fit_transforms,
    read_fitting_rows,
)
from mpidl.assembly.transforms.log import fit_logs, name_logs
from mpidl.assembly.transforms.skip import CHANGE, LINEAR_PATH, MAX_PATH_INPUTS, count_row_values
from mpidl.config import Config
from mpidl.config.suggest.refine import TransformAdvice
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.ranges import Indices
from mpidl.data.storage.mixture import Mixture
from mpidl.task import Task
from mpidl.task.columns import names_category
from mpidl.task.log_scale import LOG
from mpidl.task.regression import Regression

MAX_RAMPS = 16
MIN_RAMPS = 4
ROWS_PER_RAMP = 8


def advise_transforms(config: Config, training: Mixture) -> TransformAdvice:
    """Return the settings that apply to a configuration without transforms, and their effects."""
    manifest = training.manifest
    task = choose_task(manifest, config)
    names = CHANGE, FORWARD_FILL, FLAG_MISSING, ROBUST, RAMPS
    obstacles = {name: find_run_obstacle(name, config, task, manifest) for name in names}
    obstacles[LINEAR_PATH] = find_linear_path_obstacle(config, training)
    usable = {name for name, obstacle in obstacles.items() if not obstacle}
    if wide := name_wide_values(config, training):
        usable.add(LOG)
        config = replace(config, data=replace(config.data, log=True))
    if not {LINEAR_PATH, ROBUST} <= usable:
        return TransformAdvice(usable, obstacles=obstacles, wide=wide)
    config = replace(config, data=replace(config.data, flag_missing=FLAG_MISSING in usable))
    standard, _ = _measure_errors(config, training, robust=False, ramps=0)
    robust, _ = _measure_errors(config, training, robust=True, ramps=0)
    errors = {"standard": float(np.nanmean(standard)), "robust": float(np.nanmean(robust))}
    if ramps := count_ramps(config, task, manifest):
        ramped, groups = _measure_errors(config, training, robust=True, ramps=ramps)
        errors["ramps"] = float(np.nanmean(ramped))
        # A few groups often favor ramps by chance, hence the one-standard-error rule. It needs
        # the same rows, which a large table does not have after thinning.
        if groups is not None and ramped.shape == robust.shape:
            errors["ramps"] += _find_standard_error(ramped - robust, groups)
    return TransformAdvice(usable, errors, wide=wide)


def name_wide_values(config: Config, training: Mixture) -> str:
    """List the columns and fields that `data.log = true` would take; "" if there are none."""
    manifest = training.manifest
    task = choose_task(manifest, config)
    if find_run_obstacle(LOG, config, task, manifest):
        return ""
    return name_logs(task, manifest, fit_logs(task, training, {}))


def find_linear_path_obstacle(config: Config, training: Mixture) -> str:
    """Return what the linear path requires and lacks, also because of missing values, or ""."""
    task = choose_task(training.manifest, config)
    if obstacle := find_run_obstacle(LINEAR_PATH, config, task, training.manifest):
        return obstacle
    fits, inputs = _size_linear_fit(config, task, training.manifest)
    if fits > 1 and fits * inputs > MAX_PATH_INPUTS:  # outputs may share their gaps, as on land
        fits = len(group_by_mask(read_fitting_rows(task, training, use_groups=False)[1]))
    if fits * inputs > MAX_PATH_INPUTS:
        return "fewer inputs, or fewer different gaps"
    outputs = count_row_values(task)[1]
    return find_output_limit(task, inputs, outputs, len(training))


def _size_linear_fit(config: Config, task: Task, manifest: Manifest) -> tuple[int, int]:
    """Return how many linear models are fitted, and the most inputs that each may have."""
    inputs, outputs = count_row_values(task)
    if not find_run_obstacle(FLAG_MISSING, config, task, manifest):
        inputs *= 2
    has_gaps = any(field.present < 1 for field in task.spec.target.fields)
    return outputs if has_gaps else 1, inputs


def count_ramps(config: Config, task: Task, manifest: Manifest) -> int:
    """Return the ramps per column that a linear model can afford; 0 if these are too few."""
    fits, inputs = _size_linear_fit(config, task, manifest)
    most = MAX_LINEAR_INPUTS // fits
    if not find_run_obstacle(LINEAR_PATH, config, task, manifest):
        most = min(most, MAX_LINEAR_WEIGHTS // count_row_values(task)[1])
    one_hot = sum(
        names_category(column) for field in task.spec.features for column in field.columns
    )
    numeric = max(1, math.prod(task.input_shape) - one_hot)
    ramps = min(MAX_RAMPS, (most - inputs) // numeric)
    ramps = min(ramps, manifest.samples // ROWS_PER_RAMP)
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
