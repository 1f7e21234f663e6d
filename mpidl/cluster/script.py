"""Renders batch scripts; scripts/slurm/train.sbatch is made here too (scripts/document.py)."""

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
    """Refuse an mpirun that is missing, belongs to another MPI, or lacks an option of the job.

    Args:
        launcher: The words that start the ranks of the job.
        setup: Lines of the job before them, which load modules and activate Python.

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
        logger.info(f"the mpirun of the job is not checked: {error.what}")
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
        logger.info(f"{found or f'the MPI of {program!r}'} is {advice}")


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


CHAINED = 'echo "time limit: saved; the next job of the chain continues"\nexit 0'
RESTARTED = """\
# Stopped while it started (SIGUSR1), but an earlier start has trained: as if it had saved again.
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
# The batch system does not signal this shell {notice} s before the time limit: this does.
(trap 'kill $!' TERM; sleep {seconds} & wait $! && kill -USR1 $$) & timer=$!
trap 'kill $timer 2>/dev/null' EXIT"""


@dataclass(frozen=True)
class Script:
    """What a script does besides asking for nodes.

    Attributes:
        path: Where it will be; jobs that submit themselves again need it.
        intro: Lines of comment at its head.
        setup: Lines that make mpidl and MPI available.
        arguments: Lines that set the arguments of `mpidl train`, or a program with its own, "$@".
        launcher: The words that start all ranks; empty: those of the batch system.
        body: The text that starts them: "train.sh", or "program.sh" for a Python script.
    """

    path: str
    intro: Sequence[str]
    setup: Sequence[str]
    arguments: Sequence[str]
    launcher: str = ""
    body: str = "train.sh"


def render(scheduler: Scheduler, request: JobRequest, script: Script) -> str:
    """The script of a job."""
    again = scheduler.again(shlex.quote(script.path)) if request.resubmits else CHAINED
    timer = TIMER.format(
        notice=request.notice,
        seconds=max(1, request.seconds - request.notice),
    )
    texts = files("mpidl.cluster")
    body = texts.joinpath(script.body).read_text()
    common = texts.joinpath("common.sh").read_text()
    text = body.replace("@COMMON@\n", common)
    # Flux signals only ranks that it has started itself
    own = not script.launcher or scheduler.COMMAND in script.launcher.split()
    pieces = {
        "@SIGNAL@": scheduler.SIGNAL if own else Scheduler.SIGNAL,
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
    """A script up to the point where it starts ranks."""
    prepare = scheduler.prepare(script.launcher)
    blocks = (
        ["#!/bin/bash", *(f"# {line}" for line in script.intro), *scheduler.directives(request)],
        [*([prepare] if prepare else []), *script.setup],
        [f"task={scheduler.TASK}", *script.arguments],
    )
    return "\n\n".join("\n".join(block) for block in blocks if block) + "\n"


def set_arguments(arguments: Sequence[str], tasks: Sequence[Sequence[str]] = ()) -> list[str]:
    """Lines that set the arguments of a run, and those of each task of an array.

    Args:
        arguments: Arguments that all tasks have.
        tasks: More arguments of task 0, 1, ...
    """
    lines = [f"set -- {shlex.join(arguments)}"]
    if not tasks:
        return lines
    cases = [f'    {n}) set -- "$@" {shlex.join(more)} ;;' for n, more in enumerate(tasks)]
    return [*lines, "case $task in", *cases, "esac"]


def sample_script(scheduler: Scheduler) -> str:
    """scripts/slurm/train.sbatch: any run, given on the command line of sbatch."""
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
