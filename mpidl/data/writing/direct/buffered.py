"""The next shard of a single rank, which stays in memory until it is large enough for a file."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from mpidl.data.prepare.writer import list_boxes
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.manifest import Shard
from mpidl.data.writing import choice
from mpidl.data.writing.direct.layout import DirectLayout
from mpidl.data.writing.direct.open_shard import OpenShard
from mpidl.data.writing.records import Tallies

STEP_BYTES = 1 << 20  # are tallied, hashed and written while they are in the processor's cache


class BufferedShard:
    """Collects batches of any size, and writes them in whole groups.

    Nothing is written before there are `DIRECT_BYTES`, so a small commit can still take all samples
    for the journal.
    """

    def __init__(self, path: Path, layout: DirectLayout) -> None:
        self.layout = layout
        self._shard = OpenShard(path, layout)
        self._step = self._count_rows(STEP_BYTES)
        self._room = self._count_rows(choice.DIRECT_BYTES)
        self._filled = 0
        self._buffer: Arrays = {}
        if self._room > 1:
            for name, field in layout.schema.fields.items():
                self._buffer[name] = np.empty((self._room, *field.shape), field.dtype)

    def _count_rows(self, size: int) -> int:
        """Return the samples of the fewest groups that have `size` bytes."""
        rows = -(-size // self.layout.schema.sample_bytes)
        return self.layout.count_groups(rows) * self.layout.group_rows

    @property
    def rows(self) -> int:
        """The number of samples."""
        return self._shard.rows + self._filled

    @property
    def unwritten(self) -> Arrays:
        """The samples in memory."""
        return {name: array[: self._filled] for name, array in self._buffer.items()}

    def add(self, arrays: Arrays, start: int, stop: int) -> int:
        """Take at least one of the samples from `start` to `stop`, and return how many."""
        if not self._buffer:  # a large sample is not copied
            for name, field in self.layout.schema.fields.items():
                for box in list_boxes(field):
                    self._shard.add_stripe(name, box, arrays[name][start, *box, ...])
            self._shard.rows += 1
            return 1
        count = min(stop - start, self._room - self._filled, self.layout.capacity - self.rows)
        if count == self._room == self._step:  # the buffer is empty, and would be written at once
            self._shard.add_groups({n: a[start : start + count] for n, a in arrays.items()}, count)
            return count
        for name, array in self._buffer.items():
            array[self._filled : self._filled + count] = arrays[name][start : start + count]
        self._filled += count
        if self._filled == self._room:
            self._write_buffer()
            self._room = min(self._room, self._step)
        return count

    def _write_buffer(self) -> None:
        for start in range(0, self._filled, self._step):
            stop = min(start + self._step, self._filled)
            rows = {name: array[start:stop] for name, array in self._buffer.items()}
            self._shard.add_groups(rows, stop - start)
        self._filled = 0

    def complete(self) -> tuple[Shard, Tallies]:
        """Write the remaining samples, and make the shard durable."""
        self._write_buffer()
        tallies = self._shard.end_samples()
        return self._shard.complete(), tallies

    def discard(self) -> None:
        """Delete the unfinished file."""
        self._shard.pages.file.delete()
