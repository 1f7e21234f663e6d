"""Connects the replicas of a model, for the trainer, `fleet` and `Model(comm=)`."""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING

import numpy as np

from mpidl.backend import Array
from mpidl.collectives import Group, all_reduce
from mpidl.collectives.group import get_complete_group
from mpidl.collectives.norm_order import NormOrder
from mpidl.comm.activity import numbers_in_world
from mpidl.comm.context import Context, resolve_ranks
from mpidl.comm.missing_ranks import format_rank_list
from mpidl.errors import ConfigError
from mpidl.nn import Model

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

LISTED_NAMES = 5


class _StatisticsSum:
    """Sums batch statistics over a group. For `place`, see `NormReduction`."""

    def __init__(self, group: Group, *, passes_match: bool) -> None:
        self.order = NormOrder(group, passes_match=passes_match)
        self._group = group
        self.place = None if group.mixed else (group.rank, group.size)

    def __call__(self, sums: Array) -> None:
        all_reduce(sums, comm=self._group, name="batch statistics")


def connect_runtime(
    model: Model, size: int, group: Group | None, *, passes_match: bool = False
) -> None:
    """Give a model's layers the `size` ranks that train it. For `passes_match`, see `NormOrder`."""
    runtime = model.runtime
    runtime._has_replicas = size > 1
    runtime._checks_ranks = False
    runtime._find_rank_weight = None
    if group is not None and model.needs_collective:
        runtime.reduce = _StatisticsSum(group, passes_match=passes_match)
    elif isinstance(runtime.reduce, _StatisticsSum):  # of other ranks
        runtime.reduce = None


class ModelRanks:
    """The ranks of `Model.connect`. Creating it is collective if the model's layers communicate."""

    def __init__(self, model: Model, comm: MPITypes.Comm | Context | Group) -> None:
        context = resolve_ranks(comm.comm if isinstance(comm, Group) else comm, is_collective=False)
        if context is None:
            remedy = "for a model of this rank alone, pass MPI.COMM_SELF"
            raise ConfigError("comm must be a communicator, got None", remedy=remedy)
        self._rank = context.rank
        self.world = numbers_in_world(context.comm)
        self._group = None
        if context.size > 1 and model.needs_collective:
            self._group = get_complete_group(comm)

    def attach(self, model: Model) -> None:
        """Complete the runtime of the model, or of a copy. Not collective."""
        connect_runtime(model, len(self.world), self._group)
        model.runtime._replica = self._rank


def average_local_statistics(model: Model, context: Context) -> None:
    """Average per-rank running statistics if the model is connected to these ranks. Collective."""
    ranks = model.runtime._ranks
    is_connected = ranks is not None and ranks.world == numbers_in_world(context.comm)
    is_needed = is_connected and any(layer.state_differs for layer in model.walk())
    if all(context.allgather_object(is_needed, bool)):
        all_reduce(model.parameters.statistics, comm=context, op="mean", name="running statistics")


def checksum_parameters(model: Model) -> dict[str, int]:
    """Return a checksum of each parameter and state that this rank's flat buffers hold."""
    parameters = model.parameters
    checksums = {}
    for slots, buffer in (
        (parameters.slots, parameters.values),
        (parameters.state_slots, parameters.state),
    ):
        host = model.ops.to_host(buffer)
        for name, slot in slots.items():
            checksums[name] = checksum_array(host[slot.start : slot.stop])
    return checksums


def checksum_array(array: np.ndarray) -> int:
    """Return the CRC-32 of a host array's elements in C order."""
    return zlib.crc32(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)


def describe_differences(checksums: dict[str, int], context: Context) -> str:
    """Return the arrays and the ranks that differ from rank 0, or "". Collective."""
    first = context.bcast_object(checksums, dict[str, int])
    local = [name for name in first | checksums if first.get(name) != checksums.get(name)]
    by_rank = context.allgather_object(local[: LISTED_NAMES + 1], list[str])
    ranks = [rank for rank, names in enumerate(by_rank) if names]
    if not ranks:
        return ""
    names = list(dict.fromkeys(name for names in by_rank for name in names))
    more = " and more" if len(names) > LISTED_NAMES else ""
    listed = ", ".join(names[:LISTED_NAMES])
    return f"rank 0 differs from {format_rank_list(ranks)} in {listed}{more}"
