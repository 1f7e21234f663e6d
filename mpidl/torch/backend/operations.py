"""Blocking collectives on tensors of any dtype, shape and device. P is the number of ranks.

Each collective first checks that all ranks passed matching arguments, and raises on all ranks if
they did not. The caller must validate the local arguments, and must call these functions inside
`StreamOrder.entered` for accelerator tensors.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce as fold
from hashlib import blake2b
from typing import Any

import numpy as np
import torch

from mpidl import collectives
from mpidl.adapter.tensors import assign
from mpidl.collectives import Group, checks
from mpidl.collectives.api import shares_blocks
from mpidl.collectives.dispatch import goes_by_nccl
from mpidl.collectives.transfer import transfer_all
from mpidl.comm import objects
from mpidl.comm.activity import CollectiveCall
from mpidl.distributed.arrays import FlatBuffer, TensorBuffer, all_reduce_grouped
from mpidl.distributed.devices import device_like, uses_nccl
from mpidl.torch.backend.tensors import ELEMENTS, ProcessGroupError, is_integral

BITWISE = {"band": torch.bitwise_and, "bor": torch.bitwise_or, "bxor": torch.bitwise_xor}
LOGICAL = {"sum": "max", "product": "min"}  # reductions of booleans
CHUNK = 4 << 20  # bytes that a reduce-scatter copies at a time, so that they stay in the cache
EXCHANGE_TAG = 1  # below the tags of collectives


def compare_calls(group: Group, what: str, detail: str = "", array: Any = None) -> None:
    """Check that `what`, `detail` and the size of `array` are equal on all ranks. Collective.

    NCCL calls are compared only with MPIDL_GUARD=on, because comparing blocks the host.
    """
    if group.guard == "off" or group.size == 1:
        return
    if type(array) is not np.ndarray and group.guard != "on" and goes_by_nccl(array, group):
        return
    with group.during(what, array, "", detail):
        checks.agreement(group, array)


def _elementwise(op: str, dtype: Any) -> str:
    """Return the reduction to use for `op`; for booleans, sum is max and product is min."""
    return LOGICAL.get(op, op) if dtype is torch.bool else op


def _is_composed(op: str, tensor: Any) -> bool:
    """Return whether a reduction is bitwise or an integer mean, which only `all_reduce` has."""
    return op in BITWISE or (op == "mean" and is_integral(tensor))


def all_reduce(group: Group, tensor: Any, op: str) -> None:
    """Reduce a tensor over all ranks in place.

    Args:
        op: "sum", "mean", "product", "min", "max", or a key of `BITWISE`. The mean of integers is
            rounded toward zero, as with NCCL.
    """
    if tensor.is_sparse:
        _all_reduce_sparse(group, tensor)
    elif op in BITWISE:
        compare_calls(group, "all_reduce", op)
        stacked = tensor.new_empty((group.size, *tensor.shape))
        all_gather(group, stacked, tensor)
        assign(tensor, fold(BITWISE[op], stacked.unbind()))
    elif _is_composed(op, tensor):
        compare_calls(group, "all_reduce", op)
        all_reduce(group, tensor, "sum")
        assign(tensor, tensor.div(group.size, rounding_mode="trunc"))
    else:
        buffer = TensorBuffer(tensor, ELEMENTS[tensor.dtype])
        _all_reduce_array(group, buffer.array, tensor.dtype, op)
        buffer.store()


def _all_reduce_array(group: Group, array: Any, dtype: Any, op: str) -> None:
    compare_calls(group, "all_reduce", f"{op} of {dtype}", array)
    collectives.all_reduce(array, comm=group, op=_elementwise(op, dtype))


def all_reduce_fused(group: Group, tensors: Sequence[Any], op: str) -> None:
    """Reduce several tensors in place, with one message for each dtype if possible."""

    def reduce_fused(fused: Any, parts: list[FlatBuffer]) -> None:
        _all_reduce_array(group, fused, parts[0].dtype, op)

    if len(tensors) != 1:
        compare_calls(group, "all_reduce", f"lengths {[tensor.numel() for tensor in tensors]}")
    if len(tensors) == 1 or any(_is_composed(op, tensor) for tensor in tensors):
        for tensor in tensors:
            all_reduce(group, tensor, op)
    else:
        all_reduce_grouped([TensorBuffer(t, ELEMENTS[t.dtype]) for t in tensors], reduce_fused)


def _all_reduce_sparse(group: Group, tensor: Any) -> None:
    """Sum a sparse COO tensor by gathering the entries of all ranks."""
    local = tensor.detach().coalesce()
    kind = f"sparse {tuple(tensor.shape)} with {local.sparse_dim()} sparse axes of {tensor.dtype}"
    compare_calls(group, "all_reduce", kind)
    indices, _ = all_gather_rows(group, local.indices().t())
    values, _ = all_gather_rows(group, local.values())
    total = torch.sparse_coo_tensor(indices.t(), values, tensor.shape, check_invariants=True)
    assign(tensor, total.coalesce())


def reduce(group: Group, tensor: Any, root: int, op: str) -> None:
    """Reduce a tensor over all ranks into the root's tensor. The other tensors are unchanged."""
    local = tensor if group.rank == root else tensor.detach().clone()
    if _is_composed(op, tensor):
        compare_calls(group, "reduce", f"root {root}")
        all_reduce(group, local, op)
        return
    buffer = TensorBuffer(local, ELEMENTS[tensor.dtype])
    compare_calls(group, "reduce", f"{op} of {tensor.dtype}, root {root}", buffer.array)
    collectives.reduce(buffer.array, comm=group, root=root, op=_elementwise(op, tensor.dtype))
    if group.rank == root:
        buffer.store()


