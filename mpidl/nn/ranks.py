"""Connects the replicas of a model, for the trainer, `fleet` and `Model(comm=)`.

This is the only module of `mpidl.nn` that needs MPI, so `Model.connect` imports it on first use.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import TYPE_CHECKING

from mpidl.backend import Array
from mpidl.base.log import logger
from mpidl.collectives import Group, all_reduce
from mpidl.collectives.group import get_complete_group
from mpidl.collectives.norm_order import NormOrder
from mpidl.comm.activity import numbers_in_world
from mpidl.comm.context import Context, resolve_ranks
from mpidl.errors import ConfigError

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

    from mpidl.nn.model import Model


@cache
def state_arithmetic(text: str) -> None:
    """Log, once in a process, what mpidl adds to the arithmetic of a user's loop."""
    logger.notice(text)


def list_joined_norms(model: Model) -> list[str]:
    """Return the quoted names of the layers whose batch statistics are summed over the ranks."""
    return [
        repr(layer.name)
        for layer in model.walk()
        if layer.has_batch_statistics and layer.needs_collective
    ]


def describe_joined_norms(names: Sequence[str], ranks: int) -> str:
    """Return the note for synchronized batch norm layers."""
    subject = f"batch norm {names[0]} joins"
    if len(names) > 1:
        subject = f"batch norm {names[0]} and {len(names) - 1} more join"
    return f"{subject} the samples of {ranks} ranks in each training pass"


class _StatisticsSum:
    """Sums batch statistics over a group. For `place`, see `NormReduction`.

    Attributes:
        note: What the next sum logs first, or "".
    """

    def __init__(self, group: Group, *, passes_match: bool) -> None:
        self.order = NormOrder(group, passes_match=passes_match)
        self.note = ""
        self._group = group
        self.place = None if group.mixed else (group.rank, group.size)

    def __call__(self, sums: Array) -> None:
        if self.note:
            state_arithmetic(self.note)
            self.note = ""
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
        reduce = model.runtime.reduce
        names = list_joined_norms(model)
        if names and self._rank == 0 and isinstance(reduce, _StatisticsSum):
            reduce.note = describe_joined_norms(names, len(self.world))
