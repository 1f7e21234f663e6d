"""Provides the statistics of each level of fields whose dataset has them by another axis."""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import chain

import numpy as np

from mpidl.assembly.fields.arrangement import has_stored_levels
from mpidl.assembly.fields.survey import read_survey
from mpidl.base.log import logger
from mpidl.data.admission import readers_of
from mpidl.data.schema.axes import FieldAxes
from mpidl.data.schema.field import MAX_CHANNELS, Field, Statistics
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.missing import with_nan
from mpidl.data.schema.moments import Moments, statistics_of
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader

MAX_VALUES = 1 << 24  # of all samples together, unless that leaves fewer than `MIN_SAMPLES`
MIN_SAMPLES = 4
DIGITS = 7  # a resumed run must get the same numbers, also on another processor


def find_unmeasured(
    arranged: Mapping[str, FieldAxes], fields: Mapping[str, Field]
) -> dict[str, FieldAxes]:
    """Return the fields with several levels, if some lack stored statistics for each.

    All are then measured on the same samples, so that equal fields get equal statistics.
    """
    layered = {
        name: axes
        for name, axes in arranged.items()
        if axes.permutation and fields[name].statistics is not None
        if 1 < math.prod(axes.level_shape) <= MAX_CHANNELS
    }
    is_complete = all(has_stored_levels(fields[name], axes) for name, axes in layered.items())
    return {} if is_complete else layered


def read_stored_levels(
    training: Reader | Mixture, arranged: Mapping[str, FieldAxes]
) -> dict[str, Statistics]:
    """Return the statistics by level of all training values; none if a dataset lacks them."""
    return read_manifest_levels([reader.manifest for reader in readers_of(training)], arranged)


def read_manifest_levels(
    manifests: list[Manifest], arranged: Mapping[str, FieldAxes]
) -> dict[str, Statistics]:
    """Return the pooled statistics by level of some datasets; none if a dataset lacks them."""
    statistics = {}
    for name, axes in arranged.items():
        parts = [_list_moments(manifest, name, axes) for manifest in manifests]
        if not all(parts):
            return {}
        statistics[name] = _round(statistics_of([*chain(*parts)], (math.prod(axes.level_shape),)))
    return statistics


def _list_moments(manifest: Manifest, name: str, axes: FieldAxes) -> list[Moments]:
    """Return the moments by level, one for each position along the dataset's further level axes."""
    field = manifest.fields[name]
    if field.by_level:
        values = field.by_level.values
    elif field.statistics and has_stored_levels(field, axes):
        means = field.statistics.channel_means
        values = np.array([np.ones(len(means)), means, field.statistics.channel_stds])
    else:
        return []
    values = values.reshape(3, *[1] * (1 + len(field.shape) - values.ndim), *values.shape[1:])
    levels = [axis + 1 for axis, meaning in enumerate(axes.names) if meaning == "channel"]
    count = math.prod(axes.level_shape)
    if math.prod(values.shape[axis] for axis in levels) != count:
        return []
    counts, centers, stds = np.moveaxis(values, levels, range(-len(levels), 0)).reshape(
        3, -1, count
    )
    # Datasets count by their samples, whether they store windows or single steps.
    counts = counts / counts.sum() * manifest.samples * math.prod(field.shape)
    return list(map(Moments, counts, centers, counts * stds**2, centers, centers))


def measure_levels(
    training: Reader | Mixture, arranged: Mapping[str, FieldAxes]
) -> dict[str, Statistics]:
    """Return the statistics by level, from evenly spread training samples. Not collective."""
    counts = {name: math.prod(axes.level_shape) for name, axes in arranged.items()}
    moments = {name: Moments.empty(count) for name, count in counts.items()}
    samples = 0
    for reader, pieces, arrays in read_survey(training, list(arranged), MAX_VALUES, MIN_SAMPLES):
        samples += sum(stop - start for start, stop in pieces)
        for name, axes in arranged.items():
            levels = [axis + 1 for axis, meaning in enumerate(axes.names) if meaning == "channel"]
            values = with_nan(arrays[name], reader.fields[name].fill)
            moments[name].add(np.moveaxis(values, levels, range(-len(levels), 0)))
    if samples < len(training):
        logger.info(f"the scale of each level is estimated from {samples:,} training samples")
    return {name: _round(statistics_of([moments[name]], (counts[name],))) for name in arranged}


def _round(statistics: Statistics) -> Statistics:
    means, stds = (
        tuple(float(f"{value:.{DIGITS}g}") for value in values)
        for values in (statistics.channel_means, statistics.channel_stds)
    )
    return Statistics.with_checksum(statistics.mean, statistics.std, means, stds)
