"""Connects the replicas of a model, for the trainer, `fleet` and `Model(comm=)`.

This is the only module of `mpidl.nn` that needs MPI, so `Model.connect` imports it on first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from mpidl.backend import Array
from mpidl.collectives import Group, all_reduce
from mpidl.collectives.group import get_complete_group
from mpidl.collectives.norm_order import NormOrder
from mpidl.comm.activity import numbers_in_world
from mpidl.comm.context import Context, resolve_ranks
from mpidl.errors import ConfigError

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

    from mpidl.nn.model import Model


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
        context = resolve_ranks(comm, is_collective=False)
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
