"""A shard that is being written in place. It holds no committed sample until it is complete."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from mpidl.data.prepare.fields import Tally
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.manifest import Shard
from mpidl.data.schema.ranges import Box
from mpidl.data.writing.direct.hashed_file import HashedFile
from mpidl.data.writing.direct.layout import DirectLayout
from mpidl.data.writing.journal import view_as_bytes
from mpidl.data.writing.records import Tallies
from mpidl.data.writing.tallies import add_to_tally


class OpenShard:
    """One rank's writes to a shard. Nothing here waits for other ranks.

    Attributes:
        rows: The number of whole samples. A caller of `add_stripe` must update it.
    """

    def __init__(self, path: Path, layout: DirectLayout, *, spans_hosts: bool = False) -> None:
        self.pages = HashedFile(path, spans_hosts=spans_hosts)
        self.rows = 0
        self._layout = layout
        self._tallies = {name: Tally.of(field) for name, field in layout.schema.fields.items()}
        self._held: list[tuple[str, int, bytes]] = []  # a field, an offset in it, and values

    def add_stripe(self, name: str, box: Box, values: np.ndarray) -> None:
        """Write a contiguous box of the next sample, which must be a group of its own."""
        layout = self._layout
        assert layout.group_rows == 1
        field = layout.schema.fields[name]
        add_to_tally(self._tallies[name], values[None], field, layout.schema, box)
        corner = 0
        for span, size in zip(box, field.shape, strict=True):
            corner = corner * size + span.start
        start = corner * values.itemsize
        if name in layout.held:
            self._held.append((name, self.rows * field.sample_bytes + start, values.tobytes()))
        else:
            offset = layout.locate_grouped(name, self.rows) + start
            self.pages.write(view_as_bytes(values).data, offset)

    def add_groups(self, arrays: Arrays, count: int) -> None:
        """Write `count` samples. Only the last call may end within a group."""
        layout = self._layout
        for name, field in layout.schema.fields.items():
            add_to_tally(self._tallies[name], arrays[name], field, layout.schema)
        for name, size in layout.held.items():
            self._held.append((name, self.rows * size, arrays[name].tobytes()))
        chunks = []
        for name, size in layout.grouped.items():
            data = view_as_bytes(arrays[name])
            if padding := -count % layout.group_rows * size:
                data = np.pad(data, (0, padding))
            chunks.append(data.reshape(layout.count_groups(count), -1))
        groups = np.hstack(chunks) if chunks[1:] else chunks[0]
        self.pages.write(groups.ravel().data, layout.locate_group(layout.count_groups(self.rows)))
        self.rows += count

    def end_samples(self) -> Tallies:
        """Write the held fields, whose place is now known, and return this rank's statistics."""
        for name, start, data in self._held:
            self.pages.write(data, self._layout.locate_held(name, self.rows) + start)
        for tally in self._tallies.values():
            tally.finish_segment(0)
        return self._tallies

    def complete(self) -> Shard:
        """Add the metadata and the index, and sync the file. One rank calls it."""
        metadata = self._layout.describe(self.rows)
        self.pages.write(metadata.head, 0)
        self.pages.write(metadata.tail, metadata.size - len(metadata.tail))
        location, size = self.pages.append_index(metadata.size, metadata.arrays)
        self.close()
        return Shard(self.pages.file.path.name, self.rows, size, index=location)

    def close(self) -> None:
        """Sync this rank's pages, and close the file until the next write."""
        self.pages.sync()
        self.pages.file.close()
