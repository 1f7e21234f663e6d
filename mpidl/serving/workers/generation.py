"""Texts that ranks write for clients, as rank 0 sees them.

The texts of a model are shared among its ranks. A rank that has some is sent one step after the
other, through the scheduler, so that it shares its time with batches by weight; who joins and who
leaves travels with the next step. The texts of a rank that is lost go on where they were on another
one: a token depends on the tokens before it and on (seed, place) alone.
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
    """A text that is being written.

    Attributes:
        events: New tokens and, at the end, why it ends; or an error.
        workload: Steps of the rank that writes it.
        lost: How many ranks were lost while they wrote it.
    """

    start: TextStart
    events: asyncio.Queue[tuple[Sequence[int], str] | ServingError]
    workload: _TextWorkload | None = None
    lost: int = 0

    def add(self, tokens: Sequence[int], reason: str = "") -> None:
        """Tokens have come."""
        written = (*self.start.written, *tokens)
        self.start = msgspec.structs.replace(self.start, written=written)
        self.events.put_nowait((tokens, reason))


@dataclass(eq=False)
class _TextWorkload(BatchWorkload):
    """The way of steps to one rank.

    Attributes:
        texts: Those that it writes, by number.
        fresh: Those that it does not know yet.
        cancelled: Numbers of those that it need not write any more.
        pending: Whether a step waits or is computed.
    """

    texts: dict[int, _Text] = field(default_factory=dict)
    fresh: dict[int, _Text] = field(default_factory=dict)
    cancelled: list[int] = field(default_factory=list)
    pending: bool = False

    def pack(self, number: int, batch: Sequence[Pending]) -> Buffer:
        """See `BatchWorkload`."""
        step = TextStep(tuple(text.start for text in self.fresh.values()), tuple(self.cancelled))
        self.texts |= self.fresh
        self.fresh, self.cancelled = {}, []
        return pack_object(Head(Kind.STEP, self.handle, number, rows=1), step)

    def unpack(self, head: Head, body: Buffer, batch: Sequence[Pending]) -> list[Any]:
        """See `BatchWorkload`."""
        return [(unpack_object(body, TextProgress), head.infer)]


class Generation:
    """The texts of one version of a model.

    Args:
        handle: Number by which ranks know the version.
        settings: The model's section of models.toml.
    """

    def __init__(
        self, dispatcher: Dispatcher, handle: int, settings: ModelSettings, stats: ModelStatistics
    ) -> None:
        self._dispatcher = dispatcher
        self._handle = handle
        self._most = settings.max_queue_size
        self._settings = ModelSettings(path="-", max_batch_size=1, weight=settings.weight)
        self._stats = stats
        self._workloads: list[_TextWorkload] = []
        self._numbers = itertools.count()

    def add(self, worker: Worker) -> None:
        """A rank has opened the model."""
        workload = _TextWorkload(self._handle, Batcher(self._settings), [worker])
        self._workloads.append(workload)
        self._dispatcher.scheduler.add(workload)

    def close(self) -> None:
        """The model is dropped: there are no texts any more."""
        for workload in self._workloads:
            self._dispatcher.scheduler.remove(workload)

    @property
    def count(self) -> int:
        """Texts that are being written."""
        return sum(len(workload.texts) + len(workload.fresh) for workload in self._workloads)

    async def write(
        self, start: TextStart, timeout: float | None = None
    ) -> AsyncGenerator[tuple[Sequence[int], str], None]:
        """The tokens of a text as they come, and at the end why it ends ("" before).

        Args:
            start: What is wanted; its number is set here.
            timeout: Seconds to the first token; None: any.

        Raises:
            ServingError: It cannot be written.
        """
        if self.count >= self._most:
            raise Unavailable(
                f"too many concurrent generation requests (limit: {self._most})",
                remedy="try again later",
            )
        start = msgspec.structs.replace(start, text=next(self._numbers))
        text = _Text(start, asyncio.Queue())
        self._place(text)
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
            self._leave(text)

    def _place(self, text: _Text) -> None:
        """Give a text to the rank with fewest."""
        alive = [workload for workload in self._workloads if workload.workers[0].alive]
        if not alive:
            raise Unavailable("all ranks that held the model are lost", remedy="try again later")
        text.workload = min(alive, key=lambda workload: len(workload.texts) + len(workload.fresh))
        text.workload.fresh[text.start.text] = text
        self._go_on(text.workload)

    def _leave(self, text: _Text) -> None:
        """A text has ended, or its client is gone."""
        workload, number = text.workload, text.start.text
        if workload is None:
            return
        workload.fresh.pop(number, None)
        if workload.texts.pop(number, None) is not None:
            workload.cancelled.append(number)
            self._go_on(workload)

    def _go_on(self, workload: _TextWorkload) -> None:
        """Let a rank take its next step, if there is a reason."""
        wanted = workload.texts or workload.fresh or workload.cancelled
        if workload.pending or not wanted or not workload.workers[0].alive:
            return
        workload.pending = True
        request = Pending((), 1, lambda result: self._take(workload, result))
        self._dispatcher.submit(workload, request)

    def _take(
        self, workload: _TextWorkload, result: tuple[TextProgress, int] | ServingError
    ) -> None:
        """A step has ended."""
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
        self._go_on(workload)

    def _fail(self, workload: _TextWorkload, error: ServingError) -> None:
        """A step has failed, or its rank is lost: its texts go on elsewhere."""
        known, fresh = workload.texts, workload.fresh
        workload.texts, workload.fresh, workload.cancelled = {}, {}, []
        lost = not workload.workers[0].alive
        for text in (*known.values(), *fresh.values()):
            text.workload = None
            text.lost += text.start.text in known
            try:
                if text.start.text in known and (not lost or text.lost >= TRIES):
                    raise error
                self._place(text)
            except ServingError as reason:
                text.events.put_nowait(reason)
