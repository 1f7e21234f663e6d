"""Writes the shell code that prepares a job, and runs the same code on the login node.

A job runs `cluster.setup` (setup.sh), inspects its image (container.sh), and then chooses its
launcher (launcher.sh). The order matters: the setup may provide the container's runtime, and the
launcher must suit the image's MPI library.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.resources import files
from typing import Literal

from mpidl.cluster.profile import ClusterConfig
from mpidl.cluster.schedulers import Scheduler
from mpidl.cluster.schedulers.base import answer
from mpidl.errors import ConfigError

RankProgram = Literal["python", "mpidl"]  # the first word of a rank's command; "python": a script
MARK = "\nmpidl-launcher-check\n"  # separates the answers, and the output of `cluster.setup`
# Batch shells of PBS and LSF do not read the profile that defines `module`.
DEFINE_MODULE = (
    "type module &>/dev/null || { inherited=$PATH; source /etc/profile; PATH=$inherited:$PATH; }"
)
# The start of a container's command, or an option of srun that selects an image
_CONTAINER = re.compile(
    r"(?<!\S)(?:(?:\S*/)?(?:apptainer|singularity|shifter|podman|podman-hpc|docker|ch-run|enroot)"
    r"(?!\S)|--container-image\b|--container[= ]|--environment\b).*"
)


def read_template(name: str) -> str:
    """Return the text of a shell file of this package."""
    return files("mpidl.cluster").joinpath(name).read_text()


def write_setup(setup: Sequence[str]) -> list[str]:
    """Return shell lines that run `cluster.setup`, and report each of its commands that fails."""
    lines = []
    if any(re.match(r"\s*(module|ml)\s", line) for line in setup):
        lines.append(DEFINE_MODULE)
    lines.append(read_template("setup.sh"))
    for command in _group_commands(setup):
        lines.append(command)
        if command.strip() and not command.lstrip().startswith("#"):
            # `&& :` keeps the status for the next line, without triggering `set -e`.
            lines.append(f"check_setup $? {shlex.quote(' '.join(command.split()))} && :")
    return lines


def _group_commands(lines: Sequence[str]) -> Iterator[str]:
    """Yield complete shell commands. An `if` or a here-document spans several lines."""
    pending: list[str] = []
    for number, line in enumerate(lines, 1):
        pending.append(line)
        command = "\n".join(pending)
        if number == len(lines) or is_complete_command(command):
            yield command
            pending = []


def is_complete_command(text: str) -> bool:
    """Return whether Bash can parse `text` without further lines."""
    if text.endswith("\\"):
        return False
    # An open here-document is no error, but it would swallow the stray parenthesis.
    return _parses(text) and not _parses(f"{text}\n)")


def _parses(text: str) -> bool:
    return answer(["bash", "-O", "extglob", "-n", "-c", "--", text]).returncode == 0


def is_custom_launcher(launcher: str) -> bool:
    """Return whether `cluster.launcher` is a whole command, which places the ranks itself."""
    return launcher.strip() not in ("", "srun")


def find_launcher_program(launcher: str) -> str:
    """Return the first word of a command that is not a variable assignment."""
    return next((word for word in launcher.split() if not re.match(r"\w+=", word)), "")


def find_embedded_container(launcher: str) -> str:
    """Return the end of `cluster.launcher` that enters a container, or ""."""
    if match := _CONTAINER.search(launcher):
        return match[0]
    return ""


def write_container(container: str) -> list[str]:
    """Return shell lines that set the array `$enter`, given `cluster.container`."""
    return [read_template("container.sh"), f"use_container {container}"]


def write_choice(scheduler: Scheduler, launcher: str) -> str:
    """Return the shell line that selects a job's MPI launcher, given `cluster.launcher`."""
    program = find_launcher_program(launcher)
    if re.search(r"(^|/)srun$|mpirun|mpiexec", program):
        return f'choose_launcher {scheduler.NAME} "{program}"'
    return f"choose_launcher {scheduler.NAME}"


