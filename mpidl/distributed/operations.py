"""Collectives on arrays of any shape. P is the number of ranks in the group."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from mpidl import collectives
from mpidl.base.accelerator.process import is_cupy
from mpidl.collectives import Group, checks
from mpidl.comm import objects
from mpidl.comm.objects import ErrorRecord
from mpidl.comm.transport import array_module, is_device, on_its_gpu
from mpidl.distributed.arrays import FlatBuffer, all_reduce_grouped, checked_buffer
from mpidl.distributed.channel import Reduction, checksum
from mpidl.distributed.devices import public_array
from mpidl.distributed.groups import ProcessGroup, launch, resolve_group
from mpidl.distributed.joining import announce, reduce_among_active
from mpidl.errors import CollectiveError


@on_its_gpu
def all_reduce(
    array: Any,
    op: str = "sum",
    *,
    group: ProcessGroup | None = None,
    async_op: bool = False,
    name: str = "",
) -> Any:
    """Reduce `array` over the group in place.

    Asynchronous all-reduces of up to 64 KiB that are queued together are fused into one message.

    Args:
        array: NumPy, CuPy, PyTorch or PaddlePaddle array, or any object that supports DLPack or the
            buffer protocol. Must have the same shape and dtype on all ranks.
        op: "sum", "mean", "product", "min" or "max".
        group: Process group; defaults to all ranks.
        async_op: If True, return a `Handle` immediately.
        name: Name of the array in error messages.

    Returns:
        `array`, or a `Handle`.

    Raises:
        CollectiveError: The array cannot be reduced, or the ranks' calls do not match.

    Example:
        >>> import numpy as np
        >>> import mpidl.distributed as dist
        >>> dist.init()
        >>> dist.all_reduce(np.full(3, dist.rank() + 1.0), op=dist.MEAN)  # 1.5 on two ranks
        array([1., 1., 1.])
    """
    resolved, buffer = resolve_group(group), checked_buffer(array, "all_reduce", name)
    flat = buffer.array
    op = checks.name_operation(op)
    if _joinable(resolved, async_op):
        active = announce(flat, op, resolved)
        if active < resolved.size:
            reduce_among_active(flat, op, resolved.group(), active)
            buffer.store()
            return array
    elif async_op:
        return launch(Reduction(array, buffer, op, name), resolved, True, array)
    collectives.all_reduce(flat, comm=resolved.group(), op=op, name=name)
    buffer.store()
    return array


def _joinable(group: ProcessGroup, async_op: bool) -> bool:
    """Return whether the group allows `join`. Such a group rejects asynchronous all-reduces."""
    if group.joinable and async_op:
        raise CollectiveError(
            "asynchronous all-reduce is not supported with joinable=True",
            remedy="use async_op=False",
        )
    return group.joinable


@on_its_gpu
def grouped_all_reduce(
    arrays: Sequence[Any],
    op: str = "sum",
    *,
    group: ProcessGroup | None = None,
    async_op: bool = False,
    name: str = "",
) -> Any:
    """Reduce several arrays in place, using one message per dtype.

    Args:
        arrays: List of arrays, with the same shapes and dtypes on all ranks.
        op: "sum", "mean", "product", "min" or "max".
        group: Process group; defaults to all ranks.
        async_op: If True, return a `Handle` immediately.
        name: Name of the arrays in error messages.

    Returns:
        The list of arrays, or a `Handle`.
    """
    what = "grouped_all_reduce"
    buffers = [checked_buffer(array, what, name) for array in _as_list(arrays, what)]
    resolved = resolve_group(group)
    joinable = _joinable(resolved, async_op)

    def operate(members: Group) -> Any:
        def reduce_fused(fused: Any, parts: list[FlatBuffer]) -> None:
            # ranks compare names: other arrays of the same total length must differ in it
            mark = f"{len(parts)} arrays fused {checksum([part.array.size for part in parts], [])}"
            label = f"{name} ({mark})" if name else mark
            if joinable:
                all_reduce(fused, op, group=resolved, name=label)
            else:
                collectives.all_reduce(fused, comm=members, op=op, name=label)

        all_reduce_grouped(buffers, reduce_fused)
        return list(arrays)

    return launch(operate, resolved, async_op, next(iter(arrays), None))


@on_its_gpu
def reduce(
    array: Any,
    root: int = 0,
    op: str = "sum",
    *,
    group: ProcessGroup | None = None,
    async_op: bool = False,
) -> Any:
    """Reduce `array` over the group into the root's array. Other ranks' arrays are unchanged.

    Returns:
        `array`, or a Handle.
    """
    resolved = resolve_group(group)
    buffer = checked_buffer(array, "reduce")

    def operate(members: Group) -> Any:
        work = buffer.array if members.rank == root else buffer.array.copy()
        collectives.reduce(work, comm=members, root=root, op=op)
        if members.rank == root:
            buffer.store()
        return array

    return launch(operate, resolved, async_op, array)


@on_its_gpu
def broadcast(
    array: Any, root: int = 0, *, group: ProcessGroup | None = None, async_op: bool = False
) -> Any:
    """Copy the root's `array` to every rank, in place; returns it, or a Handle.

    Example:
        >>> import numpy as np
        >>> from mpidl import distributed as dist
        >>> _ = dist.init()
        >>> values = np.full(3, dist.rank())
        >>> _ = dist.broadcast(values, 0)
        >>> values.tolist()  # the values of rank 0, on every rank
        [0, 0, 0]
    """
    buffer = checked_buffer(array, "broadcast", booleans=True)

    def operate(members: Group) -> Any:
        collectives.broadcast(buffer.array, comm=members, root=root)
        buffer.store()
        return array

    return launch(operate, resolve_group(group), async_op, array)


@on_its_gpu
def all_gather(array: Any, *, group: ProcessGroup | None = None, async_op: bool = False) -> Any:
    """Gather the arrays of all ranks, equal in shape and dtype, on every rank.

    Returns:
        (P, *shape) in rank order, or a Handle.

    Example:
        >>> import numpy as np
        >>> from mpidl import distributed as dist
        >>> _ = dist.init()
        >>> dist.all_gather(np.zeros(3)).shape == (dist.size(), 3)
        True
    """
    buffer = checked_buffer(array, "all_gather", writable=False)

    def operate(members: Group) -> Any:
        return _all_gathered(buffer, members)

    return launch(operate, resolve_group(group), async_op, array)


@on_its_gpu
def grouped_all_gather(
    arrays: Sequence[Any], *, group: ProcessGroup | None = None, async_op: bool = False
) -> Any:
    """Run `all_gather` on each array. Return a list of the results, or a `Handle`."""
    what = "grouped_all_gather"
    buffers = [checked_buffer(array, what, writable=False) for array in _as_list(arrays, what)]

    def operate(members: Group) -> Any:
        return [_all_gathered(buffer, members) for buffer in buffers]

    return launch(operate, resolve_group(group), async_op, next(iter(arrays), None))


def _all_gathered(buffer: FlatBuffer, members: Group) -> Any:
    whole = gather_buffer(buffer, members)
    collectives.all_gather(whole.reshape(-1), comm=members)
    return public_array(whole.reshape(members.size, *buffer.shape))


def gather_buffer(buffer: FlatBuffer, members: Group) -> Any:
    """Allocate a (P, n) gather buffer and fill in this rank's row."""
    flat = buffer.array
    whole = array_module(flat).empty((members.size, flat.size), flat.dtype)
    whole[members.rank] = flat
    return whole


