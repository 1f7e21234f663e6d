"""Compares the transforms that a run inherits from `model.weights` with its training data.

Fitting them again would change what the weights compute, so data that they do not suit need a new
run. Each function yields a description of each misfit.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.baselines.fitting import read_training_sample
from mpidl.assembly.history.ranges import ColumnRanges, count_table_columns, list_table_fields
from mpidl.assembly.transforms.log import (
    choose_threshold,
    find_sign,
    list_channels,
    read_channel_values,
)
from mpidl.assembly.transforms.table import fit_table
from mpidl.config import DataConfig
from mpidl.data.schema.field import Arrays
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.task import Task
from mpidl.task.columns import name_elements
from mpidl.task.log_scale import LINEAR_SCALE
from mpidl.task.rounding import MEAN_TOLERANCE
from mpidl.task.transforms import RAMP_HEIGHT, SMOOTH_LIMIT, TableEncoding

MAX_FRACTION = 0.02  # of the rows, which new samples of the old kind may have beyond a range
MIN_ROWS = 5
MARGIN = 0.1  # of a range, by which it counts as wider at each end
MAX_DEVIATIONS = 10  # for a quarter of the values; a new run is then clearly better
MIN_DEVIATION = 0.01  # of an input or target that is not scaled
MIN_HELD_OUT = 0.25  # of the training data's fraction of new rows, in the validation set


def _are_many(count: float, rows: int) -> bool:
    return count >= MIN_ROWS and count > MAX_FRACTION * rows


def _read_inputs(task: Task, data: Reader | Mixture) -> Arrays:
    names = [field.name for field in task.spec.features]
    batches = [arrays for _, arrays in read_training_sample(task, data, names)]
    return {name: np.concatenate([batch[name] for batch in batches]) for name in names}


def _is_outside(values: NDArray[np.floating], low: np.ndarray, high: np.ndarray) -> np.ndarray:
    margin = MARGIN * (high - low)
    return np.asarray((values < low - margin) | (values > high + margin))


def compare_scales(task: Task, training: Reader | Mixture, data: DataConfig) -> Iterator[str]:
    """Find the inputs and targets that their normalization or their logarithm does not suit."""
    listed = list_channels(task, training.manifest)
    values = read_channel_values(listed, training)
    is_inherited = data.mean is None and data.std is None
    has_thresholds = any((task.spec.fitted.log_request or {}).values())
    for channels in listed:
        log, is_target = (
            channels.field.log or LINEAR_SCALE,
            channels.field in task.spec.target.fields,
        )
        numbers = (*channels.scales, log.thresholds, log.signs)
        rows = zip(*(np.resize(each, len(channels.names)) for each in numbers), strict=True)
        for name, (mean, std, threshold, sign) in dict(
            zip(channels.names, rows, strict=True)
        ).items():
            known = values[name].astype(np.float64)
            if not known.any():
                continue
            if is_target and sign and find_sign(known) != sign:
                other = "negative" if sign > 0 else "positive"
                yield f"{name!r} now has {other} values, which data.log would predict as 0"
            elif threshold and not has_thresholds and _is_below(known, threshold):
                yield f"{name!r} now has values far below {threshold:g}, the threshold of data.log"
            elif is_inherited and not threshold and (change := _describe_change(known, mean, std)):
                yield f"{name!r} {change}"


def _is_below(values: NDArray[np.float64], threshold: float) -> bool:
    # A threshold is a power of ten, so other samples of the same kind may move it by one.
    is_lost = (abs(values) < threshold / 10) & (abs(values) >= choose_threshold(values))
    return _are_many(is_lost.sum(), len(values))


def _describe_change(values: NDArray[np.float64], mean: float, std: float) -> str:
    """Return how the values are beyond what a normalization can present to a network, or ""."""
    if (mean, std) == (0, 1):  # they are not normalized
        return ""
    if np.quantile(abs(values - mean), 0.75) > MAX_DEVIATIONS * std:
        return f"is now over {MAX_DEVIATIONS} standard deviations from its old mean, {mean:.4g}"
    was_constant = std == 1
    if was_constant and MEAN_TOLERANCE * abs(mean) < values.std() < MIN_DEVIATION:
        return "was constant, and now varies too little for a network that does not scale it"
    return ""


def _find_flattened(table: TableEncoding, rows: NDArray[np.float64]) -> np.ndarray:
    """Return a mask of the values (rows, columns) whose encoding hardly changes with them."""
    center, scale, _ = table.column_arrays
    is_flat = (abs(rows - center) * scale > SMOOTH_LIMIT) & table.is_limited
    columns, middles, slopes = table.ramp_arrays
    for column in np.unique(columns):
        middle, reach = middles[columns == column], RAMP_HEIGHT / 2 / slopes[columns == column]
        low, high = (middle - reach).min(), (middle + reach).max()
        is_flat[:, column] = _is_outside(rows[:, column] - center[column], low, high)
    return np.asarray(is_flat)


def compare_table(task: Task, training: Reader | Mixture, data: DataConfig) -> Iterator[str]:
    """Find columns of which the encoding hides more than a newly fitted one would."""
    spec, table = task.spec, task.spec.fitted.table
    if table is None:
        return
    arrays = _read_inputs(task, training)
    rows, is_missing = spec.join_columns(arrays)
    fitted = fit_table(spec, arrays, data)
    is_hidden = _find_flattened(table, rows) & ~_find_flattened(fitted, rows) & ~is_missing
    for column, (name, _) in enumerate(name_elements(spec, spec.features)):
        hidden = rows[is_hidden[:, column], column]
        # A single value, such as a category that was rare, still differs from all others.
        if _are_many(len(hidden), len(rows)) and len(np.unique(hidden)) > 1:
            yield (
                f"{name!r} is beyond the range of data.ramps and data.robust in "
                f"{len(hidden) / len(rows):.0%} of the rows"
            )
        is_unflagged = column in fitted.flagged and column not in table.flagged
        if is_unflagged and _are_many(is_missing[:, column].sum(), len(rows)):
            yield f"{name!r} now has gaps, but no indicator of data.flag_missing"


def compare_validation(
    task: Task, training: Reader | Mixture, validation: Reader, ranges: ColumnRanges
) -> Iterator[str]:
    """Find columns whose new range only the training data has.

    The initial weights would then win the selection of best.h5, without knowing that range.
    """
    fields = [
        field
        for field in list_table_fields(task, training)
        if count_table_columns(field) == len(ranges.fields.get(field.name, ()))
    ]
    samples = [_read_inputs(task, data) for data in (training, validation) if fields]
    for field in fields:
        low, _, high = np.transpose(ranges.fields[field.name])
        trained, held_out = (
            _is_outside(arrays[field.name].reshape(-1, len(low)), low, high) for arrays in samples
        )
        for column, fraction in enumerate(trained.mean(axis=0)):
            is_new = _are_many(math.ceil(fraction * len(trained)), len(trained))
            if is_new and held_out[:, column].mean() < MIN_HELD_OUT * fraction:
                name = field.columns[column] if field.columns else f"{field.name}[{column}]"
                yield f"{name!r} beyond {low[column]:.4g} to {high[column]:.4g}"
