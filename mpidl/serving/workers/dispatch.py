"""Sends batches from rank 0's event loop to the worker ranks, and handles replies and failures."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from mpidl.base.log import logger
from mpidl.errors import MpidlError
from mpidl.serving.protocol.errors import TIMED_OUT, ServingError, Unavailable
from mpidl.serving.protocol.messages import Buffer, Head, Kind, unpack_message, unpack_object
from mpidl.serving.scheduling.batcher import BatchScheduler, Pending, Worker
from mpidl.serving.settings import ServerSettings
from mpidl.serving.workers.transport import Transport
from mpidl.serving.workers.workloads import BatchWorkload as BatchWorkload

TRIES = 2  # a request fails after this many ranks died running it, since it may be the cause
CHECK = 1.0  # seconds between checks for unresponsive ranks
NO_WORKER = "no healthy worker holds the model"


@dataclass(eq=False)
class _SentMessage:
    """A message that awaits its reply: either a batch or a call.

    Attributes:
        is_timed: Whether `worker_timeout` applies. Loading a model may take any time.
    """

    worker: Worker
    workload: BatchWorkload | None = None
    batch: Sequence[Pending] = ()
    reply: asyncio.Future[Buffer] | None = None
    is_timed: bool = True


class Dispatcher:
    """Sends batches to workers. It must be created and used in the event loop's thread.

    Attributes:
        on_idle: Called after requests have finished.
        on_change: Called after the state of a worker has changed.
        on_failure: Called after a single request has failed on a worker.
    """

    def __init__(self, settings: ServerSettings, transport: Transport) -> None:
        self.settings = settings
        self.transport = transport
        self.workers = [Worker(rank) for rank in transport.ranks]
        self.scheduler = BatchScheduler(settings.in_flight)
        self._by_rank = {worker.rank: worker for worker in self.workers}
        self._sent: dict[int, _SentMessage] = {}
        self._numbers = itertools.count(1)
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._pumping = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0
        self.on_idle: list[Callable[[], None]] = []
        self.on_change: list[Callable[[], None]] = []
        self.on_failure: list[Callable[[Worker, BatchWorkload], None]] = []
        self._logged: dict[int, str] = {}  # rank -> its latest error in the log
        transport.start(
            lambda rank, message: self._in_loop(self._on_reply, rank, message),
            lambda rank: self._in_loop(self.lose, rank),
        )
        self._checker = self._loop.call_later(CHECK, self._check_timeouts)

    def _in_loop(self, function: Callable[..., None], *args: Any) -> None:
        if threading.get_ident() == self._thread:  # this needs no system call
            self._loop.call_soon(function, *args)
            return
        with suppress(RuntimeError):  # the event loop has ended
            self._loop.call_soon_threadsafe(function, *args)

    # --- requests ---
    def submit(self, workload: BatchWorkload, request: Pending) -> None:
        """Queue a request. Raises Unavailable if the queue is full or no rank has the model."""
        if not workload.is_served:
            raise Unavailable(NO_WORKER, remedy="try again later")
        self.scheduler.wake(workload)
        workload.batcher.queue.push(request, time.monotonic_ns())
        self.pump_soon()

    def cancel(self, workload: BatchWorkload, request: Pending) -> None:
        """Remove a request whose client has disconnected."""
        workload.batcher.queue.remove(request)
        if workload.stats is not None:
            workload.stats.cancel += 1
        self.tell_idle()

    def pump_soon(self) -> None:
        """Form batches at the end of this event loop iteration, after all new requests."""
        if not self._pumping:
            self._pumping = True
            self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        self._pumping = False
        now = time.monotonic_ns()
        for workload in self.scheduler.workloads:
            for request in workload.batcher.queue.expire(now):
                request.finish(Unavailable("Request timeout expired"))
        for workload, worker, batch in self.scheduler.dispatch(now):
            assert isinstance(workload, BatchWorkload)
            self._send_batch(workload, worker, batch, now)
        self._set_timer(now)

    def _send_batch(
        self, workload: BatchWorkload, worker: Worker, batch: Sequence[Pending], now: int
    ) -> None:
        number = next(self._numbers)
        for request in batch:
            request.started = now
        workload.running += 1
        self._launch(number, _SentMessage(worker, workload, batch), workload.pack(number, batch))

    def _launch(self, number: int, sent: _SentMessage, message: Buffer) -> None:
        if not sent.worker.unanswered:
            sent.worker.since = time.monotonic_ns()
        sent.worker.unanswered.add(number)
        self._sent[number] = sent
        self.transport.send(sent.worker.rank, message)

    def _set_timer(self, now: int) -> None:
        at = self.scheduler.next_time(now)
        if at is None or (self._timer is not None and self._timer_at == at):
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_later((at - now) * 1e-9, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self.pump_soon()

    # --- calls ---
    async def call(
        self, worker: Worker, make: Callable[[int], Buffer], *, is_timed: bool = False
    ) -> Buffer:
        """Send a message to a worker, past the queues, and return the body of its reply.

        Args:
            make: Builds the message from its id.
            is_timed: Whether `worker_timeout` applies.

        Raises:
            ServingError: The worker reported an error or was lost.
        """
        if worker.state == "lost":
            raise Unavailable(f"the worker rank {worker.rank} is lost")
        number = next(self._numbers)
        reply: asyncio.Future[Buffer] = self._loop.create_future()
        self._launch(number, _SentMessage(worker, reply=reply, is_timed=is_timed), make(number))
        return await reply

    # --- answers ---
    def _on_reply(self, rank: int, message: Buffer) -> None:
        try:
            head, body = unpack_message(message)
        except MpidlError as broken:
            logger.error(f"{broken}", rank=rank)
            self.lose(rank)
            return
        worker = self._by_rank[rank]
        worker.unanswered.discard(head.number)
        worker.since = time.monotonic_ns()
        if worker.state == "late" and not worker.unanswered:
            self.take_back(worker)
        self.pump_soon()  # the worker gets its next batch before the responses are encoded
        sent = self._sent.pop(head.number, None)
        if sent is None:  # its requests have moved to another worker
            return
        error = ServingError(unpack_object(body, str)) if head.kind == Kind.FAILED else None
        if sent.reply is None:
            self._finish_batch(sent, head, body, error)
        elif sent.reply.cancelled():
            pass  # the worker is free again all the same
        elif error is None:
            sent.reply.set_result(body)
        else:
            sent.reply.set_exception(error)

    def _finish_batch(
        self, sent: _SentMessage, head: Head, body: Buffer, error: ServingError | None
    ) -> None:
        workload = sent.workload
        assert workload is not None
        workload.running -= 1
        if error is not None and len(sent.batch) > 1:
            self._retry_halves(workload, sent)
            return
        if error is not None and self._retry_elsewhere(workload, sent, error):
            return
        results: list[Any] = []
        if error is None:
            try:
                results = workload.unpack(head, body, sent.batch)
            except MpidlError as broken:
                error = ServingError(broken.what)
            else:
                sent.worker.failures = 0
                rows = sum(request.rows for request in sent.batch)
                self.scheduler.learn(workload, rows, head.input + head.infer + head.output)
        for index, request in enumerate(sent.batch):
            request.finish(error or results[index])
        self.tell_idle()

    def _retry_halves(self, workload: BatchWorkload, sent: _SentMessage) -> None:
        """Send each half of a failed batch again, so that only the requests at fault fail."""
        middle, now = len(sent.batch) // 2, time.monotonic_ns()
        for half in (sent.batch[:middle], sent.batch[middle:]):
            workload.charge(half)
            if sent.worker.alive:
                self._send_batch(workload, sent.worker, half, now)
            else:
                workload.batcher.queue.give_back(half)
        self._clear_unserved()

    def _retry_elsewhere(
        self, workload: BatchWorkload, sent: _SentMessage, error: ServingError
    ) -> bool:
        """Log the failure of a single request; return whether another worker now runs it."""
        worker, request = sent.worker, sent.batch[0]
        if self._logged.get(worker.rank) != error.what:
            self._logged[worker.rank] = error.what
            logger.error(f"a request has failed on rank {worker.rank}: {error.what}")
        worker.failures += 1
        for function in self.on_failure:
            function(worker, workload)
        other = workload.find_peer(worker)
        if other is None or request.is_retried:
            return False
        request.is_retried = True
        workload.charge(sent.batch)
        self._send_batch(workload, other, sent.batch, time.monotonic_ns())
        return True

    def tell_idle(self) -> None:
        """Notify the `on_idle` callbacks that requests have finished."""
        for function in list(self.on_idle):
            function()

    # --- the states of workers ---
    def lose(self, rank: int) -> None:
        """Mark a rank as lost and requeue the requests that it was running."""
        worker = self._by_rank[rank]
        if worker.state == "lost":
            return
        worker.state = "lost"
        self.transport.forget(rank)
        logger.error(f"rank {rank} is lost")
        self._withdraw(worker, Unavailable(f"rank {rank} was lost while it computed this request"))
        worker.unanswered.clear()

    def retire(self, worker: Worker) -> None:
        """Send a worker no more requests. It finishes those that it has."""
        worker.state = "retired"
        self._announce_change()

    def take_back(self, worker: Worker) -> None:
        """Send a late or retired worker requests again."""
        logger.notice(f"rank {worker.rank} has recovered, and gets requests again")
        worker.state = "healthy"
        worker.failures = 0
        self._announce_change()

    def _withdraw(self, worker: Worker, error: Unavailable) -> None:
        """Requeue the requests of a worker that does not reply; fail its calls with `error`."""
        for number in sorted(worker.unanswered, reverse=True):
            if (sent := self._sent.pop(number, None)) is not None:
                self._requeue(sent, error)
        self._announce_change()

    def _announce_change(self) -> None:
        self._clear_unserved()
        for function in self.on_change:
            function()
        self.tell_idle()
        self.pump_soon()

    def _clear_unserved(self) -> None:
        for workload in self.scheduler.workloads:
            if not workload.is_served:
                workload.batcher.queue.clear(Unavailable(NO_WORKER, remedy="try again later"))

    def _requeue(self, sent: _SentMessage, error: Unavailable) -> None:
        if sent.reply is not None and not sent.reply.done():
            sent.reply.set_exception(error)
        if sent.workload is None:
            return
        sent.workload.running -= 1
        again = []
        for request in sent.batch:
            request.lost += 1
            if request.lost < TRIES and sent.workload.is_served:
                again.append(request)
            else:
                request.finish(error)
        sent.workload.batcher.queue.give_back(again)

    def _check_timeouts(self) -> None:
        """Mark ranks as late if they have not replied to a batch within `worker_timeout`."""
        seconds = self.settings.worker_timeout
        limit = time.monotonic_ns() - int(seconds * 1e9)
        for worker in self.workers:
            is_waiting = worker.state in ("healthy", "retired") and worker.unanswered
            is_overdue = is_waiting and worker.since < limit
            if is_overdue and self._sent[min(worker.unanswered)].is_timed:  # replies are in order
                worker.state = "late"
                what = f"rank {worker.rank} has not replied within {seconds:g} s ({TIMED_OUT})"
                logger.error(f"{what}, and gets no requests until it replies")
                self._withdraw(worker, Unavailable(what, remedy="send less work, or raise it"))
        self._checker = self._loop.call_later(CHECK, self._check_timeouts)

    def close(self) -> None:
        """Stop the timers and shut down the workers."""
        self._checker.cancel()
        if self._timer is not None:
            self._timer.cancel()
        for worker in self.workers:
            if worker.state == "late":  # it may never receive the message to stop
                self.transport.forget(worker.rank)
        self.transport.close()
