"""Request queues, dynamic batching, and weighted fair scheduling of batches across models.

These classes do no I/O and read no clock: the caller passes the time in nanoseconds.
"""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from mpidl.serving.protocol.errors import ServingError, Unavailable
from mpidl.serving.settings import ModelSettings


@dataclass(eq=False)
class Pending:
    """A request that is queued or running.

    Attributes:
        inputs: The name and the array of each input, or one record per row.
        rows: Number of samples.
        finish: Callback that is called once, with the outputs or an error.
        priority: Priority level, 1 being the highest; 0 uses the model's default.
        timeout: Timeout in nanoseconds from arrival; 0 uses the model's default.
        queued: Arrival time in nanoseconds.
        started: Time at which the request's batch was sent to a worker.
        waiting: Whether the request is in the queue.
        late: Whether the request missed its deadline and was moved to the back of the queue.
        lost: Number of ranks that failed while running the request.
        form: Only requests of equal form are joined, and none whose form is None.
        seed: The random seed that the request names.
        is_retried: Whether the request has failed on one worker, and was sent to another.
    """

    inputs: Sequence[Any]
    rows: int
    finish: Callable[[Any], None]
    priority: int = 0
    timeout: int = 0
    queued: int = 0
    started: int = 0
    waiting: bool = False
    late: bool = False
    lost: int = 0
    form: Hashable = ()
    seed: int | None = None
    is_retried: bool = False

    def copy_inputs(self) -> Pending:
        """Return a request that shares these inputs, but keeps no response in memory."""
        return Pending(self.inputs, self.rows, _ignore, seed=self.seed)


def _ignore(result: object) -> None:
    pass


class RequestQueue:
    """A model's bounded request queue, with priorities and deadlines.

    Attributes:
        rows: Total number of queued samples.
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
        """Add a request. Raises Unavailable if the queue is full."""
        if self._count >= self.settings.max_queue_size:
            raise Unavailable(
                f"exceeds maximum queue size, {self.settings.max_queue_size}",
                remedy="try again later",
            )
        request.queued, request.waiting = now, True
        self._add_deadline(request)
        self._levels[self._level(request)].append(request)
        self._count += 1
        self.rows += request.rows

    def _level(self, request: Pending) -> int:
        levels = len(self._levels)
        wanted = request.priority or self.settings.default_priority_level or levels
        return min(wanted, levels) - 1

    def _add_deadline(self, request: Pending) -> None:
        """Add a request's deadline to the heap."""
        if timeout := self.settings.queue_timeout(request.timeout, ticks=1000):
            entry = (request.queued + timeout, next(self._order), request)
            heapq.heappush(self._deadlines, entry)

    def remove(self, request: Pending) -> None:
        """Cancel a queued request. It is only marked as removed, and purged later."""
        if request.waiting:
            request.waiting, request.inputs = False, ()
            self._count -= 1
            self.rows -= request.rows
            self._purge()

    def _purge(self) -> None:
        """Purge removed requests once they outnumber the queued requests."""
        for index, level in enumerate(self._levels):
            if len(level) > 2 * self._count + 64:
                self._levels[index] = deque(r for r in level if r.waiting)
        if len(self._deadlines) > 2 * self._count + 64:
            self._deadlines = [entry for entry in self._deadlines if entry[2].waiting]
            heapq.heapify(self._deadlines)

    def expire(self, now: int) -> list[Pending]:
        """Remove and return the timed-out requests, or move them to the back if set to DELAY."""
        refused = []
        while self._deadlines and self._deadlines[0][0] <= now:
            request = heapq.heappop(self._deadlines)[2]
            if not request.waiting or request.late:  # a requeued request may be here twice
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
        """Return the earliest deadline of any queued request."""
        while self._deadlines and not self._deadlines[0][2].waiting:
            heapq.heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else None

    def oldest(self) -> int | None:
        """Return the arrival time of the oldest queued request."""
        heads = []
        for level in (*self._levels, self._late):
            while level and not level[0].waiting:
                level.popleft()
            if level:
                heads.append(level[0].queued)
        return min(heads) if heads else None

    def peek(self) -> Pending:
        """Return the most urgent request of a queue that is not empty."""
        return next(r for level in (*self._levels, self._late) for r in level if r.waiting)

    def take(self, limit: int) -> list[Pending]:
        """Dequeue the most urgent request and the next ones of its form, up to `limit` samples."""
        taken: list[Pending] = []
        is_full = False
        for level in (*self._levels, self._late):
            others = []
            while level and not is_full:
                request = level.popleft()
                if not request.waiting:
                    continue
                if taken and request.form != taken[0].form:
                    others.append(request)
                elif request.rows > limit:
                    others.append(request)
                    is_full = True
                else:
                    request.waiting = False
                    limit -= request.rows
                    self.rows -= request.rows
                    self._count -= 1
                    taken.append(request)
                    is_full = request.form is None or not limit
            level.extendleft(reversed(others))
        self._purge()
        return taken

    def give_back(self, requests: Sequence[Pending]) -> None:
        """Requeue the requests of a failed rank at the front, ignoring the size limit."""
        for request in reversed(requests):
            request.waiting = True
            level = self._late if request.late else self._levels[self._level(request)]
            level.appendleft(request)
            self._count += 1
            self.rows += request.rows
            if not request.late:
                self._add_deadline(request)

    def clear(self, error: ServingError) -> None:
        """Fail all queued requests with `error`."""
        while self._count:
            for request in self.take(1 << 60):
                request.finish(error)


