"""Horovod's collectives for PyTorch tensors.

The ranks' calls are matched by `name`, or by their order if they have none. The blocking,
out-of-place collectives are differentiable, with the gradients that Horovod defines.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any

import torch

from mpidl import distributed as dist
from mpidl.base.patches import private
from mpidl.distributed import Handle, ProcessGroup
from mpidl.distributed.groups import resolve_group
from mpidl.distributed.negotiation import CallRequest, synchronize_ranks
from mpidl.torch.batches.weights import batch_weights
from mpidl.torch.compression import Compression
from mpidl.torch.horovod.calls import (
    Factors,
    Later,
    submit_allgather,
    submit_alltoall,
    submit_broadcast,
    submit_reduction,
)
from mpidl.torch.horovod.errors import InvalidArgumentError, with_horovod_errors
from mpidl.torch.horovod.runners import (
    ALLGATHER,
    ALLREDUCE,
    ALLTOALL,
    BROADCAST,
    REDUCESCATTER,
    Adasum,
    Average,
    Max,
    Min,
    Product,
    Sum,
)
from mpidl.torch.ranks import ProcessSet, group_of

__all__ = ["Adasum", "Average", "Max", "Min", "Product", "Sum"]

_Map = Callable[[Sequence[Any]], Sequence[Any]]
_first = itemgetter(0)


class _Differentiable(torch.autograd.Function):  # type: ignore[misc]
    """An autograd function that runs one collective forward and another one backward."""

    @staticmethod
    def forward(ctx: Any, kind: str, forward: _Map, backward: _Map, *tensors: Any) -> Any:
        ctx.kind, ctx.gradient = kind, backward
        return tuple(forward(tensors))

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        batch_weights.record_collective(ctx.kind)
        return None, None, None, *ctx.gradient(gradients)


@with_horovod_errors
def _apply(
    kind: str,
    forward: _Map,
    backward: _Map,
    tensors: Sequence[Any],
    compression: Any = Compression.none,
) -> list[Any]:
    """Compress the tensors, run a blocking collective, and record it for autograd if required."""
    # `as_tensor` would move a tensor to the device of `torch.set_default_device`.
    given = (tensor if torch.is_tensor(tensor) else torch.as_tensor(tensor) for tensor in tensors)
    pairs = [compression.compress(tensor) for tensor in given]
    packed = [tensor for tensor, _ in pairs]
    if any(tensor.requires_grad for tensor in packed):
        results = _Differentiable.apply(kind, forward, backward, *packed)
    else:
        results = forward(packed)
    return [
        compression.decompress(t, context) for t, (_, context) in zip(results, pairs, strict=True)
    ]


def _operation(average: bool | None, op: str | None) -> str:
    """Return the reduction selected by `op` or by the legacy argument `average`."""
    if average is not None and op is not None:
        raise InvalidArgumentError("average and op cannot both be given", remedy="pass op only")
    if average is not None:
        return Average if average else Sum
    return op or Average


@with_horovod_errors
def poll(handle: Handle) -> bool:
    """Return whether an asynchronous operation has completed."""
    return dist.poll(handle)


@with_horovod_errors
def synchronize(handle: Handle) -> Any:
    """Wait for an asynchronous operation and return its result.

    Raises:
        HorovodInternalError: On all ranks, if their calls do not match.
    """
    return dist.synchronize(handle)


@with_horovod_errors
def barrier(process_set: ProcessSet | None = None, *, group: ProcessGroup | None = None) -> None:
    """Block until every rank has called this function or `join`.

    Args:
        process_set: The participating ranks; None for all.
        group: A group of `mpidl.distributed`, instead of a process set.
    """
    members = resolve_group(group or group_of(process_set))
    synchronize_ranks(members, CallRequest("barrier", allows_join=True))


# --- allreduce ---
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
    """Reduce a tensor over the ranks and return the result as a new tensor of the same dtype.

    The gradient is the same all-reduce of the ranks' output gradients.

    Args:
        tensor: A tensor with the same shape and dtype on all ranks.
        average: Legacy form of op=Average (True) or op=Sum (False).
        name: Identifies the call on all ranks. Without a name, calls are matched by their order.
        compression: The compressor applied before sending.
        op: Average (the default), Sum, Min, Max, Product or Adasum.
        prescale_factor: Multiplies the tensor before the reduction.
        postscale_factor: Multiplies the result. Integers are rounded toward zero.
        process_set: The participating ranks; None for all.

    Raises:
        HorovodInternalError: On all ranks, if their arguments differ or are invalid.
    """
    batch_weights.calls.add("allreduce")
    factors = prescale_factor, postscale_factor
    return _allreduce([tensor], average, name, compression, op, *factors, process_set)[0]


def _allreduce(
    tensors: Sequence[Any],
    average: bool | None = None,
    name: str | None = None,
    compression: Any = Compression.none,
    op: str | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet | None = None,
) -> list[Any]:
    chosen, factors = _operation(average, op), (prescale_factor, postscale_factor)
    return _apply(
        ALLREDUCE,
        lambda xs: submit_reduction(ALLREDUCE, xs, name, chosen, factors, process_set).wait(),
        lambda dys: _allreduce(dys, None, None, Compression.none, chosen, *factors, process_set),
        tensors,
        compression,
    )


def _submit_allreduce(
    in_place: bool,
    tensors: Sequence[Any],
    average: bool | None = None,
    name: str | None = None,
    op: str | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet | None = None,
) -> Any:
    chosen, factors = _operation(average, op), (prescale_factor, postscale_factor)
    return submit_reduction(
        ALLREDUCE, tensors, name, chosen, factors, process_set, in_place=in_place
    )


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
    factors = prescale_factor, postscale_factor
    return grouped_allreduce_([tensor], average, name, op, *factors, process_set)[0]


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
    options = average, name, op, prescale_factor, postscale_factor, process_set
    return Later(_submit_allreduce(False, [tensor], *options), _first)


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
    options = average, name, op, prescale_factor, postscale_factor, process_set
    return Later(_submit_allreduce(True, [tensor], *options), lambda _: tensor)


def grouped_allreduce(tensors: Sequence[Any], *args: Any, **options: Any) -> list[Any]:
    """Run `allreduce` on several tensors in one call, and return the results."""
    return _allreduce(tensors, *args, **options)


@with_horovod_errors
def grouped_allreduce_(tensors: Sequence[Any], *args: Any, **options: Any) -> list[Any]:
    """Run `allreduce_` on several tensors in one call, and return the tensors."""
    tensors = list(tensors)
    _submit_allreduce(True, tensors, *args, **options).wait()
    return tensors


def grouped_allreduce_async(tensors: Sequence[Any], *args: Any, **options: Any) -> Handle:
    """Start an `allreduce` of several tensors; `synchronize(handle)` returns a list."""
    return Later(_submit_allreduce(False, list(tensors), *args, **options), list)


def grouped_allreduce_async_(tensors: Sequence[Any], *args: Any, **options: Any) -> Handle:
    """Start an in-place `allreduce` of several tensors; `synchronize(handle)` returns a list."""
    given = list(tensors)
    return Later(_submit_allreduce(True, given, *args, **options), lambda _: given)


def sparse_allreduce_async(
    tensor: Any, name: str | None, op: str, process_set: ProcessSet | None = None
) -> Callable[[], Any]:
    """Start the sum or average of a sparse COO tensor over the ranks.

    Returns:
        A function that waits for the result and returns it as an uncoalesced sparse tensor.
    """
    if op not in (Average, Sum) or getattr(tensor, "layout", None) != torch.sparse_coo:
        raise InvalidArgumentError(
            "sparse_allreduce_async requires a sparse COO tensor, and op=Average or op=Sum",
            remedy="pass tensor.to_sparse(), or use allreduce_async for a dense tensor",
        )

    def assemble(results: list[Any]) -> Any:
        indices, values, _ = _gathered(results)
        values = values / dist.size(group_of(process_set)) if op == Average else values
        return torch.sparse_coo_tensor(indices.T, values, tensor.shape, check_invariants=False)

    # The third tensor is empty; it makes the ranks compare their dense shapes.
    values = private.sparse_values(tensor)
    parts = [private.sparse_indices(tensor).T, values, values.new_empty(0, *tensor.shape)]
    return Later(submit_allgather(parts, name and f"{name}.sparse", process_set), assemble).wait


# --- allgather ---
def _gathered(results: list[Any]) -> list[Any]:
    return [whole for whole, _ in results]


def allgather(tensor: Any, name: str | None = None, process_set: ProcessSet | None = None) -> Any:
    """Concatenate the tensors of all ranks along the first axis, whose length may differ.

    The gradient is this rank's rows of the average of the ranks' output gradients.
    """
    return _allgather([tensor], name, process_set)[0]


def _allgather(
    tensors: Sequence[Any], name: str | None = None, process_set: ProcessSet | None = None
) -> list[Any]:
    local_parts: list[tuple[int, Any]] = []  # the first row and the shape of each local tensor

    def forward(inputs: Sequence[Any]) -> list[Any]:
        results = submit_allgather(inputs, name, process_set).wait()
        local_parts.extend((start, x.shape) for (_, start), x in zip(results, inputs, strict=True))
        return _gathered(results)

    def backward(gradients: Sequence[Any]) -> list[Any]:
        means = _allreduce(gradients, process_set=process_set)
        return [
            mean.narrow(0, start, shape[0]) if shape else mean[start]
            for mean, (start, shape) in zip(means, local_parts, strict=True)
        ]

    return _apply(ALLGATHER, forward, backward, tensors)


def allgather_async(
    tensor: Any, name: str | None = None, process_set: ProcessSet | None = None
) -> Handle:
    """Start an `allgather`; `synchronize(handle)` returns the result."""
    return Later(submit_allgather([tensor], name, process_set), lambda done: _gathered(done)[0])


def grouped_allgather(tensors: Sequence[Any], *args: Any, **options: Any) -> list[Any]:
    """Run `allgather` on several tensors in one call, and return the results."""
    return _allgather(tensors, *args, **options)


def grouped_allgather_async(tensors: Sequence[Any], *args: Any, **options: Any) -> Handle:
    """Start an `allgather` of several tensors; `synchronize(handle)` returns a list."""
    return Later(submit_allgather(list(tensors), *args, **options), _gathered)


# --- broadcast ---
def broadcast(
    tensor: Any, root_rank: int, name: str | None = None, process_set: ProcessSet | None = None
) -> Any:
    """Return a copy of the tensor of `root_rank` on all ranks.

    The gradient is the average of the ranks' output gradients on the root, and zero elsewhere.

    Args:
        root_rank: The `rank()` of the source, also within a process set.
    """

    def forward(inputs: Sequence[Any]) -> Any:
        return submit_broadcast(inputs[0], root_rank, name, process_set).wait()

    def backward(gradients: Sequence[Any]) -> list[Any]:
        [mean] = _allreduce(gradients, process_set=process_set)
        return [mean if dist.rank() == root_rank else mean.zero_()]

    return _apply(BROADCAST, forward, backward, [tensor])[0]


@with_horovod_errors
def broadcast_(
    tensor: Any, root_rank: int, name: str | None = None, process_set: ProcessSet | None = None
) -> Any:
    """Run `broadcast` in place and return the tensor."""
    submit_broadcast(tensor, root_rank, name, process_set, in_place=True).wait()
    return tensor


def broadcast_async(
    tensor: Any, root_rank: int, name: str | None = None, process_set: ProcessSet | None = None
) -> Handle:
    """Start a `broadcast`; `synchronize(handle)` returns a new tensor."""
    return Later(submit_broadcast(tensor, root_rank, name, process_set), _first)


def broadcast_async_(
    tensor: Any, root_rank: int, name: str | None = None, process_set: ProcessSet | None = None
) -> Handle:
    """Start an in-place `broadcast`; `synchronize(handle)` returns the tensor."""
    call = submit_broadcast(tensor, root_rank, name, process_set, in_place=True)
    return Later(call, lambda _: tensor)


# --- alltoall ---
def alltoall(
    tensor: Any,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet | None = None,
) -> Any:
    """Send a slice of the first axis to each rank, and receive a slice from each rank.

    The gradient of each row is sent back to the rank that the row came from.

    Args:
        tensor: Shape (n, ...), with the rows for rank 0 first.
        splits: The number of rows for each rank; None for an even split.
        name: Identifies the call on all ranks.
        process_set: The participating ranks; None for all.

    Returns:
        The received rows in rank order. If `splits` is given, also the number of rows from each
        rank, as an int32 tensor.
    """
    counts, rows = None, 0

    def forward(inputs: Sequence[Any]) -> list[Any]:
        nonlocal counts, rows
        [(received, counts)] = submit_alltoall(inputs[0], splits, name, process_set).wait()
        rows = len(inputs[0])
        return [received]

    def backward(gradients: Sequence[Any]) -> list[Any]:
        sent, _ = alltoall(gradients[0], counts, process_set=process_set)
        unsent = sent.new_zeros((rows - len(sent), *sent.shape[1:]))
        return [torch.cat([sent, unsent]) if len(unsent) else sent]

    [received] = _apply(ALLTOALL, forward, backward, [tensor])
    return received if splits is None else (received, torch.clone(counts))


def alltoall_async(tensor: Any, *args: Any, **options: Any) -> Handle:
    """Start an `alltoall`; `synchronize(handle)` returns the rows and the count from each rank."""
    return Later(submit_alltoall(tensor, *args, **options), _first)


# --- reducescatter ---
def reducescatter(
    tensor: Any,
    name: str | None = None,
    compression: Any = Compression.none,
    op: str = Average,
    process_set: ProcessSet | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Any:
    """Reduce over the ranks and return this rank's rows; lower ranks get any extra rows.

    The gradient is the concatenation of the ranks' output gradients, multiplied by the scale
    factors and, for op=Sum, by the number of ranks. The arguments are described in `allreduce`.
    """
    factors = prescale_factor, postscale_factor
    return _reducescatter([tensor], name, compression, op, process_set, *factors)[0]


def _reducescatter(
    tensors: Sequence[Any],
    name: str | None = None,
    compression: Any = Compression.none,
    op: str = Average,
    process_set: ProcessSet | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> list[Any]:
    factors: Factors = prescale_factor, postscale_factor

    def forward(inputs: Sequence[Any]) -> Any:
        return submit_reduction(REDUCESCATTER, inputs, name, op, factors, process_set).wait()

    def backward(gradients: Sequence[Any]) -> list[Any]:
        if op not in (Average, Sum):
            raise InvalidArgumentError(
                f"reducescatter ({op}) has no gradient", remedy="detach() first"
            )
        ranks = dist.size(group_of(process_set)) if op == Sum else 1
        factor = ranks * prescale_factor * postscale_factor
        return _allgather([gradient * factor for gradient in gradients], None, process_set)

    return _apply(REDUCESCATTER, forward, backward, tensors, compression)


def _submit_reducescatter(
    tensors: Sequence[Any],
    name: str | None = None,
    op: str = Average,
    process_set: ProcessSet | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Any:
    factors = prescale_factor, postscale_factor
    return submit_reduction(REDUCESCATTER, tensors, name, op, factors, process_set)


def reducescatter_async(tensor: Any, *args: Any, **options: Any) -> Handle:
    """Start a `reducescatter`; `synchronize(handle)` returns the result.

    The other arguments are `name`, `op`, `process_set`, `prescale_factor` and `postscale_factor`.
    """
    return Later(_submit_reducescatter([tensor], *args, **options), _first)


def grouped_reducescatter(tensors: Sequence[Any], *args: Any, **options: Any) -> list[Any]:
    """Run `reducescatter` on several tensors in one call, and return the results."""
    return _reducescatter(tensors, *args, **options)


def grouped_reducescatter_async(tensors: Sequence[Any], *args: Any, **options: Any) -> Handle:
    """Run `reducescatter_async` on several tensors; `synchronize(handle)` returns a list."""
    return Later(_submit_reducescatter(tensors, *args, **options), list)
