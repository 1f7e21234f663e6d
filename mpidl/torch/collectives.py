"""Operations on several tensors, and those whose result is taken later, by the names of Horovod."""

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
    """What is meant by the older argument `average` and by `op`."""
    if average is not None and op is not None:
        raise CollectiveError("both average and op are given", remedy="pass op only")
    if average is not None:
        return Average if average else Sum
    return op or Average


def _reduce(tensor: Any, op: str, name: str | None, group: Any) -> Any:
    """In place; returns the tensor."""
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
    """The gradient of a sum over the ranks is the sum of theirs."""

    @staticmethod
    def forward(ctx: Any, tensor: Any, op: str, name: str | None, group: Any) -> Any:
        """A new tensor."""
        ctx.op, ctx.group = op, group
        return _reduce(tensor.clone(memory_format=torch.contiguous_format), op, name, group)

    @staticmethod
    def backward(ctx: Any, dy: Any) -> Any:
        """The same operation on gradients."""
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
    """Mean, sum or another operation over the ranks, as a new tensor.

    Args:
        tensor: A tensor of equal shape and dtype on all ranks.
        average: Older way to say op=Average or op=Sum.
        name: For messages.
        compression: What is sent.
        op: Average (the default), Sum, Min, Max, Product or Adasum.
        prescale_factor: Multiplied with before.
        postscale_factor: Multiplied with afterwards.
        process_set: The ranks; None: all.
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
    """As `allreduce`, in place."""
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
    """As `allreduce_`; `synchronize(handle)` waits and returns the tensor."""
    group, chosen = group_of(process_set), _operation(average, op)
    plain = prescale_factor == postscale_factor == 1 and chosen != Adasum
    if plain and tensor.is_floating_point() and not resolve_group(group).joinable:
        own = tensor.detach()
        return Later(
            dist.all_reduce(own, chosen, group=group, async_op=True, name=name or ""), tensor
        )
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
    """As `allreduce`; `synchronize(handle)` waits and returns the new tensor."""
    own = tensor.detach().clone(memory_format=torch.contiguous_format)
    factors = prescale_factor, postscale_factor
    return allreduce_async_(own, average, name, op, *factors, process_set)


class Later(Handle):
    """An operation in progress that gives a tensor.

    Args:
        handle: What it waits for; None: it is over.
        tensor: What it gives.
    """

    __slots__ = ("_handle", "_tensor")

    def __init__(self, handle: Handle | None, tensor: Any) -> None:
        self._handle, self._tensor = handle, tensor

    def done(self) -> bool:
        """Whether `wait` would return at once."""
        return self._handle is None or self._handle.done()

    def wait(self) -> Any:
        """The tensor."""
        if self._handle is not None:
            self._handle.wait()
        return self._tensor


def poll(handle: Handle) -> bool:
    """Whether an operation is over."""
    return handle.done()


def synchronize(handle: Handle) -> Any:
    """Wait for an operation; returns its result."""
    return handle.wait()


def grouped_allreduce(tensors: Sequence[Any], *args: Any, **options: Any) -> list[Any]:
    """`allreduce` of several tensors."""
    return [allreduce(tensor, *args, **options) for tensor in tensors]


def grouped_allreduce_(tensors: Sequence[Any], *args: Any, **options: Any) -> list[Any]:
    """`allreduce_` of several tensors."""
    return [allreduce_(tensor, *args, **options) for tensor in tensors]


def _lengths(tensor: Any, group: Any) -> list[int]:
    """How many rows each rank has."""
    own = torch.tensor([tensor.shape[0] if tensor.dim() else 1])
    return [int(one) for one in dist.all_gather(own, group=group).reshape(-1)]


class _AllGather(torch.autograd.Function):  # type: ignore[misc]
    """Rows of all ranks; each gets the gradients of its own."""

    @staticmethod
    def forward(ctx: Any, tensor: Any, group: Any) -> Any:
        """Rows in the order of the ranks, which may have unlike many."""
        rows = tensor.detach().reshape(-1, *tensor.shape[1:]) if tensor.dim() else tensor.view(1)
        lengths = _lengths(rows, group)
        ctx.group, ctx.lengths = group, lengths
        padded = rows.new_zeros((max(lengths), *rows.shape[1:]))
        padded[: len(rows)] = rows
        every = torch.from_dlpack(dist.all_gather(padded, group=group)).to(rows.dtype)
        return torch.cat([part[:length] for part, length in zip(every, lengths, strict=True)])

    @staticmethod
    def backward(ctx: Any, dy: Any) -> Any:
        """The sum over the ranks, of the rows that are this one's."""
        batch_weights.record_collective("allgather")
        summed = _reduce(dy.contiguous().clone(), Sum, None, ctx.group)
        return summed.split(ctx.lengths)[dist.rank(ctx.group)], None


