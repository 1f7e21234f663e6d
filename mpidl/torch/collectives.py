"""Horovod's collectives for PyTorch tensors.

The blocking, out-of-place `allreduce`, `allgather` and `broadcast` are differentiable.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from mpidl import distributed as dist
from mpidl.distributed import Handle
from mpidl.distributed.groups import resolve_group
from mpidl.errors import CollectiveError
from mpidl.torch.batches.weights import batch_weights
from mpidl.torch.compression import Compression
from mpidl.torch.ranks import ProcessSet, group_of

Average, Sum, Min, Max, Product = "mean", "sum", "min", "max", "product"
Adasum = "adasum"
_LINEAR = (Average, Sum)


def _operation(average: bool | None, op: str | None) -> str:
    """Return the reduction selected by `op` or by the legacy argument `average`."""
    if average is not None and op is not None:
        raise CollectiveError("average and op cannot both be given", remedy="pass op only")
    if average is not None:
        return Average if average else Sum
    return op or Average


def _reduce(tensor: Any, op: str, name: str | None, group: Any) -> Any:
    """All-reduce a tensor in place and return it."""
    detached = tensor.detach()
    if op == Adasum:
        adasum([detached], group)
    elif op == Average and not (detached.is_floating_point() or detached.is_complex()):
        dist.all_reduce(detached, Sum, group=group, name=name or "")
        detached.copy_(torch.div(detached, dist.size(group), rounding_mode="floor"))
    else:
        dist.all_reduce(detached, op, group=group, name=name or "")
    return tensor


class _AllReduce(torch.autograd.Function):  # type: ignore[misc]
    """Differentiable all-reduce; the backward pass all-reduces the gradients."""

    @staticmethod
    def forward(ctx: Any, tensor: Any, op: str, name: str | None, group: Any) -> Any:
        ctx.op, ctx.group = op, group
        return _reduce(tensor.clone(memory_format=torch.contiguous_format), op, name, group)

    @staticmethod
    def backward(ctx: Any, dy: Any) -> Any:
        if ctx.op not in _LINEAR:
            raise CollectiveError(f"allreduce ({ctx.op}) has no gradient", remedy="detach() first")
        batch_weights.record_collective("allreduce")
        return _reduce(dy.contiguous().clone(), ctx.op, None, ctx.group), None, None, None


def allreduce(
    tensor: Any,
    average: bool | None = None,
    name: str | None = None,
    compression: Any = Compression.none,
    op: str | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet | None = None,
) -> Any:
    """Reduce a tensor over the ranks and return the result as a new tensor.

    Args:
        tensor: A tensor with the same shape and dtype on all ranks.
        average: Legacy form of op=Average (True) or op=Sum (False).
        name: A name for error messages.
        compression: The compressor applied before sending.
        op: Average (the default), Sum, Min, Max, Product or Adasum.
        prescale_factor: Multiplies the tensor before the reduction.
        postscale_factor: Multiplies the result.
        process_set: The participating ranks; None for all.
    """
    packed, context = compression.compress(torch.as_tensor(tensor))
    if prescale_factor != 1:
        packed = packed * prescale_factor
    reduced = _AllReduce.apply(packed, _operation(average, op), name, group_of(process_set))
    if postscale_factor != 1:
        reduced = reduced * postscale_factor
    return compression.decompress(reduced, context)


def allreduce_(
    tensor: Any,
    average: bool | None = None,
    name: str | None = None,
    op: str | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet | None = None,
) -> Any:
    """Run `allreduce` in place and return the tensor."""
    with torch.no_grad():
        if prescale_factor != 1:
            tensor.mul_(prescale_factor)
        _reduce(tensor, _operation(average, op), name, group_of(process_set))
        return tensor.mul_(postscale_factor) if postscale_factor != 1 else tensor


def allreduce_async_(
    tensor: Any,
    average: bool | None = None,
    name: str | None = None,
    op: str | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet | None = None,
) -> Handle:
    """Start an in-place `allreduce`; `synchronize(handle)` returns the tensor."""
    group, chosen = group_of(process_set), _operation(average, op)
    plain = prescale_factor == postscale_factor == 1 and chosen != Adasum
    if plain and tensor.is_floating_point() and not resolve_group(group).joinable:
        work = dist.all_reduce(tensor.detach(), chosen, group=group, async_op=True, name=name or "")
        return Later(work, tensor)
    factors = prescale_factor, postscale_factor
    return Later(None, allreduce_(tensor, average, name, op, *factors, process_set))


def allreduce_async(
    tensor: Any,
    average: bool | None = None,
    name: str | None = None,
    op: str | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet | None = None,
) -> Handle:
    """Start an `allreduce`; `synchronize(handle)` returns a new tensor."""
    copy = tensor.detach().clone(memory_format=torch.contiguous_format)
    factors = prescale_factor, postscale_factor
    return allreduce_async_(copy, average, name, op, *factors, process_set)


class Later(Handle):
    """The handle of an operation whose result is a tensor.

    Args:
        handle: The pending operation, or None if it has completed.
        tensor: The result.
    """

    __slots__ = ("_handle", "_tensor")

    def __init__(self, handle: Handle | None, tensor: Any) -> None:
        self._handle, self._tensor = handle, tensor

    def done(self) -> bool:
        return self._handle is None or self._handle.done()

    def wait(self) -> Any:
        if self._handle is not None:
            self._handle.wait()
        return self._tensor


def poll(handle: Handle) -> bool:
    """Return whether an asynchronous operation has completed."""
    return handle.done()


def synchronize(handle: Handle) -> Any:
    """Wait for an asynchronous operation and return its result."""
    return handle.wait()


def grouped_allreduce(tensors: Sequence[Any], *args: Any, **options: Any) -> list[Any]:
    """Run `allreduce` on each tensor and return the results."""
    return [allreduce(tensor, *args, **options) for tensor in tensors]


def grouped_allreduce_(tensors: Sequence[Any], *args: Any, **options: Any) -> list[Any]:
    """Run `allreduce` in place on each tensor and return the tensors."""
    return [allreduce_(tensor, *args, **options) for tensor in tensors]


def _lengths(tensor: Any, group: Any) -> list[int]:
    """Return the length of the first axis on each rank."""
    local = torch.tensor([tensor.shape[0] if tensor.dim() else 1])
    return [int(length) for length in dist.all_gather(local, group=group).reshape(-1)]


class _AllGather(torch.autograd.Function):  # type: ignore[misc]
    """Differentiable all-gather along the first axis, whose length may differ between ranks."""

    @staticmethod
    def forward(ctx: Any, tensor: Any, group: Any) -> Any:
        rows = tensor.detach().reshape(-1, *tensor.shape[1:]) if tensor.dim() else tensor.view(1)
        lengths = _lengths(rows, group)
        ctx.group, ctx.lengths = group, lengths
        padded = rows.new_zeros((max(lengths), *rows.shape[1:]))
        padded[: len(rows)] = rows
        every = torch.from_dlpack(dist.all_gather(padded, group=group)).to(rows.dtype)
        return torch.cat([part[:length] for part, length in zip(every, lengths, strict=True)])

    @staticmethod
    def backward(ctx: Any, dy: Any) -> Any:
        """Sum the gradients over the ranks and return this rank's rows."""
        batch_weights.record_collective("allgather")
        summed = _reduce(dy.contiguous().clone(), Sum, None, ctx.group)
        return summed.split(ctx.lengths)[dist.rank(ctx.group)], None


