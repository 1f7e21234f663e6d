"""Sends sparse gradients as their rows, so that traffic does not grow with the table."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

from mpidl import collectives
from mpidl import distributed as dist
from mpidl.base.patches import private
from mpidl.comm.context import Context
from mpidl.distributed.arrays import checked_buffer
from mpidl.distributed.groups import ProcessGroup, resolve_group
from mpidl.nn.rows import unique_ids


class RowParameters:
    """The parameters whose gradients are sent as rows. All ranks hold the same names.

    A parameter joins with its first sparse gradient on any rank. It leaves for good with its first
    dense one, so the buffer is rebuilt at most twice for it.

    Args:
        is_allowed: Whether the strategy only sums gradients. If not, no parameter joins.
    """

    def __init__(self, *, is_allowed: bool) -> None:
        self.names: set[str] = set()
        self._former: set[str] = set()
        self._is_allowed = is_allowed

    def is_outdated(self, named: Mapping[str, Tensor]) -> bool:
        """Return whether this rank has a gradient that makes a parameter join or leave."""
        return self._is_allowed and any(
            tensor.grad.is_sparse != (name in self.names)
            for name, tensor in named.items()
            if tensor.grad is not None and name not in self._former
        )

    def update(self, named: Mapping[str, Tensor], context: Context) -> None:
        """Let parameters join and leave, as the gradients of all ranks require. Collective."""
        if not self._is_allowed:
            return
        local = {name: t.grad.is_sparse for name, t in named.items() if t.grad is not None}
        layouts = context.allgather_object(local, dict[str, bool])
        self.names |= {name for each in layouts for name in each if each[name]}
        self._former |= self.names & {name for each in layouts for name in each if not each[name]}
        self.names -= self._former


def make_sparse(parameter: Tensor, indices: Tensor, values: Tensor) -> Tensor:
    """Return a gradient of `parameter` from unique and sorted indices and their values."""
    return torch.sparse_coo_tensor(
        indices.to(parameter.device),
        values.to(parameter),
        parameter.shape,
        is_coalesced=True,
        check_invariants=False,
    )


def unite_indices(
    parameter: Tensor, local: Tensor | None, group: ProcessGroup | None
) -> tuple[Tensor, Tensor]:
    """Return the sorted union of all ranks' indices, and where `local` is in it. Collective.

    Args:
        local: This rank's sparse gradient. At least one rank must have one.
    """
    own = None if local is None else private.sparse_indices(local).cpu().numpy()
    gathered = [part for part in dist.all_gather_object(own, group=group) if part is not None]
    shape = parameter.shape[: len(gathered[0])]
    union = unique_ids(np.ravel_multi_index(tuple(np.concatenate(gathered, axis=1)), shape))
    places = union[:0] if own is None else union.searchsorted(np.ravel_multi_index(own, shape))
    return torch.from_numpy(np.stack(np.unravel_index(union, shape))), torch.from_numpy(places)


def sum_sparse_gradients(parameter: Tensor, factor: float, group: ProcessGroup | None) -> Tensor:
    """Return the sum of the ranks' sparse gradients times `factor`. Collective."""
    local = parameter.grad
    if local is not None and not local.is_cpu:  # where `index_add_` has no fixed order
        local = local.coalesce()
    indices, places = unite_indices(parameter, local, group)
    dtype = torch.promote_types(parameter.dtype, torch.float32)
    values = parameter.new_zeros((indices.shape[1], *parameter.shape[len(indices) :]), dtype=dtype)
    if local is not None and factor:
        rows = private.sparse_values(local).to(values)
        values.index_add_(0, places.to(values.device), rows, alpha=factor)
    # Joined ranks run this code too, so it must not be announced to them as `dist.all_reduce` is.
    buffer = checked_buffer(values, "all_reduce", "")
    collectives.all_reduce(buffer.array, comm=resolve_group(group).group())
    buffer.store()
    return make_sparse(parameter, indices, values)
