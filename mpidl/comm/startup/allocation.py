"""Describes the batch job that this process runs in, from the scheduler's environment variables."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from mpidl.comm.startup import launcher
from mpidl.environment import JOB_ID_VARIABLES, RANK_VARIABLES

_is_parallel = True


def job_id() -> str:
    """Return the scheduler's id of this job, or an empty string outside a batch job."""
    value = next(filter(None, map(os.environ.get, JOB_ID_VARIABLES)), "")
    return value[:100] if value.isprintable() else ""


def restart_count() -> int:
    """Return how often SLURM has requeued this job; other schedulers do not report it."""
    return launcher.read_count(["SLURM_RESTART_COUNT"], 0)


def set_parallel(is_parallel: bool) -> None:
    """Declare whether this program divides its work among ranks, as is assumed by default."""
    global _is_parallel
    _is_parallel = is_parallel


def missing_launcher_warning() -> str:
    """Return a warning if this process runs without a launcher in a job of several tasks.

    A process that `srun -n 1` or `mpirun -n 1` started is alone on purpose, and gets none.
    """
    # SLURM also sets SLURM_PROCID for the batch script itself.
    variables = {*launcher.SIZE_VARIABLES, *RANK_VARIABLES} - {"SLURM_PROCID"}
    tasks = _allocated_tasks() if _is_parallel else 0
    if tasks < 2 or any(map(launcher.read_variable, variables)):
        return ""
    commands = f"mpirun -n {tasks}"
    if "SLURM_JOB_ID" in os.environ:
        commands = f"srun or {commands}"
    return (
        f"job {job_id()} has {tasks} tasks, but this program runs as a single process because no "
        "launcher started it; the other tasks are idle\n"
        f"  what to do: start it with {commands} (or with mpirun -n 1 if one process is intended)"
    )


def _allocated_tasks() -> int:
    """Return the number of tasks of this job; 0 if unknown, as in a Flux batch script."""
    if "SLURM_JOB_ID" in os.environ:
        nodes = launcher.read_count(["SLURM_JOB_NUM_NODES", "SLURM_NNODES"], 1)
        per_node = launcher.read_count(["SLURM_NTASKS_PER_NODE"], 1)
        return launcher.read_count(["SLURM_NTASKS"], nodes * per_node)
    if "PBS_JOBID" in os.environ:
        with suppress(OSError):  # the file has one line for each MPI process
            return len(Path(os.environ.get("PBS_NODEFILE", "")).read_bytes().split())
    # LSF counts cores, so several slots on one host may be meant for the threads of one process.
    if "LSB_JOBID" in os.environ and len(os.environ.get("LSB_MCPU_HOSTS", "").split()) != 2:
        return launcher.read_count(["LSB_DJOB_NUMPROC"], 0)
    return 0
