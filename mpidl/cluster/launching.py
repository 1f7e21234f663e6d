"""Checks on the login node that a job's launcher exists and can start its ranks.

launcher.sh chooses the launcher inside each job. This module runs the same shell code after
`cluster.setup`, so the check cannot disagree with the job.
"""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path

from mpidl.cluster.profile import ClusterConfig
from mpidl.cluster.schedulers import Scheduler
from mpidl.cluster.schedulers.base import answer
from mpidl.comm import vendor
from mpidl.comm.launcher import parse_srun_types
from mpidl.errors import ConfigError, PlatformError
from mpidl.log import logger

SETTING = "cluster.launcher"
MARK = "\nmpidl-launcher-check\n"  # separates the answers, and the output of `cluster.setup`
NAME_IT = (
    f'set {SETTING} in cluster.toml to "srun", or to the whole command that starts the ranks at '
    "this site"
)
# Batch shells of PBS and LSF do not read the profile that defines `module`.
DEFINE_MODULE = (
    "type module &>/dev/null || { inherited=$PATH; source /etc/profile; PATH=$inherited:$PATH; }"
)
# Launchers that some sites install only on the nodes that run batch scripts
BATCH_ONLY = ("jsrun", "lrun", "blaunch", "aprun", "ibrun")


def read_template(name: str) -> str:
    """Return the text of a shell file of this package."""
    return files("mpidl.cluster").joinpath(name).read_text()


def prepare_setup(setup: Sequence[str]) -> list[str]:
    """Return the user's setup commands, preceded by a definition of `module` if they use it."""
    uses_modules = any(re.match(r"\s*(module|ml)\s", line) for line in setup)
    return [DEFINE_MODULE, *setup] if uses_modules else list(setup)


def is_custom_launcher(launcher: str) -> bool:
    """Return whether `cluster.launcher` is a whole command, which places the ranks itself."""
    return launcher.strip() not in ("", "srun")


def _find_program(launcher: str) -> str:
    """Return the first word of a command that is not a variable assignment."""
    return next((word for word in launcher.split() if not re.match(r"\w+=", word)), "")


def write_choice(scheduler: Scheduler, launcher: str) -> str:
    """Return the shell line that selects a job's MPI launcher, given `cluster.launcher`."""
    program = _find_program(launcher)
    is_known = re.search(r"(^|/)srun$|mpirun|mpiexec", program)
    return f"choose_launcher {scheduler.NAME}" + (f' "{program}"' if is_known else "")


def prefers_srun(scheduler: Scheduler, launcher: str, *, survives: bool) -> bool:
    """Return whether a job tests srun, and uses it in place of mpirun if it works."""
    return scheduler.LAUNCHER == "srun" and not (launcher or survives)


def write_launch(launcher: str) -> str:
    """Return the shell command that starts a job's ranks, given `cluster.launcher`."""
    if not is_custom_launcher(launcher):
        return '"${launch[@]}"'
    program = r'^(\s*(?:\w+=\S*\s+)*[^\s"\']*(?:mpirun|mpiexec)[\w.-]*)(?=\s|$)'
    command = re.sub(program, r'\1 "${forward[@]}"', launcher)
    return f"env {command}" if re.match(r"\s*\w+=", launcher) else command


def check_job_launcher(
    scheduler: Scheduler, cluster: ClusterConfig, *, survives: bool = False
) -> str:
    """Check a job's launcher, and return the name of its program, or of both candidates.

    Args:
        survives: Whether the job must continue after a rank fails.

    Raises:
        ConfigError: The job would fail at start-up.
    """
    is_custom = is_custom_launcher(cluster.launcher)
    try:
        answers = _query(scheduler, cluster)
    except PlatformError as error:
        logger.info(f"the launcher of the job is not checked: {error.what}")
        return _find_program(cluster.launcher)
    program, path, kind, python, library, output, plugin, preferred = answers
    version = vendor.read_launcher(output)
    if survives:
        _check_survival(cluster.launcher if is_custom else "--with-ft", program, version, output)
    if not path:
        _check_absent(scheduler, program, is_named=bool(cluster.launcher))
        return program
    # A wrapper script or a container may give the ranks another MPI library than this node has.
    is_certain = Path(python).parent == Path(sys.executable).parent and bool(library)
    if kind == "srun" and not is_custom:
        _check_plugin(plugin, parse_srun_types(output), library, is_certain=is_certain)
    elif kind == "unknown" and not is_custom:
        first_line = output.partition("\n")[0] or "nothing"
        what = f"unknown launcher {path}: its --version prints {first_line}"
        raise ConfigError(what, setting=SETTING, remedy=NAME_IT)
    elif re.search("mpirun|mpiexec", program):
        _check_version(program, version, library if is_certain else "")
    if preferred and prefers_srun(scheduler, cluster.launcher, survives=survives):
        return f"srun or {program}"
    return program


