"""Measures the statistics of each level of fields whose dataset has them by another axis."""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np

from mpidl.data.schema.axes import FieldAxes
from mpidl.data.schema.field import MAX_CHANNELS, Field, Statistics
from mpidl.data.schema.missing import with_nan
from mpidl.data.schema.moments import Moments, statistics_of
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.modeling.fields.arrangement import has_stored_levels
from mpidl.modeling.fields.survey import read_survey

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


def measure_levels(
    training: Reader | Mixture, arranged: Mapping[str, FieldAxes]
) -> dict[str, Statistics]:
    """Return the statistics by level, from evenly spread training samples. Not collective."""
    counts = {name: math.prod(axes.level_shape) for name, axes in arranged.items()}
    moments = {name: Moments.empty(count) for name, count in counts.items()}
    for reader, _, arrays in read_survey(training, list(arranged), MAX_VALUES, MIN_SAMPLES):
        for name, axes in arranged.items():
            levels = [axis + 1 for axis, meaning in enumerate(axes.names) if meaning == "channel"]
            values = with_nan(arrays[name], reader.fields[name].fill)
            moments[name].add(np.moveaxis(values, levels, range(-len(levels), 0)))
    return {name: _round(statistics_of([moments[name]], (counts[name],))) for name in arranged}


def _round(statistics: Statistics) -> Statistics:
    means, stds = (
        tuple(float(f"{value:.{DIGITS}g}") for value in values)
        for values in (statistics.channel_means, statistics.channel_stds)
    )
    return Statistics.with_checksum(statistics.mean, statistics.std, means, stds)
