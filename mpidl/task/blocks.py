"""Splits a batch of large fields into blocks, so that float64 temporaries stay small."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.backend import Array
from mpidl.comm.transport import array_module, is_device

HOST_ELEMENTS = 1 << 18  # of a block
DEVICE_ELEMENTS = 1 << 23  # the host waits for the sums of each block
BlockIndex = tuple[slice, ...]  # whole axes, then a range of one axis; () for the whole batch


def split_batch(batch: Array, first_axis: int = 1) -> Iterator[BlockIndex]:
    """Split the longest axis from `first_axis` on. Each block has all samples and channels."""
    limit = DEVICE_ELEMENTS if is_device(batch) else HOST_ELEMENTS
    axes = range(first_axis, batch.ndim - 1)
    if batch.size <= limit or not axes:
        yield ()
        return
    axis = max(axes, key=batch.shape.__getitem__)
    step = max(batch.shape[axis] * limit // batch.size, 1)
    for start in range(0, batch.shape[axis], step):
        yield (*[slice(None)] * axis, slice(start, start + step))


def map_blocks(
    function: Callable[[NDArray[Any]], NDArray[Any]], batch: NDArray[Any], dtype: DTypeLike
) -> NDArray[Any]:
    """Return `function(batch)` in `dtype`, for a function that treats all points alike."""
    result = np.empty(batch.shape, dtype)
    for index in split_batch(batch):
        result[index] = function(batch[index])
    return result


def map_rows(function: Callable[[NDArray[Any]], NDArray[Any]], rows: NDArray[Any]) -> NDArray[Any]:
    """Return `function(rows)` for a function that maps each row of a matrix to another row."""
    step = max(HOST_ELEMENTS // rows.shape[1], 1)
    first = function(rows[:step])
    result = np.empty((len(rows), *first.shape[1:]), first.dtype)
    result[:step] = first
    for start in range(step, len(rows), step):
        result[start : start + step] = function(rows[start : start + step])
    return result


class ScoredBlock(NamedTuple):
    """A block of float64 outputs and targets, on the device that holds the outputs.

    Attributes:
        place: Its index in the batch.
        sample_shape: The shape of the targets of a whole sample.
    """

    outputs: Array
    targets: Array
    place: BlockIndex
    sample_shape: tuple[int, ...]

    def select_weights(self, weights: NDArray[np.float64]) -> Array:
        """Return the block's part of weights that broadcast against a sample, as (1, ...)."""
        xp = array_module(self.outputs)
        selected: Array = xp.broadcast_to(xp.asarray(weights), (1, *self.sample_shape))[self.place]
        return selected
