"""PBS Professional and OpenPBS: qsub, qstat, pbsnodes."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from mpidl.base.files.decoding import decode_tree
from mpidl.cluster.schedulers.base import (
    BY_HAND,
    Gap,
    JobRequest,
    JobState,
    Partition,
    Phase,
    Scheduler,
    answer,
    ask,
    clock,
    parse_clock,
    parse_count,
)
from mpidl.errors import PlatformError

PHASES: dict[str, Phase] = {
    "Q": "waiting",
    "H": "waiting",
    "W": "waiting",
    "T": "waiting",
    "S": "waiting",
    "U": "waiting",
    "M": "waiting",
    "R": "running",
    "B": "running",
    "E": "running",
}
WALLTIME = -29  # exit status of a job that was ended at its time limit
TERMINATED = (256 + 15, 256 + 9)  # by a signal, as of qdel


class Pbs(Scheduler):
    """PBS Professional and OpenPBS. Torque is not supported, because it lacks `-l select=`."""

    NAME = "pbs"
    COMMAND = "qsub"
    JOB_ID = r"^(\d+(?:\[\])?(?:\.[\w.-]+)?)$"
    HOSTFILE = "$PBS_NODEFILE"
    PREPARE = 'cd "$PBS_O_WORKDIR" || exit\nexport I_MPI_JOB_RESPECT_PROCESS_PLACEMENT=off'
    # qsub rejects single-task arrays, so a resubmitted task is a plain job with MPIDL_TASK set
    TASK = "${MPIDL_TASK:-${PBS_ARRAY_INDEX:-}}"
    VERSION = ("qstat", "--version")
    GAPS = (
        Gap(
            (18, 1),
            "its qstat prints no JSON, so that the limits of queues and the states of jobs stay "
            "unknown; jobs work where --ranks-per-node, --cores-per-rank and --gpus-per-node are "
            "given",
        ),
    )

    def check(self) -> None:
        """Reject Torque and Grid Engine, which also provide qsub and qstat."""
        done = answer(["qstat", "--version"]) if shutil.which("qstat") else None
        if done is None or "pbs" not in (done.stdout + done.stderr).lower():
            raise PlatformError(
                "this qsub is not from PBS Professional or OpenPBS; Torque and Grid Engine "
                "are not supported",
                remedy=BY_HAND,
            )

    def directives(self, request: JobRequest) -> list[str]:
        each = max(1, request.cores)
        gpus = f":ngpus={request.gpus}" if request.gpus else ""
        # ompthreads: else PBS tells each rank to start a thread for each core of its node
        chunk = f"ncpus={request.ranks * each}:mpiprocs={request.ranks}:ompthreads={each}{gpus}"
        options = [
            f"-N {request.name}",
            f"-l select={request.all_nodes}:{chunk}",
            "-l place=scatter",
            f"-l walltime={clock(request.seconds)}",
            *([f"-q {request.partition}"] if request.partition else []),
            *([f"-A {request.account}"] if request.account else []),
            "-j oe",
            "-r y",
            "-V",  # the job inherits the variables with which it was checked
        ]
        chooses_output = any(re.match(r"\s*-k", option) for option in request.options)
        if not (chooses_output or self.find_gap()):
            options.append("-k doe")  # otherwise the log appears only when the job has ended
        return [f"#PBS {option}" for option in (*options, *request.options)]

    def log(self, name: str, job: str = "", task: str = "") -> str:
        """Return the name that PBS gives the log file of a job, or of one task of a job array."""
        number = job.partition(".")[0]
        return f"{name}.o{number.removesuffix('[]')}{f'.{task}' if '[]' in number else ''}"

    def again(self, script: str, request: JobRequest) -> str:
        """Return shell lines that submit a new job, since only PBS operators can requeue a job."""
        return (
            'echo "$cause: submitting a job that continues"\n'
            "# The new job inherits this one's variables, but not its GPUs.\n"
            "unset CUDA_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES\n"
            f'number=$(qsub -v MPIDL_TASK="$task" {script}) &&\n'
            '    echo "$number $task" >>"$state.jobs" && exit 0\n'
            f'echo "PBS refuses: on a login node, qsub -v MPIDL_TASK=$task {script}" >&2'
        )

    def submit(self, script: str, tasks: Sequence[int] = (), after: str = "") -> list[str]:
        array = ["-J", f"{tasks[0]}-{tasks[-1]}"] if len(tasks) > 1 else []
        single = ["-v", f"MPIDL_TASK={tasks[0]}"] if len(tasks) == 1 else []
        chain = ["-W", f"depend=afterany:{after}"] if after else []
        return [self.COMMAND, *array, *single, *chain, script]

    def split(self, job: str) -> tuple[str, str]:
        """Split IDs of the forms 12, 12.server, 12[].server, 12[3].server and 12[].server_3."""
        match = re.fullmatch(r"(\d+)(?:\[(\d*)\])?(?:\.[\w.-]+?)?(?:_(\d+))?", job)
        return (match[1], match[2] or match[3] or "") if match else (job, "")

    def states(self, jobs: Sequence[str]) -> dict[str, JobState]:
        states: dict[str, JobState] = {}
        show = ["-t", "-f", "-F", "json"]
        for job in jobs:  # one unknown number would spoil the answer for all
            # Servers without a history of jobs know nothing with -x, with or without an error
            listed = _listed(["qstat", "-x", *show, job], "Jobs")
            for name, record in listed or _listed(["qstat", *show, job], "Jobs"):
                task = re.search(r"\[(\d+)\]", name)
                states[f"{job}_{task[1]}" if task else job] = _state(record)
        return states

    def partitions(self) -> dict[str, Partition]:
        if self.find_gap():
            return {}
        queues = dict(_listed(["qstat", "-Q", "-f", "-F", "json"], "Queue"))
        nodes: list[dict[str, Any]] = []
        default = ""
        with suppress(PlatformError):  # a comment of a node may spoil the answer
            nodes = [record for _, record in _listed(["pbsnodes", "-a", "-F", "json"], "nodes")]
        with suppress(PlatformError):
            for _, server in _listed(["qstat", "-B", "-f", "-F", "json"], "Server"):
                default = str(server.get("default_queue", ""))
        routes = queues.get(default, {}).get("route_destinations", default)
        return {
            name: _partition(name, queue, nodes, default=name == str(routes).split(",")[0])
            for name, queue in queues.items()
            if queue.get("enabled") == "True" and queue.get("queue_type") == "Execution"
        }


def _partition(
    name: str, queue: dict[str, Any], nodes: Sequence[dict[str, Any]], *, default: bool
) -> Partition:
    """Return a queue's limits, counting only the nodes that accept its jobs."""
    only, most = queue.get("default_chunk", {}).get("Qlist"), queue.get("resources_max", {})
    kinds: Counter[tuple[int, int]] = Counter()
    memory = 0
    for node in nodes:
        has = node.get("resources_available", {})
        takes = only is None or str(only) in str(has.get("Qlist")).split(",")
        if takes and node.get("queue", name) == name and (cores := parse_count(has.get("ncpus"))):
            kinds[cores, parse_count(has.get("ngpus"))] += 1
            memory = max(memory, parse_count(has.get("mem")))
    return Partition(
        nodes=parse_count(most.get("nodect")),
        memory_mb=memory >> 10,
        seconds=parse_clock(str(most.get("walltime", ""))),
        default=default,
    ).with_nodes(kinds)


