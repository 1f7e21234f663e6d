"""Finds input columns whose values lie far outside those of the training data."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.baselines.fitting import read_training_sample
from mpidl.assembly.fields.survey import read_all
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.missing import with_nan
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.storage import current_operation
from mpidl.task import FieldSpec, Task
from mpidl.task.spec import CUSTOM, reading_spec

MAX_COLUMNS = 4096
MAX_NAMED = 5  # columns in the warning
TAIL_FACTOR = 3  # new data often exceed the long side of a skewed column several times
JOINED_ROWS = 64  # NumPy reduces long rows much faster than short ones
MISSED_ROWS = 10  # a sample of the training rows may have missed values that are this rare


class ColumnRanges(msgspec.Struct, frozen=True):
    """The values of a table's training data.

    Attributes:
        fields: The minimum, median and maximum of each column, by field.
        tolerated: The fraction of distant rows that the training data may have too, if the ranges
            come from a sample of them.
        is_confidential: Whether the run has read encrypted files. It still holds after the run has
            been decrypted.
    """

    fields: dict[str, list[tuple[float, float, float]]]
    tolerated: float = 0.0
    is_confidential: bool = False

    @property
    def sampled_rows(self) -> int:
        """Return the number of rows that were measured; 0 if these were all training rows."""
        return round(MISSED_ROWS / self.tolerated) if self.tolerated else 0


NO_RANGES = ColumnRanges({})


def count_table_columns(field: FieldSpec) -> int:
    """Return the columns of a table or of its windows; 0 for other fields."""
    count = field.shape[-1] if field.shape else 1
    is_table = len(field.shape) <= 1 or len(field.columns) == count
    return count if is_table and not field.is_integer else 0


def _count_columns(field: FieldSpec) -> int:
    count = count_table_columns(field)
    return count if count <= MAX_COLUMNS else 0


def list_table_fields(task: Task, training: Reader | Mixture) -> list[FieldSpec]:
    """Return the inputs whose columns have a range."""
    stored = training.manifest.fields
    features = task.spec.features
    if task.spec.task == CUSTOM:  # its integers may be ids
        features = tuple(
            FieldSpec.of(name, field)
            for name, field in training.fields.items()
            if field.role == "feature" and "float" in field.dtype and not field.ragged
        )
    return [f for f in features if _count_columns(f) and not stored[f.name].classes]


def scan_extents(
    fields: Sequence[FieldSpec], training: Reader | Mixture, context: Context
) -> Iterator[NDArray[np.float64]]:
    """Yield the minima and the negated maxima of all columns, for each batch of this rank."""
    stored = training.manifest.fields
    for arrays in read_all(training, [field.name for field in fields], context.rank, context.size):
        parts = [
            with_nan(arrays[f.name], stored[f.name].fill).reshape(-1, _count_columns(f))
            for f in fields
        ]
        extents = [[np.fmin.reduce(rows), np.fmax.reduce(rows)] for rows in parts]  # without NaN
        yield np.concatenate(extents, axis=1, dtype=np.float64) * [[1], [-1]]


def measure_ranges(
    task: Task, training: Reader | Mixture, extents: NDArray[np.float64] | None
) -> ColumnRanges:
    """Return the ranges, whose medians come from a bounded sample. Not collective.

    Args:
        extents: The minimum of `scan_extents` over all batches of all ranks. Without it, the
            limits come from the sample too.
    """
    fields = list_table_fields(task, training)
    sample = read_training_sample(task, training, [field.name for field in fields])
    batches = [arrays for _, arrays in sample]
    ranges, start = {}, 0
    for field in fields:
        values = np.concatenate([batch[field.name] for batch in batches], dtype=np.float64)
        count = _count_columns(field)
        lows, medians, highs = np.quantile(values.reshape(-1, count), [0, 0.5, 1], axis=0)
        if extents is not None:  # a column without any value has only its imputed one
            minima, negated = extents[:, start : start + count]
            lows, highs = np.fmin(minima, medians), np.fmax(-negated, medians)
        ranges[field.name] = list(map(tuple, np.transpose([lows, medians, highs]).tolist()))
        start += count
    is_sampled = extents is None and len(values) < len(training)
    tolerated = MISSED_ROWS / len(values) if is_sampled else 0.0
    return ColumnRanges(ranges, tolerated, bool(current_operation().encrypted_inputs))


def _find_limits(columns: list[tuple[float, float, float]]) -> NDArray[np.float64]:
    """Return (2, columns) limits: a column from 0 to 10 with the median 5 has -10 and 20."""
    low, median, high = np.array(columns).reshape(-1, 3).T
    span = np.where(high > low, high - low, np.inf)  # a constant has no scale
    skew = TAIL_FACTOR * (high + low - 2 * median)
    return np.array([low - span + np.minimum(skew, 0), high + span + np.maximum(skew, 0)])


def _count_distant(
    values: NDArray[Any], lowest: NDArray[np.float64], highest: NDArray[np.float64]
) -> NDArray[np.int64]:
    """Count the samples of (n, steps, columns) in which each column leaves its limits."""
    if len(values) >= JOINED_ROWS and values.size:
        # Usually none does, which the extremes show in a fraction of the time.
        rows = values.reshape(-1, math.gcd(len(values), JOINED_ROWS), len(lowest))
        if ((rows.min(axis=0) >= lowest) & (rows.max(axis=0) <= highest)).all():
            return np.zeros(len(lowest), np.int64)
    return np.asarray(((values < lowest) | (values > highest)).any(axis=1).sum(axis=0))


class RangeWatch:
    """Counts the rows of one rank in which a column is far outside its training range."""

    def __init__(self, task: Task, ranges: ColumnRanges) -> None:
        self.ranges = ranges
        self._fields = [
            field
            for field in reading_spec(task.spec).features
            if 0 < _count_columns(field) == len(ranges.fields.get(field.name, ()))
        ]
        self._limits = [_find_limits(ranges.fields[field.name]) for field in self._fields]
        # The number of rows, and then of distant rows for each column
        self._counts = np.zeros(1 + sum(map(_count_columns, self._fields)))

    def add(self, arrays: Arrays) -> None:
        """Count a batch."""
        counts = []
        for field in self._fields:  # a custom step may take other samples than it was trained on
            array = arrays.get(field.name)
            if not isinstance(array, np.ndarray) or array.shape[1:][-1:] != field.shape[-1:]:
                return
        for field, (lowest, highest) in zip(self._fields, self._limits, strict=True):
            values = arrays[field.name].reshape(len(arrays[field.name]), -1, len(lowest))
            counts.append(_count_distant(values, lowest, highest))
        if counts:
            self._counts += np.concatenate([[len(values)], *counts])

    def warn(self, context: Context) -> bool:
        """Log one warning for the rows of all ranks, and return if there is one. Collective."""
        totals = self._counts.copy()
        if context.size > 1:
            context.comm.Allreduce(self._counts, totals)
        shares = totals[1:] / max(totals[0], 1)
        pairs = sorted(zip(shares, self._describe_columns(), strict=True), reverse=True)
        parts = [
            f"{column} in {100 * share:.3g} % of the rows"
            for share, column in pairs
            if share > self.ranges.tolerated
        ]
        if len(parts) > MAX_NAMED:
            parts[MAX_NAMED:] = [f"{len(parts) - MAX_NAMED:,} more columns"]
        if parts and context.is_root:
            rows = self.ranges.sampled_rows
            origin = f", as measured on a sample of {rows:,} rows" if rows else ""
            logger.warning(
                f"inputs are far outside their training range{origin}: {'; '.join(parts)}\n"
                "  what to do: check their units; the predictions for these rows are unreliable"
            )
        return bool(parts)

    def _describe_columns(self) -> Iterator[str]:
        for field in self._fields:
            for index, (low, _, high) in enumerate(self.ranges.fields[field.name]):
                name = field.columns[index] if field.columns else f"{field.name}[{index}]"
                yield f"{name!r} (trained on {low:.4g} to {high:.4g})"
