"""Horovod's functions for initialization, rank queries and process sets."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

import torch

from mpidl import distributed as dist
from mpidl.adapter.memory import keep_memory
from mpidl.base.accelerator.gpus import set_default_gpu
from mpidl.comm import context as job
from mpidl.comm import launcher, objects
from mpidl.comm.activity import numbers_in_world
from mpidl.comm.context import Context
from mpidl.distributed import ProcessGroup
from mpidl.distributed.groups import resolve_group, world
from mpidl.distributed.negotiation import negotiator_of
from mpidl.torch.batches.weights import batch_weights
from mpidl.torch.horovod.errors import InvalidSetupError, with_horovod_errors

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

# A program can move its model to "cuda" before it calls any function of this package.
if launcher.local_size() > 1 and (_local_rank := launcher.local_rank()) is not None:
    set_default_gpu(_local_rank)


class ProcessSet:
    """A subset of the ranks. Register it with `init` or `add_process_set` before using it.

    Args:
        ranks: The global ranks of its members, or their mpi4py communicator; None for all.

    Attributes:
        process_set_id: The id of the set: 0 for the set of all ranks, None until it is registered.
        mpi_comm: The communicator, if one was given.
    """

    def __init__(self, ranks: Iterable[int] | MPITypes.Comm | None = None) -> None:
        given: Any = ranks
        self.mpi_comm = given if hasattr(given, "Get_rank") else None
        self._ranks = None if given is None or self.mpi_comm is not None else sorted(given)
        self._group: ProcessGroup | None = None
        self.process_set_id = 0 if given is None else None

    @property
    def ranks(self) -> list[int] | None:
        """Return the global ranks of the members, or None while they are not known."""
        if self.process_set_id == 0 and dist.is_initialized():
            return list(range(dist.size()))
        return self._ranks

    def __repr__(self) -> str:
        """Return the id and the ranks."""
        return f"ProcessSet(process_set_id={self.process_set_id}, ranks={self.ranks})"

    def __deepcopy__(self, memo: dict[int, Any]) -> ProcessSet:
        """Return this object: copies of a module communicate over the same group."""
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the ranks. The unpickled process set must be registered again."""
        return ProcessSet, (self._ranks,)

    @property
    def group(self) -> ProcessGroup | None:
        """Return the `mpidl.distributed` group, or None for all ranks."""
        if self.process_set_id is None:
            raise InvalidSetupError(
                f"the process set of ranks {self.ranks} has not been added",
                where="mpidl.torch",
                remedy="pass it to add_process_set, or to init(process_sets=[...])",
            )
        return self._group

    @with_horovod_errors
    def add(self) -> None:
        """Create the group. Collective over all ranks."""
        if self.process_set_id is not None:
            return
        if self._ranks is None:
            self._ranks = _members_of(self.mpi_comm)
        self._group = dist.new_group(self._ranks)
        self.process_set_id = next(_ids)
        if self._group.included():
            negotiator_of(self._group)

    def remove(self) -> None:
        """Free the group. Collective over its members."""
        group, self._group = self._group, None
        if group is not None:
            self.process_set_id = None
            if group.included():
                group.free()

    def size(self) -> int | None:
        """Return the number of ranks in the set, or None if it is not registered."""
        return None if self.process_set_id is None else dist.size(self._group)

    def rank(self) -> int | None:
        """Return this process's rank in the set: -1 if it is not a member, None if unregistered."""
        return None if self.process_set_id is None else dist.rank(self._group)

    def included(self) -> bool:
        """Return whether this process is a member."""
        return rank() in (self.ranks or ())


def _members_of(comm: Any) -> list[int]:
    """Return the global ranks of the members of `comm`. Collective; non-members pass COMM_NULL."""
    everyone = world().group()
    local = [everyone.world.index(rank) for rank in numbers_in_world(comm)] if comm else []
    given = objects.allgather(everyone.comm, tuple(sorted(local)), tuple[int, ...])
    if len(distinct := set(given) - {()}) != 1:
        raise InvalidSetupError(
            "all members of a process set must pass the same communicator, but the ranks passed "
            f"{len(distinct)} different ones",
            where="mpidl.torch",
            remedy="pass MPI.COMM_NULL on the other ranks, or define the set by a list of ranks",
            agreed=True,
        )
    return list(distinct.pop())


_ids = itertools.count(1)
global_process_set = ProcessSet()


def group_of(process_set: ProcessSet | None) -> ProcessGroup | None:
    """Return the `mpidl.distributed` group of a process set, or None for all ranks."""
    return None if process_set is None else process_set.group