def broadcast(group: Group, tensor: Any, root: int) -> None:
    """Copy the root's tensor to all ranks in place."""
    buffer = TensorBuffer(tensor, load=group.rank == root)
    compare_calls(group, "broadcast", f"bytes of {tensor.dtype}, root {root}", buffer.array)
    collectives.broadcast(buffer.array, comm=group, root=root)
    if group.rank != root:
        buffer.store()


def all_gather(group: Group, output: Any, tensor: Any) -> None:
    """Concatenate the elements of all ranks' tensors into `output`, which is P times as large."""
    source, target = TensorBuffer(tensor), TensorBuffer(output, load=False)
    length, detail = source.array.size, f"bytes of {tensor.dtype}"
    target.array[group.rank * length : (group.rank + 1) * length] = source.array
    if shares_blocks(target.array, group):  # the kernel compares the calls itself
        with group.during("all_gather", source.array, "", detail):
            group.shared.run(target.array, "sum", "all_gather")
    else:
        compare_calls(group, "all_gather", detail, source.array)
        collectives.all_gather(target.array, comm=group)
    target.store()


def all_gather_list(group: Group, outputs: Sequence[Any], tensor: Any) -> None:
    """Copy the tensor of rank r into `outputs[r]` on all ranks. The sizes may differ by rank."""
    if any(output.numel() != tensor.numel() for output in outputs):
        exchange(group, "all_gather", [tensor] * group.size, outputs)
        return
    stacked = tensor.new_empty((group.size, tensor.numel()))
    all_gather(group, stacked, tensor)
    for output, row in zip(outputs, stacked.unbind(), strict=True):
        assign(output, row.view(output.shape))


def all_gather_rows(group: Group, tensor: Any) -> tuple[Any, int]:
    """Concatenate all ranks' tensors along the first axis, whose length may differ.

    Returns:
        The concatenation, and the row at which this rank's part starts.
    """
    counts = np.full(group.size, len(tensor), np.int64)
    collectives.all_gather(counts, comm=group)
    rows = counts.tolist()
    whole = tensor.new_empty((sum(rows), *tensor.shape[1:]))
    if len(set(rows)) == 1:
        all_gather(group, whole, tensor)
    else:
        exchange(group, "all_gather", [tensor.contiguous()] * group.size, whole.split(rows))
    return whole, sum(rows[: group.rank])


def reduce_scatter(group: Group, output: Any, tensor: Any, op: str) -> None:
    """Reduce a tensor of P equal blocks over all ranks, and write block r to rank r's `output`."""
    if _is_composed(op, tensor):
        compare_calls(group, "reduce_scatter", op)
        total = tensor.detach().clone(memory_format=torch.contiguous_format)
        all_reduce(group, total, op)
        assign(output, total.view(group.size, *output.shape)[group.rank])
        return
    dtype = ELEMENTS[tensor.dtype]
    source, target = TensorBuffer(tensor, dtype), TensorBuffer(output, dtype, load=False)
    compare_calls(group, "reduce_scatter", f"{op} of {tensor.dtype}", source.array)
    length = target.array.size
    blocks = source.array.reshape(group.size, length)
    # The collective overwrites its buffer, so it works on copies of the input.
    is_chunked = shares_blocks(source.array, group)
    step = CHUNK // (group.size * dtype.itemsize) if is_chunked else max(length, 1)
    for start in range(0, length, step):
        chunk = blocks[:, start : start + step].copy().reshape(-1)
        target.array[start : start + step] = collectives.reduce_scatter(
            chunk, comm=group, op=_elementwise(op, tensor.dtype)
        )
    target.store()


