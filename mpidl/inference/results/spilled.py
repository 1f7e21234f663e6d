"""Holds an output that may be larger than memory in a temporary file, until it is stored."""

from __future__ import annotations

import math
import tempfile
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import writing
from mpidl.comm import phases

BLOCK_BYTES = 8 << 20  # smaller outputs stay in memory
JOINED_BLOCKS = 4  # limit on the boxes that are joined before they are written


class SpilledArray:
    """An array that is written in boxes, and read back in order. Its file has no name.

    Each contiguous run of a box costs a system call, so boxes that continue each other along one
    axis are joined first.
    """

    def __init__(self, shape: tuple[int, ...], dtype: np.dtype[Any], folder: Path) -> None:
        self.shape = shape
        self.dtype = dtype
        self.nbytes = math.prod(shape) * dtype.itemsize
        self._folder = folder
        self._boxes: list[NDArray[Any]] = []  # unwritten, each following the last along `_axis`
        self._corner = np.zeros(len(shape), np.int64)  # of the first of them
        self._axis = 0
        with writing(folder):
            self._file = tempfile.TemporaryFile(dir=folder)
        weakref.finalize(self, self._file.close)

    def __setitem__(self, index: tuple[slice, ...], values: NDArray[Any]) -> None:
        corner = np.array([part.start or 0 for part in index])
        if self._boxes and not self._continues(corner, values):
            self._flush()
        if not self._boxes:
            self._corner = corner
            self._axis = int(np.flatnonzero(np.not_equal(values.shape, self.shape)).max(initial=0))
        self._boxes.append(np.array(values, self.dtype))

    def _continues(self, corner: NDArray[np.int64], values: NDArray[Any]) -> bool:
        following = self._corner.copy()
        following[self._axis] += sum(box.shape[self._axis] for box in self._boxes)
        is_aligned = not np.delete(
            np.subtract(values.shape, self._boxes[0].shape), self._axis
        ).any()
        fits = sum(box.nbytes for box in (*self._boxes, values)) <= JOINED_BLOCKS * BLOCK_BYTES
        return is_aligned and fits and np.array_equal(corner, following)

    def _flush(self) -> None:
        values = np.concatenate(self._boxes, self._axis)
        self._boxes = []
        # Plain writes, because a full disk would kill a process that writes to a memory map
        partial_axes = np.flatnonzero(np.not_equal(values.shape, self.shape))
        leading = values.shape[: partial_axes.max(initial=0)]
        runs = np.ascontiguousarray(values).reshape(math.prod(leading), -1)
        firsts = np.indices((*leading, *[1] * (values.ndim - len(leading))))
        positions = [first + start for first, start in zip(firsts, self._corner, strict=True)]
        offsets = np.ravel_multi_index(positions, self.shape).ravel() * self.dtype.itemsize
        with writing(self._folder):
            for offset, run in zip(offsets.tolist(), runs, strict=True):
                self._file.seek(offset)
                self._file.write(run.data)

    def read_blocks(self, offset: int = 0) -> Iterator[bytes]:
        """Yield all bytes, in blocks that are aligned if they are written from `offset` on."""
        if self._boxes:
            self._flush()
        self._file.seek(0)
        size = BLOCK_BYTES - offset % BLOCK_BYTES
        while block := self._file.read(size):
            phases.note_progress()
            yield block
            size = BLOCK_BYTES
