"""Horovod's `join`, for ranks that run out of batches before the others.

A joined rank contributes zeros to the steps of the active ranks. Each gradient all-reduce counts
the ranks that have data, which is how the active ranks detect the first join. From then on they
announce each operation to the joined ranks, until all ranks have joined.
"""

from __future__ import annotations

import itertools
import weakref
from typing import Protocol

import numpy as np

from mpidl import distributed as dist
from mpidl.distributed import joining
from mpidl.distributed.groups import world


class JoinableExchange(Protocol):
    """A gradient synchronization in which a rank can take part after it has called `join`."""

    def stand_in(self) -> None:
        """Contribute zeros to a gradient all-reduce of the ranks that still have data."""

    def broadcast_from(self, root: int) -> None:
        """Give all ranks the parameters and optimizer states of one rank."""


class Members:
    """The registry of this process's gradient exchanges (`JoinableExchange`) over all ranks.

    Attributes:
        stepped: The ids of the exchanges that have run since the ranks last joined.
    """

    def __init__(self) -> None:
        self._numbers = itertools.count()
        self._exchanges: weakref.WeakValueDictionary[int, JoinableExchange] = (
            weakref.WeakValueDictionary()
        )
        self._next: dict[int, int] = {}  # the exchange that last followed each exchange
        self._latest = -1
        self._until_all_have = False  # the world is joinable
        self.stepped: set[int] = set()
        self._world: object = None

    def add(self, exchange: JoinableExchange) -> int:
        """Register an exchange and return its id, which is the same on all ranks."""
        if self._world is not world():  # `shutdown` has freed the earlier communicators
            self._world = world()
            self._exchanges.clear()
            self.stepped.clear()
            self._next.clear()
        number = next(self._numbers)
        self._exchanges[number] = exchange
        return number

    def begin_step(self, number: int) -> None:
        """Announce the next gradient all-reduce to the ranks that have already called `join`."""
        if world().joinable:
            joining.announce_step(number)

    def end_step(self, number: int, ranks: float, joined: bool) -> None:
        """Record a finished exchange.

        Args:
            ranks: The number of ranks that had data.
            joined: Whether this rank had no data.
        """
        self._next[self._latest] = self._latest = number
        self.stepped.add(number)
        if ranks < dist.size() and not world().joinable:
            self._until_all_have = True
            joining.begin_joining(joined)

    def stand_in(self, number: int) -> None:
        """Contribute zeros to the gradient exchange with id `number`, which other ranks run."""
        self._exchanges[number].stand_in()

    def stand_in_next(self) -> bool:
        """Contribute zeros to the next expected gradient exchange; False if none has run yet."""
        if self.stepped:
            self.stand_in(self._next.get(self._latest, self._latest))
        return bool(self.stepped)

    def share(self, root: int) -> None:
        """Give the ranks that joined early the parameters and optimizer states of `root`."""
        if self._until_all_have:
            self._until_all_have = world().joinable = False
        numbers = sorted(self.stepped)
        exchanges = [self._exchanges.get(number) for number in numbers]
        alive = np.array([exchange is not None for exchange in exchanges], np.int64)
        dist.all_reduce(alive, "min")
        for exchange, is_alive in zip(exchanges, alive, strict=True):
            if is_alive and exchange is not None:
                exchange.broadcast_from(root)
        self.stepped.clear()


members = Members()


def join(device: int = -1) -> int:
    """Wait until all ranks have run out of data.

    Meanwhile, the other ranks may run steps and call `allreduce`. On return, all ranks have the
    parameters and optimizer states of the last rank to join.

    Args:
        device: Ignored; accepted for compatibility with Horovod.

    Returns:
        The last rank to join.

    Raises:
        CollectiveError: No optimizer has taken a step yet, and the world is not joinable.
    """
    if not world().joinable and not members.stand_in_next():
        return dist.join()  # raises an error that names the missing option
    last = joining.join(members.stand_in)
    members.share(last)
    return last
