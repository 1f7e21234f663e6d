"""Gradient buckets: slices of the flat buffer that are sent during the backward pass.

All ranks must send the buckets in the same order. At first it is the reverse of the buffer's order.
Later it is the order in which the gradients became ready, as agreed between the ranks. A bucket
waits for those before it, so a rank whose gradients come in another order is late, but never wrong.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from mpidl.nn import FlatParameters
from mpidl.nn.specs import ALIGNMENT

DEFAULT_BYTES = 4 << 20
Tensor = tuple[int, int, tuple[int, ...]]  # start and stop in a bucket, shape


def bucket_bytes(mebibytes: float) -> int:
    """Convert a bucket size from MiB to bytes; 0 selects the default."""
    return int(mebibytes * (1 << 20)) or DEFAULT_BYTES


@dataclass(frozen=True)
class Bucket:
    """The elements [start, stop) of the flat buffer.

    Attributes:
        name: The bucket's index and parameter names, used in error messages and as a state key.
    """

    start: int
    stop: int
    name: str

    def layouts(self, parameters: FlatParameters) -> dict[str, list[Tensor]]:
        """Group the bucket's tensors by the parallel axis that shards them; "" if none does."""
        tensors: dict[str, list[Tensor]] = {}
        for slot in parameters.slots.values():
            if self.start <= slot.start and slot.stop <= self.stop:
                among = "" if slot.spec.slab is None else slot.spec.slab.among
                tensor = slot.start - self.start, slot.stop - self.start, slot.spec.shape
                tensors.setdefault(among, []).append(tensor)
        return tensors


