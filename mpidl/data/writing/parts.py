"""Joins the parts of one sample that several ranks hold, without holding the sample anywhere."""

from __future__ import annotations

import math
import zlib
from collections.abc import Hashable, Iterator, Mapping, Sequence

import msgspec
import numpy as np

from mpidl.comm.context import Context
from mpidl.data.schema.field import Arrays, Shape
from mpidl.data.schema.ranges import Box
from mpidl.data.writing.fields import (
    check_appended,
    require_same_types,
    to_host_array,
    to_stored_values,
)
from mpidl.data.writing.placing import (
    EACH_VALUE_ONCE,
    PlacedPart,
    digest_places,
    place_part,
)
from mpidl.data.writing.placing import FieldPart as FieldPart
from mpidl.data.writing.records import SampleSchema
from mpidl.data.writing.stripes import StripeRoute
from mpidl.errors import DataError

KnownRoutes = dict[Hashable, StripeRoute]  # by decomposition


class _Share(msgspec.Struct, frozen=True, array_like=True):
    """What all ranks know of one rank's parts of a field.

    Attributes:
        size: The number of values.
        places: The result of `digest_places`.
        checksum: The CRC-32 of the values, if they are a whole field and no `FieldPart`.
    """

    dtype: str
    whole: Shape
    size: int
    places: bytes
    checksum: int | None


def _read_field(name: str, given: object) -> tuple[list[PlacedPart], _Share | None]:
    listed = given if isinstance(given, list | tuple) else [given]
    parts = [part for part in listed if isinstance(part, FieldPart)]
    placed = []
    checksum = None
    if len(parts) == len(listed):
        for part in parts:
            if (values := to_host_array(part.values)).size:
                placed.append(place_part(name, part, values))
    elif given is not None:
        values = to_host_array(given)
        placed.append(PlacedPart(values, tuple(map(range, values.shape)), values.shape))
        checksum = zlib.crc32(values.tobytes())
    if not placed:
        return [], None
    kinds = dict.fromkeys((part.values.dtype, part.whole) for part in placed)
    if any(dtype.kind not in "biufc" for dtype, _ in kinds):
        what = f"field {name!r} must hold numbers, got {type(given).__name__}"
        raise DataError(what, column=name, remedy="pass numbers, or a FieldPart")
    first, *others = [(dtype.name, whole) for dtype, whole in kinds]
    for other in others:
        require_same_types({name: first}, {name: other}, "one part", "another")
    size = sum(part.values.size for part in placed)
    return placed, _Share(*first, size, digest_places(placed), checksum)


def _find_holders(name: str, by_rank: Sequence[_Share | None]) -> dict[int, _Share]:
    """Return the ranks whose values are stored, after checking that they have enough of them.

    `StripeRoute` then rules out overlaps, so that each value is given exactly once.
    """
    shares = {rank: share for rank, share in enumerate(by_rank) if share is not None}
    if not shares:
        what = f"no rank has values of field {name!r}"
        raise DataError(what, column=name, remedy="pass them on at least one rank")
    lowest, first = next(iter(shares.items()))
    for rank, share in shares.items():
        if share.checksum != first.checksum:
            what = f"a whole field must be equal on ranks {lowest} and {rank}, unlike {name!r}"
            remedy = "if each rank holds a part of it, pass FieldPart(values, at, shape)"
            raise DataError(what, column=name, remedy=remedy)
        if share.dtype != first.dtype or share.whole != first.whole:
            types = {name: (first.dtype, first.whole)}, {name: (share.dtype, share.whole)}
            require_same_types(*types, f"rank {lowest}", f"rank {rank}")
    if not first.size:
        what = f"field {name!r} has samples of shape {first.whole}, which hold no values"
        raise DataError(what, column=name, remedy="drop the field")
    if first.checksum is not None:
        return {lowest: first}
    if (missing := math.prod(first.whole) - sum(share.size for share in shares.values())) > 0:
        what = f"the parts of {name!r} leave a gap of {missing:,} value(s)"
        raise DataError(what, column=name, remedy=EACH_VALUE_ONCE)
    return shares


class DecomposedSample:
    """One sample, whose parts cover each field exactly once. The constructor is collective.

    Args:
        known: The `routes` of the previous sample, whose decompositions are not checked again.

    Attributes:
        empty: For each field, a batch without samples that has its dtype and whole shape.
    """

    def __init__(
        self, fields: Mapping[str, object], context: Context, known: KnownRoutes | None = None
    ) -> None:
        self.empty: Arrays = {}
        self.routes: KnownRoutes = {}
        self._by_field: dict[str, StripeRoute] = {}
        self._values: dict[str, list[np.ndarray]] = {}
        placed: dict[str, list[PlacedPart]] = {}
        shares: dict[str, _Share | None] = {}
        with context.fail_together("reading the parts of a sample"):
            for name, given in fields.items():
                placed[name], shares[name] = _read_field(name, given)
                self._values[name] = [to_stored_values(part.values) for part in placed[name]]
        everywhere = context.allgather_object(shares, dict[str, _Share | None])
        holders = {}
        with context.fail_together("joining the parts of a sample"):
            for name in dict.fromkeys(name for local in everywhere for name in local):
                holders[name] = _find_holders(name, [local.get(name) for local in everywhere])
                first = next(iter(holders[name].values()))
                self.empty[name] = np.empty((0, *first.whole), first.dtype)
            if not holders:
                raise DataError("the sample has no fields", remedy="call append_parts(u=part)")
        available = dict(known or {})
        for number, (name, empty) in enumerate(self.empty.items()):
            stored = to_stored_values(empty)
            form = stored.shape[1:], stored.dtype.name, empty.ndim - 1
            route = StripeRoute(context, *form, shift=number)
            places = b"".join(share.places for share in holders[name].values())
            key = form, route.shift, tuple(holders[name]), places  # equal on all ranks
            if key not in available:
                route.connect(name, placed[name] if context.rank in holders[name] else [])
                available[key] = route
            self._by_field[name] = self.routes[key] = available[key]

    def check_values(self, schema: SampleSchema, number: int) -> None:
        """Apply `check_appended` to this rank's parts."""
        for name, parts in self._values.items():
            for values in parts:
                check_appended(name, values[None], schema, number)

    def exchange(self) -> Iterator[tuple[str, Box, np.ndarray]]:
        """Yield this rank's share of the sample in stripes. All ranks must exhaust the iterator."""
        for name, route in self._by_field.items():
            for box, values in route.exchange(self._values.get(name, ())):
                yield name, box, values

    def stream(self, schema: SampleSchema, owner: int) -> Iterator[np.ndarray]:
        """Yield the sample on rank `owner`, in stripes and in the order of a journal.

        Collective: all ranks must exhaust the iterator.
        """
        for name in sorted(schema.fields):
            yield from self._by_field[name].stream(self._values.get(name, ()), owner)
