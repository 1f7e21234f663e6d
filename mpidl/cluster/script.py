"""Generates batch scripts, and checks the mpirun that they will use.

scripts/document.py also generates scripts/slurm/train.sbatch with this module.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path

from mpidl.cluster.schedulers import JobRequest, Scheduler
from mpidl.cluster.schedulers.base import answer
from mpidl.comm import mpi, vendor
from mpidl.errors import ConfigError, PlatformError
from mpidl.log import logger

MARK = "mpidl asks for mpirun"  # lines of the setup may print too
LOAD = "add a line that loads an MPI to cluster.setup in cluster.toml, as 'module load openmpi'"


def check_mpirun(launcher: str, setup: Sequence[str]) -> None:
    """Check that the job's mpirun exists, matches mpi4py's MPI and supports the job's options.

    Args:
        launcher: Command that starts the job's ranks.
        setup: Shell lines that run before it, to load modules and activate Python.

    Raises:
        ConfigError: The job would fail at start-up.
    """
    program = launcher.split()[0]
    if not re.search(r"mpirun|mpiexec", program):
        return  # srun, flux and others belong to the batch system
    lines = [*setup, f"echo '{MARK}'", 'echo "$(command -v python)"', f"{program} --version"]
    try:
        done = answer(["bash", "-c", "\n".join(lines)])
    except PlatformError as error:
        logger.info(f"the mpirun of the job is not checked: {error.what}")
        return
    python, _, text = done.stdout.rpartition(f"{MARK}\n")[2].partition("\n")
    if done.returncode == 127:  # of Bash: there is no such command
        what = f"jobs would not find {program!r}: this node has none after cluster.setup has run"
        remedy = f"{LOAD}; if only compute nodes have the program, load it there as well"
        raise ConfigError(what, setting="cluster.setup", remedy=remedy)
    version = vendor.read_launcher(text)
    _check_survival(launcher, version, text)
    if version is not None and Path(python).parent == Path(sys.executable).parent:
        _check_library(version)
    if version is not None and version.crashes:
        raise ConfigError(
            f"ranks are known to crash with {version}",
            setting="cluster.setup",
            remedy=f"load a newer MPI (tested: {vendor.list_tested()})",
        )
    if advice := vendor.advise(version):
        logger.info(f"{version or f'the MPI of {program!r}'} is {advice}")


def _check_survival(launcher: str, version: vendor.MpiVersion | None, text: str) -> None:
    """Reject `--with-ft` if mpirun does not support it."""
    if "--with-ft" not in launcher or (version is not None and version.survives):
        return
    shown = version or text.strip().partition("\n")[0] or "unknown"
    raise ConfigError(
        f"fault tolerance requires Open MPI 5, but the job's mpirun is {shown}",
        setting="fault.mode",
        remedy='load Open MPI 5 in cluster.setup, or set fault.mode = "off": the job then starts '
        "again from its last checkpoint",
    )


def _check_library(version: vendor.MpiVersion) -> None:
    """Raise ConfigError if mpirun cannot connect ranks that use mpi4py's MPI library."""
    library = vendor.MpiVersion(*mpi.load().get_vendor())
    if not version.starts(library):
        raise ConfigError(
            f"the job's mpirun belongs to {version}, but mpi4py uses {library}: each rank would be "
            "a job of its own",
            setting="cluster.setup",
            remedy=f"load one MPI only; 'mpidl doctor' shows both (tested: {vendor.list_tested()})",
        )


CHAINED = 'echo "time limit: saved; the next job of the chain continues"\nexit 0'
RESTARTED = """\
# SIGUSR1 arrived during start-up, but an earlier attempt has trained: treat it as a clean stop.
if [ "$status" = 138 ] && {{ {}; }}; then
    status=75
fi
"""
AGAIN = '[ -n "${again:-}" ]'  # a rank was lost before, in this job
OVER = """\
if [ -e "$notes.status" ]; then
    echo "an earlier job of the chain has ended the script: nothing is left to do"
    exit 0
fi
"""
LOST = """\
    # Open MPI 5 may end with exit status 0 when a node is lost.
    if [ "$status" = 0 ] && [ ! -e "$notes.end" ]; then status=76; fi
"""
TIMER = """\
# The batch system does not signal this shell {notice} s before the time limit, so use a timer.
(trap 'kill $!' TERM; sleep {seconds} & wait $! && kill -USR1 $$) & timer=$!
trap 'kill $timer 2>/dev/null' EXIT"""


