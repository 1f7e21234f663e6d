"""Turns the setting `task.limits` into the limits of a run's target channels."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from mpidl.config import Config
from mpidl.data.admission import readers_of
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.missing import with_nan
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError
from mpidl.log import logger
from mpidl.messages import list_names
from mpidl.modeling.fields.channels import name_target_channels, select_named
from mpidl.modeling.fields.survey import read_all, read_survey
from mpidl.modeling.limits.candidates import (
    BoundCandidate,
    SumCandidate,
    find_natural_bounds,
    find_sums,
)
from mpidl.task import AUTO, Task
from mpidl.task.limit_counts import count_beyond, refuse_many_beyond
from mpidl.task.limits import LIMITS, FixedSum, Limit, TargetLimits
from mpidl.task.log_scale import LINEAR_SCALE, LN10, Doubles
from mpidl.task.regression import Regression
from mpidl.usercode.code import is_code

SURVEY_VALUES = 1 << 21
MAX_CHECKED_VALUES = 1 << 28  # of all labels, which each job reads once before it trains
MIN_VARIANCE = 1e-30  # relative to the largest of a sum, so that it stays positive in float32
MAX_EXTRAPOLATION = 1e5  # of the terms of a sum, relative to their usual magnitudes
MAX_NAMED = 8


@dataclass
class _Request:
    """The limits so far. A channel's bounds are listed under its name.

    Attributes:
        sums: The total of each group of channels.
        automatic: The names that get further limits from the data.
    """

    bounds: dict[tuple[str, str], float] = field(default_factory=dict)
    sums: dict[tuple[int, ...], float] = field(default_factory=dict)
    automatic: set[str] = field(default_factory=set)


def _locate(names: Sequence[str]) -> dict[str, list[int]]:
    channels: dict[str, list[int]] = {}
    for channel, name in enumerate(names):
        channels.setdefault(name, []).append(channel)
    return channels


def _join_labels(task: Regression, training: Reader | Mixture, arrays: Arrays) -> Doubles:
    """Return the labels of a batch in the data's units, with a row for each point."""
    known = {name: with_nan(arrays[name], training.manifest.fields[name].fill) for name in arrays}
    return np.asarray(task._join_labels(known, on_log_scale=False), np.float64).reshape(
        -1, task.channels
    )


