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

from mpidl.comm import phases
from mpidl.files import writing

BLOCK_BYTES = 8 << 20  # smaller outputs stay in memory


class SpilledArray:
    """An array that is written in boxes, and read back in order. Its file has no name."""

    def __init__(self, shape: tuple[int, ...], dtype: np.dtype[Any], folder: Path) -> None:
        self.shape = shape
        self.dtype = dtype
        self.nbytes = math.prod(shape) * dtype.itemsize
        self._folder = folder
        with writing(folder):
            self._file = tempfile.TemporaryFile(dir=folder)
        weakref.finalize(self, self._file.close)

    def __setitem__(self, index: tuple[slice, ...], values: NDArray[Any]) -> None:
        # Plain writes, because a full disk would kill a process that writes to a memory map
        partial_axes = np.flatnonzero(np.not_equal(values.shape, self.shape))
        leading = values.shape[: partial_axes.max(initial=0)]
        runs = np.ascontiguousarray(values, self.dtype).reshape(math.prod(leading), -1)
        firsts = np.indices((*leading, *[1] * (values.ndim - len(leading))))
        positions = [first + (part.start or 0) for first, part in zip(firsts, index, strict=True)]
        offsets = np.ravel_multi_index(positions, self.shape).ravel() * self.dtype.itemsize
        with writing(self._folder):
            for offset, run in zip(offsets.tolist(), runs, strict=True):
                self._file.seek(offset)
                self._file.write(run.data)

    def read_blocks(self, offset: int = 0) -> Iterator[bytes]:
        """Yield all bytes, in blocks that are aligned if they are written from `offset` on."""
        self._file.seek(0)
        size = BLOCK_BYTES - offset % BLOCK_BYTES
        while block := self._file.read(size):
            phases.note_progress()
            yield block
            size = BLOCK_BYTES
