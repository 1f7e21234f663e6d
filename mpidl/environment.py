"""The environment variables that mpidl reads: one table; docs/reference/settings.md lists it.

Variables of other programs (OMP_NUM_THREADS, SLURM_*, HDF5_USE_FILE_LOCKING) are read where they
are obeyed.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

from mpidl.errors import ConfigError

# In which launchers tell a process its rank
RANK_VARIABLES = (
    "OMPI_COMM_WORLD_RANK",
    "PMI_RANK",
    "PMIX_RANK",
    "SLURM_PROCID",
    "FLUX_TASK_RANK",
    "JSM_NAMESPACE_RANK",
)
# In which schedulers report the id of a batch job
JOB_ID_VARIABLES = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "FLUX_ENCLOSING_ID", "FLUX_JOB_ID")
# What launchers tell the ranks of one job begins so; settings of the user begin otherwise
_JOB_PREFIXES = (
    *("OMPI_COMM", "OMPI_UNIVERSE", "OMPI_WORLD", "OMPI_NUM", "OMPI_ARGV", "OMPI_FIRST_RANKS"),
    *("OMPI_APP_CTX", "OMPI_FILE_LOCATION", "OMPI_MCA_num_procs", "OMPI_MCA_initial_wdir"),
    *("OMPI_MCA_ess", "OMPI_MCA_orte_", "PRTE_LAUNCHED", "PMIX_", "PMI_"),
    *("MPI_LOCAL", "HYDI_", "HYDRA_BSTRAP"),
)


def outside_job(*more: str) -> dict[str, str]:
    """The environment for a process that a rank starts, and that is no rank of the job itself.

    Args:
        more: Prefixes of further variables to leave out.
    """
    prefixes = (*_JOB_PREFIXES, *more)
    return {key: value for key, value in os.environ.items() if not key.startswith(prefixes)}


@dataclass(frozen=True)
class Variable:
    """An environment variable.

    Attributes:
        name: As it is spelled in the environment.
        default: What holds where it is not set, or empty.
        meaning: For people.
        choices: All values, where they can be listed.
    """

    name: str
    default: str
    meaning: str
    choices: tuple[str, ...] = ()

    @property
    def value(self) -> str:
        """Its value now.

        Raises:
            ConfigError: It is none of the choices.
        """
        value = os.environ.get(self.name) or self.default
        if value and self.choices and value not in self.choices:
            remedy = f"choose one of {', '.join(self.choices)}"
            raise ConfigError(f"{value!r} has no meaning", where=self.name, remedy=remedy)
        return value


BACKENDS = ("auto", "numpy", "cupy")
BACKEND = Variable(
    "MPIDL_BACKEND",
    "auto",
    '`numpy` or `cupy` in place of `backend.name = "auto"`; `mpidl submit` sets `cupy` for a run '
    "that requests GPUs",
)
BIND = Variable(
    "MPIDL_BIND",
    "auto",
    "`none`: leave the affinity of processes alone; otherwise the cores that the launcher allows "
    "are divided among the ranks of a node",
    ("auto", "none"),
)
WATCHDOG = Variable("MPIDL_WATCHDOG", "", "as `sync.watchdog`, where that is not set")
GUARD = Variable(
    "MPIDL_GUARD", "auto", "as `sync.guard`, outside of training runs", ("auto", "on", "off")
)
TUNE = Variable(
    "MPIDL_TUNE", "", "the table of `mpidl tune`, in place of `~/.config/mpidl/tune.json`"
)
GPU_AWARE = Variable(
    "MPIDL_GPU_AWARE",
    "",
    "`1` or `0`: whether MPI can read device memory, in place of a trial",
    ("1", "0"),
)
GPU_TRIALS = Variable(
    "MPIDL_GPU_TRIALS",
    "on",
    "`off`: use a GPU without trying the kernels on it, once for each machine and version",
    ("on", "off"),
)
NCCL = Variable(
    "MPIDL_NCCL", "1", "`0`: GPUs exchange by messages, also where NCCL could do it", ("1", "0")
)
WINOGRAD = Variable(
    "MPIDL_WINOGRAD",
    "on",
    "`off`: direct convolutions only; slower, rounding errors of 3e-7 instead of 1e-5",
    ("on", "off"),
)
BFLOAT16 = Variable(
    "MPIDL_BFLOAT16",
    "",
    "`amx`, `avx512`, `plain`: how a CPU multiplies with `train.precision = "
    '"bfloat16"`, in place of the fastest way that it has; each has its own rounding errors',
    ("amx", "avx512", "plain"),
)
CPU_LEVEL = Variable(
    "MPIDL_CPU_LEVEL",
    "",
    "`v2`, `v3`, `v4`: use this level of the C kernels only; `none`: pure NumPy",
    ("v2", "v3", "v4", "generic", "none"),
)
KEYS = Variable("MPIDL_KEYS", "~/.config/mpidl/keys", "the folder of identities")
SITE = Variable(
    "MPIDL_SITE",
    "~/.config/mpidl/site",
    "the public folder of a site: its root, its list of revoked certificates, its policy",
)
CHANNEL = Variable(
    "MPIDL_CHANNEL",
    "off",
    "`nodes` or `all`: encrypt messages between ranks from the start on, as "
    '`security.channel = "tls-like"` with that scope',
)
JOB_CERTIFICATE = Variable(
    "MPIDL_JOB_CERTIFICATE", "", "as `security.channel.certificate`, where that is not set"
)
PASSPHRASE_FILE = Variable(
    "MPIDL_PASSPHRASE_FILE",
    "",
    "a file of mode 0600 with the passphrase of private keys, where nobody can be asked",
)
PASSPHRASE_COMMAND = Variable(
    "MPIDL_PASSPHRASE_COMMAND",
    "",
    "a command that prints the passphrase of private keys: of an agent, a keyring, a password "
    "manager; asked once a process",
)
SECURITY = Variable(
    "MPIDL_SECURITY",
    "",
    "a TOML file with a section `[security]` that holds for every command; runs cannot weaken it",
)

CLUSTER = Variable(
    "MPIDL_CLUSTER",
    "",
    "what `mpidl doctor --cluster` found, in place of `~/.config/mpidl/cluster.toml`",
)
JOBS = Variable(
    "MPIDL_JOBS", "~/.local/state/mpidl/jobs", "the folder of scripts and records of submitted jobs"
)
SAVED = Variable(
    "MPIDL_SAVED",
    "",
    "a file that names the latest checkpoint; `mpidl submit` sets it for Python scripts",
)

CODE = Variable(
    "MPIDL_CODE",
    "",
    "files with the code of models, or `code` folders of runs, separated by colons, that may run "
    "if a checkpoint names them, see "
    "[pytorch.md](../how-to/pytorch.md#inference-and-trusted-code)",
)

VARIABLES = (
    BACKEND,
    BIND,
    WATCHDOG,
    GUARD,
    TUNE,
    GPU_AWARE,
    GPU_TRIALS,
    NCCL,
    WINOGRAD,
    CPU_LEVEL,
    BFLOAT16,
    CHANNEL,
    JOB_CERTIFICATE,
    KEYS,
    SITE,
    PASSPHRASE_FILE,
    PASSPHRASE_COMMAND,
    SECURITY,
    CLUSTER,
    JOBS,
    SAVED,
    CODE,
)
