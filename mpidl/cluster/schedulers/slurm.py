"""SLURM: sbatch, squeue, sacct, scontrol, sinfo."""

from __future__ import annotations

import dataclasses
import getpass
import os
import re
import shlex
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from importlib.resources import files
from pathlib import Path

from msgspec.structs import replace

from mpidl.base.files import write_file
from mpidl.base.log import logger
from mpidl.cluster.schedulers.base import (
    NO_ANSWER,
    AllocationState,
    Gap,
    JobRequest,
    JobState,
    NoAnswerError,
    Partition,
    Phase,
    Scheduler,
    ask,
    clock,
    parse_clock,
    parse_count,
)
from mpidl.cluster.schedulers.slurm_options import (
    GIVEN,
    INHERITED,
    gpus_of,
    has_sbatch_variables,
    option_value,
    parse_options,
    read_directives,
    select_options,
    submission_environment,
    warn_of_variables,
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
QUERY_ATTEMPTS = 6
OWN_ID = """\
# If a task of another array has called sbatch, these variables describe that task.
[ "$SLURM_JOB_ID" = "$SLURM_ARRAY_JOB_ID" ] || name=$SLURM_JOB_ID
"""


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

    def select_cluster(self, options: Sequence[str], given: Sequence[str] = ()) -> None:
        variable = os.environ.get("SLURM_CLUSTERS") or os.environ.get("SBATCH_CLUSTERS")
        self.cluster = option_value(options, "--clusters")
        if variable and "--clusters" not in parse_options(given):
            self.cluster = variable

    def recall_cluster(self, script: str) -> None:
        try:
            self.cluster = Path(f"{script}.cluster").read_text().strip()
        except FileNotFoundError:  # not submitted yet, or stored without this file
            self.select_cluster(*_read_script(script))

    def parent_task(self) -> str:
        task = os.environ.get("SLURM_ARRAY_TASK_ID") or os.environ.get("MPIDL_TASK", "")
        return task if task.isdecimal() else ""

    def warn_of_overrides(self, request: JobRequest) -> None:
        options = self._list_options(request)
        warn_of_variables(options, parse_options(request.given))
        gpus = gpus_of(option_value(options, "--gres"))
        if gpus and request.gpus not in (0, gpus):
            logger.warning(
                f"--gres gives each node {gpus} GPU(s), but the ranks are planned for "
                f"{request.gpus}; change --gres, or give --gpus-per-node {gpus}"
            )

    def inspect_allocation(self, timeout: float) -> AllocationState:
        """Read the job's state and the times of a preemption from scontrol."""
        try:
            line = _show_this_job(timeout)
        except NoAnswerError:
            return AllocationState(is_silent=True)
        state = parse_allocation(line, time.time())
        if state.grace == 0:
            config = ""
            with suppress(NoAnswerError):
                config = _query_in_job(["scontrol", "show", "config"], timeout)
            wait = re.search(r"KillWait *= *(\d+)", config)
            return dataclasses.replace(state, kill_wait=int(wait[1]) if wait else 0)
        end = parse_count(_parse_fields(line)["EndTime"])
        return dataclasses.replace(state, remaining=max(end - time.time(), 0))

    def exclude_node(self, node: str) -> str:
        for pause in range(QUERY_ATTEMPTS):
            time.sleep(pause)
            with suppress(NoAnswerError):
                return self._add_exclusion(node)
        logger.warning(f"SLURM does not answer, so the job cannot exclude node {node}")
        return ""

    def _add_exclusion(self, node: str) -> str:
        job = _parse_fields(_show_this_job(QUERY_SECONDS).replace("(null)", ""))
        listing = ["sinfo", "-h", "--all", "-N", "-p", job["Partition"], "-o", "%N"]
        nodes = set(_query_in_job(listing, QUERY_SECONDS).split())
        excluded = ",".join(filter(None, (job["ExcNodeList"], node)))
        if node not in nodes or node in _expand_nodes(job["ReqNodeList"]):
            return ""
        others = nodes.difference(_expand_nodes(excluded))
        return excluded if len(others) >= max(parse_count(job["NumNodes"]), 1) else ""

    def directives(self, request: JobRequest) -> list[str]:
        lines = [f"#SBATCH {option}" for option in self._list_options(request)]
        if request.given:
            lines.append(GIVEN + " ".join(parse_options(request.given)))
        return lines

    def _list_options(self, request: JobRequest) -> list[str]:
        cores = request.cores
        if (
            "--cpus-per-gpu" in parse_options(request.options)
            and "--cpus-per-task" not in request.given
        ):
            cores = 0  # SLURM rejects both together
        return [
            f"--job-name={request.name}",
            f"--nodes={request.all_nodes}",
            f"--ntasks-per-node={request.ranks}",
            *([f"--cpus-per-task={cores}"] if cores else []),
            # whatever a site does by default: the cores are counted by their hardware threads
            *(["--hint=multithread"] if request.threads > 1 else []),
            *_request_gpus(request),
            f"--time={clock(request.seconds)}",
            *([f"--partition={request.partition}"] if request.partition else []),
            *([f"--account={request.account}"] if request.account else []),
            f"--output={self.log(request.name, task='*' if request.array else '')}",
            "--open-mode=append",
            *([f"--signal=B:USR1@{request.notice}"] if self.signals(request) else []),
            "--requeue",  # also if a node fails, which --no-kill would prevent
            *request.options,
        ]

    def log(self, name: str, job: str = "", task: str = "") -> str:
        if not job:
            job, task = ("%A", "%a") if task else ("%j", "")
        return f"{name}-{job}{f'_{task}' if task else ''}.out"

    def again(self, script: str, request: JobRequest) -> str:
        """Return requeue.sh, which submits a new job if SLURM refuses to requeue this one."""
        pieces = {
            "@NO_ANSWER@": _quote_in_lines(NO_ANSWER),
            "@INHERITED@": _quote_in_lines(INHERITED),
            "@ADVICE@": '"mpidl jobs $name --continue"',
            "@OWN_ID@\n": "",
            "    @REPLACE@\n": "",
        }
        if not script.lstrip("'").startswith("/"):  # a sample script gets its request from sbatch
            pieces["@ADVICE@"] = '"scontrol requeue $name (or the same sbatch command again)"'
            pieces["@OWN_ID@\n"] = OWN_ID
        elif request.resubmits:
            given = select_options(self._list_options(request), parse_options(request.given))
            words = " ".join([script, *map(shlex.quote, given)])
            pieces["    @REPLACE@\n"] = (
                f'    [ -n "$can_resume" ] && replace_job {words} && exit 0\n'
            )
        text = files("mpidl.cluster").joinpath("requeue.sh").read_text().rstrip()
        return re.sub("|".join(pieces), lambda mark: pieces[mark[0]], text)

    def submit(self, script: str, tasks: Sequence[int] = (), after: str = "") -> list[str]:
        given = select_options(*_read_script(script)) if has_sbatch_variables() else []
        array = [f"--array={ranges(tasks)}"] if tasks else []
        chain = [f"--dependency=afterany:{after}"] if after else []
        return [self.COMMAND, "--parsable", *given, *self._address(), *array, *chain, script]

    def send(
        self,
        script: str,
        tasks: Sequence[int] = (),
        after: str = "",
        folder: Path | None = None,
        *,
        remedy: str,
    ) -> str:
        """Also store the cluster, which SLURM may choose from a list, for all later commands."""
        self.recall_cluster(script)
        note = Path(f"{script}.cluster")
        write_file(note, f"{self.cluster}\n".encode())
        variables = submission_environment(_read_script(script)[1])
        for name in () if self.cluster else ("SLURM_CLUSTERS", "SBATCH_CLUSTERS"):
            variables.pop(name, None)
        command = self.submit(script, tasks, after)
        output = ask(command, folder=folder, remedy=remedy, variables=variables)
        chosen = re.search(r"(?m)^\d+;(\S+)", output)
        if chosen and chosen[1] != self.cluster:
            self.cluster = chosen[1]
            write_file(note, f"{self.cluster}\n".encode())
        return output

    def _address(self) -> list[str]:
        return [f"--clusters={self.cluster}"] if self.cluster else []

    def _query(self, command: str, *words: str) -> str:
        return ask([command, *self._address(), *words], variables=_query_environment())

    def _list_queue(self, layout: str) -> str:
        """List the user's jobs, also those in hidden partitions."""
        user = getpass.getuser()
        return self._query("squeue", "-h", "--all", "-r", "--states=all", "-u", user, "-o", layout)

    def find_jobs(self, script: str) -> list[str]:
        rows = [line.partition("|") for line in self._list_queue("%i|%o").splitlines()]
        return sorted((job for job, _, command in rows if command == script), key=parse_count)

    def states(self, jobs: Sequence[str]) -> dict[str, JobState]:
        """Query both squeue and sacct, because squeue drops jobs a few minutes after they end."""
        states: dict[str, JobState] = {}
        accounting = ""
        try:
            columns = "JobID,State,ExitCode"
            accounting = self._query("sacct", "-X", "-n", "-P", "-j", ",".join(jobs), "-o", columns)
        except NoAnswerError:
            states = dict.fromkeys(jobs, JobState("unknown", "has ended; sacct does not answer"))
        except PlatformError:
            pass  # not every site has accounting
        queue = self._list_queue("%i|%T|%r")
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
        reservations = parse_reserved_cores(self._describe_nodes())
        listing = self._query("sinfo", "-h", "--all", "-e", "-o", "%P|%l|%D|%c|%m|%G|%a|%z")
        for line in listing.splitlines():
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

    def _describe_nodes(self) -> str:
        try:
            return self._query("scontrol", "--oneliner", "show", "node")
        except NoAnswerError:
            raise
        except PlatformError:  # some sites hide the nodes
            return ""


def _quote_in_lines(pattern: str) -> str:
    """Return a regular expression as one shell word that continues over several lines."""
    return "\\\n".join(map(shlex.quote, re.findall(r".{1,84}(?:\||$)", pattern)))


def _request_gpus(request: JobRequest) -> list[str]:
    """Return the option for GPUs. Since 26.05, SLURM rejects --gpus-per-node beside --gres=gpu."""
    if not request.gpus or gpus_of(option_value(request.options, "--gres")):
        return []
    gres = os.environ.get("SBATCH_GRES", "")
    if gpus_of(gres) and "--gpus-per-node" not in request.given:
        return [f"--gres={gres}"]
    # not for each task: CUDA copies between GPUs directly only where one process sees both
    return [f"--gpus-per-node={request.gpus}"]


def _read_script(script: str) -> tuple[list[str], list[str]]:
    """Return `read_directives` of a file, which the user may have edited or deleted."""
    with suppress(FileNotFoundError):
        return read_directives(Path(script).read_text(errors="replace"))
    return [], []


def _query_environment() -> dict[str, str]:
    """Return the environment without the variables that filter or redirect a query."""
    ignored = "SQUEUE_", "SINFO_", "SLURM_CLUSTERS"
    variables = {name: value for name, value in os.environ.items() if not name.startswith(ignored)}
    return variables | {"SLURM_TIME_FORMAT": "%s", "SCONTROL_ALL": "1"}


def _query_in_job(command: list[str], timeout: float) -> str:
    """Return the output of a command, or "" if SLURM refuses. Raise NoAnswerError if it is busy."""
    try:
        return ask(command, variables=_query_environment(), timeout=max(timeout, 2))
    except NoAnswerError:
        raise
    except PlatformError:
        return ""


def _show_this_job(timeout: float) -> str:
    job = os.environ.get("SLURM_JOB_ID", "")
    lines = _query_in_job(["scontrol", "--oneliner", "show", "job", job], timeout).splitlines()
    # The ID of one task of an array also names the whole array.
    return next((line for line in lines if line.startswith(f"JobId={job} ")), "")


def _expand_nodes(nodes: str) -> list[str]:
    return (
        _query_in_job(["scontrol", "show", "hostnames", nodes], QUERY_SECONDS).split()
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


def parse_reserved_cores(nodes: str) -> dict[tuple[str, int], int]:
    """Return how many CPUs per node SLURM reserves for the system (core specialization).

    sinfo counts these CPUs, although jobs cannot use them. Each key is (partition, total CPUs of a
    node); the partition is "" if scontrol names none.
    """
    reservations: dict[tuple[str, int], int] = {}
    for line in nodes.splitlines():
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


def ranges(tasks: Iterable[int]) -> str:
    """Format array indices as ranges, such as "0-3,7"."""
    spans: list[list[int]] = []
    for task in tasks:
        if spans and task == spans[-1][1] + 1:
            spans[-1][1] = task
        else:
            spans.append([task, task])
    return ",".join(f"{low}-{high}" if high > low else f"{low}" for low, high in spans)
