"""Finds the samples of an HDF5 file that were never written, which HDF5 reads as a fill value."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from mpidl.base.messages import list_names
from mpidl.data.storage.arrays.array_header import describe_storage, has_declared_fill
from mpidl.data.storage.arrays.blank_rows import are_blank, find_blank_rows
from mpidl.data.storage.arrays.chunk_table import locate_chunks
from mpidl.data.storage.arrays.file_bytes import FileBytes
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError

MAX_LISTED = 3
PROBED_ROWS = 16  # of a range without chunks
GUESSED = " (judged by their values)"
LOST = " (empty)"


class LostSamples(str):
    """A note that some samples lack their chunks; see `UnwrittenRows.lost`."""


class LostRows(LostSamples):
    """A `LostSamples` that covers only the rows which the user has selected."""


@dataclass(frozen=True)
class UnwrittenRows:
    """The samples of one HDF5 dataset that lack values.

    Attributes:
        where: The HDF5 dataset and its file, for messages.
        ranges: Ascending (start, stop) rows; None if the HDF5 dataset is one sample, or if its
            chunks cannot be located.
        lost: The ranges without chunks that have only fill values. If `is_masked`, all other
            arrays of these samples have only fill values too.
        is_masked: Whether the dataset declares a fill value, with which it may omit samples.
    """

    where: str
    ranges: list[tuple[int, int]] | None = None
    lost: Sequence[tuple[int, int]] = ()
    is_masked: bool = False

    def describe(self, low: int = 0, high: int = 1 << 62) -> str:
        """Name the affected rows among [low, high); return "" if there are none."""
        is_lost = any(max(start, low) < min(stop, high) for start, stop in self.lost)
        where = self.where + LOST * is_lost
        if self.ranges is None:
            return where
        spans = [range(max(start, low), min(stop, high)) for start, stop in self.ranges]
        spans = list(filter(None, spans))
        listed = ", ".join(f"{span.start}:{span.stop}" for span in spans[:MAX_LISTED])
        more = ", ..." if len(spans) > MAX_LISTED else ""
        return f"{sum(map(len, spans)):,} rows ({listed}{more}) of {where}" if spans else ""


def find_unwritten(
    dataset: h5py.Dataset,
    path: Path | str,
    axis: int | None = 0,
    others: Sequence[tuple[h5py.Dataset, int | None]] = (),
) -> UnwrittenRows:
    """Return the samples of an h5py dataset that have no storage, or were only preallocated.

    A sample that lacks only some chunks counts too, unless the dataset declares a fill value: its
    author has then masked a region.

    Args:
        axis: The axis of the samples; None if the dataset is one sample.
        others: The datasets of all fields of these samples, each with its axis.
    """
    rows = _find_rows(dataset, path, axis)
    if rows.where.endswith(GUESSED):
        return rows
    is_masked = has_declared_fill(dataset)
    others = others if is_masked else ()
    # An array without a sample axis, such as a map of the terrain, does not make a sample.
    arrays = [(dataset, axis), *(pair for pair in others if (pair[1] is None) == (axis is None))]
    lost = []
    for start, stop in [(0, 1)] if rows.ranges is None else rows.ranges:
        probed = np.unique(np.linspace(start, stop - 1, PROBED_ROWS).astype(int)).tolist()
        if all(are_blank(array, path, along, probed) for array, along in arrays):
            lost.append((start, stop))
    return replace(rows, lost=lost, is_masked=is_masked)


def _find_rows(dataset: Any, path: Path | str, axis: int | None) -> UnwrittenRows:
    where = f"{dataset.name.lstrip('/')!r} in {path}"
    written = dataset.id.get_num_chunks() if dataset.chunks else dataset.id.get_storage_size()
    if dataset.size and not written:
        return UnwrittenRows(where, None if axis is None else [(0, dataset.shape[axis])])
    if not dataset.size:
        return UnwrittenRows(where, [])
    if not dataset.chunks:
        return _judge_by_values(dataset, path, axis, where)
    grid = [-(-size // chunk) for size, chunk in zip(dataset.shape, dataset.chunks, strict=True)]
    is_masked = has_declared_fill(dataset)
    if written >= math.prod(grid):
        return _judge_by_values(dataset, path, axis, where)
    if axis is None and is_masked:
        return UnwrittenRows(where, [])
    with closing(FileBytes(Path(path))) as file:
        header = describe_storage(dataset, file.read)
        if axis is None or not header.is_chunked:
            return UnwrittenRows(where)
        numbers = locate_chunks(header, dataset.name, file.read, file.size).numbers
    layers, counts = np.unique(np.unravel_index(numbers, grid)[axis], return_counts=True)
    complete = layers[is_masked | (counts == math.prod(grid) // grid[axis])]
    starts = np.append(0, complete + 1) * dataset.chunks[axis]
    stops = np.append(complete * dataset.chunks[axis], dataset.shape[axis])
    gaps = np.stack([starts, stops], axis=1)[starts < stops]
    return UnwrittenRows(where, [(start, stop) for start, stop in gaps.tolist()])


def _judge_by_values(
    dataset: h5py.Dataset, path: Path | str, axis: int | None, where: str
) -> UnwrittenRows:
    try:
        ranges = find_blank_rows(dataset, path, axis)
    except (OSError, DataError):  # a damaged chunk is reported if its rows are used
        ranges = []
    where += GUESSED
    return UnwrittenRows(where, None if ranges and axis is None else ranges)


def note_unwritten(descriptions: Iterable[str]) -> list[str]:
    """Return one note for all results of `UnwrittenRows.describe`, or none if all are empty."""
    places = list(dict.fromkeys(filter(None, descriptions)))
    more = f"; and {len(places) - MAX_LISTED:,} more" if len(places) > MAX_LISTED else ""
    if lost := [place.removesuffix(LOST) for place in places if place.endswith(LOST)]:
        text = "some samples were never written, and read as the fill value (0 by default): "
        return [LostSamples(text + list_names(lost, MAX_LISTED))]
    finding, remedy = "were never written", "Complete"
    if all(place.endswith(GUESSED) for place in places):  # a program may have written these values
        finding, remedy = "may be unwritten", "If so, complete"
    note = (
        f"some samples {finding}, wholly or in part, and read as the fill value (0 by default): "
        f"{'; '.join(places[:MAX_LISTED])}{more}. {remedy} or omit these files, or select the "
        "written samples with 'mpidl index --rows'"
    )
    return [note] if places else []
