"""Reads what the launcher (mpirun, srun) and the batch scheduler set in the environment."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from mpidl.base.environment import RANK_VARIABLES
from mpidl.base.environment import SIZE_VARIABLES as SIZE_VARIABLES
from mpidl.base.environment import job_id as job_id
from mpidl.errors import PlatformError

# With PMIx, PALS exports only the number of ranks on the node, which is a lower bound.
COUNT_VARIABLES = (*SIZE_VARIABLES, "PALS_LOCAL_SIZE")
# Launchers of batch systems, which may not support the MPI library's PMI protocol
STARTERS = {
    "SLURM_STEP_NUM_TASKS": "srun",
    "FLUX_JOB_SIZE": "flux run",
    "JSM_NAMESPACE_SIZE": "jsrun",
}
LOCAL_SIZE_VARIABLES = (
    "OMPI_COMM_WORLD_LOCAL_SIZE",
    "MPI_LOCALNRANKS",
    "PALS_LOCAL_SIZE",
    "SLURM_STEP_TASKS_PER_NODE",
)
LOCAL_RANK_VARIABLES = (
    "OMPI_COMM_WORLD_LOCAL_RANK",
    "MPI_LOCALRANKID",
    "PALS_LOCAL_RANKID",
    "SLURM_LOCALID",
)
# Ignored in the shell of `srun -n 4 --pty bash`, as they describe srun's four tasks, not this job
STEP_VARIABLES = frozenset(
    {"SLURM_STEP_NUM_TASKS", "SLURM_STEP_TASKS_PER_NODE", "SLURM_PROCID", "SLURM_LOCALID"}
)
SRUN_TIMEOUT = 10  # seconds


def in_shell_of_srun() -> bool:
    """Return whether this process runs in an interactive shell opened by srun.

    Only such a task has a terminal. SLURM_PTY_PORT is not a reliable sign, because tasks of a
    nested srun inherit it.
    """
    task = os.environ.get("SLURM_TASK_PID", "")
    if not task.isdecimal() or int(task) == os.getpid():
        return False
    try:
        about = Path("/proc", task, "stat").read_text(errors="replace")
    except OSError:
        return False
    fields = about.rpartition(")")[2].split()  # state, parent, group, session, terminal, ...
    return len(fields) > 4 and fields[4] != "0"


def read_variable(name: str) -> str:
    """Return an environment variable set by the launcher, or "" if it is unset.

    In an interactive shell opened by srun, variables that describe the shell's own job step are
    treated as unset.
    """
    value = os.environ.get(name, "")
    return "" if value and name in STEP_VARIABLES and in_shell_of_srun() else value


def read_count(names: Iterable[str], default: int) -> int:
    """Return the leading integer of the first environment variable in `names` that has one.

    For example, SLURM's value "2(x3)" gives 2.
    """
    matches = (re.match(r"\d{1,9}", read_variable(name)) for name in names)
    return next((int(match.group()) for match in matches if match), default)


def rank() -> int:
    """Return the rank assigned by the launcher, or 0 without a launcher."""
    return read_count(RANK_VARIABLES, 0)


def is_launched() -> bool:
    """Return whether an MPI launcher or srun started this process."""
    return any(read_variable(name) for name in RANK_VARIABLES)


def size() -> int:
    """Return the number of processes that the launcher started, or 1 without a launcher."""
    return max(1, read_count(SIZE_VARIABLES, 1))


def local_size() -> int:
    """Return the number of processes started on this node, or 1 without a launcher."""
    return max(1, read_count(LOCAL_SIZE_VARIABLES, 1))


def local_rank() -> int | None:
    """Return the node-local rank assigned by the launcher, or None if there is none."""
    index = read_count(LOCAL_RANK_VARIABLES, -1)
    return index if index >= 0 else None


def check(size: int, library: str) -> None:
    """Raise if the launcher started several processes, but MPI did not connect them into one job.

    Each process would then act as rank 0 and write to the same folder.

    Args:
        size: Number of ranks in COMM_WORLD.
        library: Result of `MPI_Get_library_version`.

    Raises:
        PlatformError: The launcher started more than one process, and MPI sees one.
    """
    if size == 1 and read_count(COUNT_VARIABLES, 1) > 1:
        raise singletons_error(library)


def can_connect(library: str) -> bool:
    """Return whether the MPI library and the launcher have a PMI protocol in common.

    For commands that do not start MPI.
    """
    variables = (
        ("OMPI_COMM_WORLD_RANK", "PMIX_RANK")
        if "Open MPI" in library
        else ("PMI_RANK", "PMIX_RANK")
    )
    return read_count(SIZE_VARIABLES, 1) == 1 or any(name in os.environ for name in variables)


def singletons_error(library: str) -> PlatformError:
    """Return the error for processes that MPI failed to connect into one job."""
    name = library.splitlines()[0].strip("\0 ,")
    count = read_count(COUNT_VARIABLES, 1)
    batch = (
        []
        if "OMPI_COMM_WORLD_SIZE" in os.environ
        else [starter for variable, starter in STARTERS.items() if variable in os.environ]
    )
    starter = batch[0] if batch else "the launcher"
    return PlatformError(
        f"{starter} started {count} processes, but MPI ({name}) sees only one",
        remedy=_srun_remedy(name, count) if starter == "srun" else _remedy(starter, name, count),
        agreed=True,  # every process finds the same
    )


def _remedy(starter: str, library: str, count: int) -> str:
    with_pmix = starter == "flux run" and "Open MPI" in library
    direct = (
        f"flux run -o pmi=pmix -n {count} mpidl ... (needs flux-pmix), or " if with_pmix else ""
    )
    return (
        f"{direct}use the mpirun of the same MPI library "
        "(activate the environment first; 'mpidl doctor' shows both)"
    )


def _srun_remedy(library: str, count: int) -> str:
    offered = srun_types()
    usable = ["pmix"] if "Open MPI" in library else ["pmi2", "cray_shasta", "pmix"]
    usable = ["cray_shasta", *usable] if "CRAY" in library else usable
    kind = next((kind for kind in usable if kind in offered), None)
    direct = f"srun --mpi={kind} -n {count} mpidl ..., or " if kind else ""
    return (
        f"{direct}mpirun -n {count} mpidl ... in the batch script "
        "(see scripts/slurm/train.sbatch); "
        f"srun --mpi=list offers {', '.join(offered) or 'nothing'}; "
        f"for a separate run in each task: srun -n {count} mpirun -n 1 mpidl ..."
    )


def srun_types() -> list[str]:
    """Return the plugins listed by `srun --mpi=list`, or [] if srun is missing or fails."""
    import shutil  # imported here to keep start-up fast
    import subprocess

    srun = shutil.which("srun")
    if srun is None:
        return []
    try:
        done = subprocess.run(
            [srun, "--mpi=list"], capture_output=True, text=True, timeout=SRUN_TIMEOUT, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return []
    return parse_srun_types(done.stdout + done.stderr)


def parse_srun_types(output: str) -> list[str]:
    """Return the plugins in the output of `srun --mpi=list`."""
    # "MPI plugin types are..." and one type a line, or "srun: pmix" of older versions; a last line
    # lists versions of pmix
    lines = [line.strip().removeprefix("srun: ") for line in output.splitlines()]
    return [line for line in lines if re.fullmatch(r"\w+", line)]


_is_parallel = True


def array_task() -> str:
    """Return the index of this task in its job array, or an empty string outside an array."""
    index = read_count(["MPIDL_TASK", "SLURM_ARRAY_TASK_ID", "PBS_ARRAY_INDEX"], -1)
    if index < 0:  # LSF counts from 1
        index = read_count(["LSB_JOBINDEX"], 0) - 1
    return str(index) if index >= 0 else ""


def set_parallel(is_parallel: bool) -> None:
    """Declare whether this program uses several ranks; if not, no launcher warning is given."""
    global _is_parallel
    _is_parallel = is_parallel


def missing_launcher_warning() -> str:
    """Return a warning if this process runs without a launcher in a job of several tasks.

    There is no warning after `srun -n 1` or `mpirun -n 1`, because a single process is then
    intended.
    """
    # SLURM also sets SLURM_PROCID for the batch script itself.
    variables = {*SIZE_VARIABLES, *RANK_VARIABLES} - {"SLURM_PROCID"}
    tasks = _allocated_tasks() if _is_parallel else 0
    if tasks < 2 or any(map(read_variable, variables)):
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
        nodes = read_count(["SLURM_JOB_NUM_NODES", "SLURM_NNODES"], 1)
        per_node = read_count(["SLURM_NTASKS_PER_NODE"], 1)
        return read_count(["SLURM_NTASKS"], nodes * per_node)
    if "PBS_JOBID" in os.environ:
        with suppress(OSError):  # the file has one line for each MPI process
            return len(Path(os.environ.get("PBS_NODEFILE", "")).read_bytes().split())
    # LSF counts cores, so several slots on one host may be meant for the threads of one process.
    if "LSB_JOBID" in os.environ and len(os.environ.get("LSB_MCPU_HOSTS", "").split()) != 2:
        return read_count(["LSB_DJOB_NUMPROC"], 0)
    return 0
