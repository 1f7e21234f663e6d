"""Gathers arrays whose numbers of rows differ between the ranks."""

from __future__ import annotations

from typing import Any

from mpidl.collectives import checks
from mpidl.collectives.api import Ranks, all_gather
from mpidl.collectives.buffers import FlatBuffer, checked_buffer, is_tensor
from mpidl.collectives.group import Group, get_complete_group
from mpidl.comm import objects
from mpidl.comm.transport import array_module, host_view, is_device, on_its_gpu
from mpidl.errors import CollectiveError

WHAT = "all_gather_rows"


@on_its_gpu
def all_gather_rows(array: Any, *, comm: Ranks, name: str = "") -> Any:
    """Return the arrays of all ranks, concatenated along the first axis in rank order.

    Args:
        array: A NumPy, CuPy or PyTorch array (n, ...). Each rank has its own n, which may be 0.
        comm: An mpi4py communicator, a `Context` or a `Group`.
        name: Name of the array in error messages.

    Returns:
        A new array of the same library, on the same device. A tensor has no gradient.

    Raises:
        CollectiveError: On every rank, if the dtypes or the shapes of a row differ.

    Example:
        >>> import numpy as np
        >>> import mpidl
        >>> job = mpidl.init()
        >>> particles = np.zeros((job.rank + 1, 3))
        >>> mpidl.collectives.all_gather_rows(particles, comm=job).shape  # (3, 3) on two ranks
        (1, 3)
    """
    source = checked_buffer(array, WHAT, name, writable=False, booleans=True)
    local = source.array
    group = get_complete_group(comm)
    counts = _count_rows(source, group, name)
    shape = sum(counts), *source.shape[1:]
    if is_tensor(array):
        whole = array.new_empty(shape)
    else:
        whole = array_module(local).empty(shape, source.dtype)
    flat = checked_buffer(whole, WHAT, name, booleans=True).array
    if len(set(counts)) == 1:
        flat[group.rank * local.size : (group.rank + 1) * local.size] = local
        all_gather(flat, comm=group, name=name)
    elif flat.size:
        sizes = [count * (flat.size // shape[0]) for count in counts]
        with host_view(flat) as host:
            objects.join_into(group.comm, local.get() if is_device(local) else local, sizes, host)
    return whole


def _count_rows(source: FlatBuffer, group: Group, name: str) -> list[int]:
    """Return each rank's number of rows, after checking that the rows match. Collective."""
    local = tuple(source.shape), str(source.dtype).removeprefix("torch.")
    with group.during(WHAT, None, "", name):
        if group.guard != "off":
            checks.agreement(group)
        ranks = objects.allgather(group.comm, local, tuple[tuple[int, ...], str])
    first_shape, first_dtype = ranks[0]
    for rank, (shape, dtype) in enumerate(ranks):
        if not shape:
            what = f"{WHAT} needs an array with at least one axis, but rank {rank} has a scalar"
            raise CollectiveError(what, where=name, remedy="pass x[None]", agreed=True)
        if (shape[1:], dtype) != (first_shape[1:], first_dtype):
            raise CollectiveError(
                f"the arrays of {WHAT} may differ only in their first axis, but rank 0 has "
                f"{first_shape} {first_dtype}, and rank {rank} has {shape} {dtype}",
                where=name,
                remedy="give all rows the same shape and dtype; without rows, pass x[:0]",
                agreed=True,
            )
    return [shape[0] for shape, _ in ranks]
