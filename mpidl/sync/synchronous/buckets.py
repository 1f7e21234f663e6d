"""Gradient buckets: slices of the flat buffer that are sent during the backward pass.

Backward runs from the last layer to the first, and so do the buckets.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from mpidl.compat import provide_former_names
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


def cut_buckets(parameters: FlatParameters, sizes: Mapping[str, int], nbytes: int) -> list[Bucket]:
    """Split the gradients into buckets of about `nbytes`, starting with the last parameter.

    Args:
        sizes: The result of `lengths`.
    """
    limit = nbytes // parameters.dtype.itemsize
    spans = []
    stop, size, names = parameters.length, 0, []
    for name, slot in reversed(parameters.slots.items()):
        names.append(name)
        size += sizes[name]
        if size >= limit:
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


class BucketDispatcher:
    """Sends each bucket as soon as all its gradients are final.

    Args:
        buckets: The buckets in backward order.
        send: Called once per step for each bucket, in that order.
    """

    def __init__(self, buckets: list[Bucket], send: Callable[[Bucket], None]) -> None:
        self.buckets = buckets
        self.send = send
        self._next = 0

    def ready(self, start: int) -> None:
        """Send all unsent buckets that begin at or after element `start`."""
        while self._next < len(self.buckets) and self.buckets[self._next].start >= start:
            self._next += 1
            self.send(self.buckets[self._next - 1])

    def flush(self) -> None:
        """Send the remaining buckets and reset for the next step."""
        self.ready(0)
        self.restart()

    def restart(self) -> None:
        """Mark all buckets as unsent."""
        self._next = 0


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


provide_former_names(__name__)