@on_its_gpu
def reduce_scatter(
    array: Any, op: str = "sum", *, group: ProcessGroup | None = None, async_op: bool = False
) -> Any:
    """Reduce over the group, and give each rank one of P equal blocks along the first axis.

    Args:
        array: (n, ...), n a multiple of P; unchanged.
        op: "sum", "mean", "product", "min" or "max".
        group: Process group; defaults to all ranks.
        async_op: If True, return a `Handle` immediately.

    Returns:
        Block r on rank r, (n / P, ...), a new array; or a Handle.
    """
    buffer, resolved = checked_buffer(array, "reduce_scatter", writable=False), resolve_group(group)
    shape = _divisible_shape(buffer, resolved.size, "reduce_scatter")

    def operate(members: Group) -> Any:
        part = collectives.reduce_scatter(buffer.array.copy(), comm=members, op=op)
        return public_array(part.reshape(shape[0] // members.size, *shape[1:]))

    return launch(operate, resolved, async_op, array)


@on_its_gpu
def scatter(array: Any, root: int = 0, *, group: ProcessGroup | None = None) -> Any:
    """Distribute P equal blocks of the root's `array` along the first axis.

    Args:
        array: (n, ...), n a multiple of P; other ranks may pass None.
        root: Source rank within the group.
        group: Process group; defaults to all ranks.

    Returns:
        Block r on rank r, (n / P, ...), a new array. It is a CuPy array if `array` is one.

    Raises:
        CollectiveError: On every rank: the root's array cannot be divided or sent, or roots differ.
    """
    members = resolve_group(group).group()
    checks.peer(root, members, "scatter")
    with members.during("scatter", None, f"root {root}"):
        if members.guard != "off":
            checks.agreement(members)
        shape, dtype = _announce_shape(array, members, root)
    flat = checked_buffer(array, "scatter", writable=False).array if members.rank == root else None
    work = np.empty(int(np.prod(shape)), dtype)  # on the host, since ranks may pass no array
    if flat is not None:
        work[...] = flat.get() if is_device(flat) else flat
    part = collectives.scatter(work, comm=members, root=root)
    if is_cupy(array):
        part = array_module(array).asarray(part)
    return part.reshape(shape[0] // members.size, *shape[1:])


def _announce_shape(array: Any, members: Group, root: int) -> tuple[tuple[int, ...], Any]:
    """Broadcast the shape and dtype of the root's array, or raise its error on all ranks."""
    message: Any = None
    if members.rank == root:
        try:
            buffer = checked_buffer(array, "scatter", writable=False)
            shape = _divisible_shape(buffer, members.size, "scatter")
            message = shape, buffer.array.dtype.name
        except CollectiveError as error:
            shown = error.replace(where=error.where or f"rank {root}", agreed=True)
            message = ErrorRecord.of(shown)
    announced: Any = tuple[tuple[int, ...], str] | ErrorRecord
    message = objects.bcast(members.comm, message, announced, root)
    if isinstance(message, ErrorRecord):
        raise message.error()
    shape, dtype = message
    return shape, np.dtype(dtype)


@on_its_gpu
def gather(array: Any, root: int = 0, *, group: ProcessGroup | None = None) -> Any:
    """Return the arrays of all ranks stacked to (P, *shape) on the root, and None elsewhere."""
    members, buffer = resolve_group(group).group(), checked_buffer(array, "gather", writable=False)
    whole = gather_buffer(buffer, members)
    collectives.gather(whole.reshape(-1), comm=members, root=root)
    return (
        public_array(whole.reshape(members.size, *buffer.shape)) if members.rank == root else None
    )


@on_its_gpu
def alltoall(array: Any, *, group: ProcessGroup | None = None, async_op: bool = False) -> Any:
    """Split `array` into P blocks along the first axis, and send block d to rank d.

    Args:
        array: (n, ...), n a multiple of P; unchanged.
        group: Process group; defaults to all ranks.
        async_op: If True, return a `Handle` immediately.

    Returns:
        A new array of the same shape whose block s came from rank s, or a Handle.
    """
    buffer, resolved = checked_buffer(array, "alltoall", writable=False), resolve_group(group)
    shape = _divisible_shape(buffer, resolved.size, "alltoall")

    def operate(members: Group) -> Any:
        received = array_module(buffer.array).empty_like(buffer.array)
        collectives.all_to_all(buffer.array, received, comm=members)
        return public_array(received.reshape(shape))

    return launch(operate, resolved, async_op, array)


@on_its_gpu
def send(array: Any, dest: int, *, tag: int = 0, group: ProcessGroup | None = None) -> None:
    """Send `array` to rank `dest` of the group. Returns when the array can be reused."""
    flat = checked_buffer(array, "send", writable=False).array
    collectives.send(flat, dest, comm=resolve_group(group).group(), tag=tag)


@on_its_gpu
def recv(array: Any, source: int, *, tag: int = 0, group: ProcessGroup | None = None) -> Any:
    """Receive into `array` from rank `source`, and return `array`.

    `array` must have the same size and dtype as the sent array.
    """
    buffer = checked_buffer(array, "recv")
    collectives.recv(buffer.array, source, comm=resolve_group(group).group(), tag=tag)
    buffer.store()
    return array


def barrier(*, group: ProcessGroup | None = None) -> None:
    """Block until every rank of the group has called this function."""
    collectives.barrier(comm=resolve_group(group).group())


def _divisible_shape(buffer: FlatBuffer, size: int, what: str) -> tuple[int, ...]:
    """Return the array's shape, checking that its first axis is a multiple of `size`."""
    shape = tuple(buffer.shape)
    if not shape or shape[0] % size:
        raise CollectiveError(
            f"{what} cannot divide an array of shape {shape} "
            f"into {size} equal blocks along its first axis",
            remedy=f"make the first axis a multiple of {size}",
        )
    return shape


def _as_list(arrays: Any, what: str) -> list[Any]:
    if isinstance(arrays, str | bytes) or not isinstance(arrays, Sequence):
        raise CollectiveError(
            f"{what} needs a list of arrays, got {type(arrays).__name__}",
            remedy="pass [array, ...]",
        )
    return list(arrays)
