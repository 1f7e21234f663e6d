"""The collective operations on arrays of any shape."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from mpidl import collectives
from mpidl.collectives import Group, checks
from mpidl.comm import objects
from mpidl.comm.objects import ErrorRecord
from mpidl.comm.transport import array_module
from mpidl.distributed.arrays import Taken, taken_for_copy
from mpidl.distributed.channel import Reduction, checksum
from mpidl.distributed.groups import ProcessGroup, launch, resolve_group
from mpidl.distributed.joining import announce, reduce_among_active
from mpidl.errors import CollectiveError
from mpidl.former import with_former_arguments


def all_reduce(
    array: Any,
    op: str = "sum",
    *,
    group: ProcessGroup | None = None,
    async_op: bool = False,
    name: str = "",
) -> Any:
    """Reduce `array` over the group, in place.

    Asynchronous all-reduces of up to 64 KiB that are queued together are fused into one message.

    Args:
        array: Array of any shape, equal in shape and dtype on all ranks; of NumPy, CuPy, PyTorch,
            PaddlePaddle, or whatever has DLPack or the buffer protocol.
        op: "sum", "mean", "product", "min" or "max".
        group: The ranks, by default all.
        async_op: Return a Handle at once.
        name: For error messages.

    Returns:
        `array`, or a Handle.

    Raises:
        CollectiveError: The array cannot be reduced, or the ranks disagree.
    """
    own, taken = resolve_group(group), Taken(array, "all_reduce", name)
    flat = taken.flat
    if _joinable(own, async_op):
        active = announce(flat, op, own)
        if active < own.size:
            reduce_among_active(flat, op, own.group(), active)
            taken.store()
            return array
    elif async_op:
        return own.async_channel().submit(Reduction(array, taken, op, name))
    collectives.all_reduce(flat, comm=own.group(), op=op, name=name)
    taken.store()
    return array


def _joinable(group: ProcessGroup, async_op: bool) -> bool:
    """Whether joined ranks are to be told of an all-reduce, which must then be synchronous."""
    if group.joinable and async_op:
        raise CollectiveError(
            "a joinable world has no asynchronous all-reduce", remedy="use async_op=False"
        )
    return group.joinable


def grouped_all_reduce(
    arrays: Sequence[Any],
    op: str = "sum",
    *,
    group: ProcessGroup | None = None,
    async_op: bool = False,
    name: str = "",
) -> Any:
    """Reduce several arrays as one message for each dtype, in place.

    Args:
        arrays: As in `all_reduce`, the same on all ranks.
        op: As in `all_reduce`.
        group: The ranks, by default all.
        async_op: Return a Handle at once.
        name: For error messages.

    Returns:
        The arrays, or a Handle.
    """
    taken = [
        Taken(array, "grouped_all_reduce", name) for array in _several(arrays, "grouped_all_reduce")
    ]
    flats = [one.flat for one in taken]
    own = resolve_group(group)
    joinable = _joinable(own, async_op)

    def operate(members: Group) -> Any:
        for dtype in dict.fromkeys(flat.dtype for flat in flats):
            alike = [flat for flat in flats if flat.dtype == dtype]
            fused = array_module(alike[0]).concatenate(alike)
            sizes = [flat.size for flat in alike]
            # ranks compare names: other arrays of the same total length must differ in it
            mark = f"{len(sizes)} arrays fused {checksum(sizes, [])}"
            label = f"{name} ({mark})" if name else mark
            if joinable:
                all_reduce(fused, op, group=own, name=label)
            else:
                collectives.all_reduce(fused, comm=members, op=op, name=label)
            ends = np.cumsum(sizes)
            for flat, end in zip(alike, ends, strict=True):
                flat[...] = fused[int(end) - flat.size : int(end)]
        for one in taken:
            one.store()
        return list(arrays)

    return launch(operate, own, async_op)


def reduce(
    array: Any,
    root: int = 0,
    op: str = "sum",
    *,
    group: ProcessGroup | None = None,
    async_op: bool = False,
) -> Any:
    """Reduce into the root's `array`; those of other ranks are unchanged.

    Returns:
        `array`, or a Handle.
    """
    own = resolve_group(group)
    taken = Taken(array, "reduce")

    def operate(members: Group) -> Any:
        work = taken.flat if members.rank == root else taken.flat.copy()
        collectives.reduce(work, comm=members, root=root, op=op)
        if members.rank == root:
            taken.store()
        return array

    return launch(operate, own, async_op)


def broadcast(
    array: Any, root: int = 0, *, group: ProcessGroup | None = None, async_op: bool = False
) -> Any:
    """Copy the root's `array` to every rank, in place; returns it, or a Handle."""
    taken = taken_for_copy(array, "broadcast")

    def operate(members: Group) -> Any:
        collectives.broadcast(taken.flat, comm=members, root=root)
        taken.store()
        return array

    return launch(operate, resolve_group(group), async_op)


