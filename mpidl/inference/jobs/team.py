"""Lets several ranks compute the tiles of one sample."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np

from mpidl.comm import phases
from mpidl.comm.context import Context
from mpidl.data.writing.transfer import receive_typed, send_typed

Message = dict[str, np.ndarray]
TileFunction = Callable[[Message], Message]
_KIND: Any = Message | None  # None ends the work of a helper, whichever side sends it


class TileTeam:
    """The ranks that share a sample: a leader, which stores the result, and its helpers.

    The leader sends a request for each tile, and receives one reply at a time, so its memory does
    not grow with the team. If a helper fails, the leader computes that tile itself. A bad sample
    therefore raises the same error as on one rank.

    Args:
        count: The number of teams. Rank r is in team r % count, which the rank of that number
            leads. With 0, each rank is alone.
    """

    def __init__(self, context: Context, count: int) -> None:
        self._context = context
        self.leader = context.rank % count if count else context.rank
        self.is_helper = self.leader != context.rank
        self.helpers: list[int] = []
        if count and not self.is_helper:
            self.helpers = list(range(context.rank + count, context.size, count))
        self._busy: list[int] = []  # the helpers that owe a reply

    def map(self, function: TileFunction, requests: Iterable[Message]) -> Iterator[Message]:
        """On the leader, yield `function(request)` for each request, in order."""
        remaining = iter(requests)
        turns: deque[tuple[int, Message]] = deque()

        def assign(rank: int) -> None:
            if (request := next(remaining, None)) is None:
                return
            if rank != self.leader:
                send_typed(self._context, request, rank)
                self._busy.append(rank)
            turns.append((rank, request))

        self._discard_replies()
        for rank in (self.leader, *self.helpers):
            assign(rank)
        while turns:
            rank, request = turns.popleft()
            reply = None if rank == self.leader else self._receive_reply(rank)
            if rank == self.leader or reply is not None:
                assign(rank)
            yield function(request) if reply is None else reply

    def _receive_reply(self, rank: int) -> Message | None:
        self._busy.remove(rank)
        reply: Message | None = receive_typed(self._context, _KIND, rank)
        if reply is None:
            self.helpers.remove(rank)
        return reply

    def _discard_replies(self) -> None:
        while self._busy:
            self._receive_reply(self._busy[0])

    def dismiss(self) -> None:
        """Let the helpers return from `serve`. The leader must call it, also after an error."""
        self._discard_replies()
        while self.helpers:
            send_typed(self._context, None, self.helpers.pop())

    def serve(self, function: TileFunction) -> None:
        """On a helper, answer requests until the leader dismisses it or `function` raises."""
        while (request := receive_typed(self._context, _KIND, self.leader)) is not None:
            try:
                send_typed(self._context, function(request), self.leader)
            except Exception:
                send_typed(self._context, None, self.leader)
                raise
            phases.note_progress()
