"""Horovod's functions for initialization, rank queries and process sets."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch

from mpidl import distributed as dist
from mpidl.comm import context as job
from mpidl.comm.context import Context
from mpidl.distributed import ProcessGroup
from mpidl.distributed.groups import resolve_group
from mpidl.errors import ConfigError
from mpidl.nn.torch.memory import keep_memory
from mpidl.torch.batches.weights import batch_weights

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes


class ProcessSet:
    """A subset of the ranks. Register it with `init` or `add_process_set` before using it.

    Args:
        ranks: The global ranks of its members; None for all.
    """

    def __init__(self, ranks: Iterable[int] | None = None) -> None:
        self.ranks = None if ranks is None else sorted(ranks)
        self._group: ProcessGroup | None = None

    def __deepcopy__(self, memo: dict[int, Any]) -> ProcessSet:
        """Return this object: copies of a module communicate over the same group."""
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the ranks without their group, which must be added again."""
        return ProcessSet, (self.ranks,)

    @property
    def group(self) -> ProcessGroup | None:
        """Return the `mpidl.distributed` group, or None for all ranks."""
        if self.ranks is not None and self._group is None:
            raise ConfigError(
                f"the process set of ranks {self.ranks} has not been added",
                where="mpidl.torch",
                remedy="pass it to add_process_set, or to init(process_sets=[...])",
            )
        return self._group

    def add(self) -> None:
        """Create the group. Collective over all ranks."""
        if self.ranks is not None and self._group is None:
            self._group = dist.new_group(self.ranks)

    def remove(self) -> None:
        """Free the group. Collective over its members."""
        group, self._group = self._group, None
        if group is not None and group.included():
            group.free()

    def size(self) -> int:
        """Return the number of ranks in the set."""
        return dist.size(self.group)

    def rank(self) -> int:
        """Return the rank of this process in the set, or -1 if it is not a member."""
        return dist.rank(self.group)

    def included(self) -> bool:
        """Return whether this process is a member."""
        return resolve_group(self.group).included()


global_process_set = ProcessSet()


def group_of(process_set: ProcessSet | None) -> ProcessGroup | None:
    """Return the `mpidl.distributed` group of a process set, or None for all ranks."""
    return None if process_set is None else process_set.group


def context_of(process_set: ProcessSet | None) -> Context:
    """Return a `Context` that spans the ranks of a process set."""
    group = resolve_group(group_of(process_set))
    return replace(job.init(), comm=group.group().comm, rank=group.rank, size=group.size)


def init(
    comm: MPITypes.Intracomm | Iterable[int] | None = None,
    process_sets: Iterable[ProcessSet] | None = None,
    *,
    watchdog_seconds: float | None = None,
) -> None:
    """Initialize MPI and the process sets. Collective; later calls have no effect.

    Sets PyTorch's thread count to this rank's number of cores, or to OMP_NUM_THREADS if that is
    lower.

    Args:
        comm: The participating ranks, as an mpi4py communicator or a list of ranks; None for all.
        process_sets: Subsets of the ranks to register for collectives.
        watchdog_seconds: How long a rank waits for others; see `mpidl.distributed.init`.
    """
    if dist.is_initialized():
        return
    given: Any = comm
    if comm is not None and not hasattr(comm, "Get_rank"):
        given = _choose(list(comm))
    dist.init(given, watchdog_seconds=watchdog_seconds)
    keep_memory()
    torch.set_num_threads(max(job.init().threads, 1))
    for process_set in process_sets or ():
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
        dist.shutdown()


def is_initialized() -> bool:
    """Return whether `init` has been called."""
    return dist.is_initialized()


def rank() -> int:
    """Return the global rank of this process."""
    return dist.rank()


def size() -> int:
    """Return the number of ranks."""
    return dist.size()


def local_rank() -> int:
    """Return the rank of this process on its node, which usually selects its GPU."""
    return dist.local_rank()


def local_size() -> int:
    """Return the number of ranks on this node."""
    return dist.local_size()


def cross_rank() -> int:
    """Return the index of this node."""
    return job.init().node


def cross_size() -> int:
    """Return the number of nodes."""
    return job.init().nodes


def is_homogeneous() -> bool:
    """Return whether all nodes have the same number of ranks. Collective."""
    return len(set(job.init().allgather_object(local_size(), int))) == 1


def add_process_set(process_set: ProcessSet | Iterable[int]) -> ProcessSet:
    """Register a subset of the ranks and return it. Collective over all ranks."""
    added = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    added.add()
    return added


def remove_process_set(process_set: ProcessSet) -> bool:
    """Unregister a process set, and return whether it was registered."""
    had = process_set.ranks is not None and process_set._group is not None
    process_set.remove()
    return had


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
    """Return 1 if a CUDA GPU is available for NCCL, else 0."""
    return int(torch.cuda.is_available())


def cuda_built() -> bool:
    """Return whether PyTorch was built with CUDA."""
    return torch.version.cuda is not None


def rocm_built() -> bool:
    """Return whether PyTorch was built with ROCm."""
    return torch.version.hip is not None
