"""Binds each rank to its part of a node's cores, and sets the BLAS thread count to match."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from mpidl.base.environment import BIND
from mpidl.comm import launcher
from mpidl.errors import PlatformError


@dataclass(frozen=True)
class Cores:
    """The number of CPU cores of a rank.

    Attributes:
        used: Number of cores that the rank runs on.
        allotted: Number of cores that the job allocation provides per rank.
    """

    used: int
    allotted: int

    def problem(self) -> PlatformError | None:
        """Return an error if the rank is bound to fewer cores than the job allots it, else None."""
        if self.used >= self.allotted:
            return None
        return PlatformError(
            f"a rank may use {self.used} of the {self.allotted} cores allotted to it, "
            "because the launcher has bound it to too few cores",
            remedy="mpirun --bind-to none, or I_MPI_PIN=off for Intel MPI (mpidl divides a node's "
            "cores among its ranks); "
            "with srun, --cpus-per-task=N; in a batch script of SLURM 21.08, "
            "'unset SLURM_CPUS_PER_TASK' before mpirun",
        )


def allowed_cores() -> tuple[int, ...]:
    """Return the cores in this process's affinity mask, sorted by socket and physical core."""
    if hasattr(os, "sched_getaffinity"):
        return tuple(sorted(os.sched_getaffinity(0), key=_place))
    return tuple(range(os.cpu_count() or 1))


@cache
def _place(core: int) -> tuple[int, int, int]:
    """Return the sort key (socket, physical core, logical core) of a logical core.

    Linux often numbers the first hardware threads of all cores before all second ones.
    """
    topology = Path(f"/sys/devices/system/cpu/cpu{core}/topology")
    try:
        socket = int((topology / "physical_package_id").read_text())
        physical = int((topology / "core_id").read_text())
    except (OSError, ValueError):
        return 0, core, core
    return socket, physical, core


def divide_cores(local_rank: int, allowed: Sequence[tuple[int, ...]]) -> tuple[int, ...]:
    """Return the cores assigned to one rank of a node.

    Ranks with the same affinity mask split it into equal contiguous blocks; with more ranks than
    cores they are assigned round-robin.

    Args:
        local_rank: The rank within the node.
        allowed: Affinity mask of each rank on the node.
    """
    mask = allowed[local_rank]
    sharing = [rank for rank, cores in enumerate(allowed) if cores == mask]
    index = sharing.index(local_rank)
    count = len(sharing)
    if count > len(mask):
        return (mask[index % len(mask)],)
    return mask[index * len(mask) // count : (index + 1) * len(mask) // count]


def slurm_cores(local_size: int) -> int | None:
    """Return the number of cores that SLURM allotted per rank, or None outside SLURM."""
    on_node = launcher.read_count(["SLURM_CPUS_ON_NODE"], 0)
    return launcher.read_count(["SLURM_CPUS_PER_TASK"], on_node // local_size) or None


def allotted_cores(local_size: int, allowed: int) -> int:
    """Return the number of cores per rank, from SLURM or from the launcher's affinity mask.

    Args:
        local_size: Number of ranks on this node.
        allowed: Size of this process's affinity mask, returned if neither source is available.
    """
    slurm = slurm_cores(local_size)
    if slurm is not None:
        return slurm
    cores = _launcher_cores()
    return max(1, cores // local_size) if cores else allowed


def _launcher_cores() -> int:
    """Return the size of the launcher's affinity mask on this node, or 0 if unknown."""
    if launcher.is_launched() and hasattr(os, "sched_getaffinity"):
        with suppress(OSError):  # a launcher of another user cannot be asked
            return len(os.sched_getaffinity(os.getppid()))
    return 0


def _with_others(
    local_rank: int, allowed: Sequence[tuple[int, ...]]
) -> tuple[int, Sequence[tuple[int, ...]]]:
    """Extend `local_rank` and `allowed` to count the node's ranks outside the communicator.

    Such ranks, which may run a simulation, need cores too. If the launcher did not bind the ranks,
    all ranks of the node are assumed to have this rank's affinity mask. If the launcher did bind
    them, this rank keeps its whole mask.
    """
    mask, size, node_rank = allowed[local_rank], launcher.local_size(), launcher.local_rank()
    if size <= len(allowed) or node_rank is None or node_rank >= size:
        return local_rank, allowed
    if len(mask) < _launcher_cores():
        return 0, [mask]
    return node_rank, [mask] * size


def bind(
    local_rank: int, allowed: Sequence[tuple[int, ...]], *, pin: bool = True
) -> tuple[Cores, int]:
    """Bind all threads of this process to its cores, and limit the BLAS threads accordingly.

    The affinity is unchanged if MPIDL_BIND=none, if there are more ranks than cores, or if the mask
    has more cores than SLURM allotted (the cores used by other jobs are then unknown). Cores are
    also reserved for ranks on the node that are outside the communicator.

    Args:
        local_rank: Rank within the node.
        allowed: Affinity mask of each rank on the node.
        pin: If False, only limit the BLAS threads and leave the affinity unchanged.

    Returns:
        The core counts and the number of BLAS threads (see `choose_threads`).
    """
    local_size = max(len(allowed), launcher.local_size())  # `allowed` may be of some ranks only
    local_rank, allowed = _with_others(local_rank, allowed)
    share = divide_cores(local_rank, allowed)
    slurm = slurm_cores(local_size) or len(share)
    sharing = sum(cores == allowed[local_rank] for cores in allowed)
    oversubscribed = sharing > len(allowed[local_rank])
    if pin and BIND.value != "none" and not oversubscribed and len(share) <= slurm:
        _set_affinity(share)
    cores = Cores(min(len(share), slurm), allotted_cores(local_size, len(share)))
    threads = choose_threads(share, cores.used)
    limit_blas_threads(threads)
    return cores, threads


def choose_threads(share: Sequence[int], used: int) -> int:
    """Return the number of compute threads: OMP_NUM_THREADS, or one per physical core.

    OMP_NUM_THREADS is ignored if it exceeds `used` or equals NCPUS, because PBS sets both variables
    to the node's core count by default.

    Args:
        share: Logical cores assigned to the rank.
        used: Number of these cores that the rank may use.
    """
    wanted = os.environ.get("OMP_NUM_THREADS", "").split(",")[0]
    chosen = wanted.isdecimal() and wanted != os.environ.get("NCPUS")
    if chosen and 0 < int(wanted) <= used:
        return int(wanted)
    return max(1, min(used, len({_place(core)[:2] for core in share})))


def _set_affinity(share: tuple[int, ...]) -> None:
    """Set the affinity of all threads, including those that BLAS has already started."""
    if not hasattr(os, "sched_setaffinity"):
        return
    os.sched_setaffinity(0, share)
    for task in Path("/proc/self/task").glob("*"):
        with suppress(OSError):  # a thread may end meanwhile
            os.sched_setaffinity(int(task.name), share)


def limit_blas_threads(threads: int) -> None:
    """Limit every BLAS and OpenMP pool of this process to `threads` threads."""
    import numpy  # noqa: F401  (its BLAS must be loaded before it can be limited)
    from threadpoolctl import ThreadpoolController

    class Controller(ThreadpoolController):  # type: ignore[misc]
        """Skips unrelated libraries: resolving their paths takes hundreds of file-system calls."""

        def _make_controller_from_path(self, filepath: str) -> None:
            if re.search("blas|blis|lapack|mkl|omp", Path(filepath).name.lower()):
                super()._make_controller_from_path(filepath)

    Controller().limit(limits=threads)
