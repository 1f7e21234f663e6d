"""Generates batch scripts."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from mpidl.cluster.schedulers import JobRequest, Scheduler
from mpidl.cluster.schedulers.base import INSTALL_OUTSIDE
from mpidl.cluster.shell import (
    RankProgram,
    find_embedded_container,
    is_custom_launcher,
    prefers_srun,
    read_template,
    write_choice,
    write_container,
    write_launch,
    write_setup,
)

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
options+=(--rank-command=train)
set -- mpidl train "$@" ${index:+--subfolder "task-$index"} --auto-resume --json""",
    "batch": """\
options+=(--rank-command="$1")
set -- mpidl "$@" --json""",
    "serve": """\
# Any free ports, since other jobs may share the node; endpoint.json lists them.
options+=(--rank-command=serve)
options+=(--service)
set -- mpidl serve --http-port 0 --grpc-port 0 "$@\"""",
    "program": """\
[ -z "$index" ] || launch_options=("${launch_options[@]//%a/$index}")
run=mpidl-runs/$(basename "$state" .sh)
for option in "${launch_options[@]}"; do
    options+=(--option="$option")
    [[ $option != --run-dir=* ]] || run=${option#*=}
done
run+=${index:+/task-$index}
options+=(--rank-command=launch --run="$run")
set -- python -m mpidl launch "${launch_options[@]}" --run-dir="$run" --job-notes="$notes" -- "$@"
[ "$launcher" != pals ] || export WORLD_SIZE=${launch[2]} # which HPE's launcher omits""",
}
# The ranks' Python may exist only in a container, and that of the login node may not run here.
PYTHON = """\
python={preferred}
"$python" -P -c 'import mpidl, msgspec' 2>/dev/null || python=python
if [ "$python" = python ] && ! python -P -c 'import mpidl, msgspec' 2>/dev/null; then
    echo "mpidl: error: this node has no Python with mpidl, which must supervise the ranks" >&2
    echo "  what to do: correct cluster.setup; or {remedy}" >&2
    exit 1
fi"""
# A launcher that runs Python may interpret the words that follow it, instead of executing them.
_RUNS_PYTHON = re.compile(r"(^|[\s/])python[\d.]*\s|\.py(\s|$)|\s-m\s*$")
CLEAR_NOTES = """\
# Job ids can repeat, so files that a first start finds here belong to another job.
[ "${SLURM_RESTART_COUNT:-0}" != 0 ] || rm -f "$notes".*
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
        reuses_notes: Whether an unrelated job may have had the same `notes`.
        container: The setting `cluster.container`.
        expected_python: The job ends if a line of `setup` fails and its Python is another one.
        prologue: Shell lines that precede `setup`.
    """

    path: str
    intro: Sequence[str]
    setup: Sequence[str]
    arguments: Sequence[str]
    launcher: str = ""
    kind: JobKind = "train"
    python: str = ""
    notes: str = ""
    reuses_notes: bool = False
    container: str = ""
    expected_python: str = ""
    prologue: Sequence[str] = ()


def rank_program(kind: JobKind) -> RankProgram:
    """Return the first word of the command of a job's ranks."""
    if kind == "program":
        return "python"
    return "mpidl"