def prefers_srun(scheduler: Scheduler, launcher: str, *, survives: bool) -> bool:
    """Return whether a job tests srun, and uses it in place of mpirun if it works."""
    return scheduler.LAUNCHER == "srun" and not (launcher or survives)


def write_launch(launcher: str, container: str) -> str:
    """Return the shell words that precede the command of a rank."""
    command = '"${launch[@]}"'
    if is_custom_launcher(launcher):
        program = r'^(\s*(?:\w+=\S*\s+)*[^\s"\']*(?:mpirun|mpiexec)[\w.-]*)(?=\s|$)'
        command = re.sub(program, r'\1 "${forward[@]}"', launcher)
    if re.match(r"\s*\w+=", launcher):
        command = f"env {command}"
    if container:
        command += ' "${enter[@]}"'
    return command


@dataclass(frozen=True)
class JobShell:
    """What a job's shell finds when it runs on the login node.

    Attributes:
        failures: One line for each command of `cluster.setup` that has failed.
        python: The interpreter of the ranks, unless they run in a container.
        library: Version string of the ranks' MPI library; empty if they have none.
        program: The launcher's command.
        path: Its path; empty if it is missing.
        kind: Its type, one of those of `choose_launcher`.
        output: What it prints for --version, or srun for --mpi=list.
        plugin: The PMI plugin that srun would use; under Flux, the result of `flux_plugin`.
        alternative: "srun" if the job may use srun in place of `program`.
        image: The output of `inspect_image`; empty if this node cannot start the container.
        container: The words of `cluster.container` after the shell's expansions, one per line.
        messages: The standard error of `cluster.setup`.
    """

    failures: str
    python: str
    library: str
    program: str
    path: str
    kind: str
    output: str
    plugin: str
    alternative: str
    image: str
    container: str
    messages: str


def inspect_job_shell(
    scheduler: Scheduler, cluster: ClusterConfig, program: RankProgram = "mpidl"
) -> JobShell:
    """Prepare a shell on this node as a job would, and return what it finds.

    Raises:
        PlatformError: The shell does not finish.
        ConfigError: `cluster.setup` ends the shell.
    """
    lines = [*write_setup(cluster.setup), "set +eu; image=", read_template("launcher.sh")]
    if cluster.container:
        lines += write_container(cluster.container)
        lines.append('[ -z "$srun_options" ] && type "$runtime" && image=$(inspect_image)')
    lines.append(write_choice(scheduler, cluster.launcher))
    # choose_launcher has set $program, $launcher and $scheduler.
    first_word = find_launcher_program(cluster.launcher) or "${program%% *}"
    questions = {
        "failures": r'printf "%s\n" "${setup_failures[@]}"',
        "python": f"find_python {program}",
        "library": "mpi_library",
        "program": f"echo {first_word}",
        "path": f"command -v {first_word}",
        "kind": 'echo "$launcher"',
        "output": "case $launcher in srun) $program --mpi=list ;; flux) ;; "
        "*) $program --version ;; esac",
        "plugin": 'case $launcher in srun) echo "${SLURM_MPI_TYPE:-$(srun_plugin)}" ;; '
        "flux) flux_plugin ;; esac",
        "alternative": '[ "$scheduler" = slurm ] && offers_srun && echo srun',
        "image": 'echo "$image"',
        "container": r'printf "%s\n" "${srun_options[@]}" "${runtime[@]}"',
    }
    lines += [f"echo '{MARK}'; {{ {question}; }} 2>&1" for question in questions.values()]
    done = answer(["bash", "-c", "\n".join(lines)])
    answers = [text.strip() for text in done.stdout.split(MARK)[1:]]
    if len(answers) != len(questions):
        reason = done.stderr.strip() or f"exit status {done.returncode}"
        raise ConfigError(
            f"jobs would end before they start their ranks: {reason}",
            setting="cluster.setup",
            remedy="correct cluster.setup or cluster.launcher in cluster.toml",
        )
    return JobShell(**dict(zip(questions, answers, strict=True)), messages=done.stderr)