def _listed(command: Sequence[str], key: str) -> list[tuple[str, dict[str, Any]]]:
    """Run a PBS command and return the (name, record) pairs under `key` in its JSON output.

    Raises:
        PlatformError: The command fails or prints invalid JSON, as some versions do for jobs with
            unusual environment variables.
    """
    text = ask(command, absent="(?i)unknown job|job history")
    try:
        tree = decode_tree(json.loads(text.strip() or "{}"), dict[str, Any])
        return list(decode_tree(tree.get(key, {}), dict[str, dict[str, Any]]).items())
    except (ValueError, RecursionError) as error:
        what = f"{shlex.join(command)} prints no valid JSON: {error}"
        raise PlatformError(what, remedy="ask the batch system itself: qstat") from error


def _state(record: dict[str, Any]) -> JobState:
    """Convert a qstat job record to a `JobState`."""
    letter, status = str(record.get("job_state", "")), record.get("Exit_status")
    if letter in PHASES:
        return JobState(PHASES[letter], str(record.get("comment", letter)))
    if status is None:  # deleted before it started
        return JobState("canceled" if letter in ("F", "X") else "unknown", letter)
    phase: Phase = "done" if status == 0 else "failed"
    phase = "time limit" if status == WALLTIME else phase
    phase = "canceled" if status in TERMINATED else phase
    return JobState(phase, f"exit status {status}")