@dataclass(frozen=True)
class Script:
    """The parts of a job script other than the resource request.

    Attributes:
        path: Path of the script, needed by jobs that resubmit themselves.
        intro: Comment lines at the top.
        setup: Shell lines that make mpidl and MPI available.
        arguments: Shell lines that set "$@" to the arguments of `mpidl train` or of a Python
            script.
        launcher: Command that starts the ranks; empty for the scheduler's default.
        body: Template that launches the ranks: "train.sh", or "program.sh" for a Python script.
    """

    path: str
    intro: Sequence[str]
    setup: Sequence[str]
    arguments: Sequence[str]
    launcher: str = ""
    body: str = "train.sh"


def render(scheduler: Scheduler, request: JobRequest, script: Script) -> str:
    """Return the text of a job script."""
    again = scheduler.again(shlex.quote(script.path)) if request.resubmits else CHAINED
    timer = TIMER.format(
        notice=request.notice,
        seconds=max(1, request.seconds - request.notice),
    )
    templates = files("mpidl.cluster")
    body = templates.joinpath(script.body).read_text()
    common = templates.joinpath("common.sh").read_text()
    text = body.replace("@COMMON@\n", common)
    # Flux signals only ranks that it has started itself
    uses_scheduler = not script.launcher or scheduler.COMMAND in script.launcher.split()
    pieces = {
        "@SIGNAL@": scheduler.SIGNAL if uses_scheduler else Scheduler.SIGNAL,
        "@LAUNCH@": script.launcher or scheduler.launch(request),
        "@PATH@": shlex.quote(script.path),
        "@OVER@\n": "" if request.resubmits else OVER,
        "@LOST@\n": LOST if request.all_nodes > 1 else "",
        "@RESTARTED@\n": RESTARTED.format(" || ".join(filter(None, (AGAIN, scheduler.RESTARTED)))),
        "@TIMER@\n": "" if scheduler.signals(request) else f"{timer}\n",
        "@AGAIN@": "\n".join(f"    {line}" for line in again.splitlines()),
    }
    for mark, piece in pieces.items():
        text = text.replace(mark, piece)
    return render_head(scheduler, request, script) + text


def render_head(scheduler: Scheduler, request: JobRequest, script: Script) -> str:
    """Return the part of a job script that precedes launching the ranks."""
    prepare = scheduler.prepare(script.launcher)
    blocks = (
        ["#!/bin/bash", *(f"# {line}" for line in script.intro), *scheduler.directives(request)],
        [*([prepare] if prepare else []), *script.setup],
        [f"task={scheduler.TASK}", *script.arguments],
    )
    return "\n\n".join("\n".join(block) for block in blocks if block) + "\n"


def set_arguments(arguments: Sequence[str], tasks: Sequence[Sequence[str]] = ()) -> list[str]:
    """Return shell lines that set "$@" for a run or for each task of an array.

    Args:
        arguments: Arguments common to all tasks.
        tasks: Additional arguments for each task.
    """
    lines = [f"set -- {shlex.join(arguments)}"]
    if not tasks:
        return lines
    cases = [f'    {n}) set -- "$@" {shlex.join(more)} ;;' for n, more in enumerate(tasks)]
    return [*lines, "case $task in", *cases, "esac"]


def sample_script(scheduler: Scheduler) -> str:
    """Return scripts/slurm/train.sbatch, which trains the run given on its command line."""
    intro = (
        "Trains as `make train` does, under SLURM. Submit from the project's folder:",
        "  sbatch scripts/slurm/train.sbatch",
        "Your own run:",
        "  sbatch --nodes=4 --ntasks-per-node=2 --cpus-per-task=8 scripts/slurm/train.sbatch \\",
        "      my-run.toml --set optim.lr=0.2",
        "Job array, %a stands for the number of the task:",
        "  sbatch --array=0-3 --output=mpidl-%A_%a.out scripts/slurm/train.sbatch my-run.toml \\",
        "      --set train.seed=%a",
        "GPU nodes: --gpus-per-node=N, with as many ranks as GPUs on a node. All ranks must see",
        "all of them, because CUDA copies between GPUs directly only where one process sees both",
        "(so not --gpus-per-task).",
        "`mpidl submit` writes such scripts for your cluster (docs/how-to/clusters.md). This one",
        "is made from the same text: mpidl/cluster/train.sh.",
    )
    setup = (
        "# On a cluster with modules:  module load openmpi hdf5-parallel python",
        'source "${MPIDL_VENV:-.venv}/bin/activate"',
    )
    arguments = ("[ $# -gt 0 ] || set -- examples/fashion-mnist/cnn.toml",)
    script = Script("scripts/slurm/train.sbatch", intro, setup, arguments)
    return render(scheduler, JobRequest("mpidl"), script)
