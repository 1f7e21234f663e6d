"""SLURM: sbatch, squeue, sacct, scontrol, sinfo."""

from __future__ import annotations

import dataclasses
import getpass
import os
import re
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from mpidl.cluster.schedulers.base import (
    AllocationState,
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
    query_scheduler,
)
from mpidl.errors import PlatformError

PHASES: dict[str, Phase] = {
    "PENDING": "waiting",
    "CONFIGURING": "waiting",
    "EXPEDITING": "waiting",
    "REQUEUED": "waiting",
    "REQUEUE_FED": "waiting",
    "REQUEUE_HOLD": "waiting",
    "RESV_DEL_HOLD": "waiting",
    "SPECIAL_EXIT": "waiting",
    "STOPPED": "waiting",
    "SUSPENDED": "waiting",
    "RUNNING": "running",
    "COMPLETING": "running",
    "RESIZING": "running",
    "SIGNALING": "running",
    "STAGE_OUT": "running",
    "COMPLETED": "done",
    "CANCELLED": "canceled",
    "REVOKED": "canceled",
    "DEADLINE": "time limit",
    "TIMEOUT": "time limit",
}
ONE_THREAD = re.compile(r"--hint[ =]nomultithread|--threads-per-core[ =]1\b")
CORE_SPEC = re.compile(r"(?:^|\s)(?:--core-spec[ =]|-S ?)(\d+)")
# GPU types in GRES names, such as gpu:mi250:8
VENDORS = {"AMD": r"gpu:(amd|instinct|radeon|mi\d)", "Intel": r"gpu:(intel|pvc|max_?1\d)"}
SHORT = 600  # seconds
QUERY_SECONDS = 10
REPLACE_JOB = """
# A job that is no longer running was canceled, or SLURM has requeued it already.
if [ -n "$can_resume" ] && [ "$(squeue -h -j "$name" -o %T)" = RUNNING ] && number=$(
    unset "${!SLURM_ARRAY_@}" "${!SLURM_MEM_@}" "${!SLURM_NTASKS@}" SLURM_NPROCS
    sbatch --parsable --dependency=afterany:"$name" ${task:+--array="$task"} \\
        ${excluded:+--exclude="$excluded"} @SCRIPT@
); then
    echo "submitted job ${number%;*}"
    echo "${number%;*} $task" >>"$state.jobs"
    echo "$SLURM_JOB_ID" >"$notes.closed"
    exit 0
fi"""