def allgather(tensor: Any, name: str | None = None, process_set: ProcessSet | None = None) -> Any:
    """The tensors of all ranks joined along their first axis, which may differ in length."""
    return _AllGather.apply(torch.as_tensor(tensor), group_of(process_set))


def grouped_allgather(tensors: Sequence[Any], *args: Any, **options: Any) -> list[Any]:
    """`allgather` of several tensors."""
    return [allgather(tensor, *args, **options) for tensor in tensors]


def allgather_async(
    tensor: Any, name: str | None = None, process_set: ProcessSet | None = None
) -> Handle:
    """As `allgather`; `synchronize(handle)` returns the tensor."""
    return Later(None, allgather(tensor, name, process_set))


class _Broadcast(torch.autograd.Function):  # type: ignore[misc]
    """One rank's tensor; that rank gets the gradients of all."""

    @staticmethod
    def forward(ctx: Any, tensor: Any, root: int, group: Any) -> Any:
        """A new tensor."""
        ctx.root, ctx.group = root, group
        made = tensor.detach().clone(memory_format=torch.contiguous_format)
        return dist.broadcast(made, root, group=group)

    @staticmethod
    def backward(ctx: Any, dy: Any) -> Any:
        """Zeros on other ranks."""
        batch_weights.record_collective("broadcast")
        summed = _reduce(dy.contiguous().clone(), Sum, None, ctx.group)
        own = dist.rank(ctx.group) == ctx.root
        return summed if own else torch.zeros_like(summed), None, None


def broadcast(
    tensor: Any, root_rank: int, name: str | None = None, process_set: ProcessSet | None = None
) -> Any:
    """The tensor of one rank, as a new one on all."""
    return _Broadcast.apply(torch.as_tensor(tensor), root_rank, group_of(process_set))


def broadcast_(
    tensor: Any, root_rank: int, name: str | None = None, process_set: ProcessSet | None = None
) -> Any:
    """As `broadcast`, in place."""
    dist.broadcast(tensor.detach(), root_rank, group=group_of(process_set))
    return tensor


def broadcast_async_(
    tensor: Any, root_rank: int, name: str | None = None, process_set: ProcessSet | None = None
) -> Handle:
    """As `broadcast_`; `synchronize(handle)` waits and returns the tensor."""
    group = group_of(process_set)
    handle = dist.broadcast(tensor.detach(), root_rank, group=group, async_op=True)
    return Later(handle, tensor)


def broadcast_async(
    tensor: Any, root_rank: int, name: str | None = None, process_set: ProcessSet | None = None
) -> Handle:
    """As `broadcast`; `synchronize(handle)` waits and returns the new tensor."""
    return broadcast_async_(tensor.detach().clone(), root_rank, name, process_set)


