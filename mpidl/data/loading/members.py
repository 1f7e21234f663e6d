"""The list of all samples sorted by class, distributed over the ranks for class balancing.

Each rank reads and sorts the labels of an equal share of the dataset, and then stores an equal
share of the sorted list. A rank fetches from the others only the ranges of the list that its
sampler draws from. With P ranks, each exchange takes log P messages per rank (Bruck et al., 1997).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.comm import objects
from mpidl.comm.activity import recorded
from mpidl.comm.context import Context
from mpidl.data.schema.ranges import Indices, merge_ranges

TAG = 78


class _Parcel(NamedTuple):
    """A message for rank `dest`, with values that start at position `start` of the sample list."""

    dest: int
    start: int
    values: np.ndarray  # type: ignore[type-arg]  # msgspec needs the plain class


class DistributedMembers:
    """The indices of all samples sorted by class, stored across the ranks.

    It replaces the array `Strata.members`; a stratum is a class. Construction is collective. Only
    the training thread calls `fetch`, but any thread may index the object.

    Args:
        members: This rank's sample indices, grouped by class. Lower ranks have lower indices.
        counts: Number of this rank's samples in each class.

    Attributes:
        counts: Number of samples in each class, over all ranks.
    """

    def __init__(self, context: Context, members: NDArray[Any], counts: Indices) -> None:
        self._context = context
        up_to_here = counts  # an inclusive prefix sum over the ranks
        for distance in self._distances():
            received = self._shift(up_to_here, np.ndarray, distance)
            up_to_here = up_to_here + received if context.rank >= distance else up_to_here
        self.counts: Indices = context.bcast_object(up_to_here, np.ndarray, root=context.size - 1)
        total = int(self.counts.sum())
        self._block_size = max(1, -(-total // context.size))
        self._first = context.rank * self._block_size
        starts = np.cumsum(self.counts) - self.counts + up_to_here - counts
        shifts = np.cumsum(counts) - counts - starts  # from a position in the list to `members`
        parcels = [
            _Parcel(dest, low, members[low + shift : high + shift])
            for start, count, shift in zip(starts.tolist(), counts.tolist(), shifts, strict=True)
            for dest, low, high in self._split(start, start + count)
        ]
        self._block = np.empty(self._block_size, members.dtype)
        for _, start, values in self._deliver(parcels):
            self._block[start - self._first :][: len(values)] = values
        # The fetched ranges: their starts in the list, their offsets in the values, and the values
        self._fetched = np.zeros(1, np.int64), np.zeros(2, np.int64), self._block[:0]

    def fetch(self, starts: Indices, stops: Indices) -> None:
        """Fetch the ranges [starts[i], stops[i]) of the sample list to this rank. Collective.

        They replace the ranges that were fetched earlier.
        """
        merged = zip(*merge_ranges(starts, stops - starts), strict=True)
        requests = [
            _Parcel(dest, low, np.array([self._context.rank, high]))
            for start, stop in merged
            for dest, low, high in self._split(int(start), int(stop))
        ]
        replies = [
            _Parcel(int(source), low, self._block[low - self._first : high - self._first])
            for _, low, (source, high) in self._deliver(requests)
        ]
        parcels = sorted(self._deliver(replies), key=lambda parcel: parcel.start)
        self._fetched = (
            np.array([parcel.start for parcel in parcels]),
            np.cumsum([0, *(len(parcel.values) for parcel in parcels)]),
            np.concatenate([parcel.values for parcel in parcels]),
        )

    def __getitem__(self, positions: Indices) -> NDArray[Any]:
        """Return the sample indices at these positions of the list. Call `fetch` for them first."""
        starts, offsets, values = self._fetched
        ranges = np.searchsorted(starts, positions, "right") - 1
        rows = positions - starts[ranges] + offsets[ranges]
        if (ranges < 0).any() or (rows >= offsets[ranges + 1]).any():
            raise IndexError("the sampler draws samples that this rank has not fetched")
        return np.asarray(values[rows])

    def _split(self, start: int, stop: int) -> Iterator[tuple[int, int, int]]:
        """Split a range of the sample list among its owners; yield (rank, start, stop)."""
        while start < stop:
            rank = start // self._block_size
            end = min(stop, (rank + 1) * self._block_size)
            yield rank, start, end
            start = end

    def _distances(self) -> list[int]:
        return [1 << bit for bit in range((self._context.size - 1).bit_length())]

    def _deliver(self, parcels: list[_Parcel]) -> list[_Parcel]:
        """Send each message to its destination rank; return this rank's messages. Collective."""
        rank, size = self._context.rank, self._context.size
        for distance in self._distances():
            leaving = [parcel for parcel in parcels if (parcel.dest - rank) % size & distance]
            parcels = [parcel for parcel in parcels if not (parcel.dest - rank) % size & distance]
            parcels += self._shift(leaving, list[_Parcel], distance)
        return parcels

    def _shift(self, value: Any, kind: Any, distance: int) -> Any:
        """Send `value` to rank + distance and receive from rank - distance, wrapping around."""
        comm: Any = self._context.comm
        dest, source = (
            (self._context.rank + d) % self._context.size for d in (distance, -distance)
        )
        sent, length = np.frombuffer(objects.pack(value), np.uint8), np.zeros(1, np.int64)
        with recorded(comm, "exchanging class members"):
            comm.Sendrecv(np.array([sent.size], np.int64), dest, TAG, length, source, TAG)
            received = np.empty(length[0], np.uint8)
            for start in range(0, int(objects.largest(comm, sent.size)), objects.STEP):
                part = slice(start, start + objects.STEP)
                comm.Sendrecv(sent[part], dest, TAG, received[part], source, TAG)
        return objects.unpack(received, kind)
