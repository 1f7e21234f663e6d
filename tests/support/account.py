"""Gives the tests, and the processes that they start, the environment of a new account.

It has an empty home directory, and can use neither the batch scheduler nor the GPUs of the machine.
"""

import atexit
import hashlib
import os
import shutil
import site
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from tests.paths import cache_folder

MARKER = "TEST_ACCOUNT_IS_ISOLATED"
# Download and build caches outlive a test run. The cache of mpidl itself holds state, and does not.
CACHES = {
    "CUPY_CACHE_DIR": "cupy",
    "HF_HOME": "huggingface",
    "MPLCONFIGDIR": "matplotlib",
    "PIP_CACHE_DIR": "pip",
}
SCHEDULER_PREFIXES = "SLURM_", "SLURMD_", "SBATCH_", "SRUN_", "SQUEUE_", "PBS_", "LSB_", "FLUX_"
SCHEDULER_COMMANDS = (
    *("sbatch", "srun", "salloc", "scancel", "scontrol", "sinfo", "squeue", "sacct", "sacctmgr"),
    *("qsub", "qdel", "qsig", "qrerun", "qstat", "pbsnodes"),
    *("bsub", "bkill", "brequeue", "bjobs", "bqueues", "jsrun", "flux"),
)
GUARD = Path(__file__).with_name("cluster") / "site_guard.sh"
# For NVIDIA, AMD and Intel
NO_GPUS = {"CUDA_VISIBLE_DEVICES": "", "HIP_VISIBLE_DEVICES": "", "ONEAPI_DEVICE_SELECTOR": "*:cpu"}
# A test machine may have fewer cores than ranks, and may run as root. See MPI_ENV in the Makefile.
MPI_VARIABLES = {
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_MCA_threads_pthreads_yield_strategy": "nanosleep",  # sched_yield still takes CPU time
    "OMPI_MCA_btl": "^ofi",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
}
_USER_VARIABLES = dict(os.environ)  # before the tests change any


def make_user_environment():
    """Return the variables for a new pytest or for an installation, with the user's own home."""
    variables = dict(_USER_VARIABLES)
    _allow_mpirun(variables)
    return variables


def _allow_mpirun(variables):
    """Use this Python's programs, and leave an enclosing batch job, which would start the ranks."""
    variables |= MPI_VARIABLES
    variables["PYTHONDONTWRITEBYTECODE"] = ""  # else every process would compile the tests again
    variables["PATH"] = f"{Path(sys.executable).parent}:{variables['PATH']}"
    for name in list(variables):
        if name.startswith(SCHEDULER_PREFIXES) and name != "SLURM_TEST_PORT":
            del variables[name]


def isolate_account():
    """Change this process's environment, unless a parent process has done so."""
    if MARKER in os.environ:
        return
    home = _create_home()
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    for variable, name in CACHES.items():
        os.environ.setdefault(variable, str(cache / name))
    os.environ.setdefault("PYTHONUSERBASE", site.getuserbase())  # of pip install --user
    for kind in ("CACHE", "CONFIG", "DATA", "STATE"):
        os.environ.pop(f"XDG_{kind}_HOME", None)
    os.environ |= {"HOME": str(home), MARKER: "1", "FASHION_MNIST_URL": ""}
    if os.environ.get("MPIDL_TEST_GPU") != "1":
        os.environ |= NO_GPUS
    _allow_mpirun(os.environ)
    _hide_scheduler()


def _hide_scheduler():
    """Put a guard in front of each scheduler command on PATH."""
    commands = list(filter(None, map(shutil.which, SCHEDULER_COMMANDS)))
    # Not in TMPDIR, because simulated hosts share the temporary folders that are on PATH
    key = hashlib.sha256(repr((GUARD, commands)).encode()).hexdigest()
    folder = cache_folder("scheduler-guards") / key[:20]
    (folder / "real").mkdir(parents=True, exist_ok=True)
    for command in commands:
        name = Path(command).name
        for link, target in ((folder / "real" / name, command), (folder / name, GUARD)):
            with suppress(FileExistsError):  # another process has created it
                link.symlink_to(target)
    os.environ["PATH"] = f"{folder}:{os.environ['PATH']}"


def _create_home():
    """Return a new directory that is removed at exit. The ranks of one mpirun share it."""
    session = Path(os.environ.get("PMIX_SERVER_TMPDIR", ""))
    if session.name.startswith("ompi."):  # mpirun removes this directory
        (session / "mpidl-home").mkdir(exist_ok=True)
        return session / "mpidl-home"
    home = tempfile.mkdtemp(prefix="mpidl-home-")
    owner = os.getpid()
    atexit.register(lambda: os.getpid() == owner and shutil.rmtree(home, ignore_errors=True))
    return Path(home)