def alltoall(
    tensor: Any,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet | None = None,
) -> Any:
    """Rows for each rank, exchanged for those that the others have for this one.

    Args:
        tensor: (n, ...), the rows for rank 0 first.
        splits: How many rows are for each rank; None: equally many.
        name: For messages.
        process_set: The ranks; None: all.

    Returns:
        The rows that this rank has got, in the order of the senders; with `splits` also how many
        of each.
    """
    group = group_of(process_set)
    ranks = dist.size(group)
    if splits is None and len(tensor) % ranks:
        raise CollectiveError(
            f"alltoall cannot divide {len(tensor)} rows among {ranks} ranks", remedy="pass splits"
        )
    sent = [len(tensor) // ranks] * ranks if splits is None else [int(one) for one in splits]
    if len(sent) != ranks or sum(sent) != len(tensor) or min(sent) < 0:
        raise CollectiveError(
            f"splits {sent} do not divide {len(tensor)} rows among {ranks} ranks",
            remedy="give a number of rows for each rank",
        )
    table = torch.from_dlpack(dist.all_gather(torch.tensor(sent), group=group))
    got = [int(one) for one in table[:, dist.rank(group)]]
    longest = max(int(table.max()), 1)
    rows = tensor.detach().new_zeros((ranks, longest, *tensor.shape[1:]))
    for index, part in enumerate(tensor.detach().split(sent)):
        rows[index, : len(part)] = part
    swapped = torch.from_dlpack(dist.alltoall(rows, group=group)).to(tensor.dtype)
    received = torch.cat([part[:length] for part, length in zip(swapped, got, strict=True)])
    return received if splits is None else (received, torch.tensor(got))


def reducescatter(
    tensor: Any,
    name: str | None = None,
    compression: Any = Compression.none,
    op: str = Average,
    process_set: ProcessSet | None = None,
) -> Any:
    """The mean or sum over the ranks, of which each gets some rows: the first ones may get more."""
    group = group_of(process_set)
    packed, context = compression.compress(tensor.detach())
    summed = _reduce(packed.clone(memory_format=torch.contiguous_format), op, name, group)
    ranks = dist.size(group)
    each, rest = divmod(len(summed), ranks)
    lengths = [each + (index < rest) for index in range(ranks)]
    return compression.decompress(summed.split(lengths)[dist.rank(group)].clone(), context)


def adasum(tensors: Sequence[Any], group: Any = None) -> None:
    """Combine each tensor with those of the other ranks, in place.

    Args:
        tensors: Equal in number and shape on all ranks.
        group: The ranks; None: all.

    Raises:
        CollectiveError: They are no power of two.
    """
    ranks, own = dist.size(group), dist.rank(group)
    if ranks & (ranks - 1):
        raise CollectiveError(
            f"Adasum combines pairs, but there are {ranks} ranks",
            remedy="use 2, 4, 8, ... ranks, or op=Average",
        )
    flat = torch.cat([tensor.detach().reshape(-1).double() for tensor in tensors])
    other, distance = torch.empty_like(flat), 1
    while distance < ranks:
        _exchange(flat, other, own ^ distance, own, group)
        sizes = [tensor.numel() for tensor in tensors]
        for mine, theirs in zip(flat.split(sizes), other.split(sizes), strict=True):
            _combine(mine, theirs)
        distance *= 2
    for tensor, part in zip(
        tensors, flat.split([tensor.numel() for tensor in tensors]), strict=True
    ):
        tensor.copy_(part.reshape(tensor.shape))


def _exchange(flat: Any, other: Any, partner: int, own: int, group: Any) -> None:
    """Get the partner's vector; one sends first, the other receives."""
    if own < partner:
        dist.send(flat, partner, group=group)
    dist.recv(other, partner, group=group)
    if own > partner:
        dist.send(flat, partner, group=group)


def _combine(a: Any, b: Any) -> None:
    """Both ranks of a pair get the same bits."""
    common, ours, theirs = (float(x @ y) for x, y in ((a, b), (a, a), (b, b)))
    a.mul_(1 - common / (2 * ours) if ours else 1.0)
    a.add_(b * (1 - common / (2 * theirs) if theirs else 1.0))


class _Several(Handle):
    """Operations in progress that give a tensor each.

    Args:
        handles: One for each.
    """

    __slots__ = ("_handles",)

    def __init__(self, handles: Sequence[Handle]) -> None:
        self._handles = handles

    def done(self) -> bool:
        """Whether `wait` would return at once."""
        return all(handle.done() for handle in self._handles)

    def wait(self) -> list[Any]:
        """The tensors."""
        return [handle.wait() for handle in self._handles]


def grouped_allreduce_async(tensors: Sequence[Any], *args: Any, **options: Any) -> Handle:
    """`allreduce_async` of several tensors; `synchronize(handle)` returns the new ones."""
    return _Several([allreduce_async(tensor, *args, **options) for tensor in tensors])


def grouped_allreduce_async_(tensors: Sequence[Any], *args: Any, **options: Any) -> Handle:
    """`allreduce_async_` of several tensors; `synchronize(handle)` returns them."""
    return _Several([allreduce_async_(tensor, *args, **options) for tensor in tensors])


def grouped_allgather_async(tensors: Sequence[Any], *args: Any, **options: Any) -> Handle:
    """`allgather_async` of several tensors; `synchronize(handle)` returns the new ones."""
    return _Several([allgather_async(tensor, *args, **options) for tensor in tensors])


def alltoall_async(tensor: Any, *args: Any, **options: Any) -> Handle:
    """As `alltoall`; `synchronize(handle)` returns the result."""
    return Later(None, alltoall(tensor, *args, **options))


def reducescatter_async(tensor: Any, *args: Any, **options: Any) -> Handle:
    """As `reducescatter`; `synchronize(handle)` returns the tensor."""
    return Later(None, reducescatter(tensor, *args, **options))


def grouped_reducescatter(tensors: Sequence[Any], *args: Any, **options: Any) -> list[Any]:
    """`reducescatter` of several tensors."""
    return [reducescatter(tensor, *args, **options) for tensor in tensors]


def grouped_reducescatter_async(tensors: Sequence[Any], *args: Any, **options: Any) -> Handle:
    """`reducescatter_async` of several tensors; `synchronize(handle)` returns the new ones."""
    return _Several([reducescatter_async(tensor, *args, **options) for tensor in tensors])