def all_gather(array: Any, *, group: ProcessGroup | None = None, async_op: bool = False) -> Any:
    """Gather the arrays of all ranks, equal in shape and dtype, on every rank.

    Returns:
        (P, *shape) in rank order, or a Handle.
    """
    taken = Taken(array, "all_gather", writable=False)

    def operate(members: Group) -> Any:
        return _all_gathered(taken, members)

    return launch(operate, resolve_group(group), async_op)


def grouped_all_gather(
    arrays: Sequence[Any], *, group: ProcessGroup | None = None, async_op: bool = False
) -> Any:
    """`all_gather` of several arrays; a list, or a Handle."""
    taken = [
        Taken(array, "grouped_all_gather", writable=False)
        for array in _several(arrays, "grouped_all_gather")
    ]

    def operate(members: Group) -> Any:
        return [_all_gathered(one, members) for one in taken]

    return launch(operate, resolve_group(group), async_op)


def _all_gathered(taken: Taken, members: Group) -> Any:
    whole = _with_own(taken, members)
    collectives.all_gather(whole.reshape(-1), comm=members)
    return whole.reshape(members.size, *taken.view.shape)


def _with_own(taken: Taken, members: Group) -> Any:
    """Room for the arrays of all ranks, (P, n), with that of this one."""
    flat = taken.flat
    whole = array_module(flat).empty((members.size, flat.size), flat.dtype)
    whole[members.rank] = flat
    return whole