def read_label_rows(task: Regression, training: Reader | Mixture) -> Doubles:
    """Return a bounded sample of the training labels as (points, channels)."""
    fields = [label.name for label in task.spec.target.fields]
    stride = 2 * (math.prod(task.shape) // SURVEY_VALUES) + 1
    batches = read_survey(training, fields, SURVEY_VALUES, 4)
    return np.concatenate([_join_labels(task, training, a)[::stride] for _, _, a in batches])


def list_candidates(
    names: Sequence[str], rows: Doubles
) -> tuple[list[BoundCandidate], list[SumCandidate]]:
    """Return the limits that the result of `read_label_rows` keeps."""
    channels = _locate(names)
    bounds = [
        each for name in channels for each in find_natural_bounds(name, rows[:, channels[name]])
    ]
    return bounds, find_sums(names, rows) if len(channels) == len(names) else []


def find_automatic_obstacle(config: Config, task: Task, training: Reader | Mixture) -> str:
    """Return why a run takes no limits from its data, or ""."""
    if not isinstance(task, Regression):
        return "the task is no regression"
    if config.privacy.is_on:
        return "the run has [privacy]"
    if is_code(config.model.name) or is_code(config.loss.name) or config.loss.name == "bce":
        return "the model or the loss may give the outputs another meaning"
    return "" if _can_survey(config, training) else "the samples are not stored with one size"


def _can_survey(config: Config, training: Reader | Mixture) -> bool:
    if "train" in config.data.custom_splits:
        return False
    return not any(reader._varies for reader in readers_of(training))


def resolve_limits(config: Config, task: Task, training: Reader | Mixture) -> TargetLimits | None:
    """Return the limits that `task.limits` requests. Not collective.

    Raises:
        ConfigError: The limits name no target, or contradict each other.
        DataError: Many labels lie beyond a limit.
    """
    entries = config.task.limit_entries
    if not isinstance(task, Regression):
        if any(isinstance(entry, Limit) for entry in entries.values()):
            what = f"limits need a regression, but the task is {task.spec.task}"
            raise ConfigError(what, setting=LIMITS, remedy=f"remove {LIMITS}")
        return None
    names = name_target_channels(task)
    request = _read_entries(entries, task, names)
    if request.automatic and (obstacle := find_automatic_obstacle(config, task, training)):
        logger.info(f'"auto" is off for {LIMITS}: {obstacle}')
        request.automatic.clear()
    is_given = bool(request.bounds or request.sums)
    # The number of private labels beyond a limit has no noise, so it must not decide anything.
    is_readable = _can_survey(config, training) and not config.privacy.is_on
    has_rows = request.automatic or (is_given and is_readable)
    rows = read_label_rows(task, training) if has_rows else np.empty((0, len(names)))
    if request.automatic:
        _add_automatic(request, task, training, names, rows)
    if not (request.bounds or request.sums):
        return None
    limits = _build_limits(request, task, names)
    counts = count_beyond(limits, rows, task._label_spreads)
    refuse_many_beyond(limits.describe_counts(counts), "the training labels")
    logger.info(f"limits of the targets ({LIMITS}): {list_names(limits.describe(), MAX_NAMED)}")
    return limits


def _read_entries(
    entries: Mapping[str, Limit | str | bool], task: Regression, names: Sequence[str]
) -> _Request:
    """Apply the entries with the most targets first, so that the more specific ones win."""
    known = _locate(names)
    start = 0
    for label, count in zip(task.spec.target.fields, task._count_channels(), strict=True):
        known.setdefault(label.name, list(range(start, start + count)))
        start += count
    selected = {key: tuple(sorted(select_named(key, known, LIMITS, "target"))) for key in entries}
    request = _Request()
    for key in sorted(entries, key=lambda key: (key != "*", -len(selected[key]))):
        entry, chosen = entries[key], {names[channel] for channel in selected[key]}
        if isinstance(entry, Limit):
            for side, value in (("min", entry.min), ("max", entry.max)):
                if value is not None:
                    request.bounds |= {(name, side): value for name in chosen}
            if entry.sum is not None:
                _add_sum(request, key, selected[key], entry.sum)
        elif entry in (AUTO, True):
            request.automatic |= chosen
        else:
            request.automatic -= chosen
            request.bounds = {k: v for k, v in request.bounds.items() if k[0] not in chosen}
    return request


def _add_sum(request: _Request, key: str, channels: tuple[int, ...], total: float) -> None:
    if len(channels) < 2:
        what = f"a sum needs at least two targets at each point, but {key!r} is only one"
        remedy = 'name them together, as in "a + b + c" or "Y_*"'
        raise ConfigError(what, setting=LIMITS, remedy=remedy)
    if any(not set(channels).isdisjoint(other) for other in request.sums):
        what = f"a target can be in only one sum, but {key!r} shares targets with another"
        raise ConfigError(what, setting=LIMITS, remedy="remove one of the sums")
    request.sums[channels] = total


def _add_automatic(
    request: _Request,
    task: Regression,
    training: Reader | Mixture,
    names: Sequence[str],
    rows: Doubles,
) -> None:
    """Add the limits that the sample `rows` presses against, and that all training labels keep."""
    bounds, sums = list_candidates(names, rows)
    bounds = [
        each
        for each in bounds
        if each.is_pressed
        and each.name in request.automatic
        and (each.name, each.side) not in request.bounds
    ]
    summed = {channel for channels in request.sums for channel in channels}
    sums = [
        each
        for each in sums
        if summed.isdisjoint(each.channels)
        and request.automatic >= {names[n] for n in each.channels}
    ]
    if len(training) * math.prod(task.shape) > MAX_CHECKED_VALUES:
        bounds = list(_prove_by_extent(bounds, task, training, names))
        if sums:
            logger.info(f"the labels are too many to check a sum in all rows; name it in {LIMITS}")
        sums = []
    elif bounds or sums:
        channels = _locate(names)
        for arrays in read_all(training, [label.name for label in task.spec.target.fields]):
            batch = _join_labels(task, training, arrays)
            bounds = [each for each in bounds if each.holds(batch[:, channels[each.name]])]
            sums = [each for each in sums if each.holds(batch)]
    request.bounds |= {(each.name, each.side): each.value for each in bounds}
    request.sums |= {each.channels: each.total for each in sums}


def _prove_by_extent(
    bounds: Sequence[BoundCandidate],
    task: Regression,
    training: Reader | Mixture,
    names: Sequence[str],
) -> Iterator[BoundCandidate]:
    """Yield the bounds that the stored minimum and maximum of their whole field keep."""
    extents = [training.manifest.fields[label.name].extent for label in task.spec.target.fields]
    owners = np.repeat(np.arange(len(extents)), task._count_channels())
    by_name = {name: extents[owner] for name, owner in zip(names, owners, strict=True)}
    for each in bounds:
        if (extent := by_name[each.name]) and each.holds(np.array(extent)):
            yield each


def _build_limits(request: _Request, task: Regression, names: Sequence[str]) -> TargetLimits:
    if len(set(names)) == 1 and not request.sums:
        names = names[:1]  # it then applies to any number of channels

    def list_side(side: str) -> tuple[float | None, ...]:
        values = (request.bounds.get((name, side), math.inf) for name in names)
        return tuple(value if math.isfinite(value) else None for value in values)

    sums = tuple(_weigh_sum(task, *item) for item in sorted(request.sums.items()))
    limits = TargetLimits(list_side("min"), list_side("max"), sums, tuple(names))
    lower, upper = limits.bounds
    for channel in np.flatnonzero(lower > upper).tolist():
        what = f"the min of {names[channel]!r} exceeds its max, {upper[channel]:g}"
        raise ConfigError(what, setting=LIMITS, remedy="correct one of them")
    for group in sums:
        low, high = (bound[list(group.channels)].sum() for bound in (lower, upper))
        if not low <= group.total <= high:
            what = f"{limits.describe_sum(group)} contradicts the bounds: {low:g} to {high:g}"
            raise ConfigError(what, setting=LIMITS, remedy="correct the sum or the bounds")
    return limits


def _weigh_sum(task: Regression, channels: tuple[int, ...], total: float) -> FixedSum:
    """Return a sum whose weights assume equal errors in all normalized outputs."""
    scale = task._target_log or LINEAR_SCALE
    members = list(channels)
    is_log = np.resize(scale.is_log, task.channels)[members]
    widths = np.resize(scale.widths, task.channels)[members]
    spreads = task.scales[1][members]
    # On the logarithmic scale, an error dz becomes dz * ln(10) * hypot(prediction, width).
    growth = np.where(is_log, np.square(spreads * LN10), 0.0)
    variance = np.where(is_log, growth * np.square(widths), np.square(spreads))
    unit = max(variance.max(), (growth * np.square(task._label_spreads[members])).max())
    variance = np.maximum(variance / unit, MIN_VARIANCE)
    linear = [label.without_log() for label in task.spec.target.fields]
    sizes = abs(task._by_channel([label.center or label.mean for label in linear]))
    reach = MAX_EXTRAPOLATION * (abs(total) + (sizes + task._label_spreads)[members].sum())
    weights = tuple(variance.tolist()), tuple((growth / unit).tolist())
    return FixedSum(channels, total, *weights, float(reach))
