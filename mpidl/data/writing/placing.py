"""`FieldPart`, and the checks of its place in the whole field. Nothing here communicates."""

from __future__ import annotations

import hashlib
import operator
import reprlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from mpidl.data.schema.field import Shape
from mpidl.data.writing.fields import to_host_array
from mpidl.errors import DataError

AxisPlace = range | np.ndarray  # the positions of a part along one axis
EACH_VALUE_ONCE = "give each value to exactly one rank, without ghost cells"


@dataclass(frozen=True, eq=False)
class FieldPart:
    """The box or the rows of a field that one rank holds, for `ShardWriter.append_parts`.

    Attributes:
        values: A NumPy or CuPy array without ghost cells. It may be empty.
        at: Its place in the whole field: the first index, or a slice, on each axis. One axis may
            have an array of indices in any order instead. Omitted trailing axes start at 0.
        shape: The shape of the whole field.

    Example:
        >>> import numpy as np
        >>> from mpidl.data import FieldPart
        >>> slab = FieldPart(np.ones((3, 8)), at=5, shape=(8, 8))  # the rows 5 to 7
        >>> owned = np.array([6, 0, 3])  # the numbers of this rank's nodes in a mesh
        >>> nodes = FieldPart(np.ones((3, 2)), at=(owned,), shape=(8, 2))
    """

    values: object
    at: int | slice | np.ndarray | Sequence[int | slice | np.ndarray | Sequence[int]]
    shape: Sequence[int]


class PlacedPart(NamedTuple):
    """A part on the host, which is not empty and is within its field."""

    values: np.ndarray
    place: tuple[AxisPlace, ...]
    whole: Shape


def place_part(name: str, part: FieldPart, values: np.ndarray) -> PlacedPart:
    """Interpret `part.at`, or raise DataError."""
    try:
        whole = tuple(map(operator.index, part.shape))
        at: list[object] = [part.at]
        if isinstance(part.at, tuple) or _lists_axes(part.at, values.shape, whole):
            at = list(part.at)  # type: ignore[arg-type]
        at += [0] * (values.ndim - len(at))
        axes = zip(at, values.shape, whole, strict=True)
        place = tuple(_place_axis(name, *axis) for axis in axes)
    except (TypeError, ValueError) as cause:
        raise DataError(
            f"a part of {name!r} with the shape {values.shape} does not fit at "
            f"{reprlib.repr(part.at)} into a field of the shape {part.shape}",
            column=name,
            remedy="omit ghost cells, and give `at` the first index or a slice on each axis; for "
            "scattered rows, pass at=(indices,)",
        ) from cause
    if sum(isinstance(axis, np.ndarray) for axis in place) > 1:
        what = f"a part of {name!r} may have an array of indices on only one axis"
        raise DataError(what, column=name, remedy="number the scattered values along one axis")
    return PlacedPart(values, place, whole)


def _lists_axes(at: object, size: Shape, whole: Shape) -> bool:
    """Return whether a list or an array has an entry for each axis, and not one for each row.

    If both are possible, as for [4, 0] and two rows, it is the corner of a box. A program that
    meant the rows 4 and 0 then gets an error, because no part has row 0.
    """
    if not isinstance(at, Sequence | np.ndarray) or len(at) > len(size):
        return False
    if (len(at),) != size[:1] or not all(isinstance(entry, int | np.integer) for entry in at):
        return True
    return all(start + n <= length for start, n, length in zip(at, size, whole, strict=False))


def _place_axis(name: str, at: object, size: int, length: int) -> AxisPlace:
    if isinstance(at, slice):
        span = range(length)[at]
        if span.step != 1 and len(span) == size:  # a cyclic decomposition
            return np.array(span, np.int64)
    elif isinstance(at, Sequence) or getattr(at, "ndim", 0) > 0:
        return _read_indices(name, to_host_array(at), size, length)
    else:
        start = operator.index(at)  # type: ignore[arg-type]
        span = range(start, start + size)
    if len(span) != size or span.step != 1 or span.start < 0 or span.stop > length:
        raise ValueError(f"{span} must have {size} consecutive indices below {length}")
    return span


def _read_indices(name: str, indices: np.ndarray, size: int, length: int) -> np.ndarray:
    if indices.dtype.kind not in "iu" or indices.shape != (size,):
        raise DataError(
            f"a part of {name!r} with {size:,} row(s) does not fit its indices, which must be as "
            f"many integers, got {indices.dtype} of shape {indices.shape}",
            column=name,
            remedy="omit ghost cells from both; for a mask, pass numpy.flatnonzero(mask)",
        )
    for index in (int(indices.min()), int(indices.max())):
        if not 0 <= index < length:
            raise DataError(
                f"the index {index} of {name!r} is out of range: it must be from 0 to {length - 1}",
                column=name,
                remedy="number the rows from 0, and pass the shape of the whole field",
            )
    return np.ascontiguousarray(indices, np.int64)


def digest_places(parts: Sequence[PlacedPart]) -> bytes:
    """Return a digest that changes if any value of a rank's parts has another place."""
    digest = hashlib.blake2b(digest_size=16)
    for part in parts:
        for axis in part.place:
            if isinstance(axis, range):
                digest.update(b"%d:%d," % (axis.start, axis.stop))
            else:
                digest.update(b"%d=" % len(axis))
                digest.update(axis.data)
    return digest.digest()
