"""Variable-size (ragged) samples in memory, stored as concatenated values plus offsets."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

Integers = NDArray[np.int64]
SHORT = 32  # rows per sample below which an index array is faster than a list of slices
RUN = 64  # consecutive samples, see `peak_mean_rows`


class Ragged:
    """The samples of a field that has axes of variable length.

    Indexing selects samples, as for a dense array (n, *shape): an integer returns a sample in its
    original layout, a slice returns a view, and an array of integers returns a copy.

    Args:
        values: The concatenated samples, of shape (rows, *fixed axes). The variable axes of each
            sample are moved to the front and flattened into rows.
        sizes: (n, len(axes)), the lengths of the variable axes of each sample; may be 0.
        axes: Positions of the variable axes in a sample, ascending.

    Example:
        >>> edges = Ragged.from_samples([np.zeros((2, 3)), np.ones((2, 1))], axes=(1,))
        >>> edges.offsets.tolist(), edges.joined().shape, edges.padded().shape
        ([0, 3, 4], (2, 4), (2, 2, 3))
    """

    def __init__(self, values: NDArray[Any], sizes: Integers, axes: tuple[int, ...] = (0,)) -> None:
        self.values = values
        self.sizes = sizes
        self.axes = axes

    @staticmethod
    def from_samples(samples: Sequence[NDArray[Any]], axes: tuple[int, ...] = (0,)) -> Ragged:
        """Build a `Ragged` from one or more samples, whose shapes may differ only along `axes`."""
        sizes = np.array([[sample.shape[axis] for axis in axes] for sample in samples], np.int64)
        moved = (np.moveaxis(sample, axes, range(len(axes))) for sample in samples)
        rows = [
            sample.reshape(count, *sample.shape[len(axes) :])
            for sample, count in zip(moved, sizes.prod(axis=1).tolist(), strict=True)
        ]
        return Ragged(np.ascontiguousarray(np.concatenate(rows)), sizes, axes)

    @cached_property
    def offsets(self) -> Integers:
        """Return offsets of shape (n + 1,); sample i is `values[offsets[i] : offsets[i + 1]]`."""
        return offsets_of(self.sizes)

    @property
    def lengths(self) -> Integers:
        """Return the number of rows that each sample has in `values`, as an array (n,)."""
        return np.diff(self.offsets)

    @property
    def dtype(self) -> np.dtype[Any]:
        """Return the dtype of the values."""
        return self.values.dtype

    @property
    def nbytes(self) -> int:
        """Return the size in memory."""
        return self.values.nbytes + self.sizes.nbytes

    @property
    def shape(self) -> tuple[int, ...]:
        """Return the shape of the samples as one dense array, padded to the longest lengths."""
        shape = list(self.values.shape[1:])
        for axis, longest in zip(self.axes, self.sizes.max(axis=0, initial=0), strict=True):
            shape.insert(axis, int(longest))
        return (len(self), *shape)

    @property
    def ndim(self) -> int:
        """Return the number of axes, including the sample axis."""
        return self.values.ndim + len(self.axes)

    def __len__(self) -> int:
        return len(self.sizes)

    def __iter__(self) -> Iterator[NDArray[Any]]:
        for sizes, rows in zip(self.sizes.tolist(), pairwise(self.offsets.tolist()), strict=True):
            sample = self.values[slice(*rows)].reshape(*sizes, *self.values.shape[1:])
            yield sample if self.axes == (0,) else np.moveaxis(sample, range(len(sizes)), self.axes)

    def __getitem__(self, index: int | slice | Integers | Sequence[int]) -> Any:
        if isinstance(index, int | np.integer):
            first = range(len(self))[index]
            return next(iter(self[first : first + 1]))
        if not isinstance(index, slice):
            return self._take(np.asarray(index, np.int64))
        start, stop, step = index.indices(len(self))
        if step != 1:
            return self._take(np.arange(start, stop, step))
        rows = self.values[self.offsets[start] : self.offsets[max(start, stop)]]
        return Ragged(rows, self.sizes[index], self.axes)

    def _take(self, samples: Integers) -> Ragged:
        sizes, starts = self.sizes[samples], self.offsets[:-1][samples]
        offsets = offsets_of(sizes)
        lengths = np.diff(offsets)
        if offsets[-1] <= SHORT * len(samples):
            values = self.values[np.repeat(starts - offsets[:-1], lengths) + np.arange(offsets[-1])]
        else:
            spans = zip(starts.tolist(), (starts + lengths).tolist(), strict=True)
            values = np.concatenate([self.values[start:stop] for start, stop in spans])
        return Ragged(values, sizes, self.axes)

    def copy(self) -> Ragged:
        """Return a copy that shares no memory with this object."""
        return Ragged(self.values.copy(), self.sizes.copy(), self.axes)

    def joined(self) -> NDArray[Any]:
        """Return a view of the samples, concatenated along their variable axis.

        With several variable axes, return `values`.
        """
        return np.moveaxis(self.values, 0, self.axes[0]) if len(self.axes) == 1 else self.values

    def padded(self, fill: float = 0, shape: Sequence[int] | None = None) -> NDArray[Any]:
        """Return a dense array (n, *shape) with `fill` after the end of each sample.

        Args:
            shape: Shape of a padded sample; default: the longest lengths among these samples.
        """
        dense = np.full(self.shape if shape is None else (len(self), *shape), fill, self.dtype)
        for target, sample in zip(dense, self, strict=True):
            target[tuple(map(slice, sample.shape))] = sample
        return dense


def values_of(samples: Any) -> NDArray[Any]:
    """Return the array that holds the elements of a dense array or a `Ragged`."""
    return samples.values if isinstance(samples, Ragged) else np.asarray(samples)


def offsets_of(sizes: Integers) -> Integers:
    """Return the row at which each ragged sample starts, followed by the total number of rows.

    Args:
        sizes: The lengths of the k variable axes of each of the n samples, of shape (n, k).
    """
    offsets = np.zeros(len(sizes) + 1, np.int64)
    np.cumsum(sizes.prod(axis=1), out=offsets[1:])
    return offsets


def peak_mean_rows(sizes: Integers) -> int:
    """Return the highest mean row count of any `RUN` consecutive ragged samples, rounded up."""
    offsets, run = offsets_of(sizes), max(1, min(RUN, len(sizes)))
    return -(-int((offsets[run:] - offsets[:-run]).max(initial=0)) // run)


def join_samples(parts: Sequence[Any]) -> Any:
    """Concatenate a non-empty list of dense arrays or `Ragged` objects along the sample axis."""
    if not isinstance(parts[0], Ragged):
        return np.concatenate(parts)
    if len(parts) == 1:
        return parts[0]
    values = np.concatenate([part.values for part in parts])
    return Ragged(values, np.concatenate([part.sizes for part in parts]), parts[0].axes)
