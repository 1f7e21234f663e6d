"""Repeats an all-reduce whose arguments have been checked once.

Checks, planning and slicing take several times as long as the `Sendrecv` calls of a small ring. A
loop makes the same call in each step, so the rounds of `ring.py` are turned into ready arguments of
`Sendrecv`. The messages are those of `execute`, so each rank may take either path.

Synchronized batch norm likewise sums two small tensors in each layer and step.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np

from mpidl.accelerator.array import TensorArray
from mpidl.collectives.execute import is_one_call_each, message_tag, run_exchanges
from mpidl.collectives.group import Group
from mpidl.collectives.plans import Plan
from mpidl.collectives.reduction import MEAN, NUMBERS, OPERATIONS, call_hash
from mpidl.collectives.ring import sendrecv_ring
from mpidl.comm import losses
from mpidl.comm.activity import CollectiveCall
from mpidl.comm.journal import AWAITED, PEER, ROUND, latest

COPIED_BYTES = 8 << 10  # up to this size, copying an array twice costs less than slicing it
# Rounds of a group's prepared rings, each of up to 1 KB. Only long rings reach this limit, and for
# these the checks take little of the time.
PREPARED_ROUNDS = 1 << 13
Repeat = Callable[[np.ndarray], None]


def prepare_tensor_sum(like: TensorArray, group: Group) -> None:
    """Allow `repeat_tensor_sum` for tensors like one that NCCL has just reduced."""
    collectives = group.connect_devices(like).by_nccl
    if collectives is not None and like.dtype.char in "fd":
        communicator = collectives.communicator
        group.tensor_sums[communicator.gpu, like.tensor.dtype] = communicator


def repeat_tensor_sum(buffer: TensorArray, group: Group, name: str) -> bool:
    """Enqueue the sum that `run_by_nccl` would, if it needs no checks. Return whether it did."""
    tensor = buffer.tensor
    communicator = group.tensor_sums.get((tensor.device, tensor.dtype))
    if communicator is None or group.guard == "on" or losses.survivable():
        return False
    if tensor.ndim != 1 or not tensor.numel() or not tensor.is_contiguous():
        return False
    with group.queueing(CollectiveCall("all_reduce", buffer, "sum", name)):
        communicator.all_reduce(buffer, "sum")
    return True


def prepare_ring(call: CollectiveCall, group: Group) -> Repeat | None:
    """Return a function that repeats `call` on arrays of its size and dtype, if that is simple."""
    like = call.buffer
    if group.protected or (call.op == MEAN and like.dtype.kind != "f"):
        return None
    if 2 * group.size * (len(group.rings) + 1) > PREPARED_ROUNDS:
        return None
    plan = group.plan(sendrecv_ring, like.size)
    if not isinstance(plan, Plan) or not is_one_call_each(plan, like, group, blocking=True):
        return None
    tag = message_tag(like.size, NUMBERS.get(like.dtype.num, 15), call_hash(call))
    combine = np.add if call.op == MEAN else OPERATIONS[call.op]
    if like.nbytes <= COPIED_BYTES:
        repeat = _prepare_copy(plan, like, group, combine, tag)
    else:
        repeat = partial(run_exchanges, plan, group, combine, tag)
    if call.op != MEAN:
        return repeat

    def average(buffer: np.ndarray) -> None:
        repeat(buffer)
        buffer /= group.size

    return average


def _prepare_copy(
    plan: Plan, like: np.ndarray, group: Group, combine: np.ufunc, tag: int
) -> Repeat:
    """Run the rounds on a private copy, whose slices are made only once."""
    work = np.empty_like(like)
    scratch = np.empty_like(like)
    steps = []
    awaited = -1, 0
    for number, dest, send, source, receive, count, reduce in plan.exchanges:
        target = work[receive]
        incoming = scratch[:count] if reduce else target
        if count:
            awaited = group.world[source], target.nbytes
        # mpi4py reads a memoryview faster than an array.
        arguments = work[send].data, dest, tag, incoming.data, source, tag
        steps.append((arguments, reduce, target, incoming, (number, *awaited)))

    def repeat(buffer: np.ndarray) -> None:
        sendrecv = group.comm.Sendrecv
        work[...] = buffer
        for arguments, reduce, target, incoming, record in steps:
            if latest.journal is not None:
                entry = latest.entry
                entry[ROUND], entry[PEER], entry[AWAITED] = record
            sendrecv(*arguments)
            if reduce:
                combine(target, incoming, out=target)
        buffer[...] = work

    return repeat
