"""Checks on the login node that a job's launcher exists and can start its ranks.

launcher.sh chooses the launcher inside each job. `inspect_job_shell` runs the same shell code after
`cluster.setup`, so the check cannot disagree with the job.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Sequence

from mpidl.base.log import logger
from mpidl.cluster.environment import PAGE, JobEnvironment, is_active_python
from mpidl.cluster.profile import ClusterConfig
from mpidl.cluster.schedulers import JobRequest, Scheduler
from mpidl.cluster.shell import (
    JobShell,
    RankProgram,
    find_embedded_container,
    find_launcher_program,
    is_custom_launcher,
    prefers_srun,
)
from mpidl.comm import vendor
from mpidl.comm.launcher import parse_srun_types
from mpidl.errors import ConfigError

SETTING = "cluster.launcher"
NAME_IT = (
    f'set {SETTING} in cluster.toml to "srun", or to the whole command that starts the ranks at '
    "this site"
)
# Launchers that some sites install only on the nodes that run batch scripts
BATCH_ONLY = ("jsrun", "lrun", "blaunch", "aprun", "ibrun")


def check_job_launcher(
    scheduler: Scheduler,
    cluster: ClusterConfig,
    environment: JobEnvironment,
    request: JobRequest,
    program: RankProgram = "mpidl",
) -> str:
    """Check a job's launcher, and return the name of its program, or of both candidates.

    Raises:
        ConfigError: The job would fail at start-up.
    """
    shell = environment.shell
    if shell is None:
        return find_launcher_program(cluster.launcher)
    if request.survives:
        _check_survival(cluster, shell)
    may_use_srun = prefers_srun(scheduler, cluster.launcher, survives=request.survives)
    if cluster.container:
        if environment.can_enter and program == "mpidl" and not shell.library:
            logger.info(
                "mpi4py in the image loads no MPI library on this node; the job fails unless "
                f"compute nodes provide one ({PAGE})"
            )
        needs_plugin = program == "mpidl" and environment.can_enter
        if may_use_srun and (shell.alternative or not needs_plugin):
            return "srun"  # as prefer_srun_for_image decides
    if not shell.path:
        _check_absent(scheduler, shell.program, is_named=bool(cluster.launcher))
        return shell.program
    if shell.plugin == "missing" and not cluster.launcher:
        return _check_flux_without_pmix(request, program)
    _check_library(cluster, shell, program)
    if shell.alternative and may_use_srun:
        return f"srun or {shell.program}"
    return shell.program


def _check_library(cluster: ClusterConfig, shell: JobShell, program: RankProgram) -> None:
    """Check that the launcher is known, and can connect ranks of the job's MPI library."""
    if cluster.container:
        is_certain = program == "mpidl"  # a script may never load the image's MPI
    elif find_embedded_container(cluster.launcher):
        is_certain = False
    else:  # a wrapper script may give the ranks another library than this node has
        is_certain = is_active_python(shell.python)
    is_certain = is_certain and bool(shell.library)
    is_custom = is_custom_launcher(cluster.launcher)
    if shell.kind == "srun" and not is_custom:
        offered = parse_srun_types(shell.output)
        _check_plugin(shell.plugin, offered, shell.library, is_certain=is_certain)
    elif shell.kind == "unknown" and not is_custom:
        first_line = shell.output.partition("\n")[0] or "nothing"
        what = f"unknown launcher {shell.path}: its --version prints {first_line}"
        raise ConfigError(what, setting=SETTING, remedy=NAME_IT)
    elif re.search("mpirun|mpiexec", shell.program):
        _check_version(shell, is_certain=is_certain)


def _check_flux_without_pmix(request: JobRequest, program: RankProgram) -> str:
    """Return the launcher that `adapt_to_flux` chooses for Open MPI 5, if any can connect it."""
    what = (
        "flux run cannot connect the ranks of Open MPI 5, because Flux lacks the plugin flux-pmix"
    )
    remedy = "load flux-pmix in cluster.setup, or use the site's MPI, MPICH or Open MPI 4"
    if request.total == 1:
        return "flux"
    if program == "python":
        logger.info(f"{what}; if the script uses MPI, {remedy}")
        return "flux"
    if request.all_nodes == 1:
        return "mpirun"
    raise ConfigError(what, setting="cluster.setup", remedy=f"{remedy}; one node works without")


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
        "build mpi4py for the site's MPI (docs/reference/hpc-centers.md), or name another plugin "
        "in cluster.setup: export SLURM_MPI_TYPE=NAME"
    )
    if is_certain:
        raise ConfigError(what, setting="cluster.setup", remedy=remedy)
    logger.info(f"{what}; if compute nodes load the same library, {remedy}")


def _check_survival(cluster: ClusterConfig, shell: JobShell) -> None:
    """Reject fault tolerance unless the launcher is the mpirun of Open MPI 5."""
    version = vendor.read_launcher(shell.output)
    if cluster.container.lstrip().startswith("-"):
        actual = "srun"
    elif is_custom_launcher(cluster.launcher) and "--with-ft" not in cluster.launcher:
        actual = cluster.launcher
    elif version is not None and version.survives:
        return
    elif re.search("mpirun|mpiexec", shell.program):
        actual = str(version or shell.output.partition("\n")[0] or shell.program)
    else:
        actual = shell.program
    raise ConfigError(
        "fault tolerance requires 'mpirun --with-ft ulfm' of Open MPI 5, but jobs start with "
        f"{actual}",
        setting="fault.mode",
        remedy=f"load Open MPI 5 in cluster.setup, and leave {SETTING} empty or give it "
        '--with-ft ulfm; or set fault.mode = "off": the job then restarts from its last checkpoint',
    )


def _check_version(shell: JobShell, *, is_certain: bool) -> None:
    """Check that the mpirun version is usable, and matches mpi4py's library if that is certain."""
    program = shell.program
    library = shell.library
    version = vendor.read_launcher(shell.output)
    family = vendor.MpiVersion("MPICH", ())
    if "Open MPI" in library:
        family = vendor.MpiVersion("Open MPI", ())
    if version is not None and is_certain and not version.starts(family):
        raise ConfigError(
            f"the job's {program} belongs to {version}, but mpi4py uses "
            f"{library.partition(',')[0]}: each rank would be a job of its own, with world size 1",
            setting="cluster.setup",
            remedy="load one MPI only, and build mpi4py for it (docs/reference/hpc-centers.md); "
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
