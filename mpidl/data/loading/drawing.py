"""The samples that lanes draw in an epoch: a function of (seed, epoch, lane, step), without state.

Lane l owns the slots [l E / B, (l + 1) E / B) of the E slots of an epoch, and with them the
occurrences a..b of each stratum (`Strata.before`). They draw from the part [a n / C, b n / C) of
the n samples of the stratum: a lane has its own part, so a rank reads its own shards. Occurrences
go through the part pass after pass, on from one epoch to the next: every sample of a part is drawn
once before any is drawn again. What a window of steps draws is then shuffled in each lane.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from mpidl.data.storage import native

if TYPE_CHECKING:
    from mpidl.data.loading.sampler import LaneSampler

Indices = NDArray[np.int64]
_GRID = 1 << 30  # places are compared on a grid: integers, equal on every machine


@dataclass(frozen=True)
class Strata:
    """Disjoint sets of samples and how often an epoch draws from each.

    Attributes:
        draws: (strata,) times that an epoch draws from each stratum; the sum is its samples.
        sizes: (strata,) samples in each, at least 1 where it is drawn from.
        members: The samples of all strata, one stratum after another, each ascending; None: the
            numbers 0, 1, 2, ... Of any whole type: ranks of a node may share them.
    """

    draws: Indices
    sizes: Indices
    members: NDArray[Any] | None = None

    @cached_property
    def starts(self) -> Indices:
        """(strata,) where each begins among the members."""
        return np.asarray(np.cumsum(self.sizes) - self.sizes)

    @cached_property
    def epoch_samples(self) -> int:
        """Samples in an epoch."""
        return int(self.draws.sum())

    @property
    def is_plain(self) -> bool:
        """Whether an epoch has the samples 0, 1, 2, ... once each."""
        return self.members is None and len(self.sizes) == 1 and self.draws[0] == self.sizes[0]

    def before(self, slots: Indices) -> Indices:
        """(n, strata): occurrences of each stratum in the first slots[i] slots of an epoch.

        Each row adds up to slots[i], and none falls with slots[i].
        """
        if len(self.draws) == 1:
            return np.asarray(slots[:, None])
        low, high = np.full(len(slots), -1), np.full(len(slots), _GRID)
        while (high - low > 1).any():  # the first place at which there are enough occurrences
            middle = (low + high) // 2
            enough = self._placed(middle).sum(axis=1) >= slots
            high, low = np.where(enough, middle, high), np.where(enough, low, middle)
        certain, tied = self._placed(high - 1), self._placed(high)
        tied -= certain  # stand at the same place: taken in the order of the strata
        rest = (slots - certain.sum(axis=1))[:, None]
        earlier = np.cumsum(tied, axis=1) - tied
        return np.asarray(certain + np.clip(rest - earlier, 0, tied))

    def slots(self, start: int, stop: int) -> tuple[Indices, Indices]:
        """Stratum and occurrence that each of the slots [start, stop) takes, (stop - start,)."""
        first, last = self.before(np.array([start, stop]))
        counts = last - first
        stratum = np.repeat(np.arange(len(counts)), counts)
        number = np.arange(len(stratum)) + np.repeat(first - (np.cumsum(counts) - counts), counts)
        place = _GRID * (2 * number + 1) // (2 * self.draws[stratum])
        order = np.argsort(place, kind="stable")  # at the same place in the order of the strata
        return stratum[order], number[order]

    def _placed(self, place: Indices) -> Indices:
        """(n, strata): occurrences up to a place of the grid, inclusive."""
        wide = 2 * self.draws[None, :]
        found = ((place[:, None] + 1) * wide + _GRID - 1) // (2 * _GRID)
        return np.asarray(np.clip(found, 0, self.draws[None, :]))


def single_stratum(samples: int) -> Strata:
    """All samples of a data set once."""
    return Strata(np.array([samples]), np.array([samples]))


def apportion(total: int, weights: Sequence[float] | NDArray[np.float64]) -> Indices:
    """Divide `total` draws by weight: largest remainders, so each share is exact to one draw."""
    exact = np.asarray(weights, np.float64)
    exact = total * (exact / exact.sum())
    found = np.floor(exact).astype(np.int64)
    order = np.argsort(-(exact - found), kind="stable")
    found[order[: total - int(found.sum())]] += 1
    return np.asarray(found)


@dataclass(frozen=True)
class LaneDraws:
    """What lanes draw: an entry for each lane and stratum of which it draws some, in this order.

    Attributes:
        lane: Place of the lane among those that were asked for.
        stratum: Its number.
        first: The first occurrence of the stratum in an epoch that the lane takes.
        count: Occurrences, one behind the other.
    """

    lane: Indices
    stratum: Indices
    first: Indices
    count: Indices


class SlotAllocation:
    """Deals the slots of an epoch out to the strata.

    Args:
        start: The first slot that will be asked for.
        stop: Behind the last one.
        lanes: How many will ask.
    """

    def __init__(self, strata: Strata, start: int, stop: int, lanes: int) -> None:
        self.strata = strata
        self._start = start
        wide = lanes * len(strata.draws) > stop - start
        self._listed = strata.slots(start, stop) if wide else None

    def between(self, low: Indices, high: Indices) -> LaneDraws:
        """What lanes draw in the slots from low to high, (lanes,) each."""
        if self._listed is None:
            before = self.strata.before(low)
            counts = self.strata.before(high) - before
            lane, stratum = np.nonzero(counts)
            return LaneDraws(lane, stratum, before[lane, stratum], counts[lane, stratum])
        lengths = high - low
        lane = np.repeat(np.arange(len(low)), lengths)
        shift = low - self._start - (np.cumsum(lengths) - lengths)
        place = np.arange(len(lane)) + np.repeat(shift, lengths)
        strata, numbers = (listed[place] for listed in self._listed)
        order = np.lexsort((strata, lane))  # stable: occurrences stay in their order
        lane, strata = lane[order], strata[order]
        changes = (np.diff(lane, prepend=-1) != 0) | (np.diff(strata, prepend=-1) != 0)
        begins = np.flatnonzero(changes)
        count = np.diff(begins, append=len(order))
        return LaneDraws(lane[begins], strata[begins], numbers[order[begins]], count)


_WINDOWS, _BLOCKS = 1, 2  # what a permutation is of


class DrawnLanes(Protocol):
    """What a sampler asks of its `draw`; see `Drawing`."""

    @property
    def is_whole(self) -> bool:
        """Nothing is mixed."""

    def owned(self) -> Indices:
        """All samples that these lanes draw in any epoch, ascending."""

    def window(self, low: int, high: int) -> tuple[Indices, Indices, Indices]:
        """The samples of the steps [low, high)."""


class Drawing:
    """What some lanes draw in one epoch.

    Args:
        epoch: Number of the epoch, from 0.
        lanes: (n,) numbers of the lanes, consecutive.

    Attributes:
        is_whole: Nothing is mixed and all steps are one window.
    """

    def __init__(self, order: LaneSampler, epoch: int, lanes: Indices) -> None:
        self.order = order
        self.epoch = epoch
        self.lanes = lanes
        self.strata = strata = order.strata or single_stratum(order.samples)
        borders = np.r_[lanes, lanes[-1] + 1] * order.samples // order.global_batch
        self._slots, self._stops = borders[:-1], borders[1:]
        self.is_whole = strata.is_plain and order.window is None
        if self.is_whole:  # each lane has its samples, shuffled
            return
        start, stop = int(borders[0]), int(borders[-1])
        self._dealing = SlotAllocation(strata, start, stop, len(lanes))
        own = self._own = self._dealing.between(self._slots, self._stops)  # as all arrays below
        draws, sizes = strata.draws[own.stratum], strata.sizes[own.stratum]
        low = own.first * sizes // draws
        high = np.maximum(-(-(own.first + own.count) * sizes // draws), low + 1)
        self._high = np.minimum(high, sizes)
        self._low = np.minimum(low, self._high - 1)
        self._size = self._high - self._low
        self._prepare_blocks()

    def _prepare_blocks(self) -> None:
        """The order in which each pass of this epoch goes through the blocks of a part."""
        window, steps = self.order.window, -(-self.order.samples // self.order.global_batch)
        own, drawn = self._own, self._own.count
        share = self.strata.draws[own.stratum] * min(window or 1, steps) // self.order.samples
        self._block = np.minimum(np.maximum(share if window else 1, 1), self._size)
        self._from = self.epoch * drawn
        self._pass = self._from // self._size  # the first of this epoch
        last = (self._from + drawn - 1) // self._size
        # Where an epoch draws a part once and shuffles it as a whole, this order does not matter
        whole = (self._size == drawn) & (window is None)
        self._blocks = np.where(whole | (not self.order.shuffle), 0, self._size // self._block)
        passes = last - self._pass + 1
        lengths = np.repeat(self._blocks, passes)
        starts = np.r_[0, np.cumsum(lengths)]
        self._table = np.arange(starts[-1]) - np.repeat(starts[:-1], lengths)
        self._table_start = np.cumsum(passes * self._blocks) - passes * self._blocks
        owner = np.repeat(np.arange(passes.size), passes)
        number = np.arange(len(owner)) - np.repeat(np.cumsum(passes) - passes, passes)
        self._shuffle(
            self._table,
            starts,
            self.lanes[own.lane[owner]],
            own.stratum[owner],
            self._pass[owner] + number,
        )

    def _shuffle(
        self, x: Indices, starts: Indices, lanes: Indices, stratum: Indices, number: Indices
    ) -> None:
        keys = native.keys(self.order.seed, _BLOCKS, number, lanes, stratum)
        native.shuffle_rows(x, starts, keys)

    def window(self, low: int, high: int) -> tuple[Indices, Indices, Indices]:
        """The samples of the steps [low, high).

        Returns:
            samples, starts, order: lane r draws samples[order[starts[r] : starts[r + 1]]], in the
            order of steps. Where nothing is mixed the samples mostly ascend.
        """
        if self.is_whole:
            samples = np.arange(self._slots[0], self._stops[-1])
            return samples, *self._shuffled(self._stops - self._slots, low)
        starts, stops = (np.minimum(self._slots + step, self._stops) for step in (low, high))
        now, width = self._dealing.between(starts, stops), len(self.strata.draws)
        places = np.searchsorted(
            self._own.lane * width + self._own.stratum, now.lane * width + now.stratum
        )
        owner = np.repeat(places, now.count)
        first = self._from[places] + now.first - self._own.first[places]
        position = np.repeat(first - (np.cumsum(now.count) - now.count), now.count)
        position += np.arange(len(owner))
        return self._samples(owner, position), *self._shuffled(stops - starts, low)

    def _shuffled(self, lengths: Indices, low: int) -> tuple[Indices, Indices]:
        """Where lanes of these lengths start, and a permutation of each: starts, order."""
        starts = np.r_[0, np.cumsum(lengths)]
        order = np.arange(starts[-1])
        if self.order.shuffle:
            keys = native.keys(self.order.seed, _WINDOWS, self.epoch, self.lanes, low)
            native.shuffle_rows(order, starts, keys)
        return starts, order

    def _samples(self, owner: Indices, position: Indices) -> Indices:
        """The samples at positions of parts, counted over all epochs; owner: lane and stratum."""
        size, block, blocks = self._size[owner], self._block[owner], self._blocks[owner]
        number, place = np.divmod(position, size)
        number -= self._pass[owner]
        which, inside = np.divmod(place, block)
        moved = which < blocks  # a shorter block stays last
        at = (self._table_start[owner] + number * blocks + which)[moved]
        which[moved] = self._table[at]
        found = self._low[owner] + which * block + inside
        found += self.strata.starts[self._own.stratum[owner]]
        members = self.strata.members
        return np.ascontiguousarray(found if members is None else members[found], np.int64)

    def owned(self) -> Indices:
        """All samples that these lanes draw in any epoch, ascending."""
        if self.is_whole:
            return np.arange(self._slots[0], self._stops[-1])
        low = self._low + self.strata.starts[self._own.stratum]
        shift = low - (np.cumsum(self._size) - self._size)
        found = np.arange(self._size.sum()) + np.repeat(shift, self._size)
        members = self.strata.members
        return ascending(found if members is None else members[found].astype(np.int64))


def ascending(numbers: Indices) -> Indices:
    """The different ones among `numbers`; np.unique hashes, which takes 3 times as long."""
    found = np.sort(numbers)
    return found[np.diff(found, prepend=-1) > 0]
