"""The collectives with the signatures of `paddle.distributed` 3.3, for arrays of any framework.

`src` and `dst` are global ranks. A collective is complete when it returns, also with
`sync_op=False`, because Paddle scripts often rely on a stream's order instead of waiting.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TypeAlias

from mpidl import collectives
from mpidl.backend import Array
from mpidl.collectives import checks
from mpidl.comm.objects import bcast
from mpidl.comm.transport import array_module, on_its_gpu
from mpidl.distributed import devices, groups, objects, operations
from mpidl.distributed.arrays import FlatBuffer, checked_buffer
from mpidl.distributed.groups import ProcessGroup, resolve_group
from mpidl.distributed.paddle import has_bool_dtype, is_paddle_object
from mpidl.distributed.paddle.tasks import PaddleTask, start_receiving, start_sending
from mpidl.errors import CollectiveError

Tensor: TypeAlias = Any  # of Paddle, PyTorch, NumPy or CuPy
Blocks: TypeAlias = list[Tensor] | Tensor  # one tensor for each rank, or their concatenation
Members: TypeAlias = ProcessGroup | None
_NUMBERED_REDUCTIONS: dict[str | int, str] = {0: "sum", 1: "max", 2: "min", 3: "product", 4: "mean"}


def call_as_paddle(name: str, args: Sequence[object], options: Mapping[str, object]) -> object:
    """Run Paddle's function `name`. As in Paddle, a rank outside the group does nothing."""
    function = _CALLS[name]
    signature = _SIGNATURES[name]
    try:
        given = signature.bind(*args, **options).arguments
    except TypeError as error:
        raise TypeError(
            f"{name}: {error}; pass either mpidl's arguments, or those of Paddle's "
            f"{name}({', '.join(signature.parameters)})"
        ) from None
    if not resolve_group(given.get("group")).included():
        return None
    result = function(**given)
    if result is None and "sync_op" in signature.parameters:
        return PaddleTask()
    return result


def _reduction(op: str | int, tensor: Tensor) -> str:
    """Return mpidl's name of a `ReduceOp`, which is an integer if it is Paddle's own."""
    name = _NUMBERED_REDUCTIONS.get(op, str(op))
    if not has_bool_dtype(tensor):
        return name
    if name == "mean":
        raise CollectiveError("booleans have no mean", remedy="cast the tensor to float32")
    return "max" if name == "sum" else name  # a logical or


def _buffer(tensor: Tensor, what: str, *, writable: bool = False) -> FlatBuffer:
    return checked_buffer(tensor, what, writable=writable, booleans=True)


@contextmanager
def _as_numbers(tensor: Tensor, what: str) -> Iterator[Tensor]:
    """Yield the tensor to reduce in place, or its bytes if it is boolean."""
    if not has_bool_dtype(tensor):
        yield tensor
        return
    buffer = _buffer(tensor, what, writable=True)
    yield buffer.array
    buffer.store()


def _split(
    blocks: Blocks, count: int, like: Array, what: str, *, writable: bool = False
) -> list[FlatBuffer]:
    """Return the buffers of `count` blocks, after comparing each with the flat array `like`."""
    is_list = isinstance(blocks, list | tuple)
    buffers = [
        _buffer(block, what, writable=writable) for block in (blocks if is_list else [blocks])
    ]
    sizes = [like.size] * count if is_list else [like.size * count]
    actual = [(buffer.array.size, buffer.array.dtype) for buffer in buffers]
    if actual != [(size, like.dtype) for size in sizes]:
        given = ", ".join(f"{size} x {dtype}" for size, dtype in actual[:8]) or "none"
        raise CollectiveError(
            f"{what} needs {like.size} x {like.dtype} for each of {count} rank(s), got {given}",
            remedy="pass one tensor of this size and dtype for each rank; pad shorter tensors",
        )
    return buffers


def _concatenate(blocks: Blocks, count: int, like: Array, what: str) -> Array:
    arrays = [buffer.array for buffer in _split(blocks, count, like, what)]
    whole: Array = array_module(like).concatenate(arrays)
    return whole


def _store(rows: Array, blocks: Blocks, like: Tensor, what: str) -> None:
    """Copy `rows` (P, n) into `blocks`. An empty list first gets new tensors like `like`."""
    count = rows.shape[0]
    if isinstance(blocks, list) and not blocks:
        blocks.extend(_empty_like(like) for _ in range(count))
    buffers = _split(blocks, count, rows[0], what, writable=True)
    rows = rows.reshape(len(buffers), buffers[0].array.size)
    for index, buffer in enumerate(buffers):
        buffer.array[...] = rows[index]
        buffer.store()


def _empty_like(tensor: Tensor) -> Tensor:
    if is_paddle_object(tensor):
        return sys.modules["paddle"].empty_like(tensor)
    if devices.is_tensor(tensor):
        return tensor.new_empty(tensor.shape)
    return array_module(tensor).empty_like(tensor)


def _all_reduce(
    tensor: Tensor, op: str | int = "sum", group: Members = None, sync_op: bool = True
) -> None:
    with _as_numbers(tensor, "all_reduce") as numbers:
        operations.all_reduce(numbers, _reduction(op, tensor), group=group)


def _reduce(
    tensor: Tensor, dst: int = 0, op: str | int = "sum", group: Members = None, sync_op: bool = True
) -> None:
    root = groups.rank_in(group, dst)
    with _as_numbers(tensor, "reduce") as numbers:
        operations.reduce(numbers, root=root, op=_reduction(op, tensor), group=group)


def _broadcast(tensor: Tensor, src: int = 0, group: Members = None, sync_op: bool = True) -> None:
    operations.broadcast(tensor, root=groups.rank_in(group, src), group=group)