def reduce_scatter(
    array: Any, op: str = "sum", *, group: ProcessGroup | None = None, async_op: bool = False
) -> Any:
    """Reduce, and keep one of P equal blocks along the first axis.

    Args:
        array: (n, ...), n a multiple of P; unchanged.
        op: As in `all_reduce`.
        group: The ranks, by default all.
        async_op: Return a Handle at once.

    Returns:
        Block r on rank r, (n / P, ...), a new array; or a Handle.
    """
    taken, own = Taken(array, "reduce_scatter", writable=False), resolve_group(group)
    shape = _divisible_shape(taken, own.size, "reduce_scatter")

    def operate(members: Group) -> Any:
        part = collectives.reduce_scatter(taken.flat.copy(), comm=members, op=op)
        return part.reshape(shape[0] // members.size, *shape[1:])

    return launch(operate, own, async_op)


def scatter(array: Any, root: int = 0, *, group: ProcessGroup | None = None) -> Any:
    """Distribute P equal blocks of the root's `array` along the first axis.

    Args:
        array: (n, ...), n a multiple of P; other ranks may pass None.
        root: A rank of the group.
        group: The ranks, by default all.

    Returns:
        Block r on rank r, (n / P, ...), a new array.

    Raises:
        CollectiveError: On every rank: the root's array cannot be divided or sent, or roots differ.
    """
    members = resolve_group(group).group()
    checks.peer(root, members, "scatter")
    with members.during("scatter", None, f"root {root}"):
        if members.guard != "off":
            checks.agreement(members)
        shape, dtype = _announce_shape(array, members, root)
    flat = Taken(array, "scatter", writable=False).flat if members.rank == root else None
    work = (np if flat is None else array_module(flat)).empty(int(np.prod(shape)), dtype)
    if flat is not None:
        work[...] = flat
    part = collectives.scatter(work, comm=members, root=root)
    return part.reshape(shape[0] // members.size, *shape[1:])


def _announce_shape(array: Any, members: Group, root: int) -> tuple[tuple[int, ...], Any]:
    """Shape and dtype of the root's array, on all ranks; or its error is raised on all."""
    told: Any = None
    if members.rank == root:
        try:
            taken = Taken(array, "scatter", writable=False)
            shape = _divisible_shape(taken, members.size, "scatter")
            told = shape, taken.flat.dtype.name
        except CollectiveError as error:
            shown = error.replace(where=error.where or f"rank {root}", agreed=True)
            told = ErrorRecord.of(shown)
    announced: Any = tuple[tuple[int, ...], str] | ErrorRecord
    told = objects.bcast(members.comm, told, announced, root)
    if isinstance(told, ErrorRecord):
        raise told.error()
    shape, dtype = told
    return shape, np.dtype(dtype)


def gather(array: Any, root: int = 0, *, group: ProcessGroup | None = None) -> Any:
    """The arrays of all ranks, stacked, on the root: (P, *shape); None on other ranks."""
    members, taken = resolve_group(group).group(), Taken(array, "gather", writable=False)
    whole = _with_own(taken, members)
    collectives.gather(whole.reshape(-1), comm=members, root=root)
    return whole.reshape(members.size, *taken.view.shape) if members.rank == root else None


def alltoall(array: Any, *, group: ProcessGroup | None = None, async_op: bool = False) -> Any:
    """Block d of rank s along the first axis becomes block s of rank d.

    Args:
        array: (n, ...), n a multiple of P; unchanged.
        group: The ranks, by default all.
        async_op: Return a Handle at once.

    Returns:
        A new array of the same shape, or a Handle.
    """
    taken, own = Taken(array, "alltoall", writable=False), resolve_group(group)
    shape = _divisible_shape(taken, own.size, "alltoall")

    def operate(members: Group) -> Any:
        received = array_module(taken.flat).empty_like(taken.flat)
        collectives.all_to_all(taken.flat, received, comm=members)
        return received.reshape(shape)

    return launch(operate, own, async_op)


@with_former_arguments
def send(array: Any, dest: int, *, tag: int = 0, group: ProcessGroup | None = None) -> None:
    """Send to rank `dest` of the group; returns once the array may be changed."""
    flat = Taken(array, "send", writable=False).flat
    collectives.send(flat, dest, comm=resolve_group(group).group(), tag=tag)


def recv(array: Any, source: int, *, tag: int = 0, group: ProcessGroup | None = None) -> Any:
    """Receive into `array`, of the sender's size and dtype. Returns it."""
    taken = Taken(array, "recv")
    collectives.recv(taken.flat, source, comm=resolve_group(group).group(), tag=tag)
    taken.store()
    return array


def barrier(*, group: ProcessGroup | None = None) -> None:
    """Return once every rank of the group has called it."""
    collectives.barrier(comm=resolve_group(group).group())


def _divisible_shape(taken: Taken, size: int, what: str) -> tuple[int, ...]:
    """The shape of an array that is divided into equal blocks along its first axis."""
    shape = tuple(taken.view.shape)
    if not shape or shape[0] % size:
        raise CollectiveError(
            f"{what} cannot divide an array of shape {shape} "
            f"into {size} equal blocks along its first axis",
            remedy=f"make the first axis a multiple of {size}",
        )
    return shape


def _several(arrays: Any, what: str) -> list[Any]:
    if isinstance(arrays, str | bytes) or not isinstance(arrays, Sequence):
        raise CollectiveError(
            f"{what} needs a list of arrays, got {type(arrays).__name__}",
            remedy="pass [array, ...]",
        )
    return list(arrays)
