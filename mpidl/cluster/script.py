"""Generates batch scripts.

scripts/document.py also generates scripts/slurm/train.sbatch with this module.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from mpidl.cluster.launching import (
    prefers_srun,
    prepare_setup,
    read_template,
    write_choice,
    write_launch,
)
from mpidl.cluster.schedulers import JobRequest, Scheduler
from mpidl.cluster.schedulers.base import HOUR

JobKind = Literal["train", "program", "batch", "serve"]
CHAINED = 'echo "$cause; the next job of the chain continues"; exit 0'
OVER = """\
if [ -e "$notes.status" ]; then
    echo "an earlier job of the chain has ended the script: nothing is left to do"
    exit 0
fi
"""
# Shell lines that turn "$@" into the command of a rank, for each kind of job
COMMANDS = {
    "train": """\
# --auto-resume: the first start finds no checkpoint; later ones continue from the latest.
set -- mpidl train "$@" ${task:+--subfolder "task-$task"} --auto-resume --json""",
    "batch": 'set -- mpidl "$@" --json',
    "serve": """\
# Any free ports, since other jobs may share the node; endpoint.json lists them.
options+=(--service)
set -- mpidl serve --http-port 0 --grpc-port 0 "$@\"""",
    "program": """\
[ -z "$task" ] || launch_options=("${launch_options[@]//%a/$task}")
run=mpidl-runs/$(basename "$state" .sh)
for option in "${launch_options[@]}"; do
    options+=(--option="$option")
    [[ $option != --run-dir=* ]] || run=${option#*=}
done
run+=${task:+/task-$task}
options+=(--run="$run")
set -- python -m mpidl launch "${launch_options[@]}" --run-dir="$run" --job-notes="$notes" -- "$@"
[ "$launcher" != pals ] || export WORLD_SIZE=${launch[2]} # which HPE's launcher omits""",
}
# The ranks' Python may exist only in a container, and that of the login node may not run here.
PYTHON = """\
python={}
"$python" -P -c 'import mpidl, msgspec' 2>/dev/null || python=python"""

# Of the sample scripts
SETUP = (
    "# On a cluster with modules, load Python and MPI here (docs/how-to/hpc-centers.md).",
    'source "${MPIDL_VENV:-.venv}/bin/activate"',
)
SAMPLE_NOTES = "${MPIDL_JOBS:-$PWD/mpidl-runs/.jobs}/sbatch-$SLURM_JOB_ID"
CLEAR_NOTES = """\
# Job ids can repeat, so files that a first start finds here belong to another job.
[ -n "${SLURM_RESTART_COUNT:-}" ] || rm -f "$notes".*
"""


@dataclass(frozen=True)
class Script:
    """The parts of a job script other than the resource request.

    Attributes:
        path: Path of the script, needed by jobs that resubmit themselves.
        intro: Comment lines at the top.
        setup: Shell lines that make mpidl and MPI available.
        arguments: Shell lines that set "$@" to the arguments of `mpidl train` or of a Python
            script.
        launcher: The setting `cluster.launcher`.
        kind: "train", "program" for a Python script, "batch" for inference, or "serve".
        python: The preferred interpreter of the supervisor; empty for the one on PATH.
        notes: A shell word for the path prefix of the job's notes; empty for `path`.
    """

    path: str
    intro: Sequence[str]
    setup: Sequence[str]
    arguments: Sequence[str]
    launcher: str = ""
    kind: JobKind = "train"
    python: str = ""
    notes: str = ""


