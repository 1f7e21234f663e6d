"""The MPIDL_* environment variables, from which docs/reference/settings.md is generated.

Variables of other programs (OMP_NUM_THREADS, SLURM_*) are read by the modules that use them.
"""

from __future__ import annotations

import os
import threading
from dataclasses import dataclass

from mpidl.errors import ConfigError

# Variables in which launchers pass a process its rank
RANK_VARIABLES = (
    "OMPI_COMM_WORLD_RANK",
    "PMI_RANK",
    "PMIX_RANK",
    "PALS_RANKID",
    "SLURM_PROCID",
    "FLUX_TASK_RANK",
    "JSM_NAMESPACE_RANK",
)
# In order of precedence: if mpirun runs inside an srun task, mpirun's size is the right one.
SIZE_VARIABLES = (
    "OMPI_COMM_WORLD_SIZE",
    "PMI_SIZE",
    "SLURM_STEP_NUM_TASKS",
    "FLUX_JOB_SIZE",
    "JSM_NAMESPACE_SIZE",
)
# Variables in which schedulers report the id of a batch job
JOB_ID_VARIABLES = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "FLUX_ENCLOSING_ID", "FLUX_JOB_ID")
# Prefixes of the per-job variables that launchers set; excludes the user's MPI settings
_JOB_PREFIXES = (
    *("OMPI_COMM", "OMPI_UNIVERSE", "OMPI_WORLD", "OMPI_NUM", "OMPI_ARGV", "OMPI_FIRST_RANKS"),
    *("OMPI_APP_CTX", "OMPI_FILE_LOCATION", "OMPI_MCA_num_procs", "OMPI_MCA_initial_wdir"),
    *("OMPI_MCA_ess", "OMPI_MCA_orte_", "PRTE_LAUNCHED", "PMIX_", "PMI_"),
    *("MPI_LOCAL", "HYDI_", "HYDRA_BSTRAP", "PALS_"),
)


def job_id() -> str:
    """Return the scheduler's id of this job, or an empty string outside a batch job."""
    value = next(filter(None, map(os.environ.get, JOB_ID_VARIABLES)), "")
    return value[:100] if value.isprintable() else ""


def current_image() -> str:
    """Return the path of the Apptainer or Singularity image that this process runs in, or ""."""
    return os.environ.get("APPTAINER_CONTAINER") or os.environ.get("SINGULARITY_CONTAINER", "")


def restart_count() -> int:
    """Return how often SLURM has requeued this job; other schedulers do not report it."""
    value = os.environ.get("SLURM_RESTART_COUNT", "")[:9]
    return int(value) if value.isdecimal() else 0


def outside_job(*more: str) -> dict[str, str]:
    """Return a copy of the environment without MPI launcher variables, for use in a subprocess.

    Args:
        more: Prefixes of further variables to omit.
    """
    prefixes = (*_JOB_PREFIXES, *more)
    return {key: value for key, value in os.environ.items() if not key.startswith(prefixes)}


@dataclass(frozen=True)
class Variable:
    """An environment variable.

    Attributes:
        default: The value to use if the variable is unset or empty.
        meaning: Description for the manual.
        choices: The allowed values; empty allows any.
        is_job_wide: The ranks must agree on the value, so `init` gives them rank 0's.
    """

    name: str
    default: str
    meaning: str
    choices: tuple[str, ...] = ()
    is_job_wide: bool = False

    @property
    def value(self) -> str:
        """Return the current value. Raises ConfigError if it is not one of the choices."""
        value = os.environ.get(self.name) or self.default
        if value and self.choices and value not in self.choices:
            remedy = f"choose one of {', '.join(self.choices)}"
            raise ConfigError(f"invalid value {value!r}", where=self.name, remedy=remedy)
        return value


