"""Repeats an all-reduce whose arguments have been checked once.

Checks, planning and slicing take several times as long as the `Sendrecv` calls of a small ring. A
loop makes the same call in each step, so the rounds of `ring.py` are turned into ready arguments of
`Sendrecv`. The messages are those of `execute`, so each rank may take either path.

Synchronized batch norm likewise sums two small tensors in each layer and step.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

import numpy as np

from mpidl.accelerator.array import TensorArray
from mpidl.collectives.execute import message_tag
from mpidl.collectives.group import Group, Plan
from mpidl.collectives.reduction import MEAN, NUMBERS, OPERATIONS, call_hash, is_half
from mpidl.collectives.ring import sendrecv_ring
from mpidl.collectives.schedule import Exchange
from mpidl.collectives.transfer import LARGE
from mpidl.comm import losses, transport
from mpidl.comm.activity import CollectiveCall

COPIED_BYTES = 8 << 10  # up to this size, copying an array twice costs less than slicing it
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
    if type(like) is not np.ndarray or is_half(like.dtype) or group.protected:
        return None
    if like.size > transport.MAX_COUNT or (group.piece and like.nbytes >= LARGE):
        return None  # its messages may be split
    if call.op == MEAN and like.dtype.kind != "f":
        return None
    plan = group.plan(sendrecv_ring, like.size)
    if not isinstance(plan, Plan):  # too many rounds to keep
        return None
    rounds = [_without_empty_messages(cast(Exchange, step), group) for step in plan]
    tag = message_tag(like.size, NUMBERS.get(like.dtype.num, 15), call_hash(call))
    prepare = _prepare_copy if like.nbytes <= COPIED_BYTES else _prepare_in_place
    if call.op != MEAN:
        return prepare(rounds, like, group, OPERATIONS[call.op], tag)
    add = prepare(rounds, like, group, np.add, tag)

    def average(buffer: np.ndarray) -> None:
        add(buffer)
        buffer /= group.size

    return average


def _without_empty_messages(step: Exchange, group: Group) -> Exchange:
    if step.send[0] == step.send[1]:
        step = step._replace(dest=group.nobody)
    if step.receive[0] == step.receive[1]:
        step = step._replace(source=group.nobody)
    return step


def _prepare_copy(
    rounds: list[Exchange], like: np.ndarray, group: Group, combine: np.ufunc, tag: int
) -> Repeat:
    """Run the rounds on a private copy, whose slices are made only once."""
    work = np.empty_like(like)
    scratch = np.empty_like(like)
    steps = []
    for dest, send, source, receive, reduce in rounds:
        target = work[slice(*receive)]
        incoming = scratch[: target.size] if reduce else target
        # mpi4py reads a memoryview faster than an array.
        arguments = work[slice(*send)].data, dest, tag, incoming.data, source, tag
        steps.append((arguments, reduce, target, incoming))

    def repeat(buffer: np.ndarray) -> None:
        sendrecv = group.comm.Sendrecv
        work[...] = buffer
        for arguments, reduce, target, incoming in steps:
            sendrecv(*arguments)
            if reduce:
                combine(target, incoming, out=target)
        buffer[...] = work

    return repeat


def _prepare_in_place(
    rounds: list[Exchange], like: np.ndarray, group: Group, combine: np.ufunc, tag: int
) -> Repeat:
    steps = [(s.dest, slice(*s.send), s.source, slice(*s.receive), s.reduce) for s in rounds]

    def repeat(buffer: np.ndarray) -> None:
        sendrecv = group.comm.Sendrecv
        view = buffer.data
        for dest, send, source, receive, reduce in steps:
            if reduce:
                target = buffer[receive]
                incoming = group.scratch(buffer, len(target), 0)
                sendrecv(view[send], dest, tag, incoming, source, tag)
                combine(target, incoming, out=target)
            else:
                sendrecv(view[send], dest, tag, view[receive], source, tag)

    return repeat
