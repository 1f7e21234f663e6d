"""Flux: flux batch, flux run, flux jobs, flux queue."""

from __future__ import annotations

import os
import re
import shutil
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from mpidl.base.files.decoding import decode_json
from mpidl.cluster.schedulers.base import (
    AllocationState,
    Gap,
    JobRequest,
    JobState,
    Partition,
    Phase,
    Scheduler,
    ask,
    parse_count,
)
from mpidl.errors import PlatformError

PHASES: dict[str, Phase] = {
    "RUN": "running",
    "CLEANUP": "running",
    "COMPLETED": "done",
    "FAILED": "failed",
    "CANCELED": "canceled",
    "TIMEOUT": "time limit",
}
QUEUES = "{queuem}|{limits.timelimit}|{limits.max.nnodes}"
BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86400, "": 1}


class NodeGroup(msgspec.Struct, frozen=True):
    """A group of identical nodes.

    Attributes:
        rank: Node IDs, such as "0-3,7".
        children: IDs of each node's cores ("core") and GPUs ("gpu").
    """

    rank: str
    children: dict[str, str]


class Execution(msgspec.Struct, frozen=True):
    """The nodes of a resource set."""

    R_lite: tuple[NodeGroup, ...]


class Resources(msgspec.Struct, frozen=True):
    """The parts of a Flux resource set (RFC 20) that mpidl uses."""

    execution: Execution


class Flux(Scheduler):
    """Flux. Each job is a nested Flux instance in which `flux run` starts the ranks."""

    NAME = "flux"
    COMMAND = "flux"
    JOB_ID = r"^([ƒf][1-9A-HJ-NP-Za-km-z]+|\d+)$"
    LAUNCHER = "flux"
    TASK = "${MPIDL_TASK:-}"
    SIGNAL = "flux job killall --force --signal=SIGUSR1"  # of this instance: the ranks
    ARRAYS = False
    VERSION = ("flux", "version")
    GAPS = (
        Gap(
            (0, 48),
            "flux batch reads no options in scripts; mpidl submit --dry-run prints the script: "
            "give flux batch the options of its lines '#flux:'",
        ),
    )

    @classmethod
    def hides_others(cls) -> bool:
        """Return whether this shell is in a Flux instance, or sbatch is a wrapper of Flux."""
        if os.environ.get("FLUX_URI"):
            return True
        with suppress(OSError), open(shutil.which("sbatch") or "", "rb") as file:
            text = file.read(1 << 16)
            return text.startswith(b"#!") and re.search(rb"\bflux\s", text) is not None
        return False

    def inspect_allocation(self, timeout: float) -> AllocationState:
        """Query the remaining time, which has been running since before the batch script began."""
        if "FLUX_URI" not in os.environ:
            return AllocationState()
        seconds = ""
        with suppress(PlatformError):
            seconds = ask(["flux", "job", "timeleft"], timeout=max(timeout, 2))
        return AllocationState(remaining=parse_count(seconds))

    def split(self, job: str) -> tuple[str, str]:
        """Split an ID, and convert it to decimal. Its usual spelling depends on the locale."""
        number, task = super().split(job)
        return _decimal_id(number), task

    def find_log(self, folder: Path, name: str, job: str, task: str = "") -> Path:
        """Try both spellings of the ID, since Flux may have another locale than this shell."""
        paths = [folder / self.log(name, first + job[1:]) for first in (job[:1], "ƒ", "f")]
        return next(filter(Path.exists, paths), paths[0])

    def directives(self, request: JobRequest) -> list[str]:
        """Request whole nodes, so that mpidl can partition their cores."""
        options = [
            f"--job-name={request.name}",
            f"--nodes={request.all_nodes}",
            "--exclusive",
            f"--time-limit={request.seconds}s",
            *([f"--queue={request.partition}"] if request.partition else []),
            # --bank, which came with Flux 0.65, sets the same
            *([f"--setattr=system.bank={request.account}"] if request.account else []),
            f"--output={self.log(request.name)}",
            *request.options,
        ]
        return [f"#flux: {option}" for option in options]

    def log(self, name: str, job: str = "", task: str = "") -> str:
        return f"{name}-{job or '{{id}}'}.out"

    def again(self, script: str, request: JobRequest) -> str:
        """Return shell lines that resubmit the job to the parent Flux instance."""
        return (
            'echo "$cause: submitting a job that continues"\n'
            f'number=$(flux --parent batch --env=MPIDL_TASK="$task" {script}) &&\n'
            '    echo "$number $task" >>"$state.jobs" && exit 0\n'
            f'echo "Flux refuses: on a login node, flux batch {script}" >&2'
        )

    def submit(self, script: str, tasks: Sequence[int] = (), after: str = "") -> list[str]:
        """Return the command for a single task, since Flux has no job arrays."""
        single = [f"--env=MPIDL_TASK={tasks[0]}"] if tasks else []
        chain = [f"--dependency=afterany:{after}"] if after else []
        return [self.COMMAND, "batch", *single, *chain, script]

    def states(self, jobs: Sequence[str]) -> dict[str, JobState]:
        states = {}
        spellings = {_decimal_id(job): job for job in jobs}
        command = ["flux", "jobs", "-a", "-n", "-o", "{id}|{state}|{result}|{returncode}", *jobs]
        for line in ask(command, absent="(?i)unknown|no such").splitlines():
            job, state, result, code = (*line.strip().split("|"), *[""] * 4)[:4]
            if not state:
                continue
            phase = PHASES.get(result or state, "waiting" if not result else "unknown")
            extra = f", exit status {code}" if code.isdigit() else ""
            states[spellings.get(_decimal_id(job), job)] = JobState(
                phase, f"{result or state}{extra}"
            )
        return states

    def partitions(self) -> dict[str, Partition]:
        queues = {}
        for line in ask(["flux", "queue", "list", "-n", "-o", QUEUES]).splitlines():
            name, limit, nodes = (*line.strip().split("|"), "", "")[:3]
            if plain := name.rstrip("*"):
                most = int(nodes) if nodes.isdigit() else 0
                default = name.endswith("*")
                queue = Partition(nodes=most, seconds=duration(limit), default=default)
                queues[plain] = queue.with_nodes(_count_nodes(plain))
        return queues