class Slurm(Scheduler):
    """SLURM, version 20.11 or newer."""

    NAME = "slurm"
    COMMAND = "sbatch"
    JOB_ID = r"^(\d+)"  # of "123" or "123;cluster"
    LAUNCHER = "srun"
    NODES = "$SLURM_JOB_NUM_NODES"
    PREPARE = (
        "# Some clusters leave SLURM_NTASKS unset if only the tasks per node are given.\n"
        ': "${SLURM_NTASKS:=$((SLURM_JOB_NUM_NODES * SLURM_NTASKS_PER_NODE))}"\n'
        "# A site's WaitTime would end the last rank's final save.\n"
        "export SLURM_WAIT=${SLURM_WAIT:-0}"
    )
    TASK = "${SLURM_ARRAY_TASK_ID:-}"
    KEEPS_JOB_ID = True
    VERSION = ("sinfo", "--version")
    GAPS = (
        Gap(
            (19, 5),
            "sbatch has no --gpus-per-node; jobs without GPUs work, others with --gpus-per-node 0 "
            "and --gres=gpu:N in cluster.options",
        ),
    )

    def placement(self, request: JobRequest) -> str:
        """Return the rank count from SLURM's allocation, so sbatch options can override it."""
        return f"{request.total} ''" if request.spares else "\"$SLURM_NTASKS\" ''"

    def usable(self, limits: Partition, options: Sequence[str]) -> Partition:
        """Adjust the limits for options that reserve cores or give one hardware thread per core."""
        if match := CORE_SPEC.search(" ".join(options)):
            limits = limits.with_reserved(int(match[1]) * limits.threads)
        hints = [os.environ.get(name) for name in ("SBATCH_HINT", "SLURM_HINT")]
        if "nomultithread" in hints or ONE_THREAD.search(" ".join(options)):
            return limits.with_one_thread()
        return limits

    def signals(self, request: JobRequest) -> bool:
        """Return whether SLURM should signal the job before its time limit.

        The result is False for short jobs, because SLURM may send the signal up to a minute early.
        """
        return request.seconds >= SHORT

    def inspect_allocation(self, timeout: float) -> AllocationState:
        """Read the job's state and the times of a preemption from scontrol."""
        line = _show_this_job(timeout)
        state = parse_allocation(line, time.time())
        if state.grace == 0:
            wait = re.search(
                r"KillWait *= *(\d+)", query_scheduler(["scontrol", "show", "config"], timeout)
            )
            return dataclasses.replace(state, kill_wait=int(wait[1]) if wait else 0)
        end = parse_count(_parse_fields(line)["EndTime"])
        return dataclasses.replace(state, remaining=max(end - time.time(), 0))

    def exclude_node(self, node: str) -> str:
        job = _parse_fields(_show_this_job(QUERY_SECONDS).replace("(null)", ""))
        listing = ["sinfo", "-h", "-N", "-p", job["Partition"], "-o", "%N"]
        nodes = set(query_scheduler(listing, QUERY_SECONDS).split())
        excluded = ",".join(filter(None, (job["ExcNodeList"], node)))
        if node not in nodes or node in _expand_nodes(job["ReqNodeList"]):
            return ""
        others = nodes.difference(_expand_nodes(excluded))
        return excluded if len(others) >= max(parse_count(job["NumNodes"]), 1) else ""

    def directives(self, request: JobRequest) -> list[str]:
        options = [
            f"--job-name={request.name}",
            f"--nodes={request.all_nodes}",
            f"--ntasks-per-node={request.ranks}",
            *([f"--cpus-per-task={request.cores}"] if request.cores else []),
            # whatever a site does by default: the cores are counted by their hardware threads
            *(["--hint=multithread"] if request.threads > 1 else []),
            # not for each task: CUDA copies between GPUs directly only where one process sees both
            *([f"--gpus-per-node={request.gpus}"] if request.gpus else []),
            f"--time={clock(request.seconds)}",
            *([f"--partition={request.partition}"] if request.partition else []),
            *([f"--account={request.account}"] if request.account else []),
            f"--output={self.log(request.name, task='*' if request.array else '')}",
            "--open-mode=append",
            *([f"--signal=B:USR1@{request.notice}"] if self.signals(request) else []),
            "--requeue",  # also if a node fails, which --no-kill would prevent
            *request.options,
        ]
        return [f"#SBATCH {option}" for option in options]

    def log(self, name: str, job: str = "", task: str = "") -> str:
        if not job:
            job, task = ("%A", "%a") if task else ("%j", "")
        return f"{name}-{job}{f'_{task}' if task else ''}.out"

    def again(self, script: str) -> str:
        """Return shell lines that requeue this job.

        An array task is addressed as ARRAYID_INDEX. SLURM_JOB_ID cannot be used, because one task
        shares that ID with the array, and would requeue all tasks.
        """
        return (
            "name=$SLURM_JOB_ID\n"
            '[ -z "$task" ] || name=${SLURM_ARRAY_JOB_ID}_$task\n'
            'echo "$cause: asking SLURM to run job $name again"\n'
            "# Only a pending job can exclude nodes, and requeueing sends SIGTERM to this script.\n"
            "[ -z \"$excluded\" ] || trap '' TERM\n"
            'if scontrol requeue "$name"; then\n'
            '    [ -z "$excluded" ] || scontrol update JobId="$name" ExcNodeList="$excluded"\n'
            "    exit 0\n"
            "fi\n"
            "trap - TERM\n"
            'echo "SLURM refuses: a new job with this script continues from there" >&2'
        )

    def replace_job(self, script: str) -> str:
        return REPLACE_JOB.replace("@SCRIPT@", script)

    def submit(self, script: str, tasks: Sequence[int] = (), after: str = "") -> list[str]:
        array = [f"--array={ranges(tasks)}"] if tasks else []
        chain = [f"--dependency=afterany:{after}"] if after else []
        return [self.COMMAND, "--parsable", *array, *chain, script]

    def states(self, jobs: Sequence[str]) -> dict[str, JobState]:
        """Query both squeue and sacct, because squeue drops jobs a few minutes after they end."""
        user = getpass.getuser()
        states: dict[str, JobState] = {}
        listed = ",".join(jobs)
        accounting = ""
        with suppress(PlatformError):  # it is not installed everywhere
            command = ["sacct", "-X", "-n", "-P", "-j", listed, "-o", "JobID,State,ExitCode"]
            accounting = answer(command).stdout
        queue = ask(["squeue", "-h", "-r", "--states=all", "-u", user, "-o", "%i|%T|%r"])
        for line in (*accounting.splitlines(), *queue.splitlines()):
            job, state, reason = (*line.split("|"), "", "")[:3]
            if job.partition("_")[0] in jobs and state:
                word = state.split()[0]  # CANCELLED by 1000
                detail = f"{word}, {reason}" if reason not in ("", "None", "0:0") else word
                states[job] = JobState(PHASES.get(word, "failed"), detail)
        return states

    def partitions(self) -> dict[str, Partition]:
        """Return the available partitions and their limits by name, as reported by sinfo."""
        partitions: dict[str, Partition] = {}
        kinds: defaultdict[str, Counter[tuple[int, int]]] = defaultdict(Counter)
        vendors: defaultdict[str, set[str]] = defaultdict(set)
        reservations = read_reserved_cores()
        for line in ask(["sinfo", "-h", "-e", "-o", "%P|%l|%D|%c|%m|%G|%a|%z"]).splitlines():
            name, limit, nodes, cores, memory, gres, state, *more = (*line.split("|"), *[""] * 7)
            if state != "up":
                continue
            plain = name.rstrip("*")
            reserved = max(reservations.get((key, parse_count(cores)), 0) for key in (plain, ""))
            kinds[plain][parse_count(cores) - reserved, gpus_of(gres)] += parse_count(nodes)
            before = partitions.get(plain, Partition())
            partitions[plain] = Partition(
                memory_mb=max(before.memory_mb, memory_of(memory)),
                seconds=parse_clock(limit),
                default=name.endswith("*"),
                threads=max(before.threads, threads_of(parse_count(cores), more[0])),
                reserved=max(before.reserved, reserved),
            )
            if gpus_of(gres):
                vendors[plain].add(vendor_of(gres))
        for name in (name for name, kind in vendors.items() if len(kind) == 1):
            partitions[name] = replace(partitions[name], gpu_vendor=vendors[name].pop())
        return {name: limits.with_nodes(kinds[name]) for name, limits in partitions.items()}


