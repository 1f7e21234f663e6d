"""Advice for scripts that expect another launcher: srun, their own `mp.spawn`, or none."""

from __future__ import annotations

import os
import re
import sys
import traceback
from collections.abc import Iterable
from contextlib import suppress
from functools import wraps
from types import FrameType, ModuleType

from mpidl.base.log import logger
from mpidl.base.patches.imports import after_import
from mpidl.base.patches.replace import SPAWNED_PROCESSES
from mpidl.errors import MpidlError

# Variables of srun, and their counterparts under torchrun and mpidl launch
SLURM_VARIABLES = {
    "SLURM_PROCID": "RANK",
    "SLURM_LOCALID": "LOCAL_RANK",
    "SLURM_NODEID": "GROUP_RANK",
    "SLURM_NTASKS": "WORLD_SIZE",
    "SLURM_NPROCS": "WORLD_SIZE",
    "SLURM_NTASKS_PER_NODE": "LOCAL_WORLD_SIZE",
    "SLURM_NNODES": "GROUP_WORLD_SIZE",
    "SLURM_JOB_NUM_NODES": "GROUP_WORLD_SIZE",
}
# Errors of a script that has got None for its rank, or the default 0 in each process
_NO_RANK = re.compile(
    r"(int\(\) argument|str expected).*NoneType|EADDRINUSE|[Aa]ddress already in use"
)


def is_connected() -> bool:
    """Return whether this PyTorch process has used a process group, or has initialized MPI."""
    from mpidl.base.patches.private import is_group_unused  # imports PyTorch

    # On CPUs, Accelerate creates a process group even if it then trains alone.
    if _has_process_group() and not is_group_unused():
        return True
    if "horovod.torch" in sys.modules or "torch_xla" in sys.modules:  # they use native code
        return True
    mpi = sys.modules.get("mpi4py.MPI")
    return bool(mpi and mpi.Is_initialized())


def _has_process_group() -> bool:
    distributed = sys.modules.get("torch.distributed")
    return bool(distributed and distributed.is_available() and distributed.is_initialized())


def advise_connecting() -> str:
    """Return how the running script can make its ranks share the work."""
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
    if advice := _advise_variables(_find_slurm_variables(frames)):
        return advice
    if "lightning" in sys.modules or "pytorch_lightning" in sys.modules:
        devices = os.environ.get("LOCAL_WORLD_SIZE", "N")
        nodes = os.environ.get("GROUP_WORLD_SIZE", "1")
        advice = (
            f'under Lightning, pass strategy="ddp", devices={devices}, num_nodes={nodes}; else '
        )
    elif "accelerate" in sys.modules:
        advice = "under Accelerate on CPUs, set ACCELERATE_USE_CPU=true; else "
    return (
        f"{advice}use DistributedDataParallel or mpidl.torch.use_all_ranks "
        "(docs/guide/script.md), or start one rank"
    )


def advise_on_failure(error: BaseException) -> str:
    """Return the remedy if a script has failed for lack of a terminal or of srun's variables."""
    if isinstance(error, OSError) and error.filename == "/dev/tty":
        return "read from sys.stdin: the ranks have no controlling terminal"
    message = "".join(traceback.format_exception_only(error))
    names = _find_slurm_variables(frame for frame, _ in traceback.walk_tb(error.__traceback__))
    missing = [name for name in SLURM_VARIABLES if f"KeyError: '{name}'" in message]
    if missing or _NO_RANK.search(message):
        return _advise_variables({*missing, *names})
    return ""


def _find_slurm_variables(frames: Iterable[FrameType]) -> set[str]:
    """Return the variables of srun that the frames' code names, unless it also reads RANK."""
    strings = {text for frame in frames for text in frame.f_code.co_consts if isinstance(text, str)}
    if "RANK" in strings:
        return set()
    return strings & SLURM_VARIABLES.keys()


def _advise_variables(names: set[str]) -> str:
    changes = [
        f"{ours} instead of {theirs}"
        for theirs, ours in SLURM_VARIABLES.items()
        if theirs in names and theirs not in os.environ
    ]
    if not changes:
        return ""
    return f"read {', and '.join(changes)}; mpidl sets SLURM's variables only in a SLURM job"


class SpawnWatch:
    """Notices if the script starts processes with `torch.multiprocessing.spawn`.

    Attributes:
        has_spawned: Whether it has done so. The steps of those processes are not observed.
    """

    def __init__(self) -> None:
        self.has_spawned = False

    def install(self, local_ranks: int) -> None:
        """Watch this process, and warn if each of several ranks on its node would spawn."""

        def patch(module: ModuleType) -> None:
            with suppress(MpidlError):  # this version of PyTorch has no such class
                initialize = SPAWNED_PROCESSES.current()

                @wraps(initialize)
                def initialize_and_note(*args: object, **options: object) -> None:
                    initialize(*args, **options)
                    self._note_spawn(local_ranks)

                SPAWNED_PROCESSES.replace_permanently(initialize_and_note)

        after_import("torch", patch)

    def _note_spawn(self, local_ranks: int) -> None:
        if local_ranks > 1 and not (self.has_spawned or _has_process_group() or is_connected()):
            logger.warning(
                "the script starts its own processes with torch.multiprocessing, and "
                f"{local_ranks} copies of the script run on this node\n  what to do: if those "
                "processes are its ranks, pass --nproc-per-node 1 (mpidl submit: --ranks-per-node "
                "1); or call their function directly, with RANK and WORLD_SIZE from os.environ"
            )
        self.has_spawned = True
