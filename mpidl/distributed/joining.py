"""Support for uneven inputs: a rank that runs out of data calls `join`.

A rank that has joined keeps taking part in all-reduces, and contributes identity elements such as
zeros for a sum. With `init(joinable=True)`, every all-reduce is first announced to the
other ranks (see `mpidl.distributed.negotiation`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from mpidl.collectives import Group, all_reduce, checks
from mpidl.collectives.norm_order import hash_place
from mpidl.collectives.reduction import CODES, MEAN, NUMBERS
from mpidl.comm.transport import host_view
from mpidl.distributed.groups import ProcessGroup, world
from mpidl.distributed.negotiation import JOIN, Call, CallRequest, negotiator_of, synchronize_ranks
from mpidl.errors import CollectiveError

ALL_REDUCE, STEP = "all_reduce", "optimizer step"  # kinds of requests
_STEP_DIGEST = hash_place(STEP)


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
    if not world().joinable:
        raise CollectiveError(
            "join requires a joinable world group",
            where="join",
            remedy="start with init(joinable=True)",
        )
    return wait_for_all(stand_in)


def wait_for_all(stand_in: Callable[[int], None] | None) -> int:
    """Wait until all ranks have joined, like `join`, but without requiring `joinable=True`."""
    everyone = world()

    def take_part(call: Call) -> None:
        arguments = call.request.arguments
        active = _count_active(everyone, call.joined)
        if call.request.kind == ALL_REDUCE:
            _contribute(everyone.group(), active, **arguments)
        elif call.request.kind == STEP and stand_in is not None:
            stand_in(arguments["optimizer"])

    try:
        return int(negotiator_of(everyone).submit(CallRequest(JOIN), take_part).wait())
    finally:
        _count_active(everyone, [])


def announce_step(number: int) -> int:
    """Announce a training step, so that ranks waiting in `join` run their `stand_in` callback.

    Returns:
        The number of ranks that have not joined.
    """
    if negotiator_of(world()).try_barrier(STEP, _STEP_DIGEST + number):
        return _count_active(world(), [])
    request = CallRequest(STEP, {"optimizer": number}, allows_join=True)
    return _count_active(world(), synchronize_ranks(world(), request))


def announce(array: Any, op: str, everyone: ProcessGroup) -> int:
    """Announce an all-reduce to ranks waiting in `join`; return how many ranks still have data.

    Raises:
        CollectiveError: The array or operation cannot be reduced.
    """
    checks.array(array, "all_reduce", "")
    checks.operation(op, array.dtype, "")
    if array.dtype.num not in NUMBERS:
        raise CollectiveError(
            f"all_reduce ({op}) does not support {array.dtype} with joinable=True",
            remedy="use a float or integer dtype",
        )
    arguments = {"length": array.size, "dtype": array.dtype.name, "op": op}
    request = CallRequest(ALL_REDUCE, arguments, allows_join=True)
    return _count_active(everyone, synchronize_ranks(everyone, request))


def reduce_among_active(array: Any, op: str, group: Group, active: int) -> None:
    """Run an all-reduce in which ranks waiting in `join` contribute identity elements.

    Args:
        array: (n,), changed in place.
        op: The operation; a mean is taken over the active ranks.
        active: Number of ranks that have not joined.
    """

    def add(buffer: Any) -> None:
        all_reduce(buffer, comm=group, op="sum" if op == MEAN else op, name="joined")

    # The ranks in `join` contribute host arrays.
    with group.during("all_reduce", array, op, "joined"), host_view(array) as host:
        if op == MEAN:
            checks.mean(host, group, "joined", add, active)
        else:
            add(host)


def _count_active(everyone: ProcessGroup, joined: list[int]) -> int:
    """Update `everyone.active`, and return the number of ranks that have not called `join`."""
    everyone.active = np.ones(everyone.size, bool)
    everyone.active[joined] = False
    return everyone.size - len(joined)


def _contribute(group: Group, active: int, length: int, dtype: str, op: str) -> None:
    """Take part in the other ranks' all-reduce with identity elements, such as zeros for a sum."""
    kind = next(known for known in CODES if known.name == dtype)
    limits: Any = np.iinfo(kind) if kind.kind in "iu" else None
    low, high = (limits.min, limits.max) if limits is not None else (-np.inf, np.inf)
    neutral = {"product": 1, "min": high, "max": low}.get(op, 0)
    reduce_among_active(np.full(length, neutral, kind), op, group, active)
