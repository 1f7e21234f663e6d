"""Buckets: slices of the flat gradient buffer that leave one by one while backward still runs.

Backward runs from the last layer to the first, and so do the buckets.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from mpidl.former import provide_former_names
from mpidl.nn import FlatParameters
from mpidl.nn.specs import ALIGNMENT

DEFAULT_BYTES = 4 << 20
Tensor = tuple[int, int, tuple[int, ...]]  # start and stop in a bucket, shape


def bucket_bytes(mebibytes: float) -> int:
    """The size of a bucket from a setting in MiB, of which 0 is the default."""
    return int(mebibytes * (1 << 20)) or DEFAULT_BYTES


@dataclass(frozen=True)
class Bucket:
    """Elements [start, stop) of the flat buffer.

    Attributes:
        start: First element.
        stop: The one after the last.
        name: Its number and its parameters, for error messages and as the key of state.
    """

    start: int
    stop: int
    name: str

    def layouts(self, parameters: FlatParameters) -> dict[str, list[Tensor]]:
        """The tensors in it, by the axis of the mesh whose ranks have the other parts of them.

        Whole ones are under "".
        """
        found: dict[str, list[Tensor]] = {}
        for slot in parameters.slots.values():
            if self.start <= slot.start and slot.stop <= self.stop:
                among = "" if slot.spec.slab is None else slot.spec.slab.among
                tensor = slot.start - self.start, slot.stop - self.start, slot.spec.shape
                found.setdefault(among, []).append(tensor)
        return found


def lengths(parameters: FlatParameters) -> dict[str, int]:
    """About how many elements each parameter has on a rank, with its padding.

    The same on all ranks that divide tensors. Collective among those.
    """
    ranks = np.ones(len(parameters.slots))
    if parameters.reduce_parts is not None:
        parameters.reduce_parts(ranks)  # 1 for those that all of them have
    return {
        name: -(-slot.spec.whole.size // (round(count) * ALIGNMENT)) * ALIGNMENT
        for (name, slot), count in zip(parameters.slots.items(), ranks, strict=True)
    }


def cut_buckets(parameters: FlatParameters, sizes: Mapping[str, int], nbytes: int) -> list[Bucket]:
    """Cut the flat buffer between parameters into buckets of about `nbytes`.

    Args:
        sizes: Their `lengths`.
        nbytes: The size of a bucket.

    Returns:
        Buckets of at least one parameter each, in the order in which they leave.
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
        buckets: In the order in which they become final, from the end to the beginning.
        send: Called for each bucket once a step, in this order.
    """

    def __init__(self, buckets: list[Bucket], send: Callable[[Bucket], None]) -> None:
        self.buckets = buckets
        self.send = send
        self._next = 0

    def ready(self, start: int) -> None:
        """Everything from element `start` on is final."""
        while self._next < len(self.buckets) and self.buckets[self._next].start >= start:
            self._next += 1
            self.send(self.buckets[self._next - 1])

    def flush(self) -> None:
        """Send what is left, and begin anew."""
        self.ready(0)
        self.restart()

    def restart(self) -> None:
        """Nothing has been sent in this step."""
        self._next = 0


class BucketTuner:
    """Tries bucket sizes for some steps each; stays with the one of the smallest median step time.

    Args:
        candidates: Sizes in bytes.
        steps: To try each of them.

    Attributes:
        best: The size that was found, in bytes; None before.
    """

    def __init__(self, candidates: Iterable[int], steps: int = 8) -> None:
        self.candidates = list(candidates)
        self.steps = steps
        self.times: dict[int, list[float]] = {size: [] for size in self.candidates}
        self.best: int | None = None

    @property
    def current(self) -> int:
        """The bucket size in bytes for the next step."""
        if self.best is not None:
            return self.best
        return next(size for size in self.candidates if len(self.times[size]) < self.steps)

    def record(self, seconds: float) -> bool:
        """Take the time of a step.

        Args:
            seconds: The same on all ranks.

        Returns:
            Whether the next step has another bucket size.
        """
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
