"""Runs Horovod's collectives on tensors, after all ranks have submitted them.

A runner is a function that executes a batch of calls of one kind, such as all-reduce. It must
decide what to send from the calls' `CallRequest`s alone: only the requests are equal on all ranks,
including ranks that wait in `join`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import groupby
from typing import Any

import numpy as np
import torch

from mpidl import collectives
from mpidl.base.accelerator.streams import TensorStream, using_stream
from mpidl.collectives import Group
from mpidl.distributed.channel import FUSED_ARRAY
from mpidl.distributed.devices import device_like, report_device
from mpidl.distributed.negotiation import Call, runners
from mpidl.torch.backend import operations
from mpidl.torch.backend.tensors import is_integral

Average, Sum, Min, Max, Product = "mean", "sum", "min", "max", "product"
Adasum = "adasum"
ALLREDUCE, ALLGATHER, BROADCAST = "allreduce", "allgather", "broadcast"
ALLTOALL, REDUCESCATTER = "alltoall", "reducescatter"

# By device type: the device that this rank used last, where it creates zeros after `join`.
latest_devices: dict[str, Any] = {}


class Operands:
    """The input tensors of one collective, with the caller's streams and inference mode.

    Attributes:
        tensors: Detached tensors on one kind of device.
        streams: The current stream of each of their GPUs, on which the collective is enqueued.
        splits: For an all-to-all, the number of rows for each rank.
        root: For a broadcast, the root's rank within the process set.
    """

    def __init__(self, tensors: list[Any]) -> None:
        self.tensors = tensors
        self.splits: list[int] = []
        self.root = 0
        self._is_inference = torch.is_inference_mode_enabled()
        self.streams = {t.device: TensorStream(t.device) for t in tensors if not t.is_cpu}
        latest_devices.update({device.type: device for device in self.streams})

    @contextmanager
    def using(self, tensor: Any) -> Iterator[None]:
        """Enter the caller's stream and inference mode for `tensor`."""
        is_inference = self._is_inference or tensor.is_inference()
        with torch.inference_mode(is_inference), using_stream(self.streams.get(tensor.device)):
            yield


@contextmanager
def _transport(call: Call, tensor: Any, group: Group) -> Iterator[Group]:
    """Yield the group on which to send a tensor.

    NCCL deadlocks unless all ranks issue all their NCCL calls in the same order. That holds only if
    every rank's caller is waiting in the negotiator; other calls send GPU tensors through MPI.
    """
    if not tensor.is_cpu and not group.mixed:
        group = call.members.group() if call.is_awaited else group
        if group.size > 1:
            reason = "" if call.is_awaited else "some ranks did not synchronize asynchronous calls"
            group.connect_devices(device_like(tensor), messages=reason)
        report_device(tensor.device, group)
    checked, group.checks_overflow = group.checks_overflow, False  # loss scaling needs infinities
    try:
        yield group
    finally:
        group.checks_overflow = checked


def scale_(tensor: Any, factor: float) -> Any:
    """Multiply a tensor in place and return it. Integers are rounded toward zero."""
    if factor == 1:
        return tensor
    return tensor.copy_(tensor.double() * factor) if is_integral(tensor) else tensor.mul_(factor)


def _wire_op(tensor: Any, op: str) -> str:
    return Sum if op == Average and is_integral(tensor) else op


def _postscale_(tensor: Any, arguments: dict[str, Any], ranks: int) -> Any:
    """Apply the postscale factor, and turn a sum of integers into their mean if required."""
    factor = arguments["postscale_factor"]
    if arguments["op"] != Average or not is_integral(tensor):
        return scale_(tensor, factor)
    return (
        tensor.div_(ranks, rounding_mode="trunc") if factor == 1 else scale_(tensor, factor / ranks)
    )


def _neutral_operands(arguments: dict[str, Any]) -> Operands:
    """Return the inputs for a rank waiting in `join`: the identity of the reduction, such as 0."""
    kind = "cpu" if arguments["device"] == "mixed" else arguments["device"]
    tensors = []
    for shape, name in zip(arguments["shapes"], arguments["dtypes"], strict=True):
        tensor = torch.empty(
            shape, dtype=getattr(torch, name), device=latest_devices.get(kind, kind)
        )
        limits = torch.iinfo(tensor.dtype) if is_integral(tensor) else None
        low, high = (limits.min, limits.max) if limits else (-math.inf, math.inf)
        tensors.append(tensor.fill_({Product: 1, Min: high, Max: low}.get(arguments["op"], 0)))
    return Operands(tensors)


