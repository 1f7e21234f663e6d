"""Broadcast and gather parameters, optimizer states and Python objects."""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl import collectives
from mpidl import distributed as dist
from mpidl.adapter.snapshot import codec
from mpidl.comm.transport import array_module
from mpidl.distributed.arrays import TensorBuffer, split_into
from mpidl.distributed.groups import ProcessGroup, resolve_group
from mpidl.distributed.negotiation import CallRequest, synchronize_ranks
from mpidl.errors import CheckpointError, CollectiveError, DataError
from mpidl.torch.gradients.tracking import optimized_tensors
from mpidl.torch.horovod.calls import agree_on_root
from mpidl.torch.horovod.errors import with_horovod_errors
from mpidl.torch.original_weights import is_dense, original_weights
from mpidl.torch.ranks import ProcessSet, group_of

TENSOR = "\0tensor"  # placeholder key; real keys never start with a NUL character
_BITS = {torch.bfloat16: torch.int16}  # dtypes that NumPy lacks are viewed as integers


@with_horovod_errors
def broadcast_parameters(
    params: Any, root_rank: int = 0, process_set: ProcessSet | None = None
) -> None:
    """Broadcast parameters from `root_rank` to all ranks, in place.

    Args:
        params: A module, or its `state_dict()`, `named_parameters()` or `parameters()`.
        root_rank: The `rank()` of the source, also within a process set.
        process_set: The participating ranks; None for all.

    Raises:
        HorovodInternalError: On all ranks, if names or shapes differ between ranks.
    """
    group, named = resolve_group(group_of(process_set)), _named(params)
    root = agree_on_root("broadcast_parameters", root_rank, group)
    if group.rank == root:
        original_weights.restore(named.values())
    original_weights.forget(named.values())
    copy_parameters(named, root, group)


def copy_parameters(named: dict[str, Any], root: int, group: ProcessGroup | None) -> None:
    """Broadcast tensors in place from `root`. Ranks waiting in `join` are not notified."""
    tensors = {name: value for name, value in named.items() if torch.is_tensor(value)}
    dense = {name: _bits(value) for name, value in tensors.items() if value.layout == torch.strided}
    dist.broadcast_parameters(dense, root, group=group)
    for name in sorted(tensors.keys() - dense.keys()):
        _check_sparse(tensors[name], name, root, group)


def broadcast_together(tensors: list[Any], group: collectives.Group) -> None:
    """Broadcast dense tensors in place from rank 0, with one call for each device."""
    for device in dict.fromkeys(tensor.device for tensor in tensors):
        buffers = [TensorBuffer(tensor) for tensor in tensors if tensor.device == device]
        arrays = [buffer.array for buffer in buffers]
        joined = array_module(arrays[0]).concatenate(arrays)
        collectives.broadcast(joined, comm=group, name="buffers")
        if group.rank:
            split_into(joined, arrays)
            for buffer in buffers:
                buffer.store()


def _check_sparse(tensor: Any, name: str, root: int, group: ProcessGroup | None) -> None:
    """Check that a sparse tensor is equal on all ranks.

    It cannot be broadcast in place, because a `state_dict` holds only shallow copies of sparse
    tensors.
    """
    digest = hashlib.sha256(codec.encode(tensor, name).data).digest()
    if len(set(dist.all_gather_object(digest, group=group))) > 1:
        raise CollectiveError(
            "a sparse tensor differs between ranks and cannot be overwritten in place",
            where=name,
            remedy="create it from the same seed on all ranks, or assign "
            f"broadcast_object(tensor, {resolve_group(group).ranks[root]}) to it",
            agreed=True,
        )


def _bits(tensor: Any) -> Any:
    """Return a view of a tensor's memory with a dtype that NumPy can import."""
    tensor = tensor.detach()
    if tensor.is_conj():
        tensor = tensor.conj()
    if tensor.dtype == torch.complex32:
        return tensor.view(torch.int32)
    return (
        tensor.view(torch.uint8) if tensor.is_floating_point() and tensor.itemsize == 1 else tensor
    )


def _named(params: Any) -> dict[str, Any]:
    if isinstance(params, torch.nn.Module):
        params = params.state_dict()
    if isinstance(params, Mapping):
        return {str(name): item for name, item in params.items()}
    if not isinstance(params, Iterable) or isinstance(params, torch.Tensor):
        raise CollectiveError(
            f"cannot broadcast the parameters of a {type(params).__name__}",
            remedy="pass model.state_dict()",
        )
    pairs = [
        item if isinstance(item, tuple) else (index, item) for index, item in enumerate(params)
    ]
    return {str(name): item for name, item in pairs}


