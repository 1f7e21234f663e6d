"""Presents records as a table whose texts stay in their files, for `mpidl shard`."""

from __future__ import annotations

import json
import weakref
from array import array
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import lru_cache
from typing import Any

import numpy as np
import pyarrow as arrow
from numpy.typing import NDArray

from mpidl.comm.context import Context, together
from mpidl.data.schema.ranges import overlaps
from mpidl.errors import DataError, as_unicode
from mpidl.importers.records.files import RecordFiles
from mpidl.importers.records.record import FileRecord
from mpidl.importers.records.table import MAX_COLUMNS, RecordTable, flatten_fields, read_text_field
from mpidl.importers.records.template import RecordTemplate, look_up
from mpidl.importers.tables.stored import StoredTable

BLOCK_BYTES = 1 << 16  # of the texts that are parsed at a time
CACHE_BYTES = 40 << 20  # more than one read of the shard writer, which each split repeats
_RECORD_BYTES = 64  # the cost of a record besides its texts
_encode = json.JSONEncoder(default=str, separators=(",", ":")).encode


class StreamedTable(StoredTable):
    """The columns of `RecordTable`, of which only small ones are in memory. Collective.

    The ranks share one scan, which validates the records and yields the lengths of the texts and
    the held columns. Any other column has the type null in `schema`, and reading it costs a pass.

    Args:
        is_held: Returns whether to keep a column in memory. Its values must have JSON types.
    """

    def __init__(
        self,
        files: RecordFiles,
        context: Context | None,
        texts: Collection[str],
        ids: Collection[str] = (),
        template: RecordTemplate | None = None,
        is_held: Callable[[str], bool] = lambda name: False,
    ) -> None:
        self._files = files
        self._texts = list(dict.fromkeys(texts))
        self._ids = ids
        self._template = template
        first = [name for name, _ in flatten_fields(files.head[0].fields)]
        self._names = dict.fromkeys([*self._texts, *first])
        self._is_held = lru_cache(MAX_COLUMNS)(is_held)
        self._other: RecordTable | None = None
        self._blocks: dict[int, Any] = {}  # record batches, in the order of reading
        self._evicted: set[int] = set()
        self._cached_bytes = 0
        self._keeps_all = False
        weakref.finalize(self, files.close)  # a `Source` is never closed
        files.scan(summarize=self._summarize)
        self.notes = tuple(files.notes())
        self.total = len(files)
        sizes = array("q")
        with together(context, f"reading {files.where}"):
            self._held = self._tabulate(self._read_summaries(sizes))
        self._sizes = np.frombuffer(sizes, np.int64).reshape(self.total, -1, 2)
        ends = np.cumsum(self._sizes[:, :, 0].sum(axis=1) + _RECORD_BYTES)
        cuts = ends.searchsorted(np.arange(0, ends[-1], BLOCK_BYTES))
        self._edges = np.unique([0, 1, *cuts, self.total]).tolist()
        types = dict.fromkeys(map(as_unicode, self._names), arrow.null())
        types |= dict.fromkeys(self._texts, arrow.large_string())
        types |= {field.name: field.type for field in self._held.schema}
        self.names = tuple(types)
        self.schema = arrow.schema(types)

    def measure(self, name: str) -> tuple[NDArray[np.int64], NDArray[np.bool_]]:
        """Return each text's length in bytes, and whether it lacks a final newline."""
        sizes = self._sizes[:, self._texts.index(name)]
        return sizes[:, 0].copy(), sizes[:, 1] == 0

    def _convert(self, record: FileRecord) -> tuple[dict[str, Any], list[bytes]]:
        """Return the fields and the texts of a record, or raise `DataError`."""
        fields = record.checked()
        if self._template:
            fields = fields | self._template.render(record)
        texts = [read_text_field(record, n, look_up(fields, n)).encode() for n in self._texts]
        return fields, texts

    def _summarize(self, record: FileRecord) -> str:
        try:
            fields, texts = self._convert(record)
        except DataError:  # its line number is known only after the scan
            return "null"
        sizes = [size for text in texts for size in (len(text), text.endswith(b"\n"))]
        cells = {}
        new_names = []
        for name, value in flatten_fields(fields):
            if name not in self._texts and self._is_held(name):
                cells[name] = value
            elif name not in self._names:
                new_names.append(name)
        return _encode([sizes, cells, new_names])

    def _read_summaries(self, sizes: array[int]) -> Iterator[dict[str, Any]]:
        """Yield the held cells of each record, and append the sizes of its texts to `sizes`."""
        for number, line in enumerate(self._files.summaries()):
            if (summary := json.loads(line)) is None:
                self._convert(self._files.read(number, number + 1)[0])
                raise self._changed()
            record_sizes, cells, new_names = summary
            sizes.extend(record_sizes)
            if new_names and len(self._names) < MAX_COLUMNS:
                self._names |= dict.fromkeys(new_names)
            yield cells

    def _tabulate(self, rows: Iterator[dict[str, Any]]) -> RecordTable:
        file = self._files.head[0].file
        records = (FileRecord(file, 0, cells) for cells in rows)
        return RecordTable(records, ids=self._ids, paths=self._files.paths)

    def _changed(self) -> DataError:
        where = self._files.where
        return DataError("has changed while it was read", file=where, remedy="try again")

    def _read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        if set(names) <= set(self._texts):
            parts = list(overlaps(self._edges, start, stop)) or [(0, 0, 0)]
            return [self._get_block(n).select(names)[low:high] for n, low, high in parts]
        if set(names) <= set(self._held.names):
            return self._held.read(names, start, stop)
        if self._other is None or self._other.names != tuple(names):
            rows = (dict(flatten_fields(record.fields)) for record in self._files)
            self._other = self._tabulate({name: row.get(name) for name in names} for row in rows)
        return self._other.read(names, start, stop)

    def _get_block(self, block: int) -> Any:
        """Return a block of texts. After reads in random order, all blocks stay in memory."""
        if block in self._blocks:
            return self._blocks[block]
        if block == 0:  # the first record, which `RecordFiles` holds
            return self._parse_block(0)
        numbers = range(block, block + 1)
        self._keeps_all |= block in self._evicted
        if self._blocks and not self._files.can_seek:
            numbers = range(next(reversed(self._blocks)) + 1, block + 1)  # for the other splits
        if not numbers:  # rewind the file only once
            self._keeps_all = True
            numbers = range(1, len(self._edges) - 1)
        for number in numbers:
            while self._cached_bytes > CACHE_BYTES and not self._keeps_all:
                oldest = next(iter(self._blocks))
                self._cached_bytes -= self._blocks.pop(oldest).nbytes
                self._evicted.add(oldest)
            if number not in self._blocks:
                self._blocks[number] = self._parse_block(number)
                self._cached_bytes += self._blocks[number].nbytes
        return self._blocks[block]

    def _parse_block(self, block: int) -> Any:
        low, high = self._edges[block : block + 2]
        rows = [self._convert(record)[1] for record in self._files.read(low, high)]
        if [list(map(len, row)) for row in rows] != self._sizes[low:high, :, 0].tolist():
            raise self._changed()
        columns = [arrow.array(cells, arrow.large_string()) for cells in zip(*rows, strict=True)]
        return arrow.record_batch(columns, self._texts)
