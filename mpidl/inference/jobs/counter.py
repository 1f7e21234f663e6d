"""Assigns each chunk of a batch job to exactly one rank."""

from __future__ import annotations

import numpy as np

from mpidl.collectives import Group
from mpidl.collectives.api import Window
from mpidl.comm.context import Context
from mpidl.comm.polling import drive_mpi
from mpidl.comm.protected import is_protected
from mpidl.sync.asynchronous.progress import ProgressEngine
from mpidl.sync.asynchronous.tickets import Tickets

OVER = 1 << 40  # larger than any chunk number
WINDOW_POLLS = 4  # without hardware atomics, a claim takes several messages


class _NodeCounter:
    """A counter in an MPI window, for the ranks of one node."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._window = Window(context.comm, int(context.is_root), np.int64)

    def open(self, count: int) -> None:
        self._context.barrier()
        if self._context.is_root:
            self._window.reset(0)
        self._context.barrier()

    def claim(self, count: int) -> int:
        return self._window.fetch_and_add(0, increment=count)

    def serve(self) -> None:
        for _ in range(WINDOW_POLLS):
            drive_mpi()

    def close(self) -> None:
        """Do nothing: the window serves the next job too."""


class _NetworkCounter:
    """A counter that a thread of rank 0 serves by messages.

    Between nodes, some MPI libraries have no windows, and others serve them only within the
    owner's MPI calls.
    """

    def __init__(self, context: Context) -> None:
        self._engine = ProgressEngine(context, Group(context, name="chunks"), overlap=True)
        self._tickets = Tickets(self._engine)

    def open(self, count: int) -> None:
        self._tickets.open(count)
        if self._engine.services:
            self._engine.open()

    def claim(self, count: int) -> int:
        return self._tickets.claim(count)

    def serve(self) -> None:
        self._engine.poll()  # if passes are short, this is sooner than the thread

    def close(self) -> None:
        try:
            self._engine.poll()  # completes the requests of the last replies
        finally:
            self._engine.close()


class ChunkCounter:
    """A reusable shared counter from which ranks claim chunk numbers. Collective.

    The ranks take numbers round-robin instead if their channel is encrypted, if each gets at most
    one, or if they are on several nodes and MPI does not provide MPI_THREAD_MULTIPLE.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._count = self._next = 0
        self._turns = True
        self._shared: _NodeCounter | _NetworkCounter | None = None

    def open(self, count: int) -> None:
        """Reset the counter to hand out the chunk numbers 0 to `count` - 1. Collective."""
        context = self._context
        self._turns = is_protected(context.comm) or context.size >= max(count, 2)
        if context.size > 1 and not self._turns:
            self._shared = self._shared or _create_counter(context)
            if self._shared is None:
                self._turns = True
            else:
                self._shared.open(count)
        self._count = count
        self._next = context.rank if self._turns else 0

    def take(self, most: int = 1) -> range:
        """Claim up to `most` chunk numbers. An empty range means that none are left."""
        number = self._next
        if self._turns:
            self._next += self._context.size
            return range(min(number, self._count), min(number + 1, self._count))
        count = how_many(self._count - self._next, self._context.size, most)
        if self._shared is not None:
            number = self._shared.claim(count)
        self._next = number + count
        return range(min(number, self._count), min(number + count, self._count))

    def serve(self) -> None:
        """On rank 0, answer the pending claims of other ranks."""
        if self._shared is not None and self._context.is_root:
            self._shared.serve()

    def stop(self) -> None:
        """Stop handing out numbers. With a shared counter, this stops all ranks."""
        if self._shared is None or self._turns:
            self._next = OVER
        else:
            self._shared.claim(OVER)

    def close(self) -> None:
        """Stop answering claims until the next `open`."""
        if self._shared is not None:
            self._shared.close()


def _create_counter(context: Context) -> _NodeCounter | _NetworkCounter | None:
    if context.nodes == 1:
        return _NodeCounter(context)
    if context.threads_allowed:
        return _NetworkCounter(context)
    return None


def how_many(left: int, ranks: int, most: int) -> int:
    """Return how many chunks to claim: half a rank's share of those `left`, from 1 to `most`."""
    return max(1, min(most, left // (2 * ranks)))
