"""Synchronized batch norm for a user's PyTorch training loop."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from mpidl import distributed as dist
from mpidl.adapter.batch_norm import NormReduction, synchronize_batch_norm
from mpidl.adapter.norm_calls import NormCallLog
from mpidl.adapter.norm_names import mark_weights
from mpidl.base.patches import private
from mpidl.collectives.norm_order import SAME_PATH, hash_place
from mpidl.distributed.groups import resolve_group
from mpidl.distributed.negotiation import CallRequest, negotiator_of, synchronize_ranks
from mpidl.torch.batches.weights import batch_weights
from mpidl.torch.gradients.tracking import owner_of
from mpidl.torch.ranks import ProcessSet, group_of

REMEDY = (
    f"{SAME_PATH}; or, for per-rank statistics, pass synchronized=False to use_all_ranks and use "
    "no SyncBatchNorm"
)


class _LoopReduction(NormReduction):
    """All-reduces batch norm statistics over a process set, allowing for unevenly split batches."""

    def __init__(self, process_set: ProcessSet | None) -> None:
        self._process_set = process_set

    @property
    def reduce(self) -> Callable[[Any], Any] | None:  # type: ignore[override]
        """Return the all-reduce function, or None if there is only one rank.

        With None, a saved model can run without MPI.
        """
        if not dist.is_initialized() or dist.size() == 1:
            return None
        return partial(dist.all_reduce, group=group_of(self._process_set))

    def compare(self, place: str, direction: str) -> None:  # type: ignore[override]
        """Raise CollectiveError unless all ranks have reached the same layer.

        A loop has no end of a pass to announce. A rank that skips the last layers announces its
        optimizer step in the same series of calls, which then does not match.
        """
        members = resolve_group(group_of(self._process_set))
        if not negotiator_of(members).try_barrier(place, hash_place(place)):
            request = CallRequest(place, allows_join=members.joinable, remedy=REMEDY)
            synchronize_ranks(members, request)

    def name_weight(self, weight: torch.Tensor | None) -> str:
        """Return the name that a distributed optimizer of all ranks has for a weight."""
        exchange = owner_of(weight)
        if exchange is None or exchange.context.size != dist.size():
            return ""
        names = (name for name, tensor in exchange.tracked.named.items() if tensor is weight)
        return next(names, "").removesuffix(".weight")

    @property
    def place(self) -> tuple[int, int] | None:  # type: ignore[override]
        """Return this rank's index and the number of ranks, unless only some have a GPU."""
        group = resolve_group(group_of(self._process_set)).group()
        return None if group.mixed else (group.rank, group.size)

    @property
    def calls(self) -> NormCallLog:
        """Return the log of the loop's calls, unless the layer has its own process set."""
        return batch_weights.norm_calls if self._process_set is None else NormCallLog("")

    @property
    def weight(self) -> float:  # type: ignore[override]
        """Return the weight of this rank's loss."""
        return batch_weights.weight

    @property
    def absent(self) -> bool:  # type: ignore[override]
        """Return whether this rank has no samples in this batch, and only runs a padding sample."""
        return not batch_weights.weight

    @property
    def lockstep(self) -> bool:  # type: ignore[override]
        """Return whether all ranks are iterating over a loader of `use_all_ranks`."""
        return self._process_set is None and batch_weights.in_loop


_world_reduction = _LoopReduction(None)
_no_reduction = NormReduction()


class SyncBatchNorm(private.BatchNormBase):  # type: ignore[misc]
    """A replacement for `torch.nn.BatchNorm1d`, `2d` and `3d` with statistics over all ranks.

    Args:
        features: The number of channels; Horovod's keyword `num_features` works too.
        process_set: The ranks; None: all.
        options: Options of PyTorch's class.
    """

    def __init__(
        self,
        features: int | None = None,
        *args: Any,
        process_set: ProcessSet | None = None,
        **options: Any,
    ) -> None:
        super().__init__(*(() if features is None else (features,)), *args, **options)
        self._reduction = _LoopReduction(process_set)
        self._reduction.is_explicit = True
        self._synchronize()

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Restore a copied or unpickled layer, and enable synchronization for it."""
        super().__setstate__(state)
        self._synchronize()

    def _synchronize(self, path: str = "") -> None:
        synchronize_batch_norm(self, self._reduction, path)

    def _check_input_dim(self, x: Any) -> None:
        if x.dim() < 2:
            raise ValueError(f"expected at least 2 axes, got {x.dim()}")


def synchronize_module(module: Any, path: str = "", *, synchronized: bool = True) -> None:
    """Synchronize a module's batch norm layers over all ranks, or over their own process sets.

    Args:
        path: Distinguishes the module from others.
        synchronized: If False, only `SyncBatchNorm` layers are synchronized.
    """
    synchronize_batch_norm(module, _world_reduction if synchronized else _no_reduction, path)
    for name, layer in module.named_modules(prefix=path):
        if isinstance(layer, SyncBatchNorm):
            layer._synchronize(name)
    mark_weights(module, path)  # again, since a layer alone knows only one path of its weight
