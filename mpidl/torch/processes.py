"""`torch.distributed` with the messages of mpidl, for libraries that set up DDP themselves.

    import mpidl.torch

    mpidl.torch.init_process_group()  # before the trainer, which finds it and uses it

PyTorch asks a process group for its collectives; this one hands them to `mpidl.distributed`.
All-reduces go on while the backward pass does; the others are over when they return.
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
    """What `mpidl.distributed` calls a reduction."""
    for name, own in _OPERATIONS.items():
        if options.reduceOp == getattr(theirs.ReduceOp, name):
            return own
    raise CollectiveError(
        "mpidl has no such reduction", remedy=f"use {', '.join(_OPERATIONS)} of ReduceOp"
    )


def _sendable(tensor: Any) -> Any:
    """A tensor to be moved, not added: dtypes that MPI does not know as bytes."""
    detached = tensor.detach()
    known = detached.dtype != torch.bool and not str(detached.dtype).startswith("torch.float8")
    return detached if known else detached.view(torch.uint8)


def _done(result: Any = None) -> Any:
    """An operation that is over."""
    future = torch.futures.Future()
    future.set_result(result)
    return torch._C._distributed_c10d._create_work_from_future(future)


class MessageGroup(theirs.ProcessGroup):  # type: ignore[misc]
    """The ranks of a process group, by the methods that `torch.distributed` calls.

    Args:
        rank: The number of this process among them.
        size: Number of ranks.
        group: What `mpidl.distributed` calls them; None: all.
    """

    def __init__(self, rank: int, size: int, group: Any) -> None:
        super().__init__(rank, size)
        self._ranks = group

    def getBackendName(self) -> str:
        """Its name in messages of PyTorch."""
        return BACKEND

    def allreduce(self, tensors: Sequence[Any], opts: Options = None) -> Any:
        """Reduce each tensor in place; a step's gradients come here while autograd goes on."""
        opts = opts or theirs.AllreduceOptions()
        op, given = _operation(opts), list(tensors)
        taken = [Taken(tensor.detach(), "all_reduce") for tensor in given]

        def reduce(members: Any) -> None:
            for one in taken:
                collectives.all_reduce(one.flat, comm=members, op=op)
                one.store()

        return self._start(reduce, given, getattr(opts, "asyncOp", True))

    allreduce_coalesced = allreduce

    def _start(self, operate: Callable[[Any], None], result: Any, later: bool) -> Any:
        """Run an operation, or hand it to the thread of the group."""
        group = resolve_group(self._ranks)
        if not later:
            operate(group.group())
            return _done(result)
        future = torch.futures.Future()

        def run(members: Any) -> None:
            try:
                operate(members)
            except Exception as error:  # who waits for the future gets it
                future.set_exception(error)
            else:
                future.set_result(result)

        launch(run, group, async_op=True)
        return torch._C._distributed_c10d._create_work_from_future(future)

    def broadcast(self, tensors: Sequence[Any], opts: Options = None) -> Any:
        """One rank's tensors, in place."""
        for tensor in tensors:
            dist.broadcast(_sendable(tensor), opts.rootRank if opts else 0, group=self._ranks)
        return _done(list(tensors))

    def allgather(self, outputs: Any, inputs: Sequence[Any], opts: Options = None) -> Any:
        """Each rank's tensor into a list of them."""
        for into, tensor in zip(outputs, inputs, strict=True):
            self._fill(into, dist.all_gather(_sendable(tensor), group=self._ranks))
        return _done(outputs)

    def all_gather_single(self, output: Any, tensor: Any, opts: Options = None) -> Any:
        """Each rank's tensor into one, along the first axis."""
        self._fill([output], dist.all_gather(_sendable(tensor), group=self._ranks)[None])
        return _done([output])

    _allgather_base = all_gather_single

    @staticmethod
    def _fill(outputs: Sequence[Any], arrays: Any) -> None:
        """Copy what has come into tensors of as many elements."""
        for output, array in zip(outputs, arrays, strict=True):
            own = _sendable(output)
            own.copy_(torch.from_dlpack(array).view(own.dtype).reshape(own.shape))

    def gather(self, outputs: Any, inputs: Sequence[Any], opts: Options) -> Any:
        """Each rank's tensor into a list of the root's."""
        every = dist.gather(_sendable(inputs[0]), opts.rootRank, group=self._ranks)
        if every is not None:
            self._fill(outputs[0], every)
        return _done(outputs)

    def scatter(self, outputs: Sequence[Any], inputs: Any, opts: Options) -> Any:
        """One of the root's tensors for each rank."""
        stacked = torch.stack([_sendable(one) for one in inputs[0]]) if inputs else None
        self._fill(outputs, dist.scatter(stacked, opts.rootRank, group=self._ranks))
        return _done(list(outputs))

    def reduce(self, tensors: Sequence[Any], opts: Options) -> Any:
        """As `allreduce`, for one rank only."""
        for tensor in tensors:
            dist.reduce(tensor.detach(), opts.rootRank, _operation(opts), group=self._ranks)
        return _done(list(tensors))

    def reduce_scatter(self, outputs: Sequence[Any], inputs: Any, opts: Options = None) -> Any:
        """Reduce lists of tensors, of which each rank keeps one."""
        for output, tensors in zip(outputs, inputs, strict=True):
            self.reduce_scatter_single(output, torch.stack(list(tensors)), opts)
        return _done(list(outputs))

    def reduce_scatter_single(self, output: Any, tensor: Any, opts: Options = None) -> Any:
        """Reduce a tensor, of which each rank keeps a part along the first axis."""
        op = _operation(opts or theirs.ReduceScatterOptions())
        self._fill([output], dist.reduce_scatter(tensor.detach(), op, group=self._ranks)[None])
        return _done([output])

    _reduce_scatter_base = reduce_scatter_single

    def all_to_all_single(
        self, output: Any, tensor: Any, to: Sequence[int], given: Sequence[int], opts: Any = None
    ) -> Any:
        """A part along the first axis for each rank, in exchange for theirs."""
        if len({*to}) > 1 or len({*given}) > 1:
            raise _refused("all_to_all_single with unlike parts", "mpidl.torch.alltoall")
        self._fill([output], dist.alltoall(_sendable(tensor), group=self._ranks)[None])
        return _done([output])

    alltoall_base = all_to_all_single

    def barrier(self, opts: Options = None) -> Any:
        """Wait for all."""
        dist.barrier(group=self._ranks)
        return _done([])

    def send(self, tensors: Sequence[Any], to: int, tag: int) -> Any:
        """Refused: see `_refused`."""
        raise _refused("send", "mpidl.distributed.send")

    def recv(self, tensors: Sequence[Any], source: int, tag: int) -> Any:
        """Refused: see `_refused`."""
        raise _refused("recv", "mpidl.distributed.recv")


