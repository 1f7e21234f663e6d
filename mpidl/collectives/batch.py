"""A differentiable all-gather, for PyTorch losses that couple the samples of a batch."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Any

from mpidl.collectives.api import Ranks, all_reduce
from mpidl.collectives.group import get_complete_group
from mpidl.collectives.rows import all_gather_rows
from mpidl.comm import objects

if TYPE_CHECKING:
    from torch import Tensor


class AveragingWeight:
    """The factor of this rank's gradients in their average, which `mpidl.torch` provides.

    It is not 1 if a batch is split unevenly, and is 0 on a rank that has only a padding sample.
    """

    read: Callable[[], float] = staticmethod(lambda: 1.0)


def all_gather_batch(tensor: Tensor, *, comm: Ranks) -> Tensor:
    """Concatenate the ranks' parts of a batch, and pass gradients back to them. Collective.

    The backward pass is the adjoint: each rank gets its rows of the sum of all ranks' gradients.
    If every rank computes the same loss from the result, and the gradients of the parameters are
    averaged, these equal the gradients of one process. Under `use_all_ranks`, that also holds for
    batches that the number of ranks does not divide.

    Args:
        tensor: A PyTorch tensor (n, ...). Each rank has its own n.
        comm: An mpi4py communicator, a `Context` or a `Group`.

    Raises:
        CollectiveError: On every rank, if the dtypes or the shapes of a row differ.

    Example:
        >>> import torch
        >>> import mpidl
        >>> errors = torch.tensor([3.0, 3.0], requires_grad=True)
        >>> whole = mpidl.collectives.all_gather_batch(errors, comm=mpidl.init())
        >>> whole.square().mean().sqrt().backward()  # the RMSE of the global batch
        >>> errors.grad.tolist()
        [0.5, 0.5]
    """
    return _define_function().apply(tensor, comm, AveragingWeight.read())


@cache
def _define_function() -> Any:
    """Return the autograd function. This package does not import PyTorch before it is used."""
    import torch

    class _GatherBatch(torch.autograd.Function):  # type: ignore[misc]
        @staticmethod
        def forward(ctx: Any, tensor: Tensor, comm: Ranks, weight: float) -> Tensor:
            group = get_complete_group(comm)
            local = tensor.detach() if weight else tensor.detach()[:0]
            whole = all_gather_rows(local, comm=group)
            start = sum(objects.allgather(group.comm, len(local), int)[: group.rank])
            ctx.group, ctx.weight = group, weight
            ctx.rows, ctx.shape = slice(start, start + len(local)), tensor.shape
            return whole

        @staticmethod
        @torch.autograd.function.once_differentiable  # type: ignore[untyped-decorator]
        def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
            total = gradient.to(torch.promote_types(gradient.dtype, torch.float32)) * ctx.weight
            all_reduce(total, comm=ctx.group, name="all_gather_batch")
            local = total[ctx.rows] / ctx.weight if ctx.weight else total.new_zeros(ctx.shape)
            return local.to(gradient.dtype), None, None

    return _GatherBatch
