"""Rank 0's side of text generation: assigns sequences to workers and streams their tokens.

Rank 0 keeps sending decoding steps to each worker that has active sequences. A step also lists the
sequences to add or cancel. Steps are scheduled like inference batches, so the models' weights apply
to both. If a rank fails, its sequences resume on another rank with the same result, because a token
depends only on the preceding tokens, the seed and its position.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from mpidl.serving.protocol.errors import ServingError, Unavailable
from mpidl.serving.protocol.messages import (
    Buffer,
    Head,
    Kind,
    TextProgress,
    TextStart,
    TextStep,
    pack_object,
    unpack_object,
)
from mpidl.serving.scheduling.batcher import Batcher, Pending, Worker
from mpidl.serving.scheduling.stats import ModelStatistics
from mpidl.serving.settings import ModelSettings
from mpidl.serving.workers.dispatch import TRIES, BatchWorkload, Dispatcher


@dataclass(eq=False)
class _Text:
    """A sequence being generated.

    Attributes:
        events: Queue of (new tokens, finish reason) pairs, or an error.
        workload: The scheduling state of the rank that generates the sequence.
        lost: Number of ranks that failed while generating the sequence.
    """

    start: TextStart
    events: asyncio.Queue[tuple[Sequence[int], str] | ServingError]
    workload: _TextWorkload | None = None
    lost: int = 0

    def add(self, tokens: Sequence[int], reason: str = "") -> None:
        """Append newly generated tokens and pass them to the client."""
        written = (*self.start.written, *tokens)
        self.start = msgspec.structs.replace(self.start, written=written)
        self.events.put_nowait((tokens, reason))


@dataclass(eq=False)
class _TextWorkload(BatchWorkload):
    """The scheduling state of text generation with one model on one rank.

    Attributes:
        texts: The sequences that the rank is generating, by id.
        fresh: Sequences to add with the next step.
        cancelled: Ids of the sequences to cancel with the next step.
        pending: Whether a step is queued or running.
    """

    texts: dict[int, _Text] = field(default_factory=dict)
    fresh: dict[int, _Text] = field(default_factory=dict)
    cancelled: list[int] = field(default_factory=list)
    pending: bool = False

    def pack(self, number: int, batch: Sequence[Pending]) -> Buffer:
        step = TextStep(tuple(text.start for text in self.fresh.values()), tuple(self.cancelled))
        self.texts |= self.fresh
        self.fresh, self.cancelled = {}, []
        return pack_object(Head(Kind.STEP, self.handle, number, rows=1), step)

    def unpack(self, head: Head, body: Buffer, batch: Sequence[Pending]) -> list[Any]:
        return [(unpack_object(body, TextProgress), head.infer)]


class Generation:
    """The active generation requests of one model version.

    Args:
        handle: Id of the model version on the workers.
    """

    def __init__(
        self, dispatcher: Dispatcher, handle: int, settings: ModelSettings, stats: ModelStatistics
    ) -> None:
        self._dispatcher = dispatcher
        self._handle = handle
        self._max_sequences = settings.max_queue_size
        self._settings = ModelSettings(path="-", max_batch_size=1, weight=settings.weight)
        self._stats = stats
        self._workloads: list[_TextWorkload] = []
        self._numbers = itertools.count()

    def add(self, worker: Worker) -> None:
        """Add a worker that has loaded the model."""
        workload = _TextWorkload(self._handle, Batcher(self._settings), [worker])
        self._workloads.append(workload)
        self._dispatcher.scheduler.add(workload)

    def close(self) -> None:
        """Stop scheduling decoding steps, because the model is being unloaded."""
        for workload in self._workloads:
            self._dispatcher.scheduler.remove(workload)

    @property
    def count(self) -> int:
        """Return the number of active sequences."""
        return sum(len(workload.texts) + len(workload.fresh) for workload in self._workloads)

    async def write(
        self, start: TextStart, timeout: float | None = None
    ) -> AsyncGenerator[tuple[Sequence[int], str], None]:
        """Generate a sequence and yield (new tokens, finish reason); the reason is "" until the
        end.

        Args:
            start: The sequence to generate; its id is assigned here.
            timeout: Timeout for the first token in seconds, or None.

        Raises:
            ServingError: Generation failed or timed out, or there are too many requests.
        """
        if self.count >= self._max_sequences:
            raise Unavailable(
                f"too many concurrent generation requests (limit: {self._max_sequences})",
                remedy="try again later",
            )
        start = msgspec.structs.replace(start, text=next(self._numbers))
        text = _Text(start, asyncio.Queue())
        self._assign(text)
        reason = ""
        try:
            while not reason:
                try:
                    async with asyncio.timeout(timeout):
                        event = await text.events.get()
                except TimeoutError as error:
                    raise Unavailable("Request timeout expired") from error
                if isinstance(event, ServingError):
                    raise event
                tokens, reason = event
                timeout = None
                yield tokens, reason
        finally:
            self._remove(text)

    def _assign(self, text: _Text) -> None:
        """Assign a sequence to the live rank with the fewest sequences."""
        alive = [workload for workload in self._workloads if workload.workers[0].alive]
        if not alive:
            raise Unavailable("all ranks that held the model are lost", remedy="try again later")
        text.workload = min(alive, key=lambda workload: len(workload.texts) + len(workload.fresh))
        text.workload.fresh[text.start.text] = text
        self._queue_step(text.workload)

    def _remove(self, text: _Text) -> None:
        """Remove a sequence that has finished or whose client has disconnected."""
        workload, number = text.workload, text.start.text
        if workload is None:
            return
        workload.fresh.pop(number, None)
        if workload.texts.pop(number, None) is not None:
            workload.cancelled.append(number)
            self._queue_step(workload)

    def _queue_step(self, workload: _TextWorkload) -> None:
        """Queue a rank's next decoding step if it has work and no step is pending."""
        wanted = workload.texts or workload.fresh or workload.cancelled
        if workload.pending or not wanted or not workload.workers[0].alive:
            return
        workload.pending = True
        request = Pending((), 1, lambda result: self._on_step(workload, result))
        self._dispatcher.submit(workload, request)

    def _on_step(
        self, workload: _TextWorkload, result: tuple[TextProgress, int] | ServingError
    ) -> None:
        """Distribute the result of a decoding step to its sequences."""
        workload.pending = False
        if isinstance(result, ServingError):
            self._fail(workload, result)
            return
        stepped, nanoseconds = result
        reasons = dict(stepped.ended)
        written = dict(stepped.written)
        for number in {**written, **reasons}:
            text = workload.texts.get(number)
            if text is None:
                continue  # its client has gone meanwhile
            text.add(written.get(number, ()), reasons.get(number, ""))
            if number in reasons:
                del workload.texts[number]
        for number, message in stepped.failed:
            if (text := workload.texts.pop(number, None)) is not None:
                text.events.put_nowait(ServingError(message))
        tokens = sum(len(tokens) for _, tokens in stepped.written)
        self._stats.add_step(stepped.passes, tokens, nanoseconds)
        self._queue_step(workload)

    def _fail(self, workload: _TextWorkload, error: ServingError) -> None:
        """Handle a failed step: reassign its sequences if their rank died, or else fail them."""
        known, fresh = workload.texts, workload.fresh
        workload.texts, workload.fresh, workload.cancelled = {}, {}, []
        lost = not workload.workers[0].alive
        for text in (*known.values(), *fresh.values()):
            text.workload = None
            text.lost += text.start.text in known
            try:
                if text.start.text in known and (not lost or text.lost >= TRIES):
                    raise error
                self._assign(text)
            except ServingError as reason:
                text.events.put_nowait(reason)
