"""What decides a SLURM job besides its script: `SBATCH_*` variables, and the submitting job.

For sbatch, the command line outranks these variables, which outrank the script's directives. A
script therefore names the options that the user has typed, and they are repeated on the command
line whenever it is submitted.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from mpidl.base.log import logger
from mpidl.errors import ConfigError

GIVEN = "# These options outrank SBATCH_* variables: "
# The output variables of sbatch, salloc and srun, and of MPI's launchers. Bash uses this too.
INHERITED = (
    "SLURM_(ARRAY|JOB|STEP|MEM|CPU|GPU|NTASKS|TRES|TOPOLOGY|SUBMIT|SRUN_COMM|PTY|HET|DIST).*"
    "|SLURM_(NNODES|NODE.*|NPROCS|PROCID|LOCALID|GTIDS|TASK_PID|TASKS_PER_NODE|RESTART_COUNT)"
    "|SLURM_(THREADS_PER_CORE|OVERCOMMIT|CONTAINER.*|SHARDS_ON_NODE|LAUNCH_NODE_IPADDR|EXPORT_ENV)"
    "|SLURM_(CLUSTER_NAME|WORKING_CLUSTER|PMIX_MAPPING_SERV|PMIXP_.*|.*_HET_GROUP_.*)"
    "|SLURMD_NODENAME|SRUN_CPUS_PER_TASK|MPIDL_(TASK|SAVED)|OMPI_COMM_WORLD_.*"
    "|PMI_(FD|PORT|RANK|SIZE|JOBID)|PMIX_(RANK|NAMESPACE|HOSTNAME|SERVER_.*)"
)
# SLURM sets these if it gives GPUs to a job.
_DEVICES = (
    "CUDA_VISIBLE_DEVICES",
    "ROCR_VISIBLE_DEVICES",
    "GPU_DEVICE_ORDINAL",
    "ZE_AFFINITY_MASK",
)
_LONG_NAMES = {
    "-A": "--account",
    "-C": "--constraint",
    "-J": "--job-name",
    "-M": "--clusters",
    "-o": "--output",
    "-p": "--partition",
    "-q": "--qos",
    "-t": "--time",
    "--cluster": "--clusters",
}
_IRREGULAR_VARIABLES = {"--time": "SBATCH_TIMELIMIT", "--mem": "SBATCH_MEM_PER_NODE"}


def parse_options(lines: Iterable[str]) -> dict[str, list[str]]:
    """Return the words of each option by its name. The last occurrence counts, as for sbatch."""
    options: dict[str, list[str]] = {}
    for line in lines:
        try:
            words = shlex.split(line, comments=True)
        except ValueError as error:
            what = f"the scheduler option {line!r} is invalid: {error}"
            raise ConfigError(what, remedy="correct its quotes") from error
        current: list[str] = []
        for word in words:
            if word.startswith("-"):
                name = word.partition("=")[0] if word.startswith("--") else word[:2]
                current = options[_LONG_NAMES.get(name, name)] = []
            current.append(word)
    return options


def option_value(lines: Iterable[str], name: str) -> str:
    """Return the value of an option, or ""."""
    first, *rest = parse_options(lines).get(name, [""])
    if rest:
        return rest[0]
    return first.partition("=")[2] if first.startswith("--") else first[2:]


def read_directives(script: str) -> tuple[list[str], list[str]]:
    """Return the options in the text of a script, and the names of those that the user typed."""
    head = re.split(r"(?m)^[ \t]*[^#\s]", script, maxsplit=1)[0]  # sbatch stops at a command
    given = head.partition(GIVEN)[2].partition("\n")[0].split()
    return re.findall(r"(?m)^#SBATCH\s+(.*)", head), given


def select_options(lines: Sequence[str], names: Collection[str]) -> list[str]:
    """Return the words of some options, for the command line."""
    return [word for name, words in parse_options(lines).items() if name in names for word in words]


def has_sbatch_variables() -> bool:
    """Return whether the environment could override a directive."""
    return any(name.startswith(("SBATCH_", "SLURM_HINT", "SLURM_CLUSTERS")) for name in os.environ)


def warn_of_variables(lines: Sequence[str], given: Collection[str]) -> None:
    """Report the variables that replace a default or a setting of cluster.toml."""
    for name in parse_options(lines):
        variable = _IRREGULAR_VARIABLES.get(name, "SBATCH" + name[1:].upper().replace("-", "_"))
        planned = option_value(lines, name)
        if name not in given and planned and os.environ.get(variable, planned) != planned:
            logger.warning(
                f"{variable}={os.environ[variable]} replaces {name}={planned}; to prevent that, "
                "unset it, or give the option on the command line"
            )


def submission_environment(given: Collection[str]) -> dict[str, str]:
    """Return the variables for sbatch, without those that describe the job that calls it."""
    variables = dict(os.environ)
    variables.pop("SLURM_ARRAY_TASK_ID", None)  # the script has it, as `parent_task`
    if job := variables.get("SLURM_JOB_ID"):
        names = [name for name in variables if re.fullmatch(INHERITED, name)]
        names = [name for name in names if not _is_users_binding(name, variables)]
        if {"SLURM_JOB_GPUS", "SLURM_STEP_GPUS", "SLURM_GPUS_ON_NODE"} & set(names):
            names += _DEVICES
        if job in re.findall(r"\d+", Path(variables.get("TMPDIR", "")).name):  # ends with that job
            names.append("TMPDIR")
        variables = {name: value for name, value in variables.items() if name not in names}
    if "--gpus-per-node" in given:  # which has no directive if it is 0
        for name in ("SBATCH_GPUS", "SBATCH_GPUS_PER_NODE", "SBATCH_GPUS_PER_TASK"):
            variables.pop(name, None)
        resources = variables.pop("SBATCH_GRES", "").split(",")
        if others := ",".join(entry for entry in resources if not gpus_of(entry)):
            variables["SBATCH_GRES"] = others
    return variables


def _is_users_binding(name: str, variables: Mapping[str, str]) -> bool:
    """Return whether a variable is a binding that SLURM cannot have set.

    srun begins its own value with "quiet" or "verbose", and repeats that word in NAME_VERBOSE.
    Nothing shows who has set SLURM_GPU_BIND or SLURM_CPU_FREQ_REQ.
    """
    if name not in ("SLURM_CPU_BIND", "SLURM_MEM_BIND"):
        return False
    return variables[name].partition(",")[0] != variables.get(f"{name}_VERBOSE")


def gpus_of(gres: str) -> int:
    """Return the number of GPUs in a GRES string: 4 for "gpu:a100:4(S:0-1),nvme:1"."""
    listed = [entry.split(":") for entry in re.sub(r"\(.*?\)", "", gres).split(",")]
    counts = [words[-1] for words in listed if words[0] == "gpu"]
    return sum(int(each) if each.isdecimal() else 1 for each in counts)