def allgather(tensor: Any, name: str | None = None, process_set: ProcessSet | None = None) -> Any:
    """Concatenate the tensors of all ranks along the first axis, whose length may differ."""
    return _AllGather.apply(torch.as_tensor(tensor), group_of(process_set))


def grouped_allgather(tensors: Sequence[Any], *args: Any, **options: Any) -> list[Any]:
    """Run `allgather` on each tensor and return the results."""
    return [allgather(tensor, *args, **options) for tensor in tensors]


def allgather_async(
    tensor: Any, name: str | None = None, process_set: ProcessSet | None = None
) -> Handle:
    """Run `allgather`; `synchronize(handle)` returns the result."""
    return Later(None, allgather(tensor, name, process_set))


class _Broadcast(torch.autograd.Function):  # type: ignore[misc]
    """Differentiable broadcast; the root gets the summed gradients, other ranks get zeros."""

    @staticmethod
    def forward(ctx: Any, tensor: Any, root: int, group: Any) -> Any:
        ctx.root, ctx.group = root, group
        copy = tensor.detach().clone(memory_format=torch.contiguous_format)
        return dist.broadcast(copy, root, group=group)

    @staticmethod
    def backward(ctx: Any, dy: Any) -> Any:
        batch_weights.record_collective("broadcast")
        summed = _reduce(dy.contiguous().clone(), Sum, None, ctx.group)
        is_root = dist.rank(ctx.group) == ctx.root
        return summed if is_root else torch.zeros_like(summed), None, None