def lengths(parameters: FlatParameters) -> dict[str, int]:
    """Return the approximate padded length of each parameter on one rank.

    Collective over the model-parallel ranks, which all get the same result.
    """
    ranks = np.ones(len(parameters.slots))
    if parameters.reduce_parts is not None:
        parameters.reduce_parts(ranks)  # 1 for those that all of them have
    return {
        name: -(-slot.spec.whole.size // (round(count) * ALIGNMENT)) * ALIGNMENT
        for (name, slot), count in zip(parameters.slots.items(), ranks, strict=True)
    }


def cut_buckets(
    parameters: FlatParameters, sizes: Mapping[str, int], nbytes: int, cuts: Container[int] = ()
) -> list[Bucket]:
    """Split the gradients into buckets of about `nbytes`, starting with the last parameter.

    Args:
        sizes: The result of `lengths`.
        cuts: Starts of parameters at which a bucket begins, whatever its size.
    """
    limit = nbytes // parameters.dtype.itemsize
    spans = []
    stop, size, names = parameters.length, 0, []
    for name, slot in reversed(parameters.slots.items()):
        names.append(name)
        size += sizes[name]
        if size >= limit or (slot.start in cuts and slot.start < stop):
            spans.append((slot.start, stop, names))
            stop, size, names = slot.start, 0, []
    if stop:
        spans.append((0, stop, names))
    return [
        Bucket(start, stop, f"bucket {index} ({_span(names)})")
        for index, (start, stop, names) in enumerate(spans)
    ]


def _span(names: list[str]) -> str:
    return names[0] if len(names) < 2 else f"{names[-1]} to {names[0]}"


class ReadyOrder:
    """Records when the gradients of each parameter become ready.

    Time is the number of elements that were ready earlier in the step. Gradients that are reported
    together get the same time, so a rank that has no data reports 0 for all.

    Attributes:
        starts: Start of each nonempty parameter in the flat buffer, ascending.
        local: The time of each parameter on this rank, in the latest step.
        agreed: The times that all ranks have agreed on; at first, zeros.
    """

    def __init__(self, parameters: FlatParameters) -> None:
        self.starts = [slot.start for slot in parameters.slots.values() if slot.stop > slot.start]
        self._offsets = np.array([*self.starts, parameters.length])
        self.local: NDArray[np.int64] = np.zeros(len(self.starts), np.int64)
        self.agreed = self.local.copy()

    def find_cuts(self, elements: int) -> set[int]:
        """Return the starts of parameters at which a cut keeps gradients from waiting for others.

        Neighbors are separated if a bucket's length, `elements`, of other gradients becomes ready
        between them, unless the run of parameters that would wait is too short for a message.
        """
        times, offsets = self.agreed, self._offsets
        ends = times + np.diff(offsets)
        gaps = np.maximum(times[1:] - ends[:-1], times[:-1] - ends[1:])
        edges = np.flatnonzero(gaps >= elements) + 1
        runs = np.diff(offsets[[0, *edges, -1]])
        waiting = np.where(times[edges] < times[edges - 1], runs[1:], runs[:-1])
        return set(offsets[edges[4 * waiting >= elements]].tolist())

    def sort(self, buckets: Sequence[Bucket]) -> list[Bucket]:
        """Return the buckets in the order in which they are complete. Ties keep their order."""

        def completion(bucket: Bucket) -> int:
            return int(self.agreed[self.indices(bucket.start, bucket.stop)].max(initial=0))

        return sorted(buckets, key=completion)

    def indices(self, start: int, stop: int) -> range:
        """Return the indices of the parameters that start in [start, stop)."""
        return range(bisect_left(self.starts, start), bisect_left(self.starts, stop))


class BucketDispatcher:
    """Sends each bucket as soon as its gradients are final and all buckets before it are sent.

    Args:
        buckets: The buckets in the order of sending, which is the same on all ranks.
        send: Called once per step for each bucket, in that order.
        order: Receives the times at which gradients become ready.
        holds: Send nothing before `flush`.
    """

    def __init__(
        self,
        buckets: list[Bucket],
        send: Callable[[Bucket], None],
        order: ReadyOrder,
        *,
        holds: bool = False,
    ) -> None:
        self.buckets = buckets
        self.send = send
        self._holds = holds
        self._order = order
        self._places = {  # of each parameter's bucket in `buckets`
            index: place
            for place, bucket in enumerate(buckets)
            for index in order.indices(bucket.start, bucket.stop)
        }
        self._counts = Counter(self._places.values())
        self.restart()

    def ready(self, start: int, stop: int) -> None:
        """Mark the parameters that start in [start, stop) as final, and send what can be sent."""
        for index in self._order.indices(start, stop):
            if (place := self._waiting.pop(index, None)) is not None:
                self._order.local[index] = self._time
                self._missing[place] -= 1
        self._time += stop - start
        if not self._holds:
            self._send_complete()

    def _send_complete(self) -> None:
        while self._next < len(self.buckets) and not self._missing[self._next]:
            self._next += 1
            self.send(self.buckets[self._next - 1])

    def flush(self) -> None:
        """Send the remaining buckets and reset for the next step."""
        self.ready(0, sys.maxsize)
        self._send_complete()
        self.restart()

    def restart(self) -> None:
        """Mark all buckets as unsent."""
        self._waiting, self._missing = self._places.copy(), self._counts.copy()
        self._next = self._time = 0


class BucketTuner:
    """Times several bucket sizes and selects the one with the lowest median step time.

    Args:
        candidates: Bucket sizes in bytes.
        steps: Number of steps to time per candidate.

    Attributes:
        best: The selected size in bytes; None while tuning.
    """

    def __init__(self, candidates: Iterable[int], steps: int = 8) -> None:
        self.candidates = list(candidates)
        self.steps = steps
        self.times: dict[int, list[float]] = {size: [] for size in self.candidates}
        self.best: int | None = None

    @property
    def current(self) -> int:
        """Return the bucket size in bytes for the next step."""
        if self.best is not None:
            return self.best
        return next(size for size in self.candidates if len(self.times[size]) < self.steps)

    def record(self, seconds: float) -> bool:
        """Record a step's duration (equal on all ranks); return whether the bucket size changes."""
        if self.best is not None:
            return False
        before = self.current
        self.times[before].append(seconds)
        if all(len(times) >= self.steps for times in self.times.values()):
            # the first two steps of each size fill caches and buffers
            self.best = min(
                self.candidates, key=lambda size: float(np.median(self.times[size][2:]))
            )
        return self.current != before
