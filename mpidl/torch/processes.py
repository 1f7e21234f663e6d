"""A `torch.distributed` backend on top of mpidl, for libraries that set up DDP themselves.

    import mpidl.torch

    mpidl.torch.init_process_group()  # before creating the library's trainer

The process group forwards collectives to `mpidl.distributed`. All-reduces overlap with the backward
pass; all other collectives are blocking.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as theirs

from mpidl import collectives
from mpidl import distributed as dist
from mpidl.comm import context as job
from mpidl.distributed.arrays import Taken
from mpidl.distributed.groups import group_of_members, launch, resolve_group
from mpidl.errors import CollectiveError, ConfigError
from mpidl.torch import ranks

BACKEND = "mpidl"
_set_up = theirs.init_process_group
Options = Any
_OPERATIONS = {"SUM": "sum", "AVG": "mean", "PRODUCT": "product", "MIN": "min", "MAX": "max"}


def _operation(options: Options) -> str:
    """Return the name of a `ReduceOp` in `mpidl.distributed`."""
    for name, op in _OPERATIONS.items():
        if options.reduceOp == getattr(theirs.ReduceOp, name):
            return op
    raise CollectiveError(
        "unsupported reduction", remedy=f"use {', '.join(_OPERATIONS)} of ReduceOp"
    )


def _sendable(tensor: Any) -> Any:
    """Detach a tensor for a non-reducing collective; view dtypes that MPI lacks as bytes."""
    detached = tensor.detach()
    known = detached.dtype != torch.bool and not str(detached.dtype).startswith("torch.float8")
    return detached if known else detached.view(torch.uint8)


def _done(result: Any = None) -> Any:
    """Return a completed `Work` object."""
    future = torch.futures.Future()
    future.set_result(result)
    return torch._C._distributed_c10d._create_work_from_future(future)


class MessageGroup(theirs.ProcessGroup):  # type: ignore[misc]
    """A `torch.distributed` process group that communicates through `mpidl.distributed`.

    Args:
        rank: The rank of this process in the group.
        size: Number of ranks.
        group: The `mpidl.distributed` group; None for all ranks.
    """

    def __init__(self, rank: int, size: int, group: Any) -> None:
        super().__init__(rank, size)
        self._ranks = group

    def getBackendName(self) -> str:
        return BACKEND

    def allreduce(self, tensors: Sequence[Any], opts: Options = None) -> Any:
        """All-reduce each tensor in place, in the background if the call is asynchronous."""
        opts = opts or theirs.AllreduceOptions()
        op, given = _operation(opts), list(tensors)
        taken = [Taken(tensor.detach(), "all_reduce") for tensor in given]

        def reduce(members: Any) -> None:
            for array in taken:
                collectives.all_reduce(array.flat, comm=members, op=op)
                array.store()

        return self._start(reduce, given, getattr(opts, "asyncOp", True))

    allreduce_coalesced = allreduce

    def _start(self, operate: Callable[[Any], None], result: Any, later: bool) -> Any:
        """Run an operation now, or on the group's communication thread if `later` is set."""
        group = resolve_group(self._ranks)
        if not later:
            operate(group.group())
            return _done(result)
        future = torch.futures.Future()

        def run(members: Any) -> None:
            try:
                operate(members)
            except Exception as error:  # raised again when the future is awaited
                future.set_exception(error)
            else:
                future.set_result(result)

        launch(run, group, async_op=True)
        return torch._C._distributed_c10d._create_work_from_future(future)

    def broadcast(self, tensors: Sequence[Any], opts: Options = None) -> Any:
        for tensor in tensors:
            dist.broadcast(_sendable(tensor), opts.rootRank if opts else 0, group=self._ranks)
        return _done(list(tensors))

    def allgather(self, outputs: Any, inputs: Sequence[Any], opts: Options = None) -> Any:
        for into, tensor in zip(outputs, inputs, strict=True):
            self._fill(into, dist.all_gather(_sendable(tensor), group=self._ranks))
        return _done(outputs)

    def all_gather_single(self, output: Any, tensor: Any, opts: Options = None) -> Any:
        """Concatenate the ranks' tensors along the first axis into `output`."""
        self._fill([output], dist.all_gather(_sendable(tensor), group=self._ranks)[None])
        return _done([output])

    _allgather_base = all_gather_single

    @staticmethod
    def _fill(outputs: Sequence[Any], arrays: Any) -> None:
        """Copy received arrays into tensors with the same number of elements."""
        for output, array in zip(outputs, arrays, strict=True):
            target = _sendable(output)
            target.copy_(torch.from_dlpack(array).view(target.dtype).reshape(target.shape))

    def gather(self, outputs: Any, inputs: Sequence[Any], opts: Options) -> Any:
        every = dist.gather(_sendable(inputs[0]), opts.rootRank, group=self._ranks)
        if every is not None:
            self._fill(outputs[0], every)
        return _done(outputs)

    def scatter(self, outputs: Sequence[Any], inputs: Any, opts: Options) -> Any:
        stacked = torch.stack([_sendable(part) for part in inputs[0]]) if inputs else None
        self._fill(outputs, dist.scatter(stacked, opts.rootRank, group=self._ranks))
        return _done(list(outputs))

    def reduce(self, tensors: Sequence[Any], opts: Options) -> Any:
        for tensor in tensors:
            dist.reduce(tensor.detach(), opts.rootRank, _operation(opts), group=self._ranks)
        return _done(list(tensors))

    def reduce_scatter(self, outputs: Sequence[Any], inputs: Any, opts: Options = None) -> Any:
        for output, tensors in zip(outputs, inputs, strict=True):
            self.reduce_scatter_single(output, torch.stack(list(tensors)), opts)
        return _done(list(outputs))

    def reduce_scatter_single(self, output: Any, tensor: Any, opts: Options = None) -> Any:
        op = _operation(opts or theirs.ReduceScatterOptions())
        self._fill([output], dist.reduce_scatter(tensor.detach(), op, group=self._ranks)[None])
        return _done([output])

    _reduce_scatter_base = reduce_scatter_single

    def all_to_all_single(
        self, output: Any, tensor: Any, to: Sequence[int], given: Sequence[int], opts: Any = None
    ) -> Any:
        if len({*to}) > 1 or len({*given}) > 1:
            raise _unsupported("all_to_all_single with uneven splits", "mpidl.torch.alltoall")
        self._fill([output], dist.alltoall(_sendable(tensor), group=self._ranks)[None])
        return _done([output])

    alltoall_base = all_to_all_single

    def barrier(self, opts: Options = None) -> Any:
        dist.barrier(group=self._ranks)
        return _done([])

    def send(self, tensors: Sequence[Any], to: int, tag: int) -> Any:
        raise _unsupported("send", "mpidl.distributed.send")

    def recv(self, tensors: Sequence[Any], source: int, tag: int) -> Any:
        raise _unsupported("recv", "mpidl.distributed.recv")