def broadcast(
    tensor: Any, root_rank: int, name: str | None = None, process_set: ProcessSet | None = None
) -> Any:
    """Return a copy of the tensor of `root_rank` on all ranks."""
    return _Broadcast.apply(torch.as_tensor(tensor), root_rank, group_of(process_set))


def broadcast_(
    tensor: Any, root_rank: int, name: str | None = None, process_set: ProcessSet | None = None
) -> Any:
    """Run `broadcast` in place and return the tensor."""
    dist.broadcast(tensor.detach(), root_rank, group=group_of(process_set))
    return tensor


def broadcast_async_(
    tensor: Any, root_rank: int, name: str | None = None, process_set: ProcessSet | None = None
) -> Handle:
    """Start an in-place `broadcast`; `synchronize(handle)` returns the tensor."""
    group = group_of(process_set)
    handle = dist.broadcast(tensor.detach(), root_rank, group=group, async_op=True)
    return Later(handle, tensor)


def broadcast_async(
    tensor: Any, root_rank: int, name: str | None = None, process_set: ProcessSet | None = None
) -> Handle:
    """Start a `broadcast`; `synchronize(handle)` returns a new tensor."""
    return broadcast_async_(tensor.detach().clone(), root_rank, name, process_set)


def alltoall(
    tensor: Any,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet | None = None,
) -> Any:
    """Send a slice of the first axis to each rank, and receive a slice from each rank.

    Args:
        tensor: Shape (n, ...), with the rows for rank 0 first.
        splits: The number of rows for each rank; None for an even split.
        name: Accepted for compatibility with Horovod.
        process_set: The participating ranks; None for all.

    Returns:
        The received rows in rank order. If `splits` is given, also the number of rows from each
        rank.
    """
    group = group_of(process_set)
    ranks = dist.size(group)
    if splits is None and len(tensor) % ranks:
        raise CollectiveError(
            f"alltoall cannot divide {len(tensor)} rows among {ranks} ranks", remedy="pass splits"
        )
    sent = [len(tensor) // ranks] * ranks if splits is None else [int(count) for count in splits]
    if len(sent) != ranks or sum(sent) != len(tensor) or min(sent) < 0:
        raise CollectiveError(
            f"splits must be {ranks} non-negative counts that sum to {len(tensor)}, got {sent}",
            remedy="give a number of rows for each rank",
        )
    table = torch.from_dlpack(dist.all_gather(torch.tensor(sent), group=group))
    counts = [int(count) for count in table[:, dist.rank(group)]]
    longest = max(int(table.max()), 1)
    rows = tensor.detach().new_zeros((ranks, longest, *tensor.shape[1:]))
    for index, part in enumerate(tensor.detach().split(sent)):
        rows[index, : len(part)] = part
    swapped = torch.from_dlpack(dist.alltoall(rows, group=group)).to(tensor.dtype)
    received = torch.cat([part[:length] for part, length in zip(swapped, counts, strict=True)])
    return received if splits is None else (received, torch.tensor(counts))


def reducescatter(
    tensor: Any,
    name: str | None = None,
    compression: Any = Compression.none,
    op: str = Average,
    process_set: ProcessSet | None = None,
) -> Any:
    """Reduce over the ranks and return this rank's rows; lower ranks get any extra rows."""
    group = group_of(process_set)
    packed, context = compression.compress(tensor.detach())
    summed = _reduce(packed.clone(memory_format=torch.contiguous_format), op, name, group)
    ranks = dist.size(group)
    each, rest = divmod(len(summed), ranks)
    lengths = [each + (index < rest) for index in range(ranks)]
    return compression.decompress(summed.split(lengths)[dist.rank(group)].clone(), context)


def adasum(tensors: Sequence[Any], group: Any = None) -> None:
    """Combine each tensor across the ranks with Adasum, in place.

    Args:
        tensors: The same number of tensors, with the same shapes, on all ranks.
        group: The participating ranks; None for all.

    Raises:
        CollectiveError: The number of ranks is not a power of two.
    """
    ranks, rank = dist.size(group), dist.rank(group)
    if ranks & (ranks - 1):
        raise CollectiveError(
            f"Adasum requires a number of ranks that is a power of two, got {ranks} ranks",
            remedy="use 2, 4, 8, ... ranks, or op=Average",
        )
    flat = torch.cat([tensor.detach().reshape(-1).double() for tensor in tensors])
    sizes = [tensor.numel() for tensor in tensors]
    other, distance = torch.empty_like(flat), 1
    while distance < ranks:
        _exchange(flat, other, rank ^ distance, rank, group)
        for local, remote in zip(flat.split(sizes), other.split(sizes), strict=True):
            _combine(local, remote)
        distance *= 2
    for tensor, part in zip(tensors, flat.split(sizes), strict=True):
        tensor.copy_(part.reshape(tensor.shape))


def _exchange(flat: Any, other: Any, partner: int, rank: int, group: Any) -> None:
    """Swap vectors with a partner. The lower rank sends first, to avoid a deadlock."""
    if rank < partner:
        dist.send(flat, partner, group=group)
    dist.recv(other, partner, group=group)
    if rank > partner:
        dist.send(flat, partner, group=group)


def _combine(a: Any, b: Any) -> None:
    """Store the Adasum of `a` and `b` in `a`. The result is bitwise symmetric in its arguments."""
    common, ours, theirs = (float(x @ y) for x, y in ((a, b), (a, a), (b, b)))
    a.mul_(1 - common / (2 * ours) if ours else 1.0)
    a.add_(b * (1 - common / (2 * theirs) if theirs else 1.0))


class _Several(Handle):
    """The combined handle of several operations, whose result is a list of tensors."""

    __slots__ = ("_handles",)

    def __init__(self, handles: Sequence[Handle]) -> None:
        self._handles = handles

    def done(self) -> bool:
        return all(handle.done() for handle in self._handles)

    def wait(self) -> list[Any]:
        return [handle.wait() for handle in self._handles]


def grouped_allreduce_async(tensors: Sequence[Any], *args: Any, **options: Any) -> Handle:
    """Start an `allreduce` of each tensor; `synchronize(handle)` returns a list."""
    return _Several([allreduce_async(tensor, *args, **options) for tensor in tensors])


def grouped_allreduce_async_(tensors: Sequence[Any], *args: Any, **options: Any) -> Handle:
    """Start an in-place `allreduce` of each tensor, and return one handle."""
    return _Several([allreduce_async_(tensor, *args, **options) for tensor in tensors])


def grouped_allgather_async(tensors: Sequence[Any], *args: Any, **options: Any) -> Handle:
    """Run `allgather` on each tensor; `synchronize(handle)` returns a list."""
    return _Several([allgather_async(tensor, *args, **options) for tensor in tensors])


def alltoall_async(tensor: Any, *args: Any, **options: Any) -> Handle:
    """Run `alltoall`; `synchronize(handle)` returns the result."""
    return Later(None, alltoall(tensor, *args, **options))


def reducescatter_async(tensor: Any, *args: Any, **options: Any) -> Handle:
    """Run `reducescatter`; `synchronize(handle)` returns the result."""
    return Later(None, reducescatter(tensor, *args, **options))


def grouped_reducescatter(tensors: Sequence[Any], *args: Any, **options: Any) -> list[Any]:
    """Run `reducescatter` on each tensor and return the results."""
    return [reducescatter(tensor, *args, **options) for tensor in tensors]


def grouped_reducescatter_async(tensors: Sequence[Any], *args: Any, **options: Any) -> Handle:
    """Run `reducescatter` on each tensor; `synchronize(handle)` returns a list."""
    return _Several([reducescatter_async(tensor, *args, **options) for tensor in tensors])
