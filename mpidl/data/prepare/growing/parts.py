"""Joins the parts of one sample that several ranks hold, without holding the sample anywhere."""

from __future__ import annotations

import math
import operator
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import msgspec
import numpy as np

from mpidl.comm.context import Context
from mpidl.data.prepare.growing.fields import (
    check_appended,
    require_same_types,
    to_host_array,
    to_stored_values,
)
from mpidl.data.prepare.growing.records import SampleSchema
from mpidl.data.prepare.writer import list_boxes
from mpidl.data.schema.field import Arrays, Shape
from mpidl.data.schema.ranges import Box
from mpidl.errors import DataError

TAG = 79
BOXES_AHEAD = 8  # that a rank may send before they are received; MPI buffers small messages


@dataclass(frozen=True, eq=False)
class FieldPart:
    """The box of a field that one rank holds, for `ShardWriter.append_parts`.

    Attributes:
        values: A NumPy or CuPy array without ghost cells. It may be empty.
        at: Its place in the whole field: the first index, or a slice, on each axis. Omitted
            trailing axes start at 0.
        shape: The shape of the whole field.

    Example:
        >>> import numpy as np
        >>> from mpidl.data import FieldPart
        >>> slab = FieldPart(np.ones((3, 8)), at=5, shape=(8, 8))  # the rows 5 to 7
    """

    values: object
    at: int | slice | Sequence[int | slice]
    shape: Sequence[int]


class _Share(msgspec.Struct, frozen=True, array_like=True):
    """What the other ranks know of a part. Only a value that is not a part has a checksum."""

    dtype: str
    whole: Shape
    start: Shape
    size: Shape
    checksum: int | None = None


def _locate(name: str, part: FieldPart, values: np.ndarray) -> _Share:
    error = DataError(
        f"a part of {name!r} with the shape {values.shape} does not fit at {part.at} into a field "
        f"of the shape {part.shape}",
        column=name,
        remedy="omit ghost cells, and give `at` the first index or a slice on each axis",
    )
    at = list(part.at) if isinstance(part.at, Sequence | np.ndarray) else [part.at]
    at += [0] * (values.ndim - len(at))
    starts = []
    try:
        whole = tuple(map(operator.index, part.shape))
        for place, size, length in zip(at, values.shape, whole, strict=True):
            if isinstance(place, slice):
                span = range(length)[place]
            else:
                span = range(place, place + size)
            if len(span) != size or span.step != 1 or span.start < 0 or span.stop > length:
                raise error
            starts.append(span.start)
    except (TypeError, ValueError) as cause:
        raise error from cause
    return _Share(values.dtype.name, whole, tuple(starts), values.shape)


def _read_field(name: str, given: object) -> Iterator[tuple[_Share, np.ndarray]]:
    listed = given if isinstance(given, list | tuple) else [given]
    parts = [part for part in listed if isinstance(part, FieldPart)]
    if len(parts) == len(listed):
        for part in parts:
            if (values := to_host_array(part.values)).size:
                yield _locate(name, part, values), values
    elif given is not None:
        values = to_host_array(given)
        origin = (0,) * values.ndim
        checksum = zlib.crc32(values.tobytes())
        yield _Share(values.dtype.name, values.shape, origin, values.shape, checksum), values


