"""Compares the clocks of nodes by messages (Cristian, 1989)."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np

from mpidl.comm.context import Context

CLOCK_TAG = 77
CLOCK_TRIES = 50  # messages of a rank: the fastest one counts


def clock_offset(
    context: Context, ranks: Iterable[int], clock: Callable[[], float] = time.time
) -> tuple[float, float]:
    """How far the clock of this rank is ahead of that of rank 0, and the error. Collective.

    Args:
        ranks: Those that ask rank 0, one after another; it is none of them.
        clock: Gives seconds.

    Returns:
        Both in seconds; zeros on ranks that do not ask.
    """
    comm: Any = context.comm
    sent, there = np.zeros(1), np.zeros(1)
    found: list[tuple[float, float]] = []
    for rank in ranks:
        for _ in range(CLOCK_TRIES):
            if context.rank == rank:
                before = clock()
                comm.Sendrecv(sent, 0, CLOCK_TAG, there, 0, CLOCK_TAG)
                after = clock()
                found.append(((before + after) / 2 - float(there[0]), (after - before) / 2))
            elif context.is_root:
                comm.Recv(there, rank, CLOCK_TAG)
                comm.Send(np.array([clock()]), rank, CLOCK_TAG)
    return min(found, key=lambda one: one[1], default=(0.0, 0.0))