def _show_this_job(timeout: float) -> str:
    job = os.environ.get("SLURM_JOB_ID", "")
    lines = query_scheduler(["scontrol", "--oneliner", "show", "job", job], timeout).splitlines()
    # The ID of one task of an array also names the whole array.
    return next((line for line in lines if line.startswith(f"JobId={job} ")), "")


def _expand_nodes(nodes: str) -> list[str]:
    return (
        query_scheduler(["scontrol", "show", "hostnames", nodes], QUERY_SECONDS).split()
        if nodes
        else []
    )


def _parse_fields(line: str) -> defaultdict[str, str]:
    return defaultdict(str, reversed(re.findall(r"(\w+)=(\S*)", line)))


def parse_allocation(line: str, now: float) -> AllocationState:
    """Parse a job of `scontrol show job`, with times in seconds since 1970.

    When SLURM selects a job for preemption, it sets PreemptTime, and moves EndTime to the end of
    the grace time. It sets PreemptTime again when it then cancels the job, which scancel does not.
    """
    fields = _parse_fields(line)
    preempted = parse_count(fields["PreemptTime"])
    end = parse_count(fields["EndTime"])
    if fields["JobState"] in ("", "RUNNING", "CONFIGURING", "RESIZING", "SIGNALING", "SUSPENDED"):
        return AllocationState(grace=max(end - now, 1) if preempted else None)
    is_preempted = fields["JobState"] == "PREEMPTED" or 0 < end <= preempted
    return AllocationState(has_ended=True, grace=0 if is_preempted else None)


