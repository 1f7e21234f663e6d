"""Finds samples that have storage in an HDF5 file, but hold only the fill value.

Parallel HDF5 allocates a whole dataset at its creation, and any HDF5 allocates a contiguous dataset
at its first write. Only the values then show what was never written. A file may be too large to
read, so a few rows are probed, and the ends of each blank range are found by bisection.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from mpidl.data.storage.arrays.hdf5_values import open_array_rows
from mpidl.data.storage.hdf5 import fill_value_of, filters, h5py, kind_of
from mpidl.errors import DataError

PROBES = 64  # evenly spaced rows of a preallocated dataset
SLAB = 1 << 12  # elements of the first read from a sample; later reads double
LARGEST_READ = 1 << 24  # elements
LARGEST_SAMPLE = 1 << 28  # elements; larger samples are not examined
CONVINCING = 8  # fewer blank values, or fewer blank rows of sparse data, are ordinary data


class _RowProbe:
    """Reads single samples of an h5py dataset. An `axis` of None makes it one sample."""

    def __init__(self, dataset: h5py.Dataset, path: Path | str, axis: int | None) -> None:
        self._dataset = dataset
        self._axis = axis
        self._fill = fill_value_of(dataset)
        self.count: int = 1 if axis is None else dataset.shape[axis]
        self.width: int = dataset.size // self.count
        # This reader checks the size of each chunk before it is decompressed.
        self._checked = open_array_rows(dataset, path) if filters(dataset) else None

    def read(self, row: int) -> Iterator[np.ndarray]:
        """Yield a sample in slabs of growing size."""
        if self._checked is not None:
            yield self._checked[() if self._axis is None else slice(row, row + 1)]
            return
        shape = list(self._dataset.shape)
        box = [slice(None)] * len(shape)
        if self._axis is not None:
            box[self._axis] = slice(row, row + 1)
            shape[self._axis] = 1
        if self.width <= SLAB:
            yield self._dataset[tuple(box)]
            return
        along = int(np.argmax(shape))
        layer = self.width // shape[along]
        start = 0
        while start < shape[along]:
            stop = start + max(min(max(start, SLAB // layer), LARGEST_READ // layer), 1)
            box[along] = slice(start, stop)
            yield self._dataset[tuple(box)]
            start = stop

    def density(self, row: int) -> float:
        """Return the fraction of the values of a sample that differ from the fill value."""
        return sum(int(self._differs(slab).sum()) for slab in self.read(row)) / self.width

    def is_blank(self, row: int) -> bool:
        return not any(self._differs(slab).any() for slab in self.read(row))

    def _differs(self, values: np.ndarray) -> np.ndarray:
        return np.asarray(~np.isnan(values) if np.isnan(self._fill) else values != self._fill)

    def find_edge(self, blank: int, end: int) -> int:
        """Return the row next to the blank range around `blank`, or `end` if that comes first."""
        direction = 1 if end > blank else -1
        stride = 1
        while (distance := abs(end - blank)) > 1:
            row = blank + direction * min(stride, distance // 2)
            if not self.is_blank(row):
                end = row
            else:
                blank = row
                stride = min(2 * stride, math.ceil(self.count / PROBES))
        return end


def are_blank(dataset: h5py.Dataset, path: Path | str, axis: int | None, rows: list[int]) -> bool:
    """Return whether these rows have no number but the fill value. Unreadable rows may have one."""
    if kind_of(dataset.id) != "numbers" or not dataset.size:
        return True
    probe = _RowProbe(dataset, path, axis)
    try:
        return all(row < probe.count and probe.is_blank(row) for row in rows)
    except (OSError, DataError):
        return False


def find_blank_rows(
    dataset: h5py.Dataset, path: Path | str, axis: int | None
) -> list[tuple[int, int]]:
    """Return the (start, stop) rows of a fully allocated dataset that seem never to be written."""
    if kind_of(dataset.id) != "numbers" or dataset.size < CONVINCING:
        return []
    is_early = dataset.id.get_create_plist().get_alloc_time() == h5py.h5d.ALLOC_TIME_EARLY
    if not is_early and (dataset.chunks or axis is None):
        return []  # a write has allocated each part
    is_filtered = bool(filters(dataset))
    width = dataset.size // (1 if axis is None else dataset.shape[axis])
    if width > LARGEST_SAMPLE or (is_filtered and (axis or width > LARGEST_READ)):
        return []
    probe = _RowProbe(dataset, path, axis)
    rows = [probe.count - 1]
    if is_early and not is_filtered:  # each rank may have had its own block of rows
        rows = sorted({n * (probe.count - 1) // PROBES for n in range(PROBES + 1)})
    ranges = []
    stop = -1
    for row in rows:
        if row > stop and probe.is_blank(row):
            start = probe.find_edge(row, stop) + 1
            stop = probe.find_edge(row, probe.count)
            ranges.append((start, stop))
    if all(_is_convincing(probe, *span, is_early) for span in ranges if span != (0, 1)):
        # An initial condition is often zero.
        return [span for span in ranges if span != (0, 1) or (is_early and probe.count == 1)]
    return []  # blank rows are ordinary in this dataset


def _is_convincing(probe: _RowProbe, start: int, stop: int, is_early: bool) -> bool:
    """Return whether a blank range differs too much from its neighbors to be ordinary data."""
    if (stop - start) * probe.width < CONVINCING:
        return False
    neighbors = range(max(start - CONVINCING, 0), start) or range(stop, probe.count)[:CONVINCING]
    if probe.width == 1:  # sorted class labels have ranges of zeros too
        return len({next(probe.read(row)).item() for row in neighbors}) == CONVINCING
    if is_early and stop - start >= min(CONVINCING, probe.count):
        return True
    return bool(neighbors) and probe.density(start - 1 if start else stop) > 0.5
