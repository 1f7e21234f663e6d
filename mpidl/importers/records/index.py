"""Scans files of records once, in parallel, and finds the positions and sizes of the records.

The files are split into segments that depend only on their sizes, so the index is the same on any
number of ranks. A rank must guess where the first record of its first segment starts. If the guess
was inside a quoted cell, rank 0 scans that segment again.
"""

from __future__ import annotations

import zlib
from array import array
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.comm.context import Context, together
from mpidl.comm.objects import gather_to_root
from mpidl.errors import DataError
from mpidl.importers.records.reader import END, FileReader
from mpidl.importers.records.record import ID_BYTES, FileRecord, encode_id

SEGMENT_BYTES = 1 << 18  # at least
MAX_SEGMENTS = 1 << 14
MARKS = 1 << 17  # with more records, only every 2nd, 4th, ... record is indexed
MAX_STRIDE = 32
NUMBER, FILE, OFFSET, LINE, WEIGHT = range(5)  # the rows of `RecordIndex.marks`
Weigh = Callable[[FileRecord], int]
Summarize = Callable[[FileRecord], str]
_GZIP = 31  # selects zlib's format whose streams can be concatenated
_ACTIVITY = "scanning the records"


class IdSummary(msgspec.Struct):
    """The longest value of an id field in bytes, and whether all values are 64-bit integers."""

    size: int = 0
    is_integer: bool = True
    has_overlong: bool = False

    def add(self, size: int, is_integer: bool) -> None:
        """Include further values."""
        self.size = max(self.size, size)
        self.is_integer &= is_integer

    @property
    def dtype(self) -> str:
        """The NumPy dtype. Its width is rounded up, so a corrected record rarely changes it."""
        return "<i8" if self.is_integer else f"|S{1 << max(self.size - 1, 15).bit_length()}"


class RecordIndex(msgspec.Struct):
    """The result of a scan.

    Attributes:
        data: The bytes of `marks`.
        seen: `FileReader.seen` for each whole file.
        summaries: A line for each record, compressed with gzip; empty unless requested.
    """

    data: bytes
    ids: dict[str, IdSummary]
    seen: list[dict[str, int]]
    summaries: bytes

    @property
    def marks(self) -> NDArray[np.int64]:
        """The places at which reading can start, with shape (5, places), and finally the end.

        Each has the number of a record, its file, offset and line, and the total weight before it.
        """
        return np.frombuffer(self.data, np.int64).reshape(5, -1)


class _Segment(NamedTuple):
    file: int
    start: int
    stop: int
    max_marks: int


class _SegmentScan(msgspec.Struct):
    """The records of a segment. Numbers, lines and weights count from its start."""

    start: int
    stop: int = 0
    records: int = 0
    lines: int = 0
    weight: int = 0
    marks: bytes = b""
    ids: dict[str, IdSummary] = {}
    seen: dict[str, int] = {}
    summaries: bytes = b""