GUESS = 100_000  # initial estimate of the compute time per sample, in nanoseconds


class Batcher:
    """Forms batches from a model's queued requests."""

    def __init__(self, settings: ModelSettings) -> None:
        self.settings = settings
        self.queue = RequestQueue(settings)
        self._delay = settings.max_queue_delay_microseconds * 1000
        self._preferred = sorted(settings.preferred_batch_size, reverse=True)

    def size(self, now: int) -> int:
        """Return the maximum size of a batch that may start now, or 0 to wait for more requests."""
        rows, most = self.queue.rows, self.settings.max_batch_size
        if not len(self.queue):
            return 0
        if rows >= most or self.queue.peek().form is None:  # nothing could join it
            return most or 1
        preferred = next((size for size in self._preferred if size <= rows), 0)
        if preferred:
            return preferred
        oldest = self.queue.oldest()
        return most if oldest is not None and now >= oldest + self._delay else 0

    def take(self, now: int) -> list[Pending]:
        """Dequeue the next batch, which is empty if none is due."""
        size = self.size(now)
        taken = self.queue.take(size) if size else []
        if size and not taken:  # the most urgent request is larger than a preferred size
            taken = self.queue.take(self.settings.max_batch_size or 1)
        return taken

    def next_time(self, now: int) -> int | None:
        """Return the next time at which the queue delay or a request's deadline expires."""
        oldest, deadline = self.queue.oldest(), self.queue.next_deadline()
        ends = None if oldest is None else oldest + self._delay
        return min((time for time in (deadline, ends) if time and time > now), default=None)


@dataclass(eq=False)
class Worker:
    """The state of a worker rank, as tracked by rank 0.

    Attributes:
        unanswered: Ids of the messages that await a reply.
        since: Time of the last reply, or of the first message sent while the worker was idle.
        state: Only a "healthy" worker gets work. A "late" worker has exceeded `worker_timeout`, a
            "retired" one has failed its health check, and both may recover. "lost" is final.
        failures: Number of requests that have failed here since the last success.
    """

    rank: int
    unanswered: set[int] = field(default_factory=set)
    since: int = 0
    state: Literal["healthy", "late", "retired", "lost"] = "healthy"
    failures: int = 0

    @property
    def alive(self) -> bool:
        """Whether the worker gets work."""
        return self.state == "healthy"


