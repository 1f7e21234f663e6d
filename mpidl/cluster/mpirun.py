"""Asks on the login node which mpirun a job will have: no job waits for hours to fail at it."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from mpidl.cluster.schedulers.base import answer
from mpidl.comm import mpi
from mpidl.comm.startup import vendor
from mpidl.errors import ConfigError, PlatformError

MARK = "mpidl asks for mpirun"  # lines of the setup may print too
LOAD = "add a line that loads an MPI to cluster.setup in cluster.toml, as 'module load openmpi'"


def check_mpirun(launcher: str, setup: Sequence[str], note: Callable[[str], None]) -> None:
    """Refuse an mpirun that is missing, belongs to another MPI, or lacks an option of the job.

    Args:
        launcher: The words that start the ranks of the job.
        setup: Lines of the job before them, which load modules and activate Python.
        note: Told where the MPI is none that mpidl is tested with.

    Raises:
        ConfigError: The job would fail at its start.
    """
    program = launcher.split()[0]
    if not re.search(r"mpirun|mpiexec", program):
        return  # srun, flux and others belong to the batch system
    lines = [*setup, f"echo '{MARK}'", 'echo "$(command -v python)"', f"{program} --version"]
    try:
        done = answer(["bash", "-c", "\n".join(lines)])
    except PlatformError as error:
        note(f"the mpirun of the job is not checked: {error.what}")
        return
    python, _, text = done.stdout.rpartition(f"{MARK}\n")[2].partition("\n")
    if done.returncode == 127:  # of Bash: there is no such command
        what = f"jobs would not find {program!r}: this node has none after the lines of the setup"
        remedy = f"{LOAD}; where only compute nodes have it, load it there as well"
        raise ConfigError(what, setting="cluster.setup", remedy=remedy)
    found = vendor.read_launcher(text)
    _check_survival(launcher, found, text)
    if found is not None and Path(python).parent == Path(sys.executable).parent:
        _check_library(found)
    if found is not None and found.crashes:
        raise ConfigError(
            f"ranks are known to crash with {found}",
            setting="cluster.setup",
            remedy=f"load a newer MPI (tested: {vendor.list_tested()})",
        )
    if advice := vendor.advise(found):
        note(f"{found or f'the MPI of {program!r}'} is {advice}")


def _check_survival(launcher: str, found: vendor.MpiVersion | None, text: str) -> None:
    """Refuse `--with-ft` where mpirun does not know it."""
    if "--with-ft" not in launcher or (found is not None and found.survives):
        return
    shown = found or text.strip().partition("\n")[0] or "unknown"
    raise ConfigError(
        f"the mpirun of jobs ({shown}) ends them when a rank is lost: only that of Open MPI 5 does "
        "not",
        setting="fault.mode",
        remedy='load Open MPI 5 in cluster.setup, or set fault.mode = "off": the job then starts '
        "again from its last checkpoint",
    )


def _check_library(found: vendor.MpiVersion) -> None:
    """Refuse an mpirun whose ranks would not find each other.

    Raises:
        ConfigError: mpi4py uses another MPI.
    """
    library = vendor.MpiVersion(*mpi.load().get_vendor())
    if not found.starts(library):
        raise ConfigError(
            f"the mpirun of jobs is that of {found}, but mpi4py uses {library}: each rank would be "
            "a job of its own",
            setting="cluster.setup",
            remedy=f"load one MPI only; 'mpidl doctor' shows both (tested: {vendor.list_tested()})",
        )