class RecordScanner:
    """Builds the index of some files.

    Args:
        keys: The id fields.
        weigh: Returns the cost of a record, in bytes.
        summarize: Returns a line of text about a record, which all ranks receive.
    """

    def __init__(
        self,
        readers: Sequence[FileReader],
        keys: Sequence[str],
        weigh: Weigh,
        summarize: Summarize | None,
    ) -> None:
        self._readers = readers
        self._keys = keys
        self._weigh = weigh
        self._summarize = summarize
        self._segments = []
        total = max(1, sum(reader.size for reader in readers))
        for file, reader in enumerate(readers):
            starts = reader.split(max(SEGMENT_BYTES, total // MAX_SEGMENTS))
            marks = 1 + MARKS * reader.size // (total * len(starts))
            self._segments += [_Segment(file, *ends, marks) for ends in pairwise([*starts, END])]

    def scan(self, context: Context | None) -> RecordIndex:
        """Scan the files. Collective if `context` is given."""
        rank, ranks = (0, 1) if context is None else (context.rank, context.size)
        count = len(self._segments)
        with together(context, _ACTIVITY):
            scans = self._scan_share(
                self._segments[count * rank // ranks : count * (rank + 1) // ranks]
            )
        if context is None or ranks == 1:
            with together(context, _ACTIVITY):
                return self._merge(scans)
        parts = gather_to_root(context.comm, scans, list[_SegmentScan])
        scans = [scan for part in parts for scan in part]
        index: RecordIndex = context.on_root(lambda: self._merge(scans), _ACTIVITY, RecordIndex)
        return index

    def _scan_share(self, segments: Sequence[_Segment]) -> list[_SegmentScan]:
        scans: list[_SegmentScan] = []
        for segment in segments:
            reader = self._readers[segment.file]
            if segment.start == reader.start[0]:
                scans.append(self._scan(segment, *reader.start))
                continue
            is_known = scans and scans[-1].start >= 0
            try:
                start = scans[-1].stop if is_known else reader.align(segment.start)
                scans.append(self._scan(segment, start, 0))
            except DataError:  # if the error is real, `_merge` raises it with its line number
                scans.append(_SegmentScan(-1))
        return scans

    def _scan(self, segment: _Segment, start: int, first_line: int) -> _SegmentScan:
        reader = self._readers[segment.file]
        reader.seen.clear()
        scan = _SegmentScan(start, ids={key: IdSummary() for key in self._keys})
        marks = array("q")
        stride = 1
        summaries = bytearray()
        compressor = zlib.compressobj(1, wbits=_GZIP)
        for offset, line, record in reader.entries(start, first_line, segment.stop):
            if scan.records % stride == 0:
                marks.extend((scan.records, segment.file, offset, line - first_line, scan.weight))
                if len(marks) > 5 * segment.max_marks and stride < MAX_STRIDE:
                    marks = array("q", np.reshape(marks, (-1, 5))[::2].tobytes())
                    stride *= 2
            scan.records += 1
            scan.weight += self._weigh(record)
            if self._summarize:
                summaries += compressor.compress(f"{self._summarize(record)}\n".encode())
            for key, summary in () if record.problem else scan.ids.items():
                value = record.fields.get(key)
                if (size := len(encode_id(value))) <= ID_BYTES:
                    summary.add(size, type(value) is int and abs(value) < 1 << 63)
                else:
                    summary.has_overlong = True
        scan.stop = reader.position[0]
        scan.lines = reader.position[1] - first_line
        scan.marks = marks.tobytes()
        scan.seen = dict(reader.seen)
        if self._summarize:
            scan.summaries = bytes(summaries + compressor.flush())
        if segment.stop == END:
            reader.close()
        return scan

    def _merge(self, scans: Sequence[_SegmentScan]) -> RecordIndex:
        ids = {key: IdSummary() for key in self._keys}
        seen = [Counter[str]() for _ in self._readers]
        parts = []
        summaries = []
        records = weight = offset = line = 0
        for segment, scan in zip(self._segments, scans, strict=True):
            if segment.start == self._readers[segment.file].start[0]:
                offset, line = self._readers[segment.file].start
            if scan.start != offset:
                scan = self._scan(segment, offset, line)
            marks = np.frombuffer(scan.marks, np.int64).reshape(-1, 5)
            parts.append(marks + np.array([records, 0, 0, line, weight]))
            summaries.append(scan.summaries)
            records += scan.records
            weight += scan.weight
            line += scan.lines
            offset = scan.stop
            seen[segment.file].update(scan.seen)
            for key, summary in scan.ids.items():
                ids[key].add(summary.size, summary.is_integer)
                ids[key].has_overlong |= summary.has_overlong
        parts.append(np.array([[records, len(self._readers), 0, 0, weight]]))
        data = np.concatenate(parts).T.tobytes()
        return RecordIndex(data, ids, [dict(each) for each in seen], b"".join(summaries))