def _run_allreduce(calls: Sequence[Call], group: Group) -> None:
    """All-reduce in place. Consecutive small host tensors of one dtype share a message."""
    items = []
    for call in calls:
        call.payload = call.payload or _neutral_operands(call.request.arguments)
        call.result = call.payload.tensors
        items += [(call, tensor) for tensor in call.result]
    for _, consecutive in groupby(items, _fusion_key):
        fused = list(consecutive)
        call, first = fused[0]
        op = _wire_op(first, call.request.arguments["op"])
        with call.payload.using(first), _transport(call, first, group) as members:
            if op == Adasum:
                _adasum_(first, members)
            else:
                operations.all_reduce_fused(members, [tensor for _, tensor in fused], op)
        for call, tensor in fused:
            if call.request.arguments["postscale_factor"] != 1 or is_integral(tensor):
                with call.payload.using(tensor):
                    _postscale_(tensor, call.request.arguments, group.size)


def _fusion_key(item: tuple[Call, Any]) -> Any:
    """Return a key that is equal for tensors that can share a message."""
    arguments, tensor = item[0].request.arguments, item[1]
    is_small = arguments["device"] == "cpu" and tensor.nbytes <= FUSED_ARRAY
    return (arguments["op"], tensor.dtype) if is_small and arguments["op"] != Adasum else object()


def _adasum_(tensor: Any, group: Group) -> None:
    """Reduce a tensor in place with Adasum. The number of ranks must be a power of two."""
    local = tensor.reshape(-1).to(torch.float64, copy=True)
    remote = torch.empty_like(local)
    for level in range(group.size.bit_length() - 1):
        sent, received = [None] * group.size, [None] * group.size
        partner = group.rank ^ (1 << level)
        sent[partner], received[partner] = local, remote
        operations.exchange(group, Adasum, sent, received)
        # The result is bitwise symmetric, so both partners get the same values.
        common, ours, theirs = float(local @ remote), float(local @ local), float(remote @ remote)
        local.mul_(1 - common / (2 * ours) if ours else 1.0)
        local.add_(remote * (1 - common / (2 * theirs) if theirs else 1.0))
    tensor.copy_(local.reshape(tensor.shape))


def _allgather(tensor: Any, call: Call, group: Group) -> Any:
    return operations.all_gather_rows(group, tensor)


def _alltoall(tensor: Any, call: Call, group: Group) -> Any:
    sent, counts = call.payload.splits, np.empty(group.size, np.int64)
    collectives.all_to_all(np.array(sent, np.int64), counts, comm=group)
    received = counts.tolist()
    rows = tensor.new_empty((sum(received), *tensor.shape[1:]))
    operations.exchange(group, ALLTOALL, tensor[: sum(sent)].split(sent), rows.split(received))
    return rows, torch.tensor(received, dtype=torch.int32, device="cpu")


def _broadcast(tensor: Any, call: Call, group: Group) -> Any:
    operations.broadcast(group, tensor, call.payload.root)
    return tensor


def _reducescatter(tensor: Any, call: Call, group: Group) -> Any:
    arguments, parts = call.request.arguments, tensor.tensor_split(group.size)
    output = tensor.new_empty(parts[group.rank].shape)
    operations.reduce_scatter_list(group, output, parts, _wire_op(tensor, arguments["op"]))
    return _postscale_(output, arguments, group.size)


def _run_each(run: Callable[[Any, Call, Group], Any], calls: Sequence[Call], group: Group) -> None:
    for call in calls:
        call.result = []
        for tensor in call.payload.tensors:
            with call.payload.using(tensor), _transport(call, tensor, group) as members:
                call.result.append(run(tensor, call, members))


runners[ALLREDUCE] = _run_allreduce
runners[ALLGATHER] = partial(_run_each, _allgather)
runners[ALLTOALL] = partial(_run_each, _alltoall)
runners[BROADCAST] = partial(_run_each, _broadcast)
runners[REDUCESCATTER] = partial(_run_each, _reducescatter)