def render(scheduler: Scheduler, request: JobRequest, script: Script) -> str:
    """Return the text of a job script."""
    pieces = {
        "@LAUNCHER@": render_launcher(scheduler, request, script, '"$notes"'),
        "@COMMAND@": COMMANDS[script.kind],
        "@OPTIONS@": "\n    ".join(_supervisor_options(scheduler, request, script)),
        "@PYTHON@": "python=python",
        "@LAUNCH@": write_launch(script.launcher, script.container),
        "@NOTES@": script.notes or shlex.quote(script.path),
        "@CLEAR@\n": "",
        "@OVER@\n": "",
        "@AGAIN@": _render_requeue(scheduler, request, script.path),
    }
    if script.python:
        preferred = shlex.quote(script.python)
        pieces["@PYTHON@"] = PYTHON.format(preferred=preferred, remedy=INSTALL_OUTSIDE)
    if script.reuses_notes:
        pieces["@CLEAR@\n"] = CLEAR_NOTES
    if not request.resubmits and script.kind != "train":
        pieces["@OVER@\n"] = OVER
    may_clear_variables = is_custom_launcher(script.launcher) and not script.container
    if may_clear_variables and not _RUNS_PYTHON.search(script.launcher):
        pieces["@COMMAND@"] += "\noptions+=(--rank-words=$#)"
    text = read_template("job.sh")
    # In one pass, because a user's path within a piece may look like a mark
    text = re.sub("|".join(pieces), lambda mark: pieces[mark[0]], text)
    return render_head(scheduler, request, script) + text


def _render_requeue(scheduler: Scheduler, request: JobRequest, path: str) -> str:
    """Return the shell lines that follow when the supervisor needs a new allocation."""
    again = scheduler.again(shlex.quote(path), request)
    if request.resubmits:
        return again
    if not scheduler.KEEPS_JOB_ID:
        return CHAINED
    # After other causes than the time limit, the chain waits for a job that keeps its ID.
    at_limit = f'if [[ $cause = *"time limit"* || $cause = *stopped ]]; then\n    {CHAINED}\nfi'
    return f"{at_limit}\n{again}"


def _supervisor_options(scheduler: Scheduler, request: JobRequest, script: Script) -> list[str]:
    """Return options of `mpidl.cluster.allocation`, as shell words."""
    if script.container:  # its mpidl reads the note, and a signal could unmount its image
        signal = ":"
    elif not script.launcher or scheduler.COMMAND in script.launcher.split():
        signal = scheduler.SIGNAL
    else:  # Flux signals only ranks that it has started itself
        signal = Scheduler.SIGNAL
    options = [f"--notice={request.notice}", f"--signal={shlex.quote(signal)}"]
    if not scheduler.signals(request):
        options.append(f"--seconds=$(({request.seconds} - SECONDS))")
    if script.container or find_embedded_container(script.launcher):
        options.append("--wrapper=container")
    elif is_custom_launcher(script.launcher):
        options.append("--wrapper=launcher")
    return options


def render_launcher(scheduler: Scheduler, request: JobRequest, script: Script, output: str) -> str:
    """Return the shell lines that check a job's Python or image, and choose its launcher.

    Args:
        output: A shell word for a path that the ranks write to.
    """
    program = rank_program(script.kind)
    lines = [read_template("launcher.sh")]
    if script.container:
        lines += write_container(script.container)
        lines += [f"image=$(inspect_image {output})", "check_image"]
    elif not find_embedded_container(script.launcher):
        lines.append(f"check_python {program} {shlex.quote(script.expected_python)}")
    ranks, per_node = scheduler.placement(request).split()
    nodes = scheduler.NODES or request.all_nodes
    lines.append(f'ranks={ranks} nodes={nodes} hostfile="{scheduler.HOSTFILE}"')
    lines.append(write_choice(scheduler, script.launcher))
    if prefers_srun(scheduler, script.launcher, survives=request.survives):
        if script.container:
            lines.append(f"prefer_srun_for_image {program}")
        else:
            lines.append("prefer_srun")
    elif scheduler.LAUNCHER == "flux" and not script.launcher:
        lines.append(f"adapt_to_flux {program}")
    lines.append(f"set_launch {ranks} {per_node}")
    if request.survives:
        lines[-1] += " --with-ft ulfm"
    return "\n".join(lines)


def render_head(scheduler: Scheduler, request: JobRequest, script: Script) -> str:
    """Return the part of a job script that precedes launching the ranks."""
    blocks = (
        ["#!/bin/bash", *(f"# {line}" for line in script.intro), *scheduler.directives(request)],
        [*filter(None, [scheduler.prepare(request)]), *script.prologue],
        write_setup(script.setup),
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
