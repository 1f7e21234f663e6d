"""Compact one-dimensional arrays for manifests: ranges if they are regular, else compressed."""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Annotated, Any
from weakref import WeakValueDictionary

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import ArrayLike, NDArray

from mpidl.data.schema.ranges import Indices
from mpidl.errors import DataError

MAX_RUNS = 64  # more are compressed
MAX_ARRAY_BYTES = 1 << 33  # after decompression
PROBE_BYTES = 1 << 16  # twice the window of zlib
LIMIT = 1 << 60  # differences of smaller integers fit into int64
_Length = Annotated[int, Meta(ge=1, le=1 << 40)]
_Integer = Annotated[int, Meta(ge=-2 * LIMIT, le=2 * LIMIT)]
Run = tuple[_Integer, _Length, _Integer, _Length, _Integer]


class PackedArray(
    msgspec.Struct, frozen=True, dict=True, weakref=True, tag="array", forbid_unknown_fields=True
):
    """Numbers or UTF-8 strings, which are decompressed when they are first used."""

    dtype: Annotated[str, Meta(pattern=r"^([<>|]([biu]1|[iuf][248])|\|S[1-9][0-9]{0,4})\Z")]
    length: _Length
    data: bytes

    def __post_init__(self) -> None:
        if (size := self.nbytes) > MAX_ARRAY_BYTES:
            what = f"a column must have at most {MAX_ARRAY_BYTES:,} bytes, but has {size:,}"
            raise DataError(what, remedy="shard or index the data again, in smaller datasets")

    @property
    def nbytes(self) -> int:
        """The size after decompression."""
        return self.length * int(self.dtype[2:])

    @staticmethod
    def of(values: NDArray[Any], level: int = 3) -> PackedArray:
        return PackedArray(values.dtype.str, len(values), zlib.compress(values.tobytes(), level))

    @staticmethod
    def shared(values: NDArray[Any]) -> PackedArray:
        """Like `of`, but compress and hold equal arrays once, such as the grids of many files."""
        raw = np.ascontiguousarray(values).reshape(-1).view(np.uint8)
        key = values.dtype.str, hashlib.sha256(raw.data).digest()
        if known := _SHARED.get(key):
            return known
        packed = PackedArray.of(values, level=0) if _is_noisy(raw) else PackedArray.of(values)
        return _SHARED.setdefault(key, packed)

    @cached_property
    def values(self) -> NDArray[Any]:
        """Return the read-only array, or raise a `DataError` if it is damaged."""
        size = self.nbytes
        try:
            raw = zlib.decompressobj().decompress(self.data, size + 1)
        except zlib.error:
            raw = b""
        if len(raw) != size:
            what = "the description of the samples is damaged"
            raise DataError(what, remedy="shard or index the data again")
        return np.frombuffer(raw, self.dtype)

    def take(self, indices: Indices) -> NDArray[Any]:
        return self.values[indices]


_SHARED: WeakValueDictionary[tuple[str, bytes], PackedArray] = WeakValueDictionary()