BACKENDS = ("auto", "numpy", "gpu", "cupy", "torch", "torch-cpu")
BACKEND = Variable(
    "MPIDL_BACKEND",
    "auto",
    'a backend in place of `backend.name = "auto"`; `mpidl submit` sets `cupy`, which requires '
    "GPUs of any model, for a run that requests GPUs",
)
BIND = Variable(
    "MPIDL_BIND",
    "auto",
    "`none`: do not change CPU affinity; otherwise the cores that the launcher allows "
    "are divided among the ranks of a node",
    ("auto", "none"),
)
WATCHDOG = Variable("MPIDL_WATCHDOG", "", "default of `sync.watchdog`", is_job_wide=True)
THREAD_LEVEL = Variable(
    "MPIDL_THREAD_LEVEL",
    "",
    "`funneled` or `serialized`: request [this thread level](hpc-centers.md#mpis-thread-level) "
    "from MPI instead of `multiple`",
    ("funneled", "serialized", "multiple"),
)
GUARD = Variable(
    "MPIDL_GUARD",
    "auto",
    "the equivalent of `sync.guard` outside training runs",
    ("auto", "on", "off"),
    is_job_wide=True,
)
TUNE = Variable(
    "MPIDL_TUNE",
    "",
    "the tuning table written by `mpidl tune`; default: `~/.config/mpidl/tune.json`",
    is_job_wide=True,
)
GPU_AWARE = Variable(
    "MPIDL_GPU_AWARE",
    "",
    "`1` or `0`: whether MPI is CUDA-aware; skips the automatic test",
    ("1", "0"),
    is_job_wide=True,
)
GPU_TRIALS = Variable(
    "MPIDL_GPU_TRIALS",
    "on",
    "`off`: skip the GPU kernel self-test, which otherwise runs once per GPU model and version",
    ("on", "off"),
)
NCCL = Variable(
    "MPIDL_NCCL",
    "1",
    "`0`: use MPI between GPUs even if NCCL is available",
    ("1", "0"),
    is_job_wide=True,
)
WINOGRAD = Variable(
    "MPIDL_WINOGRAD",
    "on",
    "`off`: direct convolutions only; slower, rounding errors of 3e-7 instead of 1e-5",
    ("on", "off"),
    is_job_wide=True,
)
BFLOAT16 = Variable(
    "MPIDL_BFLOAT16",
    "",
    "`amx`, `avx512`, `plain`: the CPU matmul kernel for `train.precision = "
    '"bfloat16"`; default: the fastest available. The kernels round differently',
    ("amx", "avx512", "plain"),
)
CPU_LEVEL = Variable(
    "MPIDL_CPU_LEVEL",
    "",
    "`v2`, `v3`, `v4`: use this level of the C kernels only; `none`: pure NumPy",
    ("v2", "v3", "v4", "generic", "none"),
)
KEYS = Variable(
    "MPIDL_KEYS",
    "~/.config/mpidl/keys",
    "the directory of identities (private keys and certificates)",
)
SITE = Variable(
    "MPIDL_SITE",
    "~/.config/mpidl/site",
    "the site's public directory: root certificate, revocation list (CRL) and policy",
)
CHANNEL = Variable(
    "MPIDL_CHANNEL",
    "off",
    "`nodes` or `all`: encrypt messages between ranks from startup, like "
    '`security.channel = "tls-like"` with that scope',
)
JOB_CERTIFICATE = Variable("MPIDL_JOB_CERTIFICATE", "", "default of `security.channel.certificate`")
PASSPHRASE_FILE = Variable(
    "MPIDL_PASSPHRASE_FILE",
    "",
    "a file of mode 0600 with the passphrase of private keys, for non-interactive jobs",
)
PASSPHRASE_COMMAND = Variable(
    "MPIDL_PASSPHRASE_COMMAND",
    "",
    "a command that prints the passphrase of private keys, such as a keyring or password "
    "manager; run once per process",
)
SECURITY = Variable(
    "MPIDL_SECURITY",
    "",
    "a TOML file with a section `[security]` that applies to every command; runs cannot weaken it",
)

CLUSTER = Variable(
    "MPIDL_CLUSTER",
    "",
    "the profile written by `mpidl doctor --cluster`; default: `~/.config/mpidl/cluster.toml`",
)
CONTAINER_NETWORK = Variable(  # read by cluster/container.sh
    "MPIDL_CONTAINER_NETWORK",
    "",
    "`on`: pass [the network's variables](containers.md#the-networks-variables) into a container; "
    "`off`: do not report those that it drops",
    ("on", "off"),
)
JOBS = Variable(
    "MPIDL_JOBS", "~/.local/state/mpidl/jobs", "the folder of scripts and records of submitted jobs"
)
SAVED = Variable(
    "MPIDL_SAVED",
    "",
    "a file that names the latest checkpoint; `mpidl submit` sets it",
    is_job_wide=True,
)
TRIAL = Variable("MPIDL_TRIAL", "", "internal: the plan of a trial of `mpidl check train.py`")
DECRYPTED = Variable(
    "MPIDL_DECRYPTED", "", "internal: a file that marks a launched job with an encrypted input"
)
COMMIT_STEPS = Variable(
    "MPIDL_COMMIT_STEPS",
    "0",
    "optimizer steps between the checkpoints of `State.loop` and of the callbacks for Trainers; "
    "overrides `every_steps` unless it is 0",
)
ACCEPT_RESTART = Variable(
    "MPIDL_ACCEPT_RESTART",
    "0",
    "1: a PyTorch script trains on although its restart has not restored all of its state",
)
RESUME = Variable(
    "MPIDL_RESUME",
    "0",
    "1: a script continues the checkpoints of a command with other arguments, as with --resume",
)
ACCEPT_FILES = Variable(
    "MPIDL_ACCEPT_FILES",
    "0",
    "1: use a trained model although a file that its code reads has changed, or an attribute of a "
    "custom layer that could not be saved",
)
RETRY_SECONDS = Variable(
    "MPIDL_RETRY_SECONDS",
    "120",
    "how long a job retries a read or a checkpoint after an I/O error of its file system; 0 "
    "disables retries",
    is_job_wide=True,
)
SAFE_SAVE = Variable(
    "MPIDL_SAFE_SAVE",
    "on",
    "`off`: under `launch` and `submit`, let `torch.save` overwrite a file in place",
    ("on", "off"),
    is_job_wide=True,
)

CODE = Variable(
    "MPIDL_CODE",
    "",
    "files with the code of models, or `code` folders of runs, separated by colons, that may run "
    "if a checkpoint names them, see "
    "[pytorch.md](pytorch.md#inference-and-trusted-code)",
    is_job_wide=True,
)

VARIABLES = tuple(value for value in globals().values() if isinstance(value, Variable))


# Set while an NCCL communicator is being aborted. Freeing GPU memory then would wait for its calls.
nccl_abort = threading.Event()


JOB_VARIABLE = "--job-variable="  # see mpidl/cluster/carry.py


def restore_job_variables(arguments: list[str]) -> None:
    """Remove the variables that a supervisor has passed from `arguments`, and set missing ones."""
    end = [*arguments, "--"].index("--")
    for argument in arguments[:end]:
        if argument.startswith(f"{JOB_VARIABLE}MPIDL_"):
            name, _, value = argument.removeprefix(JOB_VARIABLE).partition("=")
            os.environ.setdefault(name, value)
            arguments.remove(argument)
