"""Shuffles samples in an order that is independent of the rank count and local to each rank.

The samples 0..N-1 are split into B contiguous *lanes*, where B is the global batch size. Each lane
is shuffled with the key (seed, epoch, lane), and batch b takes the b-th sample of every lane. Rank
r of P owns the lanes [r B / P, (r + 1) B / P), which cover the samples [r N / P, (r + 1) N / P), so
it reads only its own shards in every epoch.

With more ranks, each rank owns fewer lanes but every global batch stays the same. Lanes also
stratify: a dataset sorted by class still gives mixed batches. See docs/decisions/001-lanes.md.

If B does not divide N, lane lengths differ by at most one, and the last batch draws only from the
longer lanes.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from mpidl.compat import with_former_names
from mpidl.data.loading.drawing import Drawing, DrawnLanes, Strata, ascending
from mpidl.data.schema.ranges import Indices
from mpidl.errors import DataError
from mpidl.messages import MessageText, SettingName

EVALUATION_BATCHES = 64  # small datasets are split into this many batches, to occupy more ranks
SMALLEST_BATCH = 16  # lower limit for that split
WINDOWS_HELD = 3  # the window in use plus the prefetched windows
MAX_GROWN_STEPS = 1024  # limits the index arrays of a grown window if samples are small
MAX_GROWN_FRACTION = 16  # the grown windows in memory hold at most 1 / 16 of the dataset


@dataclass(frozen=True)
class EpochWindow:
    """Consecutive steps of an epoch whose samples are in memory together.

    Attributes:
        last_step: End of the step range (exclusive).
        pieces: Ascending (start, stop) ranges of samples to read.
        rows: This rank's batch for each step from `first_step` on, as positions in the
            concatenation of `pieces`.
        partners: Like `rows`, the samples to mix with for mixup or CutMix; empty without them. A
            sample's partner is at the same batch position in the next step. The last step in memory
            uses the first step in memory.
    """

    first_step: int
    last_step: int
    pieces: tuple[tuple[int, int], ...]
    rows: tuple[Indices, ...]
    partners: tuple[Indices, ...] = ()


def sample_numbers(pieces: tuple[tuple[int, int], ...], rows: Indices) -> Indices:
    """Convert positions in the concatenated sample ranges `pieces` to dataset indices."""
    if len(pieces) == 1:
        return rows + pieces[0][0]
    ends = np.cumsum([stop - start for start, stop in pieces], dtype=np.int64)
    piece = np.searchsorted(ends, rows, side="right")
    return np.asarray(rows - ends[piece] + np.array(pieces, np.int64).reshape(-1, 2)[piece, 1])


@with_former_names
@dataclass(frozen=True)
class LaneSampler:
    """A distributed sampler whose global batches do not depend on the number of ranks.

    The dataset is split into one contiguous lane per position in the global batch. Each lane is
    shuffled separately, and each rank owns a contiguous range of lanes.

    Attributes:
        samples: Number of samples per epoch.
        global_batch: Number of samples per step over all ranks.
        rank: This rank.
        size: Number of ranks.
        seed: Shuffle seed.
        shuffle: If false, each lane is read in dataset order.
        window: Number of steps whose samples are in memory and shuffled together; None for the
            whole epoch.
        strata: Weighted or class-balanced sampling; None draws each sample once.
        pairs: Whether each sample gets a partner for mixup or CutMix.
        borders: For unequal batch shares: the first lane of each rank, followed by the total number
            of lanes. None gives all ranks equal shares.

    Raises:
        DataError: `global_batch` exceeds `samples` or is less than `size`, or `pairs` is set with a
            window of one step.
    """

    samples: int
    global_batch: int
    rank: int = 0
    size: int = 1
    seed: int = 0
    shuffle: bool = True
    window: int | None = None
    strata: Strata | None = None
    pairs: bool = False
    borders: tuple[int, ...] | None = None

    def __post_init__(self) -> None:
        if self.samples < self.global_batch:
            raise DataError(
                f"{self.samples} samples are too few for a global batch of {self.global_batch}",
                where="",
                setting="train.global_batch",
                remedy=MessageText(
                    "lower ", SettingName("train.global_batch"), ", or use more data"
                ),
            )
        if self.global_batch < self.size:
            raise DataError(
                f"a global batch of {self.global_batch} is too small for {self.size} ranks: "
                "some ranks would never have a sample",
                where="",
                setting="train.global_batch",
                remedy=MessageText(
                    "raise ",
                    SettingName("train.global_batch"),
                    f" to {self.size} or more, or use fewer ranks",
                ),
            )
        if self.pairs and self.depth < 2:
            raise DataError(
                "mixup and CutMix need the samples of two steps in memory, but only one step fits",
                where="",
                setting="data.window_bytes",
                remedy=MessageText(
                    "raise data.window_bytes, lower ",
                    SettingName("train.global_batch"),
                    ", or remove augment.mixup and augment.cutmix",
                ),
            )

    @property
    def steps(self) -> int:
        """Return the number of steps per epoch. The last batch may be smaller."""
        return -(-self.samples // self.global_batch)

    @property
    def lanes(self) -> range:
        """Return the lanes (positions in the global batch) that this rank owns."""
        if self.borders is not None:
            return range(self.borders[self.rank], self.borders[self.rank + 1])
        return range(
            self.rank * self.global_batch // self.size,
            (self.rank + 1) * self.global_batch // self.size,
        )

    def lane(self, index: int) -> tuple[int, int]:
        """Return the (start, stop) range of samples that one lane (batch position) draws from."""
        start = index * self.samples // self.global_batch
        return start, (index + 1) * self.samples // self.global_batch

    @property
    def owned_range(self) -> tuple[int, int]:
        """Return the (start, stop) sample range that this rank reads in every epoch."""
        return self.lane(self.lanes.start)[0], self.lane(self.lanes.stop - 1)[1]

    def cuts(self, step: int, parts: int, epoch: int = 0) -> list[int]:
        """Return the offsets that split this rank's batch into micro-batches, including both ends.

        If all ranks have equal shares of the batch, the micro-batches contain the same samples for
        every number of ranks that divides `parts`.

        Args:
            step: Step within the epoch.
            parts: Number of micro-batches over all ranks.
            epoch: The epoch; used only by samplers with random batch sizes.
        """
        borders = self._borders(parts)
        if self.count(step) == self.global_batch:
            return [border - self.lanes.start for border in borders]
        present = [lane for lane in self.lanes if self.lane(lane)[1] - self.lane(lane)[0] > step]
        return [bisect_left(present, border) for border in borders]

    def _borders(self, parts: int) -> list[int]:
        """Return the boundaries of this rank's micro-batches as positions in the global batch."""
        if parts % self.size:
            return [self.lanes.start, self.lanes.stop]
        local, lanes = parts // self.size, self.lanes
        if self.borders is not None:
            return [lanes.start + k * len(lanes) // local for k in range(local + 1)]
        return [(self.rank * local + k) * self.global_batch // parts for k in range(local + 1)]

    def count(self, step: int) -> int:
        """Return the size of the global batch at `step`."""
        if step < self.steps - 1 or self.samples % self.global_batch == 0:
            return self.global_batch
        return self.samples % self.global_batch

    def seen(self, steps: int) -> int:
        """Return the number of samples over all ranks in the first `steps` steps of a run."""
        epochs, rest = divmod(steps, self.steps)
        return epochs * self.samples + rest * self.global_batch

    def draw_lanes(self, epoch: int, lanes: Indices) -> DrawnLanes:
        """Return the samples that consecutive positions in the global batch draw in one epoch."""
        return Drawing(self, epoch, lanes)

    def fetch_members(self) -> None:
        """Fetch the sample indices that this rank draws from, if other ranks store them.

        Collective if classes are balanced. Call it again after this rank's share of the global
        batch has changed.
        """
        members = None if self.strata is None else self.strata.members
        if members is not None and not isinstance(members, np.ndarray):
            lanes = np.arange(self.lanes.start, self.lanes.stop)
            members.fetch(*Drawing(self, 0, lanes).member_ranges())

    def lane_order(self, epoch: int, index: int) -> Indices:
        """Return the samples that batch position `index` draws in an epoch, in step order."""
        depth = self.depth
        lanes, parts = np.array([index]), []
        drawn = self.draw_lanes(epoch, lanes)
        for low in range(0, self.steps, depth):
            samples, _, order = drawn.window(low, min(low + depth, self.steps))
            parts.append(samples[order])
        return np.concatenate(parts)

    @property
    def depth(self) -> int:
        """Return the number of steps whose samples are loaded into memory together."""
        return self.steps if self.window is None else min(self.window, self.steps)

    def windows(self, epoch: int, first_step: int = 0) -> Iterator[EpochWindow]:
        """Yield the groups of steps whose samples are loaded together, starting at `first_step`."""
        drawn = self.draw_lanes(epoch, np.arange(self.lanes.start, self.lanes.stop))
        kept = drawn.owned() if self.window is None and not drawn.is_whole else None
        depth = self.depth
        for low in range(first_step // depth * depth, self.steps, depth):
            last = min(low + depth, self.steps)
            samples, starts, order = drawn.window(low, last)
            pieces, rows = self._pieces(samples, kept)
            order = order if rows is None else rows[order]
            first = max(low, first_step)
            steps = range(first - low, last - low)
            batches = tuple(self._by_step(order, starts, steps))
            partners = tuple(self._by_step(order, starts, steps, 1)) if self.pairs else ()
            yield EpochWindow(first, last, pieces, batches, partners)

    def _pieces(
        self, samples: Indices, kept: Indices | None
    ) -> tuple[tuple[tuple[int, int], ...], Indices | None]:
        """Return the (start, stop) ranges of samples to read, and each sample's row in the result.

        The rows are None if the samples are read in exactly the given order.

        Args:
            kept: All samples to read, sorted, if they are cached in memory; None reads only
                `samples`.
        """
        if kept is None and (np.diff(samples) > 0).all():
            wanted, rows = samples, None
        else:
            wanted = ascending(samples) if kept is None else kept
            rows = np.searchsorted(wanted, samples)
        first = wanted[np.diff(wanted, prepend=-2) != 1]
        last = wanted[np.diff(wanted, append=np.int64(1 << 62)) != 1] + 1
        return tuple(zip(first.tolist(), last.tolist(), strict=True)), rows

    @staticmethod
    def _by_step(rows: Indices, starts: Indices, steps: range, ahead: int = 0) -> Iterator[Indices]:
        """Regroup rows that are listed by batch position, and yield the rows of each step.

        Args:
            rows: Batch position r draws rows[starts[r] : starts[r + 1]], one per step.
            ahead: Yield the rows of this many steps later instead, wrapping around.
        """
        lengths = np.diff(starts)
        whole = min(int(lengths.min()) - ahead, steps.stop)
        even = np.arange(steps.start + ahead, whole + ahead)[:, None] + starts[:-1]
        yield from rows[even]
        for step in range(max(whole, steps.start), steps.stop):  # the last of an epoch
            place = (step + ahead) % np.maximum(lengths, 1)
            yield rows[(starts[:-1] + place)[lengths > step]]


def window_steps(
    samples: int, global_batch: int, sample_bytes: int, window_bytes: int
) -> int | None:
    """Return how many steps' samples fit into a memory budget, or None if all samples fit.

    Args:
        window_bytes: Approximate memory budget, summed over all ranks.
    """
    if samples * sample_bytes <= window_bytes:
        return None
    return max(1, window_bytes // (WINDOWS_HELD * global_batch * sample_bytes))


def grown_steps(samples: int, global_batch: int, sample_bytes: int, read_bytes: int) -> int:
    """Return how many steps' samples to load at once for each read to have `read_bytes` bytes.

    Each position in the global batch is loaded with one read, which holds one sample per step. The
    result is capped to bound memory use. It does not depend on the number of ranks, because it
    determines the sample order.
    """
    most = min(MAX_GROWN_STEPS, samples // (MAX_GROWN_FRACTION * WINDOWS_HELD * global_batch))
    return min(-(-read_bytes // sample_bytes), most)


def contiguous_batches(samples: int, rank: int, size: int, batch: int) -> Iterator[tuple[int, int]]:
    """Yield this rank's evaluation batches as (start, stop) ranges of at most `batch` samples.

    The batch boundaries do not depend on the number of ranks. Otherwise matmuls of other sizes
    could sum in another order and change the last digits of the metrics.
    """
    length = min(batch, max(SMALLEST_BATCH, -(-samples // EVALUATION_BATCHES)))
    count = -(-samples // length)
    for index in range(rank * count // size, (rank + 1) * count // size):
        yield index * length, min((index + 1) * length, samples)