class IntSequence(
    msgspec.Struct,
    frozen=True,
    dict=True,
    tag="integers",
    forbid_unknown_fields=True,
    omit_defaults=True,
):
    """Integers with random access, whose size depends only on how irregular they are.

    Attributes:
        runs: Each (first, count, stride, repeats, period) stands for the numbers
            first + i * period + j * stride, with i < repeats and j < count.
        deltas: Instead of `runs`: the run-length encoded differences of the numbers, as their
            values and their counts.
    """

    runs: tuple[Run, ...] = ()
    deltas: tuple[PackedArray, PackedArray] | None = None

    def __post_init__(self) -> None:
        if self.deltas is None:
            if self.length > LIMIT:
                raise ValueError("the runs are too long")
            return
        values, counts = self.deltas
        if values.length != counts.length or (values.dtype[1], counts.dtype[1]) != ("i", "u"):
            raise ValueError("the differences must be pairs of integers")

    @staticmethod
    def of(numbers: ArrayLike | range) -> IntSequence:
        if isinstance(numbers, range):
            return IntSequence(((numbers.start, len(numbers), numbers.step, 1, 0),))
        values = np.asarray(numbers, np.int64)
        if (runs := _merge_runs(_find_runs(values))) is not None:
            return IntSequence(runs)
        deltas = np.diff(values, prepend=0)
        starts = np.append(0, np.flatnonzero(np.diff(deltas)) + 1)
        counts = np.diff(starts, append=len(values))
        counts = counts.astype(np.min_scalar_type(counts.max()))
        return IntSequence((), (PackedArray.of(_narrow(deltas[starts])), PackedArray.of(counts)))

    @cached_property
    def length(self) -> int:
        if self.deltas is None:
            return sum(count * repeats for _, count, _, repeats, _ in self.runs)
        return int(self.deltas[1].values.sum())

    @cached_property
    def _table(self) -> tuple[NDArray[Any], ...]:
        """Return the end position of each run, followed by the columns that `take` needs."""
        if self.deltas is None:
            runs = np.array(self.runs, np.int64).reshape(-1, 5)
            return np.cumsum(runs[:, 1] * runs[:, 3]), runs
        deltas = self.deltas[0].values
        counts = self.deltas[1].values.astype(np.int64)
        return _narrow(np.cumsum(counts)), _narrow(np.cumsum(deltas * counts)), deltas

    def take(self, indices: Indices) -> Indices:
        """Return the numbers at some positions."""
        ends = self._table[0]
        run = ends.searchsorted(indices.astype(ends.dtype, copy=False), "right")
        if self.deltas is not None:
            _, lasts, deltas = self._table
            return np.asarray(lasts[run] + (indices + 1 - ends[run]) * deltas[run], np.int64)
        runs = self._table[1]
        first, count, stride, repeats, period = runs[0] if len(runs) == 1 else runs[run].T
        outer, inner = np.divmod(indices - ends[run] + count * repeats, count)
        return np.asarray(first + outer * period + inner * stride)

    @cached_property
    def values(self) -> Indices:
        return self.take(np.arange(self.length))

    @property
    def extent(self) -> tuple[int, int]:
        """Return the minimum and the maximum; zeros if there are no numbers."""
        if self.deltas is not None:
            lasts = self._table[1]
            corners = [int(lasts.min()), int(lasts.max()), int(self.deltas[0].values[0])]
        else:
            corners = [
                first + inner * stride + outer * period
                for first, count, stride, repeats, period in self.runs
                for inner in (0, count - 1)
                for outer in (0, repeats - 1)
            ]
        return min(corners, default=0), max(corners, default=0)


PackedColumn = IntSequence | PackedArray


def pack_column(values: NDArray[Any]) -> PackedColumn:
    """Return the compact form of numbers or strings."""
    if values.dtype.kind in "iu" and -LIMIT < int(values.min()) <= int(values.max()) < LIMIT:
        return IntSequence.of(values)
    return PackedArray.of(values if values.dtype.kind in "biuf" else to_utf8(values.tolist()))


def to_utf8(strings: Iterable[str | bytes]) -> NDArray[np.bytes_]:
    """Return strings as an array of bytes, preserving the undecodable bytes of file names."""
    encoded = [s if isinstance(s, bytes) else s.encode(errors="surrogateescape") for s in strings]
    return np.array(encoded, "S")


def _is_noisy(raw: NDArray[np.uint8]) -> bool:
    """Return whether zlib would take long to save little, as for the positions of a large mesh."""
    if len(raw) < 16 * PROBE_BYTES:
        return False
    probe = raw[len(raw) // 2 :][:PROBE_BYTES]
    return len(zlib.compress(probe.data, 3)) > 0.75 * PROBE_BYTES


def _narrow(values: Indices) -> NDArray[Any]:
    return values.astype(np.min_scalar_type(-1 - int(np.abs(values).max())))


def _find_runs(values: Indices) -> Iterator[tuple[int, int, int]]:
    """Yield (first, count, stride) for each run of evenly spaced numbers."""
    strides = np.diff(values)
    changes = np.append(np.flatnonzero(strides[1:] != strides[:-1]) + 1, len(strides))
    start = 0
    while start < len(strides):
        last = int(changes[changes.searchsorted(start, "right")])
        yield int(values[start]), last - start + 1, int(strides[start])
        start = last + 1
    if start < len(values):
        yield int(values[start]), 1, 1


def _merge_runs(runs: Iterable[tuple[int, int, int]]) -> tuple[Run, ...] | None:
    """Merge runs that repeat at a fixed period. Return None if too many remain."""
    merged: list[Run] = []
    for first, count, stride in runs:
        if merged and merged[-1][1:3] == (count, stride):
            start, _, _, repeats, period = merged[-1]
            period = first - start if repeats == 1 else period
            if first == start + repeats * period:
                merged[-1] = (start, count, stride, repeats + 1, period)
                continue
        if len(merged) == MAX_RUNS:
            return None
        merged.append((first, count, stride, 1, 0))
    return tuple(merged)
