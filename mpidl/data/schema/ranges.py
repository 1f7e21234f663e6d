"""Types and arithmetic for indices and ranges of samples."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

Indices = NDArray[np.int64]
Ranges = Sequence[tuple[int, int]]  # (start, stop) pairs
Box = tuple[slice, ...]  # a range with a start and a stop on each axis of a sample


def overlaps(starts: Sequence[int], low: int, high: int) -> Iterator[tuple[int, int, int]]:
    """Find the parts of a concatenation that the index range [low, high) overlaps.

    Args:
        starts: The offset of each part, followed by the total length.

    Yields:
        The index of a part, and the start and stop of the overlap relative to that part.
    """
    for part in range(max(bisect_right(starts, low) - 1, 0), len(starts) - 1):
        if starts[part] >= high:
            return
        start, stop = max(low, starts[part]), min(high, starts[part + 1])
        if start < stop:
            yield part, start - starts[part], stop - starts[part]


def merge_ranges(starts: Indices, lengths: Indices) -> tuple[Indices, Indices]:
    """Return the ascending starts and stops of the union of the given ranges."""
    order = starts.argsort()
    starts, stops = starts[order], np.maximum.accumulate((starts + lengths)[order])
    is_border = np.ones(len(starts) + 1, bool)
    is_border[1:-1] = starts[1:] > stops[:-1]
    return starts[is_border[:-1]], stops[is_border[1:]]


def expand_ranges(starts: Indices, lengths: Indices) -> Indices:
    """Return the concatenated indices of the given ranges."""
    indices: Indices = (starts + lengths - lengths.cumsum()).repeat(lengths)
    indices += np.arange(len(indices))
    return indices


def list_indices(ranges: Ranges | Indices) -> Indices:
    """Return the concatenated indices of (start, stop) pairs."""
    pairs = np.asarray(ranges, np.int64).reshape(-1, 2)
    return expand_ranges(pairs[:, 0], pairs[:, 1] - pairs[:, 0])


def spread_ranges(length: int, most: int, pieces: int) -> list[tuple[int, int]]:
    """Return at most `pieces` evenly spaced ranges below `length`, with at most `most` indices."""
    if length <= most:
        return [(0, length)]
    pieces = min(pieces, most)
    size = most // pieces
    starts = np.linspace(0, length - size, pieces).astype(int).tolist()
    return [(start, start + size) for start in starts]


def split_ranges(ranges: Ranges, size: int) -> Iterator[tuple[int, int]]:
    """Yield the parts of the ranges, each with at most `size` indices."""
    for start, stop in ranges:
        for low in range(start, stop, size):
            yield low, min(low + size, stop)
