"""Chooses the channels that `data.log` applies to, and fits their scales."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence

import numpy as np

from mpidl.assembly.fields.channels import Channels, describe_channels, name_variable
from mpidl.assembly.fields.survey import read_survey
from mpidl.base.log import logger
from mpidl.base.messages import list_names
from mpidl.data.schema.decades import (
    MANY_DECADES,
    count_decades,
    find_common_sign,
    find_round_off,
)
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.missing import with_nan
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError, nearest
from mpidl.task import Task
from mpidl.task.log_scale import LOG, Doubles, FittedLog, LogScale
from mpidl.task.regression import Regression

SURVEY_VALUES = 1 << 22
SURVEY_SAMPLES = 4  # at least, however large they are
SOME_DECADES = 1.5  # for an input of a logarithmic target, which is often a power of it
MARGIN = 1e-3  # the threshold of values that avoid 0, relative to the smallest
LINEAR_FRACTION = 0.02  # of the nonzero values that may be below the threshold, if they reach 0
MAX_RATIO = 1e100  # of the largest value to the threshold, so that its square is finite
MAX_NAMED = 8
NOTHING_WIDE = "no input or target spreads over many decades; name those that should have it"


def list_channels(task: Task, manifest: Manifest) -> list[Channels]:
    """Return the channels of all inputs and targets that are real numbers."""
    fields = [field for field in task.spec.features if not field.is_integer]
    if isinstance(task, Regression) and task.is_normalized:
        fields += task.spec.target.fields
    listed = [describe_channels(task, f) for f in fields if not manifest.fields[f.name].classes]
    by_field = {channels.field.name: channels for channels in listed}
    for past in listed:
        name = name_variable(past.field)
        if name in by_field and {*by_field[name].names} != {*past.names}:  # they are arranged apart
            for key in (name, past.field.name):
                by_field[key] = by_field[key]._replace(names=[name])
    return list(by_field.values())


def read_channel_values(
    listed: Sequence[Channels], training: Reader | Mixture
) -> dict[str, np.ndarray]:
    """Return a sample of the known values of each variable."""
    if not listed:
        return {}
    names = [channels.field.name for channels in listed]
    batches = [a for _, _, a in read_survey(training, names, SURVEY_VALUES, SURVEY_SAMPLES)]
    parts = defaultdict(list)
    for name, channels in zip(names, listed, strict=True):
        stored = np.concatenate([batch.pop(name) for batch in batches])
        stored = with_nan(stored, training.manifest.fields[name].fill)
        rows = stored.transpose(0, *(n + 1 for n in channels.order)).reshape(
            -1, len(channels.names)
        )
        rows = rows[:: 2 * (rows.size // (2 * SURVEY_VALUES)) + 1]  # odd, unlike most widths
        for variable, column in zip(channels.names, rows.T, strict=True):
            parts[variable].append(column[np.isfinite(column)])
    return {variable: np.concatenate(columns) for variable, columns in parts.items()}


def read_variables(task: Task, training: Reader | Mixture) -> dict[str, np.ndarray]:
    """Return a sample of the values of each variable that `data.log` can name."""
    return read_channel_values(list_channels(task, training.manifest), training)


def find_sign(values: np.ndarray) -> int:
    return find_common_sign(values[abs(values) > find_round_off(values)])


def _find_wide(
    task: Task, listed: Sequence[Channels], values: Mapping[str, np.ndarray]
) -> list[str]:
    """Return the variables that spread over many decades."""
    grids = {name for channels in listed if channels.is_grid for name in channels.names}
    decades = {name: count_decades(values[name], is_grid=name in grids) for name in values}
    targets = {n for each in listed if each.field in task.spec.target.fields for n in each.names}
    has_wide_target = any(decades[name] >= MANY_DECADES for name in targets)
    wide = []
    for name, count in decades.items():
        follows_target = has_wide_target and name not in targets and find_sign(values[name])
        if count >= (SOME_DECADES if follows_target else MANY_DECADES):
            wide.append(name)
    return wide


def _expand_request(listed: Sequence[Channels], request: Mapping[str, float]) -> dict[str, float]:
    """Replace the names of whole fields by their variables. A variable's own entry wins."""
    known = {name: [name] for channels in listed for name in channels.names}
    for channels in listed:
        for name in (channels.field.name, name_variable(channels.field)):
            known.setdefault(name, channels.names)
        for position, name in enumerate(channels.names):
            known.setdefault(f"{channels.field.name}[{position}]", [name])
    if unknown := [name for name in request if name not in known]:
        what = f"{LOG} names {unknown[0]!r}, which is no normalized input or target of real numbers"
        raise ConfigError(what, setting=LOG, remedy=nearest(unknown[0], known))
    thresholds: dict[str, float] = {}
    for name in sorted(request, key=lambda name: -len(known[name])):
        thresholds |= dict.fromkeys(known[name], request[name])
    return thresholds


