"""Compares the replicas of `use_all_ranks` wherever an epoch ends.

A `break` may happen on some ranks only, and no error can be raised from it. Each rank therefore
only notes its checksums there, and the ranks compare their latest notes when the program exits.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import TypeVar

from mpidl import distributed as dist
from mpidl.base.log import flush_logs, logger
from mpidl.comm import mpi, objects
from mpidl.distributed.groups import world
from mpidl.distributed.negotiation import CallRequest, synchronize_ranks
from mpidl.torch.gradients.replica import ReplicaExchange

T = TypeVar("T")
_END = CallRequest("the end of an epoch", allows_join=True)
# The checksums with which each module has left its last epoch; None while the epoch is open
_unchecked: dict[ReplicaExchange, dict[str, int] | None] = {}


def compare_after(batches: Iterator[T], exchanges: list[ReplicaExchange]) -> Iterator[T]:
    """Return an iterator over an epoch's batches that then compares the replicas. Collective."""
    if not exchanges or dist.size() == 1:
        return batches
    # This must not wait for the first batch, which a rank may never take.
    if _compare_at_exit not in mpi.file_hooks:  # these run once all ranks have finished
        mpi.file_hooks.append(_compare_at_exit)
    _unchecked.update(dict.fromkeys(exchanges))
    return _follow_epoch(batches, exchanges)


def _follow_epoch(batches: Iterator[T], exchanges: list[ReplicaExchange]) -> Iterator[T]:
    try:
        yield from batches
    except GeneratorExit:
        if _is_between_steps():
            _unchecked.update({exchange: exchange.take_checksums() for exchange in exchanges})
        raise
    if _is_between_steps():
        _unchecked.update({exchange: {} for exchange in exchanges})
        if not synchronize_ranks(world(), _END):  # otherwise `join` will copy the model
            for exchange in exchanges:
                exchange.check_after_epoch()


def _is_between_steps() -> bool:
    """Return False in a thread that prefetches batches during a step, and at the program's exit."""
    return threading.current_thread() is threading.main_thread() and not mpi.is_ending()


def _compare_at_exit() -> None:
    """Fail the job if the ranks have left their last epoch with different models. Collective."""
    if not (dist.is_initialized() and any(each.world is world() for each in _unchecked)):
        return
    local = [
        exchange.take_checksums() if checksums is None else checksums
        for exchange, checksums in _unchecked.items()
        if exchange.world is world()
    ]
    by_rank = objects.allgather(world().group().comm, local, list[dict[str, int]])
    for first, *others in zip(*by_rank, strict=False) if dist.rank() == 0 else ():
        for name, checksum in first.items():
            if any(other.get(name, checksum) != checksum for other in others):
                logger.error(
                    f"the ranks have trained different models: {name} is not identical on all of "
                    "them, probably because the loop changes it from local data\n  what to do: "
                    "make that change identical on all ranks, and train again"
                )
                flush_logs()
                mpi.load().COMM_WORLD.Abort(1)