def broadcast_optimizer_state(optimizer: Any, root_rank: int = 0, model: Any = None) -> None:
    """Broadcast an optimizer's state and hyperparameters from `root_rank` to all ranks.

    As in Horovod, if the optimizer has no state yet, missing gradients are set to zero (except for
    `SparseAdam`).

    Args:
        model: Ignored; accepted for compatibility with Horovod.
    """
    copy_optimizer_state(optimizer, root_rank)
    if not getattr(optimizer, "state", True) and not isinstance(optimizer, torch.optim.SparseAdam):
        for tensor in optimized_tensors(optimizer):
            if is_dense(tensor) and tensor.requires_grad and tensor.grad is None:
                tensor.grad = torch.zeros_like(tensor)


def copy_optimizer_state(optimizer: Any, root_rank: int) -> None:
    """Load the root's `state_dict` of an optimizer on all other ranks."""
    local = optimizer.state_dict() if dist.rank() == root_rank else None
    state = broadcast_object(local, root_rank)
    if dist.rank() != root_rank:
        optimizer.load_state_dict(state)


@with_horovod_errors
def broadcast_object(
    obj: Any, root_rank: int = 0, name: str | None = None, process_set: ProcessSet | None = None
) -> Any:
    """Return the object of `root_rank` on all ranks.

    Args:
        obj: Numbers, strings, tensors, or lists and dictionaries of them. Ignored on other ranks.
        root_rank: The `rank()` of the source, also within a process set.
        name: Accepted for compatibility with Horovod.
        process_set: The participating ranks; None for all.
    """
    group = resolve_group(group_of(process_set))
    root = agree_on_root("broadcast_object", root_rank, group)
    is_root = group.rank == root
    message = dist.broadcast_object(_message(obj) if is_root else None, root, group=group)
    return obj if is_root else _content(message)


@with_horovod_errors
def allgather_object(
    obj: Any, name: str | None = None, process_set: ProcessSet | None = None
) -> list[Any]:
    """Return the objects of all ranks as a list in rank order."""
    group = resolve_group(group_of(process_set))
    synchronize_ranks(group, CallRequest("allgather_object"))
    messages = dist.all_gather_object(_message(obj), group=group)
    return [_content(message) for message in messages]


def _message(value: Any) -> Any:
    """Serialize a value for sending. If the codec does not support it, only extract its tensors."""
    try:
        return codec.encode_parts(value, "object")
    except CheckpointError:
        arrays: list[NDArray[Any]] = []
        return split_tensors(value, arrays), arrays


def _content(message: Any) -> Any:
    if isinstance(message, list):
        return codec.decode_parts(message, "object")
    return join_tensors(*message)


def split_tensors(tree: Any, arrays: list[NDArray[Any]]) -> Any:
    """Replace the tensors in a tree by placeholders, and append their data to `arrays`."""
    if isinstance(tree, torch.Tensor):
        dense = tree.detach().cpu().contiguous()
        bits = _BITS.get(dense.dtype)
        arrays.append((dense if bits is None else dense.view(bits)).numpy())
        dtype = str(dense.dtype).removeprefix("torch.")
        return {TENSOR: [len(arrays) - 1, dtype, list(dense.shape)]}
    if type(tree) in (dict, OrderedDict):
        return {key: split_tensors(item, arrays) for key, item in tree.items()}
    if type(tree) in (list, tuple):
        items = [split_tensors(item, arrays) for item in tree]
        return items if isinstance(tree, list) else tuple(items)
    return tree


def join_tensors(tree: Any, arrays: list[NDArray[Any]]) -> Any:
    """Invert `split_tensors`.

    Raises:
        DataError: The placeholders do not match the arrays.
    """
    if type(tree) is dict:
        if TENSOR in tree:
            return _tensor(tree[TENSOR], arrays)
        return {key: join_tensors(item, arrays) for key, item in tree.items()}
    if type(tree) in (list, tuple):
        items = [join_tensors(item, arrays) for item in tree]
        return items if isinstance(tree, list) else tuple(items)
    return tree


def _tensor(mark: Any, arrays: list[NDArray[Any]]) -> Any:
    try:
        index, name, shape = mark
        dtype = getattr(torch, name)
        if not isinstance(dtype, torch.dtype) or not 0 <= index < len(arrays):
            raise ValueError(f"no tensor {index} of {name}")
        tensor = torch.from_numpy(np.ascontiguousarray(arrays[index])).reshape(shape)
        return tensor.view(dtype) if dtype in _BITS else tensor.to(dtype)
    except (TypeError, ValueError, AttributeError, RuntimeError) as error:
        raise DataError(
            f"a tensor cannot be read: {error}", remedy="use an earlier checkpoint"
        ) from error
