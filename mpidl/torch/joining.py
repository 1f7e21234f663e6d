"""Horovod's `join`, for ranks that run out of batches before the others.

The ranks that still have data announce each gradient all-reduce, so that the ranks waiting in
`join` can contribute zeros to it.
"""

from __future__ import annotations

import itertools
import weakref
from typing import Protocol

import numpy as np

from mpidl import distributed as dist
from mpidl.distributed import joining
from mpidl.distributed.groups import world
from mpidl.torch.horovod.errors import with_horovod_errors
from mpidl.torch.horovod.runners import latest_devices


class JoinableExchange(Protocol):
    """A gradient synchronization in which a rank can take part after it has called `join`."""

    def stand_in(self) -> None:
        """Contribute zeros to a gradient all-reduce of the ranks that still have data."""

    def broadcast_from(self, root: int) -> None:
        """Give all ranks the parameters and optimizer states of one rank."""


class Members:
    """A registry of the gradient all-reduces (`JoinableExchange`) that support `join`."""

    def __init__(self) -> None:
        self._world: object = None
        self._numbers = itertools.count()
        self._exchanges: weakref.WeakValueDictionary[int, JoinableExchange] = (
            weakref.WeakValueDictionary()
        )
        self._uneven: set[int] = set()  # the exchanges that ran while some ranks had joined
        self._was_joinable = False

    def add(self, exchange: JoinableExchange) -> int:
        """Register a `JoinableExchange` and return its id, which is the same on all ranks."""
        if self._world is not world():  # in earlier worlds, the ranks may have counted differently
            self._world = world()
            self._numbers = itertools.count()
        number = next(self._numbers)
        self._exchanges[number] = exchange
        return number

    @with_horovod_errors
    def begin_step(self, number: int) -> None:
        """Announce a gradient all-reduce, and wait until each rank has announced it or joined."""
        if dist.size() > 1 and joining.announce_step(number) < dist.size():
            self._record_uneven(number)

    def stand_in(self, number: int) -> None:
        """Contribute zeros to the other ranks' gradient all-reduce with the id `number`."""
        self._record_uneven(number)
        self._exchanges[number].stand_in()

    def _record_uneven(self, number: int) -> None:
        """Record that a gradient all-reduce ran while some ranks were waiting in `join`.

        From then on, other all-reduces (for example of a closure's loss) are also announced to the
        waiting ranks.
        """
        if not self._uneven:
            self._was_joinable, world().joinable = world().joinable, True
        self._uneven.add(number)

    def share(self, root: int) -> None:
        """Give the ranks that missed steps the parameters and optimizer states of `root`."""
        numbers, self._uneven = sorted(self._uneven), set()
        if not numbers:
            return
        world().joinable = self._was_joinable
        exchanges = [self._exchanges.get(number) for number in numbers]
        alive = dist.all_reduce(np.array([e is not None for e in exchanges], np.int64), "min")
        for exchange, is_alive in zip(exchanges, alive, strict=True):
            if is_alive and exchange is not None:
                exchange.broadcast_from(root)


members = Members()


@with_horovod_errors
def join(device: int = -1) -> int:
    """Wait until all ranks have run out of data.

    Meanwhile, the other ranks may run optimizer steps, `allreduce` and `barrier`. This rank
    contributes zeros, which count in averages. If it has missed steps, it gets the parameters and
    optimizer states of the last rank to join.

    Args:
        device: The GPU for the zeros; -1 for the GPU of this rank's latest collective.

    Returns:
        The last rank to join.
    """
    if device >= 0:
        latest_devices["cuda"] = f"cuda:{device}"
    last = joining.wait_for_all(members.stand_in)
    members.share(last)
    return last