def _query(scheduler: Scheduler, cluster: ClusterConfig) -> list[str]:
    """Run the job's setup commands in a shell here, and return facts about its MPI launcher.

    Raises:
        PlatformError: The shell does not finish.
        ConfigError: `cluster.setup` ends the shell.
    """
    named = _find_program(cluster.launcher)
    questions = (
        'echo "$first"',
        'command -v "$first"',
        'echo "$launcher"',
        "command -v python",
        "mpi_library",
        "case $launcher in srun) $program --mpi=list ;; flux) ;; *) $program --version ;; esac",
        '[ "$launcher" != srun ] || echo "${SLURM_MPI_TYPE:-$(srun_plugin)}"',
        '[ "$scheduler" = slurm ] && offers_srun && echo srun',
    )
    lines = [
        *prepare_setup(cluster.setup),
        read_template("launcher.sh"),
        write_choice(scheduler, cluster.launcher),
        f"first={named or '${program%% *}'}",
        *(f"echo '{MARK}'; {{ {question}; }} 2>&1" for question in questions),
    ]
    done = answer(["bash", "-c", "\n".join(lines)])
    answers = [text.strip() for text in done.stdout.split(MARK)[1:]]
    if len(answers) != len(questions):
        reason = done.stderr.strip() or f"exit status {done.returncode}"
        raise ConfigError(
            f"jobs would end before they start their ranks: {reason}",
            setting="cluster.setup",
            remedy=f"correct cluster.setup or {SETTING} in cluster.toml",
        )
    return answers


def _check_absent(scheduler: Scheduler, program: str, *, is_named: bool) -> None:
    """Reject a launcher that is missing here, unless it may exist only on compute nodes."""
    is_dry = program == scheduler.LAUNCHER and not shutil.which(scheduler.COMMAND)
    if is_dry or program in BATCH_ONLY:
        return
    raise ConfigError(
        f"jobs would not find the launcher {program!r}: it is not on this node's PATH after "
        "running cluster.setup",
        setting=SETTING if is_named else "cluster.setup",
        remedy=f"load the site's MPI in cluster.setup (module load ...), or {NAME_IT}",
    )


def _check_plugin(plugin: str, offered: Sequence[str], library: str, *, is_certain: bool) -> None:
    """Check that srun offers the PMI plugin that the MPI library needs."""
    if not offered or plugin.partition("_v")[0] in offered:  # pmix_v4 is listed as pmix
        return
    what = (
        f"{library.partition(',')[0] or 'MPI'} needs srun --mpi={plugin}, but srun offers "
        f"{', '.join(offered)}"
    )
    remedy = (
        "build mpi4py for the site's MPI (docs/how-to/hpc-centers.md), or name another plugin "
        "in cluster.setup: export SLURM_MPI_TYPE=NAME"
    )
    if is_certain:
        raise ConfigError(what, setting="cluster.setup", remedy=remedy)
    logger.info(f"{what}; if compute nodes load the same library, {remedy}")


def _check_survival(
    command: str, program: str, version: vendor.MpiVersion | None, output: str
) -> None:
    """Reject fault tolerance unless the launcher is the mpirun of Open MPI 5."""
    if "--with-ft" in command and version is not None and version.survives:
        return
    is_mpirun = re.search("mpirun|mpiexec", program)
    shown = (version or output.partition("\n")[0] or program) if is_mpirun else program
    raise ConfigError(
        "fault tolerance requires 'mpirun --with-ft ulfm' of Open MPI 5, but jobs start with "
        f"{shown if '--with-ft' in command else command}",
        setting="fault.mode",
        remedy=f"load Open MPI 5 in cluster.setup, and leave {SETTING} empty or give it "
        '--with-ft ulfm; or set fault.mode = "off": the job then restarts from its last checkpoint',
    )


def _check_version(program: str, version: vendor.MpiVersion | None, library: str) -> None:
    """Check that the mpirun version is usable, and matches mpi4py's MPI `library` if known."""
    family = vendor.MpiVersion("Open MPI" if "Open MPI" in library else "MPICH", ())
    if version is not None and library and not version.starts(family):
        raise ConfigError(
            f"the job's {program} belongs to {version}, but mpi4py uses "
            f"{library.partition(',')[0]}: each rank would be a job of its own, with world size 1",
            setting="cluster.setup",
            remedy="load one MPI only, and build mpi4py for it (docs/how-to/hpc-centers.md); "
            f"'mpidl doctor' shows both. Or {NAME_IT}",
        )
    if version is not None and version.crashes:
        raise ConfigError(
            f"ranks are known to crash with {version}",
            setting="cluster.setup",
            remedy=f"load a newer MPI (tested: {vendor.list_tested()})",
        )
    if advice := vendor.advise(version):
        logger.info(f"{version or f'the MPI of {program!r}'} is {advice}")
