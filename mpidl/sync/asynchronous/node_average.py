"""Averages the parameters of Hogwild!'s nodes, without losing updates that are made meanwhile."""

from __future__ import annotations

from collections.abc import Callable
from threading import Lock
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.collectives import Group
from mpidl.collectives.ring import ring
from mpidl.collectives.schedule import Exchange, segments
from mpidl.sync.asynchronous.memory import BLOCK
from mpidl.sync.asynchronous.progress import Condition, Transfer

COMMAND, DATA = range(2)  # tags, below those of collectives


def average_nodes(values: NDArray[Any], leaders: Group) -> Transfer[None]:
    """Add the difference from the nodes' mean to `values` (n,), block by block. Collective."""
    comm = leaders.comm
    for start, stop in segments((0, values.size), BLOCK // values.itemsize):
        snapshot = values[start:stop].copy()
        total = snapshot.copy()
        for exchange in ring(leaders.rank, leaders.size, total.size):
            assert isinstance(exchange, Exchange)
            target = total[slice(*exchange.receive)]
            incoming = np.empty_like(target) if exchange.reduce else target
            outgoing = total[slice(*exchange.send)]
            receives = [comm.Irecv(incoming, exchange.source, DATA)] if incoming.size else []
            sends = [comm.Isend(outgoing, exchange.dest, DATA)] if outgoing.size else []
            yield receives + sends
            if exchange.reduce:
                target += incoming
        total /= leaders.size
        total -= snapshot
        values[start:stop] += total


class DeferredAverage:
    """Averages `values` (n,) in the background, but changes them only in `apply`.

    A change during a pass would give the backward pass other weights than the forward pass. An
    average counts the corrections that are still pending, so it never has to wait for a pass.
    """

    def __init__(self, values: NDArray[Any]) -> None:
        self._values = values
        self._pending: dict[tuple[int, int], NDArray[Any]] = {}  # corrections, by block
        self._lock = Lock()

    def run(self, start: int, stop: int, leaders: Group) -> Transfer[None]:
        """Compute the correction of a range. Collective."""
        for block in segments((start, stop), BLOCK // self._values.itemsize):
            with self._lock:
                snapshot = self._values[slice(*block)] + self._pending.get(block, 0)
            change = snapshot.copy()
            yield from average_nodes(change, leaders)
            change -= snapshot
            with self._lock:
                change += self._pending.get(block, 0)
                self._pending[block] = change

    def apply(self) -> None:
        """Add the pending corrections to the values. Call it between passes."""
        with self._lock:
            while self._pending:
                block, change = self._pending.popitem()
                self._values[slice(*block)] += change


def repeat_when_due(
    average: Callable[[], Transfer[None]],
    leaders: Group,
    due: Callable[[], int],
    has_ended: Condition,
) -> Transfer[None]:
    """Run `average` on all leaders whenever the first leader finds that it is due. Collective.

    Args:
        due: Returns the number of averages that were due so far. Those that become due during an
            average are merged into one. Only the first leader calls it.
        has_ended: Returns whether the epoch is over. Only the first leader calls it.
    """
    continues = np.ones(1, np.uint8)
    handled = 0

    def is_time() -> bool:
        return has_ended() or due() > handled

    while continues[0]:
        if leaders.rank == 0:
            yield is_time
            handled = due()
            continues[0] = not has_ended()
            yield [leaders.comm.Isend(continues, rank, COMMAND) for rank in range(1, leaders.size)]
        else:
            yield leaders.comm.Irecv(continues, 0, COMMAND).Test
        if continues[0]:
            yield from average()