def _refused(what: str, instead: str) -> CollectiveError:
    return CollectiveError(
        f"torch.distributed has no {what} with mpidl's messages",
        remedy=f'use {instead}, or init_process_group("gloo")',
    )


class NoStore(theirs.Store):  # type: ignore[misc]
    """In place of the addresses that PyTorch's own backends exchange before they connect."""

    def _refuse(self, *_: Any) -> Any:
        raise ConfigError(
            "mpidl's process group has no store, which other backends need to connect",
            where="torch.distributed",
            remedy="make all groups without backend=...",
        )

    set = get = add = wait = check = compare_set = delete_key = num_keys = _refuse


_no_store = NoStore()  # PyTorch keeps no reference to what is Python in it


def _create(options: Any, _: Any = None) -> MessageGroup:
    """What PyTorch calls for a new group, on its ranks only."""
    ranks.init()
    members = list(options.global_ranks_in_group)
    made = group_of_members(members, str(options.group_id)) if members else None
    return MessageGroup(options.group_rank, options.group_size, made)


if theirs.is_available():
    theirs.Backend.register_backend(BACKEND, _create, extended_api=True, devices=["cpu", "cuda"])


def init_process_group(*_: Any, timeout: timedelta | None = None, **__: Any) -> None:
    """Set up `torch.distributed`, in place of its function of this name. Collective.

    Trainers that look for a process group, such as those of transformers and Accelerate, use this
    one. Later calls have no effect, also those of PyTorch's function by scripts and libraries.
    Arguments that say how ranks find each other are not needed.

    Args:
        timeout: How long a rank waits for others before the job ends; None: MPIDL_WATCHDOG.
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
    sys.excepthook = hook  # theirs would keep a message back until the job has been ended