def _decimal_id(job: str) -> str:
    """Convert a job ID from F58 or hexadecimal (Flux RFC 19); return other text unchanged."""
    if re.fullmatch(f"[ƒf][{BASE58}]{{1,11}}", job):
        number = 0
        for digit in job[1:]:
            number = number * len(BASE58) + BASE58.index(digit)
        return str(number)
    if re.fullmatch(r"0x[0-9a-f]{1,16}|[0-9a-f]{4}(\.[0-9a-f]{4}){3}", job):
        return str(int(job.replace(".", ""), 16))
    return job


def _count_nodes(queue: str) -> Counter[tuple[int, int]]:
    """Count a queue's nodes by (cores, GPUs). Requires Flux 0.62 or newer."""
    nodes: Counter[tuple[int, int]] = Counter()
    with suppress(PlatformError, ValueError, RecursionError):
        text = ask(["flux", "resource", "R", "-q", queue])
        for group in decode_json(text, Resources).execution.R_lite:
            kind = tuple(count(group.children.get(name, "")) for name in ("core", "gpu"))
            nodes[kind[0], kind[1]] += count(group.rank)
    return nodes


def count(numbers: str) -> int:
    """Return the number of IDs in a set such as "0-3,7"."""
    ends = [part.split("-") for part in numbers.split(",") if part]
    return sum(int(end[-1]) - int(end[0]) + 1 for end in ends)


def duration(text: str) -> int:
    """Parse a Flux Standard Duration, such as "1.5h", into seconds. Return 0 for "inf"."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)([smhd]?)", text)
    return int(float(match[1]) * UNITS[match[2]]) if match else 0