def render(scheduler: Scheduler, request: JobRequest, script: Script) -> str:
    """Return the text of a job script."""
    again = scheduler.again(shlex.quote(script.path))
    if not request.resubmits:  # after other causes, the chain waits for a job that keeps its ID
        at_limit = f'if [[ $cause = *"time limit"* || $cause = *stopped ]]; then\n    {CHAINED}\nfi'
        again = f"{at_limit}\n{again}" if scheduler.KEEPS_JOB_ID else CHAINED
    elif Path(script.path).is_absolute():  # the sample script gets its request from sbatch
        again += scheduler.replace_job(shlex.quote(script.path))
    launcher, command = render_launcher(scheduler, request, script.launcher)
    # Flux signals only ranks that it has started itself
    uses_scheduler = not script.launcher or scheduler.COMMAND in script.launcher.split()
    signal = scheduler.SIGNAL if uses_scheduler else Scheduler.SIGNAL
    options = [f"--notice={request.notice}", f"--signal={shlex.quote(signal)}"]
    if not scheduler.signals(request):
        options.append(f"--seconds=$(({request.seconds} - SECONDS))")
    text = read_template("job.sh")
    pieces = {
        "@LAUNCHER@": launcher,
        "@COMMAND@": COMMANDS[script.kind],
        "@OPTIONS@": "\n    ".join(options),
        "@PYTHON@": PYTHON.format(shlex.quote(script.python)) if script.python else "python=python",
        "@LAUNCH@": command,
        "@NOTES@": script.notes or shlex.quote(script.path),
        "@CLEAR@\n": CLEAR_NOTES if script.notes == SAMPLE_NOTES else "",
        "@OVER@\n": "" if request.resubmits or script.kind == "train" else OVER,
        "@AGAIN@": again,
    }
    # In one pass, because a user's path within a piece may look like a mark
    text = re.sub("|".join(pieces), lambda mark: pieces[mark[0]], text)
    return render_head(scheduler, request, script) + text


def render_launcher(scheduler: Scheduler, request: JobRequest, launcher: str) -> tuple[str, str]:
    """Return the shell lines that choose a job's launcher, and the command that starts its ranks.

    Args:
        launcher: The setting `cluster.launcher`.
    """
    options = " --with-ft ulfm" if request.survives else ""
    lines = (
        read_template("launcher.sh"),
        f'nodes={scheduler.NODES or request.all_nodes} hostfile="{scheduler.HOSTFILE}"',
        write_choice(scheduler, launcher),
        *["prefer_srun"] * prefers_srun(scheduler, launcher, survives=request.survives),
        f"set_launch {scheduler.placement(request)}{options}",
    )
    return "\n".join(lines), write_launch(launcher)


def render_head(scheduler: Scheduler, request: JobRequest, script: Script) -> str:
    """Return the part of a job script that precedes launching the ranks."""
    blocks = (
        ["#!/bin/bash", *(f"# {line}" for line in script.intro), *scheduler.directives(request)],
        [*filter(None, [scheduler.PREPARE]), *prepare_setup(script.setup)],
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
        "is made from the same text: mpidl/cluster/job.sh.",
    )
    arguments = ("[ $# -gt 0 ] || set -- examples/fashion-mnist/cnn.toml",)
    script = Script("scripts/slurm/train.sbatch", intro, SETUP, arguments, notes=SAMPLE_NOTES)
    return render(scheduler, JobRequest("mpidl"), script)


def sample_server_script(scheduler: Scheduler) -> str:
    """Return scripts/slurm/serve.sbatch, which serves the models given on its command line."""
    intro = (
        "Serves models under SLURM (docs/how-to/serving.md). Submit from the project's folder:",
        "  sbatch scripts/slurm/serve.sbatch runs/cnn",
        "  sbatch --nodes=2 --ntasks-per-node=4 scripts/slurm/serve.sbatch models.toml",
        "Query it from any node that reaches the server's:",
        "  mpidl query runs/cnn --input x.npy --wait 600",
        "`mpidl submit serve` writes such scripts for your cluster. This one is made from the same",
        "text: mpidl/cluster/job.sh.",
    )
    usage = "usage: sbatch serve.sbatch RUN, or models.toml"
    arguments = (f'[ $# -gt 0 ] || {{ echo "{usage}" >&2; exit 2; }}',)
    path = "scripts/slurm/serve.sbatch"
    script = Script(path, intro, SETUP, arguments, kind="serve", notes=SAMPLE_NOTES)
    return render(scheduler, JobRequest("mpidl-serve", seconds=4 * HOUR), script)
