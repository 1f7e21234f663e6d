"""Streams that are captured, and the graphs that come of it, with the refusals of CUDA."""

from __future__ import annotations

import weakref
from typing import Any

import numpy as np

from tests.gpu.mock_cupy.counters import counters
from tests.gpu.mock_cupy.device import Queue, Work, submit
from tests.gpu.mock_cupy.errors import (
    CAPTURE_INVALIDATED,
    CAPTURE_ISOLATION,
    CAPTURE_MERGE,
    CAPTURE_UNJOINED,
    CAPTURE_UNMATCHED,
    CAPTURE_UNSUPPORTED,
    CUDARuntimeError,
)
from tests.gpu.mock_cupy.settings import settings


class Capture:
    """What is recorded from `begin_capture` on, also in streams that join by events.

    Attributes:
        works: In the order of the calls.
        needs: For each of them, the earlier ones that it must follow.
        tails: For each stream, what its next work must follow.
        made: The graph, once it is there.
    """

    def __init__(self, origin: Queue) -> None:
        if origin.capture is not None:
            raise CUDARuntimeError(CAPTURE_UNSUPPORTED)
        self.origin = origin
        self.broken = False
        self.made: weakref.ref[Graph] | None = None
        self.together = False  # whether some of it waits for other ranks
        self.works: list[Work] = []
        self.needs: list[tuple[int, ...]] = []
        self.tails: dict[Queue, tuple[int, ...]] = {origin: ()}
        origin.capture = self

    def add(self, work: Work, queue: Queue) -> None:
        """Record work of a stream."""
        if self.broken:
            raise CUDARuntimeError(CAPTURE_INVALIDATED)
        self.needs.append(self.tails[queue])
        self.tails[queue] = (len(self.works),)
        self.works.append(work)

    def refuse(self, status: int = CAPTURE_UNSUPPORTED) -> None:
        """Raise for a call that a capture does not allow; the capture is lost by it."""
        self.broken = True
        raise CUDARuntimeError(status)

    def follow(self, queue: Queue, other: Capture | None, marks: tuple[int, ...]) -> None:
        """Let a stream wait for an event that was recorded within the capture `other`."""
        if other is None:
            self.refuse(CAPTURE_ISOLATION)
        if other is not self:
            self.refuse(CAPTURE_MERGE)
        self.tails[queue] = tuple({*self.tails.get(queue, ()), *marks})

    def end(self, queue: Queue) -> Graph:
        """Leave all streams that take part.

        Raises:
            CUDARuntimeError: A call was refused, or a stream that joined was not waited for.
        """
        if queue is not self.origin:
            self.refuse(CAPTURE_UNMATCHED)
        for joined in self.tails:
            joined.capture = None
        if self.broken:
            raise CUDARuntimeError(CAPTURE_INVALIDATED)
        reached, waiting = set(), list(self.tails[self.origin])
        while waiting:
            index = waiting.pop()
            if index not in reached:
                reached.add(index)
                waiting.extend(self.needs[index])
        if any(not reached.issuperset(tail) for tail in self.tails.values()):
            raise CUDARuntimeError(CAPTURE_UNJOINED)
        return Graph(self, len(self.tails) > 1)


class Graph:
    """Captured work, launched as one piece; branches run in any order that their events allow."""

    def __init__(self, capture: Capture, branches: bool) -> None:
        self.works, self._needs, self._branches = capture.works, capture.needs, branches
        self._together = capture.together

    def launch(self, stream: Any = None) -> None:
        """Queue it on a stream."""
        counters.graphs += 1
        submit(self._run, stream, together=self._together)

    def upload(self, stream: Any = None) -> None:
        """Nothing to do without a device."""

    def _run(self) -> None:
        with np.errstate(all="ignore"):
            for index in self._order():
                self.works[index]()

    def _order(self) -> list[int] | range:
        if not (self._branches and settings.seed):
            return range(len(self.works))
        order, waiting = [], set(range(len(self.works)))
        while waiting:
            ready = [i for i in sorted(waiting) if waiting.isdisjoint(self._needs[i])]
            order.append(settings.random.choice(ready))
            waiting.remove(order[-1])
        return order
