"""Dynamic batching: when the waiting requests of a model are a batch, and which batch goes first.

Plain objects: the time is a number of nanoseconds that the caller gives.
"""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from numpy.typing import NDArray

from mpidl.serving.protocol.errors import ServingError, Unavailable
from mpidl.serving.settings import ModelSettings


@dataclass(eq=False)
class Pending:
    """A request that waits or is computed.

    Attributes:
        inputs: One array (rows, ...) for each input of the model.
        rows: Samples.
        finish: Called once, with the outputs or an error.
        priority: 1 is the most urgent; 0: as the model's settings say.
        timeout: Nanoseconds from its arrival; 0: as the model's settings say.
        queued: When it arrived, in nanoseconds.
        started: When its batch was sent.
        waiting: Whether it is in the queue.
        late: Whether it is past its deadline, and comes after all others.
        lost: How many ranks were lost while they computed it.
    """

    inputs: Sequence[NDArray[Any]]
    rows: int
    finish: Callable[[Any], None]
    priority: int = 0
    timeout: int = 0
    queued: int = 0
    started: int = 0
    waiting: bool = False
    late: bool = False
    lost: int = 0


class RequestQueue:
    """The waiting requests of a model.

    Attributes:
        rows: Samples that wait.
    """

    def __init__(self, settings: ModelSettings) -> None:
        self.settings = settings
        self.rows = 0
        self._count = 0
        levels = max(1, settings.priority_levels)
        self._levels: list[deque[Pending]] = [deque() for _ in range(levels)]
        self._late: deque[Pending] = deque()
        self._deadlines: list[tuple[int, int, Pending]] = []
        self._order = itertools.count()

    def __len__(self) -> int:
        return self._count

    def push(self, request: Pending, now: int) -> None:
        """Add a request.

        Raises:
            Unavailable: The queue is full.
        """
        if self._count >= self.settings.max_queue_size:
            raise Unavailable(
                f"exceeds maximum queue size, {self.settings.max_queue_size}",
                remedy="try again later",
            )
        request.queued, request.waiting = now, True
        self._watch(request)
        self._levels[self._level(request)].append(request)
        self._count += 1
        self.rows += request.rows

    def _level(self, request: Pending) -> int:
        levels = len(self._levels)
        wanted = request.priority or self.settings.default_priority_level or levels
        return min(wanted, levels) - 1

    def _watch(self, request: Pending) -> None:
        """Remember when a request expires."""
        if timeout := self._timeout(request):
            entry = (request.queued + timeout, next(self._order), request)
            heapq.heappush(self._deadlines, entry)

    def _timeout(self, request: Pending) -> int:
        """Nanoseconds; 0: none."""
        default = self.settings.default_timeout_microseconds * 1000
        own = request.timeout if self.settings.allow_timeout_override else 0
        return min(own, default) if own and default else own or default

    def remove(self, request: Pending) -> None:
        """Forget a waiting request, as its client is gone."""
        if request.waiting:
            request.waiting, request.inputs = False, ()
            self._count -= 1
            self.rows -= request.rows
            self._tidy()

    def _tidy(self) -> None:
        """Drop what does not wait any more, where it is more than what does."""
        for index, level in enumerate(self._levels):
            if len(level) > 2 * self._count + 64:
                self._levels[index] = deque(r for r in level if r.waiting)
        if len(self._deadlines) > 2 * self._count + 64:
            self._deadlines = [entry for entry in self._deadlines if entry[2].waiting]
            heapq.heapify(self._deadlines)

    def expire(self, now: int) -> list[Pending]:
        """Take out the requests past their deadline, or put them behind all others (DELAY).

        Returns:
            Those that are refused.
        """
        refused = []
        while self._deadlines and self._deadlines[0][0] <= now:
            request = heapq.heappop(self._deadlines)[2]
            if not request.waiting or request.late:  # one that was given back may be here twice
                continue
            if self.settings.timeout_action == "DELAY":
                request.late = True
                self._levels[self._level(request)].remove(request)
                self._late.append(request)
            else:
                self.remove(request)
                refused.append(request)
        return refused

    def next_deadline(self) -> int | None:
        """When the next request may expire."""
        while self._deadlines and not self._deadlines[0][2].waiting:
            heapq.heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else None

    def oldest(self) -> int | None:
        """When the request that waits longest has arrived."""
        heads = []
        for level in (*self._levels, self._late):
            while level and not level[0].waiting:
                level.popleft()
            if level:
                heads.append(level[0].queued)
        return min(heads) if heads else None

    def take(self, limit: int) -> list[Pending]:
        """Take out the most urgent requests, in order, of at most `limit` samples together."""
        taken: list[Pending] = []
        for level in (*self._levels, self._late):
            while level:
                first = level[0]
                if first.waiting and first.rows > limit:
                    return taken
                level.popleft()
                if not first.waiting:
                    continue
                first.waiting = False
                limit -= first.rows
                self.rows -= first.rows
                self._count -= 1
                taken.append(first)
        self._tidy()
        return taken

    def give_back(self, requests: Sequence[Pending], now: int) -> None:
        """Put requests back in front, as the rank that had them is lost; the limit is not asked."""
        for request in reversed(requests):
            request.waiting = True
            level = self._late if request.late else self._levels[self._level(request)]
            level.appendleft(request)
            self._count += 1
            self.rows += request.rows
            if not request.late:
                self._watch(request)

    def clear(self, error: ServingError) -> None:
        """Refuse all."""
        for request in self.take(1 << 60):
            request.finish(error)