def reduce_scatter_list(group: Group, output: Any, tensors: Sequence[Any], op: str) -> None:
    """Reduce `tensors[r]` over all ranks into rank r's `output`. The sizes may differ by rank."""
    lengths = [tensor.numel() for tensor in tensors]
    joined = torch.cat([tensor.detach().reshape(-1) for tensor in tensors])
    if len(set(lengths)) == 1:
        reduce_scatter(group, output, joined, op)
        return
    compare_calls(group, "reduce_scatter", f"lengths {lengths}")
    all_reduce(group, joined, op)
    assign(output, joined.split(lengths)[group.rank].view(output.shape))


def exchange(group: Group, what: str, sent: Sequence[Any], received: Sequence[Any]) -> None:
    """Send `sent[r]` to each rank r, and receive `received[r]` from it.

    This implements all-to-all, gather, scatter and uneven all-gather.

    Args:
        what: Name of the collective, which must be the same on all ranks.
        sent: P tensors of one dtype; None where nothing is sent.
        received: P tensors of that dtype; None where nothing is received.
    """
    like = next(tensor for tensor in (*sent, *received) if tensor is not None)
    by_nccl = not like.is_cpu and uses_nccl(like, group)
    if not by_nccl or group.guard == "on":
        compare_calls(group, what, str(like.dtype))
        _compare_lengths(group, what, _lengths(sent), _lengths(received))
    sources = _buffers(sent, load=True, host=not by_nccl)
    targets = _buffers(received, load=False, host=not by_nccl)
    if group.rank in targets:
        targets[group.rank].array[...] = sources[group.rank].array
    outgoing, incoming = (
        [(buffer.array, rank) for rank, buffer in buffers.items() if rank != group.rank]
        for buffers in (sources, targets)
    )
    if by_nccl:
        route: Any = group.connect_devices(device_like(like))
        with group.queueing(CollectiveCall(what, device_like(like))):
            route.by_nccl.communicator.exchange(outgoing, incoming)
    else:
        with group.during(what):
            transfer_all(group, incoming, outgoing, EXCHANGE_TAG)
    for target in targets.values():
        target.store()


def _buffers(tensors: Sequence[Any], *, load: bool, host: bool) -> dict[int, TensorBuffer]:
    """Return a `TensorBuffer` for each non-empty tensor, keyed by its list index (the rank)."""
    return {
        rank: TensorBuffer(tensor, load=load, host=host)
        for rank, tensor in enumerate(tensors)
        if tensor is not None and tensor.numel()
    }


def _lengths(tensors: Sequence[Any]) -> list[int]:
    return [0 if tensor is None else tensor.numel() for tensor in tensors]


def _digest(source: int, target: int, length: int) -> int:
    """Return a 64-bit hash of a message's source, target and length.

    Python's `hash` is not used: it is nearly linear, so two mismatches could cancel in a sum.
    """
    return int.from_bytes(blake2b(b"%d %d %d" % (source, target, length), digest_size=8).digest())


def _compare_lengths(group: Group, what: str, sent: list[int], received: list[int]) -> None:
    """Raise on all ranks unless every rank expects as many elements as its peers send.

    The ranks sum a checksum in which each matching send and receive cancel out. They gather all
    P x P lengths only to describe a mismatch.
    """
    balance = sum(_digest(group.rank, peer, length) for peer, length in enumerate(sent))
    balance -= sum(_digest(peer, group.rank, length) for peer, length in enumerate(received))
    total = np.array([balance % (1 << 64)], np.uint64)
    collectives.all_reduce(total, comm=group, name=f"lengths of {what}")
    if not total[0]:
        return
    lengths = objects.allgather(group.comm, (sent, received), tuple[list[int], list[int]])
    for source, (sends, _) in enumerate(lengths):
        for target, (_, receives) in enumerate(lengths):
            if sends[target] != receives[source]:
                raise ProcessGroupError(
                    f"the ranks disagree on {what}: rank {source} sends {sends[target]} elements "
                    f"to rank {target}, which expects {receives[source]}",
                    remedy="pass matching sizes on the sending and the receiving rank",
                    agreed=True,
                )


def barrier(group: Group) -> None:
    """Block until all ranks have called this function."""
    if group.guard == "off":
        collectives.barrier(comm=group)
    compare_calls(group, "barrier")