def _all_gather(
    tensor_list: Blocks, tensor: Tensor, group: Members = None, sync_op: bool = True
) -> None:
    members = resolve_group(group).group()
    rows = operations.gather_buffer(_buffer(tensor, "all_gather"), members)
    collectives.all_gather(rows.reshape(-1), comm=members)
    _store(rows, tensor_list, tensor, "all_gather")


def _gather(
    tensor: Tensor,
    gather_list: Blocks = None,
    dst: int = 0,
    group: Members = None,
    sync_op: bool = True,
) -> None:
    members = resolve_group(group).group()
    root = groups.rank_in(group, dst)
    rows = operations.gather_buffer(_buffer(tensor, "gather"), members)
    collectives.gather(rows.reshape(-1), comm=members, root=root)
    if members.rank != root:
        return
    if gather_list is None:
        what = f"gather needs a gather_list on rank {dst}"
        raise CollectiveError(what, remedy="pass an empty list, which receives the tensors")
    _store(rows, gather_list, tensor, "gather")


def _scatter(
    tensor: Tensor,
    tensor_list: Blocks = None,
    src: int = 0,
    group: Members = None,
    sync_op: bool = True,
) -> None:
    members = resolve_group(group).group()
    root = groups.rank_in(group, src)
    target = _buffer(tensor, "scatter", writable=True)
    flat = target.array
    problem = ""
    if members.rank != root:
        whole = array_module(flat).empty(members.size * flat.size, flat.dtype)
    else:
        try:
            whole = _concatenate(tensor_list, members.size, flat, "scatter")
        except CollectiveError as error:
            problem = error.what
    # A plain `scatter(tensor)` on another rank is mpidl's call, which would not fill its tensor.
    with members.during("scatter", None, f"src={src}, which all ranks must pass"):
        if members.guard != "off":
            checks.agreement(members)
        problem = bcast(members.comm, problem, str, root)
    if problem:
        remedy = "pass a tensor_list with one tensor for each rank"
        raise CollectiveError(problem, where=f"rank {src}", remedy=remedy, agreed=True)
    flat[...] = collectives.scatter(whole, comm=members, root=root)
    target.store()


def _reduce_scatter(
    tensor: Tensor,
    tensor_list: Blocks,
    op: str | int = "sum",
    group: Members = None,
    sync_op: bool = True,
) -> None:
    members = resolve_group(group).group()
    target = _buffer(tensor, "reduce_scatter", writable=True)
    whole = _concatenate(tensor_list, members.size, target.array, "reduce_scatter")
    target.array[...] = collectives.reduce_scatter(whole, comm=members, op=_reduction(op, tensor))
    target.store()


def _alltoall(
    out_tensor_list: Blocks, in_tensor_list: Blocks, group: Members = None, sync_op: bool = True
) -> None:
    members = resolve_group(group).group()
    if isinstance(in_tensor_list, list | tuple):
        if not in_tensor_list:
            what = "in_tensor_list must not be empty"
            raise CollectiveError(what, remedy="write alltoall(out_tensor_list, in_tensor_list)")
        first = in_tensor_list[0]
    else:
        first = in_tensor_list[: len(in_tensor_list) // members.size]
    block = _buffer(first, "alltoall").array
    whole = _concatenate(in_tensor_list, members.size, block, "alltoall")
    received = array_module(whole).empty_like(whole)
    collectives.all_to_all(whole, received, comm=members)
    _store(received.reshape(members.size, block.size), out_tensor_list, first, "alltoall")


def _send(tensor: Tensor, dst: int = 0, group: Members = None, sync_op: bool = True) -> PaddleTask:
    dest = groups.rank_in(group, dst)
    if not sync_op:
        return start_sending(_buffer(tensor, "send"), dest, resolve_group(group).group())
    collectives.send(_buffer(tensor, "send").array, dest, comm=resolve_group(group).group())
    return PaddleTask()


def _recv(tensor: Tensor, src: int = 0, group: Members = None, sync_op: bool = True) -> PaddleTask:
    source = groups.rank_in(group, src)
    target = _buffer(tensor, "recv", writable=True)
    if not sync_op:
        return start_receiving(target, source, resolve_group(group).group())
    collectives.recv(target.array, source, comm=resolve_group(group).group())
    target.store()
    return PaddleTask()


def _barrier(group: Members = None) -> None:
    operations.barrier(group=group)


def _all_gather_object(object_list: list[object], obj: object, group: Members = None) -> None:
    # Paddle appends to the list, whereas PyTorch overwrites placeholders.
    if not isinstance(object_list, list) or (object_list and all(x is None for x in object_list)):
        what = "the first argument of all_gather_object must be a list without placeholders"
        raise CollectiveError(what, remedy="pass an empty list, to which the objects are appended")
    object_list.extend(objects.all_gather_object(obj, group=group))


def _new_group(ranks: Iterable[int] | None = None, backend: str | None = None) -> ProcessGroup:
    if backend is not None:
        what = f"new_group cannot use the backend {backend!r}, because all groups use MPI"
        raise CollectiveError(what, remedy="omit backend")
    return groups.new_group(ranks)


_FUNCTIONS: tuple[Callable[..., object], ...] = (
    *(_all_gather, _all_gather_object, _all_reduce, _alltoall, _barrier, _broadcast, _gather),
    *(_new_group, _recv, _reduce, _reduce_scatter, _scatter, _send),
)
_CALLS = {function.__name__[1:]: on_its_gpu(function) for function in _FUNCTIONS}
_SIGNATURES = {name: inspect.signature(function) for name, function in _CALLS.items()}
