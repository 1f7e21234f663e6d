"""Reads hyperslabs of an HDF5 dataset, and scattered positions along any of its axes."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.files.sharedfs import PAGE
from mpidl.data.schema.ranges import Indices
from mpidl.data.storage.arrays.chunk_sizes import ChunkSizeCheck
from mpidl.data.storage.arrays.stored_array import ByteSource, StoredArray

SPAN_BYTES = 16 << 20  # limit on a read that covers several requested positions
Box = Sequence[range]  # one range for each axis


@dataclass(frozen=True)
class SlabArray:
    """An HDF5 dataset of an open file. Thread-safe.

    Attributes:
        chunks: The shape of its chunks if each must be decoded whole; otherwise empty.
        read_box: Returns a hyperslab.
        read_rows: `StoredArray.read`, if rows can be read straight into their destination.
    """

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    chunks: tuple[int, ...]
    read_box: Callable[[Box], NDArray[Any]]
    read_rows: Callable[..., None] | None = None

    @staticmethod
    def of_stored(array: StoredArray, file: ByteSource, threads: int) -> SlabArray:
        return SlabArray(
            array.shape,
            array.dtype.newbyteorder("="),
            array.header.chunks if array.header.filters else (),
            partial(array.read_box, file, threads=threads),
            partial(array.read, file, threads=threads),
        )

    @staticmethod
    def of_library(dataset: Any, sizes: ChunkSizeCheck, members: Sequence[str]) -> SlabArray:
        """Return an array that h5py reads, restricted to some members of a compound dtype."""
        values = dataset.fields(list(members)) if members else dataset

        def read_box(box: Box) -> NDArray[Any]:
            sizes.check(dataset, [(span.start, span.stop) for span in box[:1]])
            return np.asarray(values[tuple(slice(span.start, span.stop) for span in box)])

        return SlabArray(dataset.shape, dataset.dtype, dataset.chunks or (), read_box)

    def picked(self, axis: int, positions: Indices) -> SlabArray:
        """Return the array that has only some positions along an axis, in the given order."""
        if axis >= len(self.shape):
            raise ValueError(f"{self.shape} has no axis {axis}")

        def read_box(box: Box) -> NDArray[Any]:
            wanted = positions[box[axis].start : box[axis].stop]
            distinct, inverse = np.unique(wanted, return_inverse=True)
            values = self.take(axis, distinct, {n: r for n, r in enumerate(box) if n != axis})
            return values if np.array_equal(distinct, wanted) else values.take(inverse, axis)

        shape = (*self.shape[:axis], len(positions), *self.shape[axis + 1 :])
        return SlabArray(shape, self.dtype, self.chunks, read_box)

    def transposed(self, order: Sequence[int]) -> SlabArray:
        """Return the array with its axes permuted."""
        if len(order) != len(self.shape):
            raise ValueError(f"{self.shape} does not have {len(order)} axes")

        def read_box(box: Box) -> NDArray[Any]:
            values = self.read_box([box[axis] for axis in np.argsort(order)])
            return values.transpose(*order, *range(len(order), values.ndim))

        chunks = tuple(self.chunks[axis] for axis in order) if self.chunks else ()
        return SlabArray(tuple(self.shape[axis] for axis in order), self.dtype, chunks, read_box)

    def read(self, limits: Mapping[int, range]) -> NDArray[Any]:
        """Return the array, with some axes limited to a range."""
        for axis, span in limits.items():
            if axis >= len(self.shape) or span.stop > self.shape[axis]:
                raise ValueError(f"axis {axis} of {self.shape} has no position {span.stop - 1}")
        return self.read_box([limits.get(n, range(size)) for n, size in enumerate(self.shape)])

    def take(self, axis: int, positions: Indices, limits: Mapping[int, range]) -> NDArray[Any]:
        """Like `read`, for distinct ascending `positions` along a further axis."""
        if axis == 0 and self.read_rows is not None and not limits:
            rows = np.empty((len(positions), *self.shape[1:]), self.dtype)
            self.read_rows(to_ranges(positions), rows)
            return rows
        # Neighbors within a chunk or a page share one read.
        stride = self.dtype.itemsize * math.prod(self.shape[axis + 1 :])
        reach = self.chunks[axis] if self.chunks else 1 + PAGE // max(1, stride)
        outer = math.prod(size for n, size in enumerate(self.shape[:axis]) if n not in limits)
        span = reach * max(1, SPAN_BYTES // max(1, reach * stride * outer))
        is_apart = (np.diff(positions) > reach) | (np.diff(positions // span) > 0)
        pieces = []
        for run in np.split(positions, np.flatnonzero(is_apart) + 1):
            covered = range(int(run[0]), int(run[-1]) + 1)
            values = self.read({**limits, axis: covered})
            pieces.append(values if len(run) == len(covered) else values.take(run - run[0], axis))
        return pieces[0] if len(pieces) == 1 else np.concatenate(pieces, axis)


def to_ranges(positions: Indices) -> Indices:
    """Return the (start, stop) pairs of the consecutive numbers in a non-empty array."""
    is_start = np.ones(len(positions) + 1, bool)
    is_start[1:-1] = positions[1:] != positions[:-1] + 1
    return np.stack([positions[is_start[:-1]], positions[is_start[1:]] + 1], axis=1)
