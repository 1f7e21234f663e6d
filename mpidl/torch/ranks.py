"""Starting, and who is who, by the names of Horovod."""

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
    """Some of the ranks; it can be used once `init` or `add_process_set` has made its group.

    Args:
        ranks: Their numbers; None: all.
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
        """What `mpidl.distributed` calls it; None: all ranks."""
        if self.ranks is not None and self._group is None:
            raise ConfigError(
                f"the process set of ranks {self.ranks} has not been added",
                where="mpidl.torch",
                remedy="pass it to add_process_set, or to init(process_sets=[...])",
            )
        return self._group

    def add(self) -> None:
        """Make its group. Collective among all ranks."""
        if self.ranks is not None and self._group is None:
            self._group = dist.new_group(self.ranks)

    def remove(self) -> None:
        """Free its group. Collective among its ranks."""
        group, self._group = self._group, None
        if group is not None and group.included():
            group.free()

    def size(self) -> int:
        """Number of its ranks."""
        return dist.size(self.group)

    def rank(self) -> int:
        """The number of this process among them; -1: it is none of them."""
        return dist.rank(self.group)

    def included(self) -> bool:
        """Whether this process is one of them."""
        return resolve_group(self.group).included()


global_process_set = ProcessSet()


def group_of(process_set: ProcessSet | None) -> ProcessGroup | None:
    """What operations of `mpidl.distributed` take."""
    return None if process_set is None else process_set.group


def context_of(process_set: ProcessSet | None) -> Context:
    """The ranks of a process set, for strategies and files."""
    group = resolve_group(group_of(process_set))
    return replace(job.init(), comm=group.group().comm, rank=group.rank, size=group.size)


def init(
    comm: MPITypes.Intracomm | Iterable[int] | None = None,
    process_sets: Iterable[ProcessSet] | None = None,
    *,
    watchdog_seconds: float | None = None,
) -> None:
    """Start. Collective; later calls have no effect.

    PyTorch gets as many threads as this rank has cores; fewer where OMP_NUM_THREADS says so.

    Args:
        comm: Ranks that take part, as a communicator of mpi4py or as their numbers; None: all.
        process_sets: Some of the ranks, for operations among them.
        watchdog_seconds: See `mpidl.distributed.init`.
    """
    if dist.is_initialized():
        return
    given: Any = comm
    if comm is not None and not hasattr(comm, "Get_rank"):
        given = _choose(list(comm))
    dist.init(given, watchdog_seconds=watchdog_seconds)
    keep_memory()
    torch.set_num_threads(max(job.init().threads, 1))
    for one in process_sets or ():
        one.add()


def _choose(ranks: list[int]) -> Any:
    """A communicator of some ranks; the others are in none."""
    from mpidl.comm import mpi

    everyone = mpi.initialize().COMM_WORLD
    if not ranks or len(ranks) == everyone.Get_size():
        return None
    included = everyone.Get_rank() in ranks
    return everyone.Split(0 if included else mpi.load().UNDEFINED, everyone.Get_rank())


def shutdown() -> None:
    """End. Collective. MPI ends with the process."""
    if dist.is_initialized():
        batch_weights.forget_ended_epochs()
        dist.shutdown()


def is_initialized() -> bool:
    """Whether `init` has been called."""
    return dist.is_initialized()


def rank() -> int:
    """The number of this process."""
    return dist.rank()


def size() -> int:
    """Number of processes."""
    return dist.size()


def local_rank() -> int:
    """The number of this process on its node: that of its GPU."""
    return dist.local_rank()


def local_size() -> int:
    """Number of processes on this node."""
    return dist.local_size()


def cross_rank() -> int:
    """The number of this node."""
    return job.init().node


def cross_size() -> int:
    """Number of nodes."""
    return job.init().nodes


def is_homogeneous() -> bool:
    """Whether all nodes have as many ranks. Collective."""
    return len(set(job.init().allgather_object(local_size(), int))) == 1


def add_process_set(process_set: ProcessSet | Iterable[int]) -> ProcessSet:
    """Make the group of some ranks. Collective among all ranks."""
    made = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    made.add()
    return made


def remove_process_set(process_set: ProcessSet) -> bool:
    """Free the group of some ranks; False: it had none."""
    had = process_set.ranks is not None and process_set._group is not None
    process_set.remove()
    return had


def mpi_threads_supported() -> bool:
    """Whether several threads may communicate at once."""
    return job.init().threads_allowed


def mpi_built() -> bool:
    """True: messages travel by MPI."""
    return True


mpi_enabled = mpi_built


def gloo_built() -> bool:
    """False: there is no other way."""
    return False


gloo_enabled = ccl_built = ddl_built = gloo_built


def nccl_built() -> int:
    """Whether NCCL can be used between GPUs; 0 where there is no GPU."""
    return int(torch.cuda.is_available())


def cuda_built() -> bool:
    """Whether PyTorch can use GPUs of NVIDIA."""
    return torch.version.cuda is not None


def rocm_built() -> bool:
    """Whether PyTorch can use GPUs of AMD."""
    return torch.version.hip is not None
