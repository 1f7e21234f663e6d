"""Computes which samples each training step draws, as a function of the seed, epoch and step.

Two terms are used throughout. A *lane* is one position in the global batch, followed through all
steps of an epoch. A *stratum* is a set of samples with its own sampling weight, such as one dataset
or one class.

1. An epoch makes E draws. The C draws from each stratum are spread evenly among them.
2. With a global batch size of B, lane l makes the draws [l E / B, (l + 1) E / B). These include a
consecutive range [a, b) of each stratum's C draws.
3. If the stratum has n samples, the lane draws only from its samples [a n / C, b n / C). Each rank
therefore reads only its own part. `BlockLayout` may then move blocks of these samples.
4. Over the epochs, a lane draws every sample of that range once before it repeats any.
5. The draws of a lane are shuffled among the steps whose samples are in memory together.

`UniformDrawing` replaces steps 2 to 5 by permutations of all draws and of each stratum.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from mpidl.data.loading.permutations import BlockLayout, permute
from mpidl.data.schema.ranges import Indices, expand_ranges
from mpidl.data.storage import native

if TYPE_CHECKING:
    from mpidl.data.loading.members import DistributedMembers

_GRID = 1 << 30  # positions in an epoch are integers on this grid, so all machines agree


@dataclass(frozen=True)
class Strata:
    """Disjoint sets of samples (strata), such as classes, and how often an epoch draws from each.

    Attributes:
        draws: Number of draws per epoch from each stratum.
        sizes: Number of samples in each stratum; at least 1 if it has draws.
        members: Sample indices, grouped by stratum and ascending within each; None for 0, 1, 2, ...
            May have any integer dtype, and may be distributed over the ranks.
    """

    draws: Indices
    sizes: Indices
    members: NDArray[Any] | DistributedMembers | None = None

    @cached_property
    def starts(self) -> Indices:
        """Return the position in `members` at which each sample set (stratum) begins."""
        return np.asarray(np.cumsum(self.sizes) - self.sizes)

    @cached_property
    def epoch_samples(self) -> int:
        return int(self.draws.sum())

    @property
    def is_plain(self) -> bool:
        """Return whether sampling is unweighted: an epoch draws each sample exactly once."""
        return self.members is None and len(self.sizes) == 1 and self.draws[0] == self.sizes[0]

    def samples(self, strata: Indices, places: Indices) -> Indices:
        """Return the dataset index of the places[i]-th sample of the stratum strata[i]."""
        indices = self.starts[strata] + places
        return indices if self.members is None else self.members[indices].astype(np.int64)

    def before(self, slots: Indices) -> Indices:
        """Count how many of an epoch's first draws come from each sample set (stratum).

        Args:
            slots: The n numbers of draws for which to count.

        Returns:
            Counts of shape (n, strata). Row i covers the first slots[i] draws, and sums to
            slots[i]. No count decreases as slots[i] grows.
        """
        if len(self.draws) == 1:
            return np.asarray(slots[:, None])
        low, high = np.full(len(slots), -1), np.full(len(slots), _GRID)
        while (high - low > 1).any():  # bisect for the first position with enough occurrences
            middle = (low + high) // 2
            enough = self._placed(middle).sum(axis=1) >= slots
            high, low = np.where(enough, middle, high), np.where(enough, low, middle)
        certain, tied = self._placed(high - 1), self._placed(high)
        tied -= certain  # occurrences at the same position are taken in stratum order
        rest = (slots - certain.sum(axis=1))[:, None]
        earlier = np.cumsum(tied, axis=1) - tied
        return np.asarray(certain + np.clip(rest - earlier, 0, tied))

    def slots(self, start: int, stop: int) -> tuple[Indices, Indices]:
        """List the sample set (stratum) that each of an epoch's draws [start, stop) comes from.

        Returns:
            The stratum of each draw, and the number of earlier draws from that stratum in the
            epoch.
        """
        first, last = self.before(np.array([start, stop]))
        counts = last - first
        stratum = np.repeat(np.arange(len(counts)), counts)
        number = np.arange(len(stratum)) + np.repeat(first - (np.cumsum(counts) - counts), counts)
        place = _GRID * (2 * number + 1) // (2 * self.draws[stratum])
        order = np.argsort(place, kind="stable")  # ties keep the stratum order
        return stratum[order], number[order]

    def _placed(self, place: Indices) -> Indices:
        """Count the draws from each sample set (stratum) up to each of n points of an epoch.

        Args:
            place: The points, on a scale from 0 (start of the epoch) to `_GRID` (its end).
        """
        wide = 2 * self.draws[None, :]
        counts = ((place[:, None] + 1) * wide + _GRID - 1) // (2 * _GRID)
        return np.asarray(np.clip(counts, 0, self.draws[None, :]))


def single_stratum(samples: int) -> Strata:
    """Return the `Strata` of unweighted sampling, in which each sample is drawn once per epoch."""
    return Strata(np.array([samples]), np.array([samples]))


def apportion(total: int, weights: Sequence[float] | NDArray[np.float64]) -> Indices:
    """Split `total` draws in proportion to `weights`, by the largest remainder method."""
    exact = np.asarray(weights, np.float64)
    exact = total * (exact / exact.sum())
    counts = np.floor(exact).astype(np.int64)
    order = np.argsort(-(exact - counts), kind="stable")
    counts[order[: total - int(counts.sum())]] += 1
    return np.asarray(counts)


@dataclass(frozen=True)
class LaneDraws:
    """How often each position in the global batch (lane) draws from each sample set (stratum).

    The arrays have one entry for each (lane, stratum) pair with at least one draw, sorted by lane
    and then by stratum.

    Attributes:
        lane: Index of the lane among the requested lanes.
        stratum: Index of the stratum.
        first: Index of the lane's first draw among the epoch's draws from this stratum.
        count: Number of consecutive draws that the lane takes from this stratum.
    """

    lane: Indices
    stratum: Indices
    first: Indices
    count: Indices


class SlotAllocation:
    """Determines which dataset or class (stratum) each of an epoch's draws comes from.

    It normally counts the draws per batch position and stratum. If that table would have more
    entries than there are draws, it lists the individual draws instead.

    Args:
        start: Index of the first draw to cover.
        stop: End of the draws to cover (exclusive).
        lanes: Number of positions in the global batch that share these draws.
    """

    def __init__(self, strata: Strata, start: int, stop: int, lanes: int) -> None:
        self.strata = strata
        self._start = start
        wide = lanes * len(strata.draws) > stop - start
        self._listed = strata.slots(start, stop) if wide else None

    def between(self, low: Indices, high: Indices) -> LaneDraws:
        """Count the draws from each dataset or class among the draws [low[i], high[i])."""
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


# Hashed into the keys, to keep the shuffles independent
_WINDOWS, _BLOCKS, _ROTATIONS, _DRAWS, _MEMBERS = range(1, 6)


class DrawnLanes(Protocol):
    """The samples that a range of positions in the global batch (lanes) draws in one epoch."""

    @property
    def is_whole(self) -> bool:
        """Return whether the epoch draws each of these batch positions' samples exactly once."""

    def owned(self) -> Indices:
        """Return the sorted indices of all samples that these batch positions can draw."""

    def window(self, low: int, high: int) -> tuple[Indices, Indices, Indices]:
        """Return the samples of the steps [low, high); see `Drawing.window`."""