def choose_threshold(values: Doubles) -> float:
    """Return a power of ten, so that other samples or processors rarely change it."""
    sizes = abs(values[values != 0])
    if len(sizes) == len(values) and find_common_sign(values):
        threshold = MARGIN * sizes.min()
    else:
        threshold = np.quantile(sizes, LINEAR_FRACTION, method="lower")
    threshold = max(threshold, sizes.max() / MAX_RATIO, np.finfo(np.float64).tiny * 10)
    threshold = max(threshold, 10 * find_round_off(values))  # it is rounded down by up to 10
    return float(f"1e{math.floor(math.log10(threshold))}")


def _fit_variable(values: Doubles, threshold: float) -> tuple[float, int, float, float]:
    """Return the threshold, the sign, the mean and the standard deviation."""
    threshold = threshold or choose_threshold(values)
    z = LogScale((threshold,), (0,)).apply(values)
    return (
        threshold,
        find_sign(values),
        float(z.mean()),
        float(z.std()) if np.ptp(z) else 1.0,
    )


def fit_logs(
    task: Task, training: Reader | Mixture, request: Mapping[str, float]
) -> dict[str, FittedLog]:
    """Return the scale of each field that has a logarithmic channel. Not collective.

    Args:
        request: The threshold of each column or field, or 0 to choose it. If it is empty, the
            variables that spread over many decades are taken.

    Raises:
        ConfigError: A name is unknown.
    """
    listed = list_channels(task, training.manifest)
    if request:
        thresholds = _expand_request(listed, request)
        listed = [each for each in listed if not thresholds.keys().isdisjoint(each.names)]
        values = read_channel_values(listed, training)
    else:
        stored = training.manifest.fields
        listed = [each for each in listed if np.dtype(stored[each.field.name].dtype).itemsize > 1]
        values = read_channel_values(listed, training)
        thresholds = dict.fromkeys(_find_wide(task, listed, values), 0.0)
    # One-hot columns and empty levels have no magnitudes that could give a threshold.
    flags = [n for n, given in thresholds.items() if not given and np.isin(values[n], (0, 1)).all()]
    if flags:
        logger.info(f"{LOG} has no effect on {_join_names(flags)}: the values are only 0 or 1")
    fitted = {
        name: _fit_variable(values[name].astype(np.float64), thresholds[name])
        for name in thresholds.keys() - flags
        if len(values[name])
    }
    logs = {}
    for channels in listed:
        if fitted.keys().isdisjoint(channels.names):
            continue
        means, stds = (np.resize(each, len(channels.names)).tolist() for each in channels.scales)
        linear = zip(channels.names, means, stds, strict=True)
        rows = [fitted.get(name, (0.0, 0, mean, std)) for name, mean, std in linear]
        limits, signs, mean, std = zip(*rows, strict=True)
        logs[channels.field.name] = FittedLog(LogScale(limits, signs), mean, std)
    return logs


def list_logs(task: Task, manifest: Manifest, logs: Mapping[str, FittedLog]) -> dict[str, str]:
    """Return the variables that `fit_logs` has chosen, each with a name that is no column's."""
    variables: dict[str, str] = {}
    for channels in list_channels(task, manifest):
        if fitted := logs.get(channels.field.name):
            for channel in np.flatnonzero(fitted.scale.is_log):
                variables.setdefault(channels.names[channel], f"{channels.field.name}[{channel}]")
    return variables


def name_logs(task: Task, manifest: Manifest, logs: Mapping[str, FittedLog]) -> str:
    """List the columns and fields that `fit_logs` has chosen, for a message."""
    names = []
    for channels in list_channels(task, manifest):
        if fitted := logs.get(channels.field.name):
            is_log = fitted.scale.is_log
            whole = name_variable(channels.field)
            if is_log.all() and channels.names[0] == f"{whole}[0]":
                names.append(whole)
            else:
                names += [channels.names[channel] for channel in np.flatnonzero(is_log)]
    return _join_names(list(dict.fromkeys(names)))


def _join_names(names: Sequence[str]) -> str:
    return list_names(map(repr, names), MAX_NAMED)