GUESS = 100_000  # nanoseconds of computing a sample, until one was measured


class Batcher:
    """Makes batches of the waiting requests of a model.

    Args:
        settings: The model's section of models.toml.
    """

    def __init__(self, settings: ModelSettings) -> None:
        self.settings = settings
        self.queue = RequestQueue(settings)
        self._delay = settings.max_queue_delay_microseconds * 1000
        self._preferred = sorted(settings.preferred_batch_size, reverse=True)

    def size(self, now: int) -> int:
        """Samples that the next batch may have now; 0: it waits for more."""
        rows, most = self.queue.rows, self.settings.max_batch_size
        if not len(self.queue):
            return 0
        if rows >= most:
            return most
        preferred = next((size for size in self._preferred if size <= rows), 0)
        if preferred:
            return preferred
        oldest = self.queue.oldest()
        return most if oldest is not None and now >= oldest + self._delay else 0

    def take(self, now: int) -> list[Pending]:
        """The next batch; empty where there is none yet."""
        size = self.size(now)
        taken = self.queue.take(size) if size else []
        if size and not taken:  # the most urgent request is larger than a preferred size
            taken = self.queue.take(self.settings.max_batch_size)
        return taken

    def next_time(self, now: int) -> int | None:
        """When the answer of `size` changes without a new request, or a request expires."""
        oldest, deadline = self.queue.oldest(), self.queue.next_deadline()
        ends = None if oldest is None else oldest + self._delay
        return min((time for time in (deadline, ends) if time and time > now), default=None)


@dataclass(eq=False)
class Worker:
    """A rank that computes.

    Attributes:
        unanswered: Numbers of the messages that it has been sent and has not answered.
        alive: Whether it can be sent more.
        since: When it was last heard of, or sent a message while it had none.
    """

    rank: int
    unanswered: set[int] = field(default_factory=set)
    alive: bool = True
    since: int = 0


@dataclass(eq=False)
class ModelWorkload:
    """What the ranks compute of one model.

    Attributes:
        handle: By which the ranks know the model.
        clock: Nanoseconds that it has been given, divided by its weight.
        row_time: Nanoseconds of computing a sample, measured.
        running: Number of its batches that are being computed.
    """

    handle: int
    batcher: Batcher
    workers: list[Worker]
    clock: float = 0.0
    row_time: float = GUESS
    running: int = 0

    def charge(self, batch: Sequence[Pending]) -> None:
        """Add the expected compute time of a batch to `clock`."""
        rows = sum(request.rows for request in batch)
        self.clock += rows * self.row_time / self.batcher.settings.weight


class BatchScheduler:
    """Shares the ranks among models by weight: the batch of the model that has had least is next.

    Args:
        in_flight: Batches that a rank has been given at most.
    """

    def __init__(self, in_flight: int) -> None:
        self.in_flight = in_flight
        self.workloads: list[ModelWorkload] = []

    def add(self, workload: ModelWorkload) -> None:
        """A model begins where the one with least stands."""
        workload.clock = min((other.clock for other in self.workloads), default=0.0)
        self.workloads.append(workload)

    def remove(self, workload: ModelWorkload) -> None:
        """A model ends."""
        self.workloads.remove(workload)

    def wake(self, workload: ModelWorkload) -> None:
        """A model that had nothing to do must not make up for it."""
        if not len(workload.batcher.queue) and not workload.running:
            busy = [o.clock for o in self.workloads if o.running or len(o.batcher.queue)]
            workload.clock = max(workload.clock, min(busy, default=workload.clock))

    def dispatch(self, now: int) -> Iterator[tuple[ModelWorkload, Worker, list[Pending]]]:
        """The batches that can go now, and where to; the caller sends each."""
        for workload in sorted(self._waiting(), key=lambda workload: workload.clock):
            yield from self._dispatch_one(workload, now)

    def _waiting(self) -> list[ModelWorkload]:
        """The models for which requests wait."""
        return [workload for workload in self.workloads if len(workload.batcher.queue)]

    def _dispatch_one(
        self, first: ModelWorkload, now: int
    ) -> Iterator[tuple[ModelWorkload, Worker, list[Pending]]]:
        """Batches of a model, as long as it is its turn or no other has one."""
        while True:
            others = [o for o in self._waiting() if o is not first and o.batcher.size(now)]
            if any(other.clock < first.clock and self._free(other) for other in others):
                workload = min((o for o in others if self._free(o)), key=lambda other: other.clock)
            else:
                workload = first
            worker = self._free(workload)
            batch = workload.batcher.take(now) if worker is not None else []
            if worker is None or not batch:
                return
            workload.charge(batch)
            yield workload, worker, batch

    def _free(self, workload: ModelWorkload) -> Worker | None:
        """The rank with least to do that can take a batch of a model."""
        free = [w for w in workload.workers if w.alive and len(w.unanswered) < self.in_flight]
        return min(free, key=lambda worker: len(worker.unanswered), default=None)

    def learn(self, workload: ModelWorkload, rows: int, nanoseconds: int) -> None:
        """A batch took so long."""
        workload.row_time += 0.2 * (nanoseconds / max(1, rows) - workload.row_time)

    def next_time(self, now: int) -> int | None:
        """When `dispatch` or `expire` may have something to do without anything happening."""
        times = [workload.batcher.next_time(now) for workload in self._waiting()]
        return min((time for time in times if time is not None), default=None)