def context_of(process_set: ProcessSet | None) -> Context:
    """Return a `Context` that spans the ranks of a process set."""
    group = resolve_group(group_of(process_set))
    return replace(job.init(), comm=group.group().comm, rank=group.rank, size=group.size)


@with_horovod_errors
def init(
    comm: MPITypes.Intracomm | Iterable[int] | None = None,
    process_sets: Iterable[ProcessSet] | Literal["dynamic"] | None = None,
    *,
    watchdog_seconds: float | None = None,
) -> None:
    """Initialize MPI and the process sets. Collective; later calls have no effect.

    Sets PyTorch's thread count to this rank's number of cores, or to OMP_NUM_THREADS if that is
    lower. The rank's GPU becomes the current one, unless the program selects a GPU itself.

    Args:
        comm: The participating ranks, as an mpi4py communicator or a list of ranks; None for all.
        process_sets: Subsets of the ranks to register for collectives. More can always be added
            later, so Horovod's "dynamic" has no effect.
        watchdog_seconds: How long a rank waits for others; see `mpidl.distributed.init`.
    """
    if dist.is_initialized():
        return
    given: Any = comm
    if comm is not None and not hasattr(comm, "Get_rank"):
        given = _choose(list(comm))
    dist.init(given, watchdog_seconds=watchdog_seconds)
    if dist.local_size() > 1:  # the launcher also counts ranks outside `comm`
        set_default_gpu(launcher.local_rank() or dist.local_rank())
    keep_memory()
    torch.set_num_threads(max(job.init().threads, 1))
    negotiator_of(world())
    for process_set in () if isinstance(process_sets, str) else process_sets or ():
        process_set.add()


def _choose(ranks: list[int]) -> Any:
    """Return a communicator of the given ranks; the other ranks get COMM_NULL."""
    from mpidl.comm import mpi

    everyone = mpi.initialize().COMM_WORLD
    if not ranks or len(ranks) == everyone.Get_size():
        return None
    included = everyone.Get_rank() in ranks
    return everyone.Split(0 if included else mpi.load().UNDEFINED, everyone.Get_rank())


def shutdown() -> None:
    """Free the communicators. Collective. MPI itself is finalized when the process exits."""
    if dist.is_initialized():
        batch_weights.forget_ended_epochs()
        batch_weights.weights_all_loaders = False
        dist.shutdown()


def is_initialized() -> bool:
    """Return whether `init` has been called."""
    return dist.is_initialized()


@with_horovod_errors
def rank() -> int:
    """Return the global rank of this process."""
    return dist.rank()


@with_horovod_errors
def size() -> int:
    """Return the number of ranks."""
    batch_weights.calls.add("size")
    return dist.size()


@with_horovod_errors
def local_rank() -> int:
    """Return the rank of this process on its node, which usually selects its GPU."""
    return dist.local_rank()


@with_horovod_errors
def local_size() -> int:
    """Return the number of ranks on this node."""
    return dist.local_size()


def cross_rank() -> int:
    """Return the index of this node."""
    return job.init().node


def cross_size() -> int:
    """Return the number of nodes."""
    return job.init().nodes


@with_horovod_errors
def is_homogeneous() -> bool:
    """Return whether all nodes have the same number of ranks."""
    return len(set(Counter(world().group().nodes).values())) == 1


def add_process_set(process_set: ProcessSet | Iterable[int]) -> ProcessSet:
    """Register a subset of the ranks and return it. Collective over all ranks."""
    added = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    added.add()
    return added


def remove_process_set(process_set: ProcessSet) -> bool:
    """Unregister a process set, and return whether it was registered."""
    was_registered = process_set._group is not None
    process_set.remove()
    return was_registered


def mpi_threads_supported() -> bool:
    """Return whether several threads may call MPI concurrently."""
    return job.init().threads_allowed


def mpi_built() -> bool:
    """Return True: mpidl always communicates through MPI."""
    return True


mpi_enabled = mpi_built


def gloo_built() -> bool:
    """Return False: mpidl has no Gloo, oneCCL or DDL backend."""
    return False


gloo_enabled = ccl_built = ddl_built = gloo_built


def nccl_built() -> int:
    """Return 1 if a GPU is available for NCCL or RCCL, else 0."""
    return int(torch.cuda.is_available())


def cuda_built() -> bool:
    """Return whether PyTorch was built with CUDA."""
    return torch.version.cuda is not None


def rocm_built() -> bool:
    """Return whether PyTorch was built with ROCm."""
    return torch.version.hip is not None