class SampleOrder(Protocol):
    """What determines the draws of all epochs; see `LaneSampler`."""

    @property
    def samples(self) -> int: ...

    @property
    def global_batch(self) -> int: ...

    @property
    def seed(self) -> int: ...

    @property
    def shuffle(self) -> bool: ...

    @property
    def window(self) -> int | None: ...

    @property
    def strata(self) -> Strata | None: ...

    @property
    def order(self) -> str: ...

    @property
    def depth(self) -> int: ...

    @property
    def layouts(self) -> Sequence[BlockLayout]: ...

    def lane_starts(self, lanes: Indices) -> Indices: ...


def shuffle_keys(order: SampleOrder, epoch: int, lanes: Indices, first_step: int) -> native.Keys:
    """Return the key with which each lane shuffles the window that begins at `first_step`."""
    return native.keys(order.seed, _WINDOWS, epoch, lanes, first_step)


class Drawing:
    """The samples that consecutive `lanes` (positions in the global batch) draw in one epoch.

    Attributes:
        is_whole: Whether sampling is unweighted and all samples fit into memory, so that the epoch
            is shuffled as a whole.
    """

    def __init__(self, order: SampleOrder, epoch: int, lanes: Indices) -> None:
        self.order = order
        self.epoch = epoch
        self.lanes = lanes
        self.strata = strata = order.strata or single_stratum(order.samples)
        borders = order.lane_starts(np.r_[lanes, lanes[-1] + 1])
        self._slots, self._stops = borders[:-1], borders[1:]
        self.is_whole = strata.is_plain and order.window is None
        if self.is_whole:  # each lane has its samples, shuffled
            return
        start, stop = int(borders[0]), int(borders[-1])
        self._dealing = SlotAllocation(strata, start, stop, len(lanes))
        # The arrays below have one element for each entry
        entries = self._draws = self._dealing.between(self._slots, self._stops)
        draws, sizes = strata.draws[entries.stratum], strata.sizes[entries.stratum]
        low = entries.first * sizes // draws
        high = np.maximum(-(-(entries.first + entries.count) * sizes // draws), low + 1)
        self._high = np.minimum(high, sizes)
        self._low = np.minimum(low, self._high - 1)
        self._size = self._high - self._low
        self._prepare_blocks()

    def _prepare_blocks(self) -> None:
        """Shuffle the order in which blocks of consecutive samples are read.

        Each position in the global batch draws from its own range of samples, one block at a time.
        Each pass through that range gets a new block order.
        """
        window, steps = self.order.window, -(-self.order.samples // self.order.global_batch)
        entries, drawn = self._draws, self._draws.count
        share = self.strata.draws[entries.stratum] * min(window or 1, steps) // self.order.samples
        self._block = np.minimum(np.maximum(share if window else 1, 1), self._size)
        self._from = self.epoch * drawn
        self._pass = self._from // self._size  # the first of this epoch
        last = (self._from + drawn - 1) // self._size
        # The block order does not matter if an epoch draws a part once and shuffles it as a whole
        whole = (self._size == drawn) & (window is None)
        self._blocks = np.where(whole | (not self.order.shuffle), 0, self._size // self._block)
        passes = last - self._pass + 1
        lengths = np.repeat(self._blocks, passes)
        starts = np.r_[0, np.cumsum(lengths)]
        self._table = np.arange(starts[-1]) - np.repeat(starts[:-1], lengths)
        self._table_start = np.cumsum(passes * self._blocks) - passes * self._blocks
        owner = np.repeat(np.arange(passes.size), passes)
        number = np.arange(len(owner)) - np.repeat(np.cumsum(passes) - passes, passes)
        lanes, strata = self.lanes[entries.lane[owner]], entries.stratum[owner]
        keys = native.keys(self.order.seed, _BLOCKS, self._pass[owner] + number, lanes, strata)
        native.shuffle_rows(self._table, starts, keys)

    def window(self, low: int, high: int) -> tuple[Indices, Indices, Indices]:
        """Return the samples that the steps [low, high) draw.

        Returns:
            (samples, starts, order). The r-th batch position draws the samples
            samples[order[starts[r] : starts[r + 1]]], one per step. Without sampling weights,
            `samples` is mostly ascending.
        """
        if self.is_whole:
            samples, rows = self._whole()
            return samples, *self._shuffled(rows, self._stops - self._slots, low)
        slots = self._slots + self._rotation(low, high)
        starts, stops = (np.minimum(slots + step, self._stops) for step in (low, high))
        now, width = self._dealing.between(starts, stops), len(self.strata.draws)
        places = np.searchsorted(
            self._draws.lane * width + self._draws.stratum, now.lane * width + now.stratum
        )
        first = self._from[places] + now.first - self._draws.first[places]
        if self.strata.is_plain and high - low <= self.order.depth:  # one range for each lane
            samples = expand_ranges(self._samples(places, first), now.count)
        else:
            samples = self._samples(places.repeat(now.count), expand_ranges(first, now.count))
        return samples, *self._shuffled(np.arange(len(samples)), stops - starts, low)

    def _whole(self) -> tuple[Indices, Indices]:
        """Return the ascending samples of unweighted lanes, and their rows listed by lane."""
        span, layouts = (int(self._slots[0]), int(self._stops[-1])), self.order.layouts
        return (
            layouts[0].gather(*span)
            if layouts
            else (np.arange(*span), np.arange(span[1] - span[0]))
        )

    def _rotation(self, low: int, high: int) -> Indices | int:
        """Return the number of steps by which each lane shifts the full window [low, high).

        The draws cycle through the classes. Without the shift, all lanes could be at the same
        point of that cycle, so that a window holds only a few of many classes.
        """
        order, window = self.order, self.order.window
        if order.order != "blocks" or self.strata.members is None or high - low != window:
            return 0
        full = order.samples // order.global_batch // window
        if low >= full * window:
            return 0
        turns = native.keys(order.seed, _ROTATIONS, self.epoch, self.lanes) % np.uint64(full)
        return (low // window + turns.astype(np.int64)) % full * window - low

    def _shuffled(self, order: Indices, lengths: Indices, low: int) -> tuple[Indices, Indices]:
        """Shuffle each segment of `order` in place; return the segments' offsets and `order`.

        Args:
            lengths: Number of samples that each position in the global batch draws.
            low: The first step that draws them; part of the shuffle key.
        """
        starts = np.concatenate(([0], lengths.cumsum()))
        if self.order.shuffle:
            native.shuffle_rows(
                order, starts, shuffle_keys(self.order, self.epoch, self.lanes, low)
            )
        return starts, order

    def _samples(self, owner: Indices, position: Indices) -> Indices:
        """Return the dataset index of the sample that each of the given draws selects.

        Args:
            owner: For each draw, the index of the sample range that it draws from.
            position: For each draw, the number of earlier draws from that range, over all epochs.
        """
        size, block, blocks = self._size[owner], self._block[owner], self._blocks[owner]
        number, place = np.divmod(position, size)
        number -= self._pass[owner]
        which, inside = np.divmod(place, block)
        moved = which < blocks  # a shorter block stays last
        at = (self._table_start[owner] + number * blocks + which)[moved]
        which[moved] = self._table[at]
        indices = self._low[owner] + which * block + inside
        return self._resolve(self._draws.stratum[owner], indices)

    def _resolve(self, strata: Indices, indices: Indices) -> Indices:
        """Return the dataset indices of the given positions within the given strata."""
        if len(layouts := self.order.layouts) == 1:
            return layouts[0].samples(indices)
        for stratum, layout in enumerate(layouts):
            chosen = strata == stratum
            indices[chosen] = layout.samples(indices[chosen])
        return self.strata.samples(strata, indices)

    def member_ranges(self) -> tuple[Indices, Indices]:
        """Return the starts and stops of the ranges of `Strata.members` that are drawn from."""
        low = self._low + self.strata.starts[self._draws.stratum]
        return low, low + self._size

    def owned(self) -> Indices:
        if self.is_whole:
            return self._whole()[0]
        indices = expand_ranges(self._low, self._size)
        return ascending(self._resolve(np.repeat(self._draws.stratum, self._size), indices))


class UniformDrawing:
    """The samples that `lanes` draw in an epoch that is a uniform permutation of all its draws.

    The draws from a stratum follow a permutation of its samples. A new one begins when all samples
    have been drawn, which may be within an epoch.
    """

    is_whole = False

    def __init__(self, order: SampleOrder, epoch: int, lanes: Indices) -> None:
        self.order = order
        self.epoch = epoch
        self.strata = order.strata or single_stratum(order.samples)
        self._borders = order.lane_starts(np.r_[lanes, lanes[-1] + 1])

    def window(self, low: int, high: int) -> tuple[Indices, Indices, Indices]:
        """Return the samples of the steps [low, high); see `Drawing.window`."""
        seed, strata, borders = self.order.seed, self.strata, self._borders
        first, last = (np.minimum(borders[:-1] + step, borders[1:]) for step in (low, high))
        starts = np.r_[0, np.cumsum(last - first)]
        rows = np.arange(starts[-1])
        positions = expand_ranges(first, last - first)
        draws = permute(positions, self.order.samples, native.keys(seed, _DRAWS, self.epoch))
        if strata.is_plain:
            return draws, starts, rows
        ends = np.cumsum(strata.draws)
        stratum = np.searchsorted(ends, draws, "right")
        earlier = draws - ends[stratum] + (self.epoch + 1) * strata.draws[stratum]
        cycle, place = np.divmod(earlier, strata.sizes[stratum])
        place = permute(place, strata.sizes[stratum], native.keys(seed, _MEMBERS, cycle, stratum))
        return strata.samples(stratum, place), starts, rows

    def member_ranges(self) -> tuple[Indices, Indices]:
        """Return the start and the stop of `Strata.members`, all of which can be drawn."""
        return np.zeros(1, np.int64), self.strata.sizes.sum(keepdims=True)

    def owned(self) -> Indices:
        return np.arange(self.strata.sizes.sum())


def ascending(numbers: Indices) -> Indices:
    """Return the sorted unique values. Three times faster than np.unique, which hashes."""
    ordered = np.sort(numbers)
    return ordered[np.diff(ordered, prepend=-1) > 0]
