"""Fits the encoding of a table's columns."""

from __future__ import annotations

import math
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from mpidl.config import DataConfig
from mpidl.data.schema.field import Arrays
from mpidl.task import InputSpec
from mpidl.task.rounding import MEAN_TOLERANCE
from mpidl.task.transforms import RAMP_HEIGHT, TableEncoding

MIN_RELATIVE_WIDTH = 1e-3  # of a range between two quantiles


def fit_table(spec: InputSpec, arrays: Arrays, data: DataConfig) -> TableEncoding:
    """Return the encoding that `data.robust`, `data.flag_missing` and `data.ramps` request."""
    plateaus = set()
    rows, is_missing = spec.join_columns(arrays)
    center = np.concatenate([np.resize(f.mean, math.prod(f.shape)) for f in spec.features])
    spread = np.concatenate([np.resize(f.std, math.prod(f.shape)) for f in spec.features])
    ramps = []
    for column in range(rows.shape[1]):
        known = rows[~is_missing[:, column], column]
        if not len(known) or np.isin(known, (known.min(), known.max())).all():
            continue  # one-hot columns and other flags have no tails
        std = float(known.std())
        if std <= MEAN_TOLERANCE * abs(known.mean()):
            continue  # constant except in its last digits
        if data.robust:
            low, center[column], high = np.quantile(known, (0.25, 0.5, 0.75))
            if low != high and _is_plateau(low, high, std):
                plateaus.add(column)
            is_narrow = low == high or column in plateaus
            spread[column] = std if is_narrow else high - low
        if data.ramps and data.ramps != "auto":
            edges = _find_edges(known - center[column], data.ramps).tolist()
            merged = _merge_edges(edges, center[column], std)
            if merged != edges:
                plateaus.add(column)
            for low, high in pairwise(merged):
                ramps.append((column, (low + high) / 2, RAMP_HEIGHT / (high - low)))
    flagged = np.flatnonzero(is_missing.any(axis=0) & bool(data.flag_missing))
    return TableEncoding(
        center=tuple(center.tolist()),
        scale=tuple((1 / spread).tolist()),
        is_limited=bool(data.robust),
        flagged=tuple(flagged.tolist()),
        ramps=tuple(ramps),
    )


def _is_plateau(low: float, high: float, std: float) -> bool:
    """Return whether stretching a range to unit width would amplify the input's rounding errors.

    Both limits are needed: narrow ranges are meaningful near 0, and in a column with an offset.
    """
    return high - low < MIN_RELATIVE_WIDTH * min(std, max(abs(low), abs(high)))


def _merge_edges(edges: list[float], center: float, std: float) -> list[float]:
    """Keep only the first edge on each plateau. The edges are relative to `center`."""
    kept = edges[:1]
    for edge in edges[1:]:
        if not _is_plateau(center + kept[-1], center + edge, std):
            kept.append(edge)
    return kept


def _find_edges(known: NDArray[np.float64], bins: int) -> NDArray[np.float64]:
    """Return the distinct quantiles that bound up to `bins` bins."""
    values, counts = np.unique(known, return_counts=True)
    # Without the cap, a column that is mostly 0 would have one bin for all its other values.
    capped = np.repeat(values, np.minimum(counts, math.ceil(len(known) / bins)))
    return np.unique(np.quantile(capped, np.linspace(0, 1, bins + 1), method="nearest"))
