"""Redistributes a decomposed field into stripes: contiguous boxes of up to 1 MiB.

Each stripe has an owner, and each rank owns about equally many. An owner learns once where the
values of its stripes are, and checks that none is given twice. No rank learns the whole
decomposition, so the work is linear in the parts and values, and is divided among the ranks.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise, product
from typing import NamedTuple

import numpy as np

from mpidl.comm.context import Context
from mpidl.comm.objects import largest
from mpidl.data.prepare.writer import choose_box_shape
from mpidl.data.schema.field import Shape
from mpidl.data.schema.ranges import Box
from mpidl.data.writing.placing import EACH_VALUE_ONCE, AxisPlace, PlacedPart
from mpidl.data.writing.transfer import exchange_typed
from mpidl.errors import DataError

TAG = 79
BOXES_AHEAD = 8  # that a rank may send before they are received; MPI buffers small messages
Selector = slice | np.ndarray
SentAxis = tuple[int, int] | bytes  # a start and a stop, or indices as int32
SentPlaces = dict[int, list[tuple[SentAxis, ...]]]  # of one rank's values, by stripe


class _StripeTarget(NamedTuple):
    """The place in a stripe of the values of one part, and their shape."""

    at: tuple[Selector, ...]
    shape: Shape


def _cut_axis(name: str, place: AxisPlace, step: int) -> Iterator[tuple[int, Selector, SentAxis]]:
    """Yield each cell of length `step` that a part meets, with the places in the part and cell."""
    if isinstance(place, range):
        for cell in range(place.start // step, (place.stop - 1) // step + 1):
            corner = cell * step
            low = max(place.start, corner)
            high = min(place.stop, corner + step)
            yield cell, slice(low - place.start, high - place.start), (low - corner, high - corner)
        return
    order = place.argsort()
    ascending = place[order]
    if len(repeated := np.flatnonzero(np.diff(ascending) == 0)):
        what = f"the rows of a part of {name!r} overlap: the index {ascending[repeated[0]]} repeats"
        raise DataError(what, column=name, remedy=EACH_VALUE_ONCE)
    cells, within = np.divmod(ascending, step)
    for low, high in pairwise([0, *(np.flatnonzero(np.diff(cells)) + 1).tolist(), len(cells)]):
        yield int(cells[low]), order[low:high], within[low:high].astype(np.int32).tobytes()


def _read_target(sent: Sequence[SentAxis], trailing: Shape) -> _StripeTarget:
    at: list[Selector] = []
    shape = []
    for axis in sent:
        if isinstance(axis, bytes):
            at.append(indices := np.frombuffer(axis, np.int32))
            shape.append(len(indices))
        else:
            at.append(slice(*axis))
            shape.append(axis[1] - axis[0])
    return _StripeTarget(tuple(at), (*shape, *trailing))


class StripeRoute:
    """Which values of a field this rank sends and receives. All methods are collective.

    Args:
        shape: The shape of the stored field.
        axes: Its axes without the last one that complex values gain.
        shift: Moves the owners, so that fields with few stripes do not all load the same ranks.
    """

    def __init__(self, context: Context, shape: Shape, dtype: str, axes: int, shift: int) -> None:
        self._context = context
        self._shape = shape
        self._dtype = np.dtype(dtype)
        self._axes = axes
        self._steps = choose_box_shape(shape, dtype)
        self._grid = [-(-size // step) for size, step in zip(shape, self._steps, strict=True)]
        count = math.prod(self._grid)
        # Consecutive stripes have one owner, so that slabs stay where they are.
        owners = np.arange(count) * context.size // count
        self._rounds = np.arange(count) - owners.searchsorted(owners)
        self.shift = shift % -(-context.size // count)
        self._owners = (owners + self.shift) % context.size
        self._has_messages = True  # on any rank
        self._sources: dict[int, list[tuple[int, tuple[Selector, ...]]]] = defaultdict(list)
        self._targets: dict[int, dict[int, list[_StripeTarget]]] = defaultdict(dict)  # by holder

    def connect(self, name: str, parts: Sequence[PlacedPart]) -> None:
        """Tell the owners where the values are, and raise DataError if any overlap."""
        context = self._context
        with context.fail_together("joining the parts of a sample"):
            outgoing = self._cut(name, parts)
        self._has_messages = bool(largest(context.comm, len(outgoing.keys() - {context.rank})))
        incoming = exchange_typed(context, outgoing, SentPlaces)
        with context.fail_together("joining the parts of a sample"):
            trailing = self._shape[self._axes :]
            for holder, stripes in incoming.items():
                for stripe, places in stripes.items():
                    self._targets[stripe][holder] = [_read_target(p, trailing) for p in places]
            for stripe in self._targets:
                self._check_overlaps(name, stripe)

    def _cut(self, name: str, parts: Sequence[PlacedPart]) -> dict[int, SentPlaces]:
        outgoing: dict[int, SentPlaces] = defaultdict(dict)
        for number, part in enumerate(parts):
            axes = (_cut_axis(name, *axis) for axis in zip(part.place, self._steps, strict=False))
            for cuts in product(*axes):
                stripe = 0
                for (cell, _, _), cells in zip(cuts, self._grid, strict=False):
                    stripe = stripe * cells + cell
                self._sources[stripe].append((number, tuple(source for _, source, _ in cuts)))
                places = outgoing[int(self._owners[stripe])].setdefault(stripe, [])
                places.append(tuple(target for _, _, target in cuts))
        return outgoing

    def _check_overlaps(self, name: str, stripe: int) -> None:
        if sum(map(len, self._targets[stripe].values())) == 1:
            return
        box = self._find_box(stripe)[: self._axes]
        holders = np.full(_measure(box), -1, np.int32)
        for holder, targets in self._targets[stripe].items():
            for target in targets:
                if holders[target.at].max() < 0:
                    holders[target.at] = holder
                    continue
                is_given = np.zeros(holders.shape, bool)
                is_given[target.at] = True
                first = np.argwhere(is_given & (holders >= 0))[0].tolist()
                ranks = f"ranks {holders[tuple(first)]} and {holder}"
                place = [span.start + index for span, index in zip(box, first, strict=True)]
                what = f"the parts of {name!r} on {ranks} overlap at {place}"
                raise DataError(what, column=name, remedy=EACH_VALUE_ONCE)

    def _find_box(self, stripe: int) -> Box:
        box = []
        for axis in reversed(range(len(self._shape))):
            stripe, cell = divmod(stripe, self._grid[axis])
            start = cell * self._steps[axis]
            box.append(slice(start, min(start + self._steps[axis], self._shape[axis])))
        return tuple(reversed(box))

    def exchange(self, parts: Sequence[np.ndarray]) -> Iterator[tuple[Box, np.ndarray]]:
        """Yield this rank's stripes. Each owner gets one in a round. All ranks must exhaust it."""
        rounds: list[list[int]] = [[] for _ in range(self._rounds.max() + 1)]
        for stripe in sorted({*self._sources, *self._targets}):
            rounds[self._rounds[stripe]].append(stripe)
        for count, stripes in enumerate(rounds, 1):
            yield from self._join(parts, stripes)
            if self._has_messages and count % BOXES_AHEAD == 0:
                self._context.barrier()

    def stream(self, parts: Sequence[np.ndarray], rank: int) -> Iterator[np.ndarray]:
        """Yield all stripes in order on one rank. All ranks must exhaust the iterator."""
        context = self._context
        for stripe, owner in enumerate(self._owners.tolist()):
            for _, joined in self._join(parts, [stripe]):
                if owner == rank:
                    yield joined
                else:
                    context.comm.Send(joined.reshape(-1).view(np.uint8), rank, TAG)
            if context.rank == rank != owner:
                yield self._receive(_measure(self._find_box(stripe)), owner)
            if (stripe + 1) % BOXES_AHEAD == 0:
                context.barrier()

    def _join(
        self, parts: Sequence[np.ndarray], stripes: Sequence[int]
    ) -> list[tuple[Box, np.ndarray]]:
        """Send this rank's values of some stripes, and return the stripes that it owns."""
        sends = []
        for stripe in stripes:
            if stripe in self._sources and stripe not in self._targets:
                flat = [values.ravel() for values in self._select(parts, stripe)]
                raw = (np.concatenate(flat) if flat[1:] else flat[0]).view(np.uint8)
                sends.append((self._context.comm.Isend(raw, int(self._owners[stripe]), TAG), raw))
        owned = [self._assemble(parts, stripe) for stripe in stripes if stripe in self._targets]
        for request, _ in sends:
            request.Wait()
        return owned

    def _select(self, parts: Sequence[np.ndarray], stripe: int) -> Iterator[np.ndarray]:
        return (parts[number][*source, ...] for number, source in self._sources[stripe])

    def _receive(self, shape: Shape, rank: int) -> np.ndarray:
        values = np.empty(shape, self._dtype)
        self._context.comm.Recv(values.reshape(-1).view(np.uint8), rank, TAG)
        return values

    def _receive_targets(self, targets: Sequence[_StripeTarget], rank: int) -> Iterator[np.ndarray]:
        sizes = [math.prod(target.shape) for target in targets]
        rest = self._receive((sum(sizes),), rank)
        for target, size in zip(targets, sizes, strict=True):
            yield rest[:size].reshape(target.shape)
            rest = rest[size:]

    def _assemble(self, parts: Sequence[np.ndarray], stripe: int) -> tuple[Box, np.ndarray]:
        box = self._find_box(stripe)
        joined = np.empty(_measure(box), self._dtype)
        for holder, targets in self._targets[stripe].items():
            if holder == self._context.rank:
                arrays = self._select(parts, stripe)
            else:
                arrays = self._receive_targets(targets, holder)
            for target, values in zip(targets, arrays, strict=True):
                if values.shape == joined.shape and values.flags.c_contiguous:
                    return box, values  # indices ascend, so these values are in order too
                joined[target.at] = values
        return box, joined


def _measure(box: Box) -> Shape:
    return tuple(span.stop - span.start for span in box)