def read_reserved_cores() -> dict[tuple[str, int], int]:
    """Return how many CPUs per node SLURM reserves for the system (core specialization).

    sinfo counts these CPUs, although jobs cannot use them. Each key is (partition, total CPUs of a
    node); the partition is "" if scontrol names none.
    """
    reservations: dict[tuple[str, int], int] = {}
    with suppress(PlatformError):  # some sites hide the nodes
        for line in ask(["scontrol", "--oneliner", "show", "node"]).splitlines():
            node = defaultdict(str, re.findall(r"(\w+)=(\S*)", line))
            total = parse_count(node["CPUTot"])
            if node["CPUEfctv"]:  # SLURM 22.05 and newer
                reserved = total - parse_count(node["CPUEfctv"])
            elif node["CoreSpecCount"]:
                layout = f"{node['Sockets']}:{node['CoresPerSocket']}"
                reserved = parse_count(node["CoreSpecCount"]) * threads_of(total, layout)
            else:
                spans = re.findall(r"(\d+)(?:-(\d+))?", node["CPUSpecList"])
                reserved = sum(int(last or first) - int(first) + 1 for first, last in spans)
            for key in ((name, total) for name in node["Partitions"].split(",")):
                if 0 < reserved < total:
                    reservations[key] = max(reservations.get(key, 0), reserved)
    return reservations


def vendor_of(gres: str) -> str:
    """Return "AMD" or "Intel" if a GRES string names one of their GPU types, else ""."""
    return next((name for name, types in VENDORS.items() if re.search(types, gres.lower())), "")


def memory_of(text: str) -> int:
    """Parse a node's memory in MiB. SLURM reports 1 if it is not configured."""
    megabytes = parse_count(text)
    return megabytes if megabytes > 1 else 0


def threads_of(cores: int, layout: str) -> int:
    """Return how many SLURM CPUs make up one physical core, such as 2 for 128 and "2:32:2".

    Args:
        cores: SLURM's CPU count of a node.
        layout: "SOCKETS:CORES:THREADS".
    """
    sockets, each = (*map(parse_count, layout.split(":")), 0, 0)[:2]
    return max(1, cores // (sockets * each)) if sockets and each else 1


def gpus_of(gres: str) -> int:
    """Return the number of GPUs in a GRES string: 4 for "gpu:a100:4(S:0-1),nvme:1"."""
    listed = [entry.split(":") for entry in re.sub(r"\(.*?\)", "", gres).split(",")]
    counts = [words[-1] for words in listed if words[0] == "gpu"]
    return sum(int(each) if each.isdecimal() else 1 for each in counts)


def ranges(tasks: Iterable[int]) -> str:
    """Format array indices as ranges, such as "0-3,7"."""
    spans: list[list[int]] = []
    for task in tasks:
        if spans and task == spans[-1][1] + 1:
            spans[-1][1] = task
        else:
            spans.append([task, task])
    return ",".join(f"{low}-{high}" if high > low else f"{low}" for low, high in spans)