@dataclass(eq=False)
class ModelWorkload:
    """The scheduling state of one model.

    Attributes:
        handle: Id of the model on the workers.
        clock: Virtual time: the compute nanoseconds charged to the model, divided by its weight.
        row_time: Moving average of the compute time per sample, in nanoseconds.
        running: Number of batches in flight.
    """

    handle: int
    batcher: Batcher
    workers: list[Worker]
    clock: float = 0.0
    row_time: float = GUESS
    running: int = 0

    @property
    def is_served(self) -> bool:
        """Whether a healthy worker holds the model."""
        return any(worker.alive for worker in self.workers)

    def find_peer(self, worker: Worker) -> Worker | None:
        """Return the other healthy worker of this model that has failed least, if there is one."""
        peers = [other for other in self.workers if other.alive and other is not worker]
        return min(peers, key=lambda peer: (peer.failures, len(peer.unanswered)), default=None)

    def charge(self, batch: Sequence[Pending]) -> None:
        """Advance the model's virtual time by the expected compute time of a batch."""
        rows = sum(request.rows for request in batch)
        self.clock += rows * self.row_time / self.batcher.settings.weight


class BatchScheduler:
    """Shares compute time among models by weight: the model with the least usage runs next.

    Args:
        in_flight: Maximum number of outstanding batches per rank.
    """

    def __init__(self, in_flight: int) -> None:
        self.in_flight = in_flight
        self.workloads: list[ModelWorkload] = []

    def add(self, workload: ModelWorkload) -> None:
        """Add a model. Its compute usage starts at the lowest usage among the other models."""
        workload.clock = min((other.clock for other in self.workloads), default=0.0)
        self.workloads.append(workload)

    def remove(self, workload: ModelWorkload) -> None:
        self.workloads.remove(workload)

    def wake(self, workload: ModelWorkload) -> None:
        """Raise an idle model's recorded usage, so that it saves up no credit while idle."""
        if not len(workload.batcher.queue) and not workload.running:
            busy = [o.clock for o in self.workloads if o.running or len(o.batcher.queue)]
            workload.clock = max(workload.clock, min(busy, default=workload.clock))

    def dispatch(self, now: int) -> Iterator[tuple[ModelWorkload, Worker, list[Pending]]]:
        """Yield each batch that can start now, with its worker. The caller sends the batches."""
        for workload in sorted(self._waiting(), key=lambda workload: workload.clock):
            yield from self._dispatch_one(workload, now)

    def _waiting(self) -> list[ModelWorkload]:
        """Return the models that have queued requests."""
        return [workload for workload in self.workloads if len(workload.batcher.queue)]

    def _dispatch_one(
        self, first: ModelWorkload, now: int
    ) -> Iterator[tuple[ModelWorkload, Worker, list[Pending]]]:
        """Yield batches of the model `first`, but let models with less usage go ahead of it."""
        while True:
            others = [o for o in self._waiting() if o is not first and o.batcher.size(now)]
            if any(other.clock < first.clock and self._free_worker(other) for other in others):
                workload = min(
                    (o for o in others if self._free_worker(o)), key=lambda other: other.clock
                )
            else:
                workload = first
            worker = self._free_worker(workload)
            batch = workload.batcher.take(now) if worker is not None else []
            if worker is None or not batch:
                return
            workload.charge(batch)
            yield workload, worker, batch

    def _free_worker(self, workload: ModelWorkload) -> Worker | None:
        """Return the least busy rank that can accept a batch of this model, or None."""
        free = [w for w in workload.workers if w.alive and len(w.unanswered) < self.in_flight]
        return min(free, key=lambda worker: len(worker.unanswered), default=None)

    def learn(self, workload: ModelWorkload, rows: int, nanoseconds: int) -> None:
        """Update a model's time per sample from a completed batch."""
        workload.row_time += 0.2 * (nanoseconds / max(1, rows) - workload.row_time)

    def next_time(self, now: int) -> int | None:
        """Return the next time at which a queue delay or a request's deadline expires."""
        times = [workload.batcher.next_time(now) for workload in self._waiting()]
        return min((time for time in times if time is not None), default=None)