class _Tiling:
    """The boxes of one field on all ranks, with one row in each array for each box."""

    def __init__(self, name: str, by_rank: Sequence[Sequence[_Share]]) -> None:
        self._name = name
        listed = [
            (r, n, share) for r, shares in enumerate(by_rank) for n, share in enumerate(shares)
        ]
        if not listed:
            what = f"no rank has values of field {name!r}"
            raise DataError(what, column=name, remedy="pass them on at least one rank")
        lowest, _, first = listed[0]
        for rank, _, share in listed:
            if share.checksum != first.checksum:
                what = f"a whole field must be equal on ranks {lowest} and {rank}, unlike {name!r}"
                remedy = "if each rank holds a part of it, pass FieldPart(values, at, shape)"
                raise DataError(what, column=name, remedy=remedy)
            types = {name: (first.dtype, first.whole)}, {name: (share.dtype, share.whole)}
            require_same_types(*types, f"rank {lowest}", f"rank {rank}")
        if first.checksum is not None:
            listed = listed[:1]
        self.empty = np.empty((0, *first.whole), first.dtype)
        self.holders = [(rank, number) for rank, number, _ in listed]
        self.starts = np.array([share.start for *_, share in listed], np.int64)
        self.stops = self.starts + np.array([share.size for *_, share in listed], np.int64)

    def intersect(self, box: Box) -> Iterator[tuple[int, np.ndarray, np.ndarray]]:
        """Yield the row of each part that meets a box, and the corners of their intersection."""
        spans = np.array([(span.start, span.stop) for span in box], np.int64).reshape(-1, 2)
        spans = spans[: self.starts.shape[1]]  # without the axis that complex values gain
        lows = np.maximum(self.starts, spans[:, 0])
        highs = np.minimum(self.stops, spans[:, 1])
        for row in np.flatnonzero((lows < highs).all(axis=1)).tolist():
            yield row, lows[row], highs[row]

    def check(self, rank: int) -> None:
        """Check that the parts of `rank` meet no others, and that no value is left out."""
        remedy = "give each value to exactly one rank, without ghost cells"
        for row in (row for row, holder in enumerate(self.holders) if holder[0] == rank):
            for other, low, _ in self.intersect(_between(self.starts[row], self.stops[row])):
                if other != row:
                    ranks = f"ranks {rank} and {self.holders[other][0]}"
                    what = f"the parts of {self._name!r} on {ranks} overlap at {low.tolist()}"
                    raise DataError(what, column=self._name, remedy=remedy)
        covered = int((self.stops - self.starts).prod(axis=1).sum())
        if covered < (total := math.prod(self.empty.shape[1:])):
            what = f"the parts of {self._name!r} leave a gap of {total - covered:,} value(s)"
            raise DataError(what, column=self._name, remedy=remedy)


def _between(low: np.ndarray, high: np.ndarray) -> Box:
    return tuple(map(slice, low.tolist(), high.tolist()))


class DecomposedSample:
    """One sample, whose parts cover each field exactly once. The constructor is collective.

    Attributes:
        empty: For each field, a batch without samples that has its dtype and whole shape.
    """

    def __init__(self, fields: Mapping[str, object], context: Context) -> None:
        self._context = context
        self._values: dict[str, list[np.ndarray]] = {}
        shares: dict[str, list[_Share]] = {}
        with context.fail_together("reading the parts of a sample"):
            for name, given in fields.items():
                parts = list(_read_field(name, given))
                if any(values.dtype.kind not in "biufc" for _, values in parts):
                    what = f"field {name!r} must hold numbers, got {type(given).__name__}"
                    raise DataError(what, column=name, remedy="pass numbers, or a FieldPart")
                shares[name] = [share for share, _ in parts]
                self._values[name] = [to_stored_values(values) for _, values in parts]
        everywhere = context.allgather_object(shares, dict[str, list[_Share]])
        self._tilings = {}
        with context.fail_together("joining the parts of a sample"):
            for name in dict.fromkeys(name for local in everywhere for name in local):
                self._tilings[name] = _Tiling(name, [local.get(name, ()) for local in everywhere])
                self._tilings[name].check(context.rank)
            if not self._tilings:
                raise DataError("the sample has no fields", remedy="call append_parts(u=part)")
        self.empty: Arrays = {name: tiling.empty for name, tiling in self._tilings.items()}

    def check_values(self, schema: SampleSchema, number: int) -> None:
        """Apply `check_appended` to this rank's parts."""
        for name, parts in self._values.items():
            for values in parts:
                check_appended(name, values[None], schema, number)

    def stream(self, schema: SampleSchema, owner: int) -> Iterator[np.ndarray]:
        """Yield the sample on rank `owner`, in small boxes and in the order of a journal.

        Collective: all ranks must exhaust the iterator.
        """
        for name in sorted(schema.fields):
            for count, box in enumerate(list_boxes(schema.fields[name]), 1):
                joined = self._send_box(name, box, schema.fields[name].dtype, owner)
                if self._context.rank == owner:
                    yield joined
                if count % BOXES_AHEAD == 0:
                    self._context.barrier()

    def _send_box(self, name: str, box: Box, dtype: str, owner: int) -> np.ndarray:
        context = self._context
        tiling = self._tilings[name]
        joined = np.empty([span.stop - span.start for span in box], dtype)
        corner = np.array([span.start for span in box[: tiling.starts.shape[1]]], np.int64)
        for row, low, high in tiling.intersect(box):
            holder, number = tiling.holders[row]
            if context.rank not in (holder, owner):
                continue
            place = _between(low - corner, high - corner)
            message = np.empty(joined[place].shape, dtype)
            raw = message.reshape(-1).view(np.uint8)
            if context.rank == holder:
                start = tiling.starts[row]
                message[...] = self._values[name][number][_between(low - start, high - start)]
            else:
                context.comm.Recv(raw, holder, TAG)
            if context.rank == owner:
                joined[place] = message
            else:
                context.comm.Send(raw, owner, TAG)
        return joined
