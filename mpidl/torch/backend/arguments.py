"""Validates the arguments that one rank passes to a collective of `torch.distributed`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch.distributed import ReduceOp

from mpidl.torch.backend.operations import BITWISE
from mpidl.torch.backend.tensors import ELEMENTS, ProcessGroupError, check_dense

REDUCTIONS = {
    ReduceOp.SUM: "sum",
    ReduceOp.AVG: "mean",
    ReduceOp.PRODUCT: "product",
    ReduceOp.MIN: "min",
    ReduceOp.MAX: "max",
    ReduceOp.BAND: "band",
    ReduceOp.BOR: "bor",
    ReduceOp.BXOR: "bxor",
}
_DIVISIBLE = torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64


def reduction(what: str, options: Any, tensors: Sequence[Any]) -> str:
    """Return the name of the `ReduceOp` in `options`; raise if the tensors do not support it."""
    kind = options.reduceOp.op
    op = REDUCTIONS.get(kind)
    if op is None:
        raise ProcessGroupError(
            f"{what} does not support ReduceOp.{kind.name}",
            remedy=f"use one of {', '.join(known.name for known in REDUCTIONS)}",
        )
    for tensor in tensors:
        if tensor.is_sparse and op == "sum" and what == "all_reduce" and len(tensors) == 1:
            continue
        check_dense(tensor, f"{what} ({op})")
        if not _is_defined(op, tensor.dtype):
            raise ProcessGroupError(
                f"{what} cannot apply ReduceOp.{kind.name} to {tensor.dtype}",
                remedy="convert the tensor, or choose another reduction",
            )
    return op


def _is_defined(op: str, dtype: Any) -> bool:
    if dtype not in ELEMENTS:
        return False
    if dtype.is_complex:
        return op in ("sum", "mean")
    if dtype.is_floating_point:
        return op not in BITWISE
    return op != "mean" or dtype in _DIVISIBLE


def check_similar(what: str, tensors: Sequence[Any]) -> None:
    """Check that tensors are dense, and have one dtype and one device."""
    first = tensors[0]
    for tensor in tensors:
        check_dense(tensor, what)
        if tensor.dtype != first.dtype or tensor.device != first.device:
            raise ProcessGroupError(
                f"{what} expected tensors of one dtype and device, got {first.dtype} on "
                f"{first.device} and {tensor.dtype} on {tensor.device}",
                remedy="allocate the outputs with new_empty() of the input",
            )


def check_count(what: str, items: Sequence[Any], expected: int) -> None:
    """Check the length of a list of tensors."""
    if len(items) != expected:
        raise ProcessGroupError(
            f"{what} expected a list of length {expected}, got length {len(items)}",
            remedy="pass one entry for each rank of the group, or for each input",
        )


def check_list(what: str, tensors: Sequence[Any], local: Any, rank: int, size: int) -> None:
    """Check that `tensors` has one tensor per rank, and that `tensors[rank]` is shaped like
    `local`.

    Axes of length 1 are ignored, since scripts for NCCL gather scalars into tensors of shape (1,).
    """
    check_count(what, tensors, size)
    check_similar(what, [local, *tensors])
    shapes = [[length for length in t.shape if length != 1] for t in (tensors[rank], local)]
    if shapes[0] != shapes[1]:
        raise ProcessGroupError(
            f"{what} expected shape {tuple(local.shape)} at index {rank} of the list, got "
            f"{tuple(tensors[rank].shape)}",
            remedy="give each entry the shape of the tensor of the corresponding rank",
        )


def check_blocks(what: str, whole: Any, block: Any, size: int) -> None:
    """Check that `whole` has the dtype and device of `block`, and `size` times as many elements."""
    check_similar(what, (block, whole))
    if whole.numel() != size * block.numel():
        raise ProcessGroupError(
            f"{what} expected a tensor of {size} x {block.numel()} elements, got shape "
            f"{tuple(whole.shape)}",
            remedy="the concatenated tensor must have as many elements as the tensors of all ranks "
            "together",
        )


def check_rank(what: str, rank: int, size: int) -> None:
    """Check that `rank` is valid in a process group of `size` ranks."""
    if not 0 <= rank < size:
        raise ProcessGroupError(
            f"{what}: invalid rank {rank} in a group of {size}", remedy=f"choose 0 to {size - 1}"
        )


def split_rows(tensor: Any, lengths: Sequence[int], size: int) -> Sequence[Any]:
    """Split a tensor along its first axis into one view per rank; evenly if `lengths` is empty."""
    rows = len(tensor) if tensor.dim() else -1
    lengths = [int(length) for length in lengths] or [rows // size] * size
    if len(lengths) != size or sum(lengths) != rows or min(lengths) < 0:
        raise ProcessGroupError(
            f"all_to_all_single: the split sizes {lengths} are invalid for a tensor of shape "
            f"{tuple(tensor.shape)} and {size} ranks",
            remedy="pass one split size per rank; their sum must be the length of the first axis",
        )
    views: Sequence[Any] = torch.split(tensor.detach(), lengths)
    return views