def _unsupported(what: str, instead: str) -> CollectiveError:
    return CollectiveError(
        f"the mpidl backend of torch.distributed does not support {what}",
        remedy=f'use {instead}, or init_process_group("gloo")',
    )


class NoStore(theirs.Store):  # type: ignore[misc]
    """A placeholder for the rendezvous store, which MPI does not need."""

    def _reject(self, *_: Any) -> Any:
        raise ConfigError(
            "mpidl's process group has no store, which other backends need to connect",
            where="torch.distributed",
            remedy="create all groups without backend=...",
        )

    set = get = add = wait = check = compare_set = delete_key = num_keys = _reject


_no_store = NoStore()  # PyTorch does not keep the Python object alive


def _create(options: Any, _: Any = None) -> MessageGroup:
    """Create a process group. PyTorch calls this function on the group's ranks only."""
    ranks.init()
    members = list(options.global_ranks_in_group)
    group = group_of_members(members, str(options.group_id)) if members else None
    return MessageGroup(options.group_rank, options.group_size, group)


if theirs.is_available():
    theirs.Backend.register_backend(BACKEND, _create, extended_api=True, devices=["cpu", "cuda"])


def init_process_group(*_: Any, timeout: timedelta | None = None, **__: Any) -> None:
    """Initialize `torch.distributed` with the mpidl backend. Collective.

    Use it instead of `torch.distributed.init_process_group`. Trainers that look for a process
    group, such as those of transformers and Accelerate, then use this group. Later calls to either
    function have no effect. Rendezvous arguments are ignored.

    Args:
        timeout: How long a rank waits for others before the job is aborted. Defaults to
            MPIDL_WATCHDOG.
    """
    if theirs.is_initialized():
        return
    seconds = None if timeout is None else timeout.total_seconds()
    ranks.init(watchdog_seconds=seconds)
    context = job.init()
    os.environ |= {
        "RANK": str(dist.rank()),
        "WORLD_SIZE": str(dist.size()),
        "LOCAL_RANK": str(context.local_rank),
        "LOCAL_WORLD_SIZE": str(context.local_size),
    }
    if not torch.cuda.is_available():  # Accelerate would let each rank train alone
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")
    hook = sys.excepthook
    _set_up(BACKEND, store=_no_store, rank=dist.rank(), world_size=dist.size())
    theirs.init_process_group = init_process_group
    sys.excepthook = hook  # PyTorch's hook would buffer the message until after the job is aborted
