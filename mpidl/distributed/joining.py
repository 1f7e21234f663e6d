"""Support for uneven inputs: a rank that runs out of data calls `join`.

A rank that has joined keeps taking part in all-reduces, and contributes identity elements such as
zeros for a sum. With `init(joinable=True)`, every all-reduce starts with a small all-gather in
which each rank announces its next operation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.collectives import Group, all_reduce, checks
from mpidl.collectives.reduction import CODES, MEAN, NUMBERS, OP_CODES
from mpidl.distributed.groups import ProcessGroup, world
from mpidl.errors import CollectiveError

JOINED, STEP = 1, 2  # announcement codes; 0 announces an all-reduce


def join(stand_in: Callable[[int], None] | None = None) -> int:
    """Declare that this rank has no more data, and wait until all ranks have joined.

    Meanwhile, the other ranks may call only synchronous all-reduces on the world group.

    Args:
        stand_in: Callback that runs this rank's communication for each training step that the other
            ranks announce with `announce_step`.

    Returns:
        The last rank to join (the highest if several joined last). The same on all ranks.

    Raises:
        CollectiveError: `init` was not called with `joinable=True`.
    """
    everyone = world()
    if not everyone.joinable:
        raise CollectiveError(
            "this world is not joinable, which join requires",
            where="join",
            remedy="start with init(joinable=True)",
        )
    group = everyone.group()
    while True:
        before = everyone.active
        table = _exchange(everyone, group, (JOINED, 0, 0, 0))
        if not everyone.active.any():
            everyone.active = np.ones(group.size, bool)
            return int(np.flatnonzero(before).max())
        row = table[np.flatnonzero(everyone.active)[0]]
        if row[0] == STEP and stand_in is not None:
            stand_in(int(row[1]))
        else:
            _contribute(group, row, int(everyone.active.sum()))


def announce_step(number: int) -> None:
    """Announce a training step, so that ranks waiting in `join` run their `stand_in` callback."""
    everyone = world()
    _exchange(everyone, everyone.group(), (STEP, number, 0, 0))


def begin_joining(joins: bool) -> None:
    """Allow ranks of the world group to call `join` from now on. Collective.

    Args:
        joins: Whether this rank has run out of data.
    """
    everyone = world()
    everyone.joinable = True
    _exchange(everyone, everyone.group(), (JOINED if joins else 0, 0, 0, 0))
    if not everyone.active.any():  # all at once
        everyone.active = np.ones(everyone.size, bool)


def announce(array: Any, op: str, everyone: ProcessGroup) -> int:
    """Announce an all-reduce to ranks waiting in `join`; return how many ranks still have data.

    Raises:
        CollectiveError: The array or operation cannot be reduced.
    """
    checks.buffer(array, "all_reduce", "")
    checks.operation(op, array.dtype, "")
    if array.dtype.num not in NUMBERS:
        raise CollectiveError(
            f"all_reduce ({op}) of {array.dtype} cannot be joined: joinable=True does not support "
            "this dtype",
            remedy="use a float or integer dtype",
        )
    _exchange(everyone, everyone.group(), (0, array.size, NUMBERS[array.dtype.num], OP_CODES[op]))
    return int(everyone.active.sum())


def reduce_among_active(array: Any, op: str, group: Group, active: int) -> None:
    """Run an all-reduce in which ranks waiting in `join` contribute identity elements.

    Args:
        array: (n,), changed in place.
        op: The operation; a mean is taken over the active ranks.
        active: Number of ranks that have not joined.
    """

    def add(buffer: Any) -> None:
        all_reduce(buffer, comm=group, op="sum" if op == MEAN else op, name="joined")

    with group.during("all_reduce", array, op, "joined"):
        if op == MEAN:
            checks.mean(array, group, "joined", add, active)
        else:
            add(array)


def _exchange(everyone: ProcessGroup, group: Group, entry: tuple[int, ...]) -> NDArray[Any]:
    """All-gather the ranks' announcements into a table, and update `everyone.active`."""
    table = np.zeros((group.size, len(entry)), np.int64)
    with group.during("join, or announcement of an all-reduce in a joinable world"):
        group.comm.Allgather(np.array(entry, np.int64), table)
    everyone.active = table[:, 0] != JOINED
    return table


def _contribute(group: Group, row: NDArray[Any], active: int) -> None:
    """Contribute identity elements to the all-reduce that `row` announces."""
    _, length, code, op_code = (int(value) for value in row)
    dtype = next(dtype for dtype, known in CODES.items() if known == code)
    op = next(name for name, known in OP_CODES.items() if known == op_code)
    limits: Any = np.iinfo(dtype) if dtype.kind in "iu" else None
    low, high = (limits.min, limits.max) if limits is not None else (-np.inf, np.inf)
    neutral = {"product": 1, "min": high, "max": low}.get(op, 0)
    reduce_among_active(np.full(length, neutral, dtype), op, group, active)
