"""IBM Spectrum LSF: bsub, bjobs, bqueues."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import cache

from mpidl.base.durations import MINUTE
from mpidl.cluster.schedulers.base import (
    Gap,
    JobRequest,
    JobState,
    Partition,
    Phase,
    Scheduler,
    ask,
)
from mpidl.errors import PlatformError

PHASES: dict[str, Phase] = {
    "PEND": "waiting",
    "PROV": "waiting",
    "PSUSP": "waiting",
    "WAIT": "waiting",
    "RUN": "running",
    "USUSP": "running",
    "SSUSP": "running",
    "UNKWN": "running",  # as these: LSF does not reach the node
    "ZOMBI": "running",
    "DONE": "done",
    "EXIT": "failed",
}
# Values are on the line below the header. Take the last time, as CPULIMIT may precede RUNLIMIT.
RUNLIMIT = re.compile(r"^.*\bRUNLIMIT\b.*\n.*?([\d.]+) min(?!.* min)", re.MULTILINE)
FIELDS = "jobid jobindex stat exit_code exit_reason delimiter='|'"


class Lsf(Scheduler):
    """The LSF 10 scheduler. One LSF job slot corresponds to one core."""

    NAME = "lsf"
    COMMAND = "bsub"
    JOB_ID = r"Job <(\d+)>"
    HOSTFILE = "$LSB_DJOB_HOSTFILE"
    PREPARE = "export I_MPI_JOB_RESPECT_PROCESS_PLACEMENT=off"  # for the launcher of a user
    # LSF counts from 1, and says 0 where there is no array
    TASK = '$([ "${LSB_JOBINDEX:-0}" = 0 ] || echo $((LSB_JOBINDEX - 1)))'
    READS = True
    VERSION = ("lsid",)
    GAPS = (
        Gap(
            (10, 1, 0, 3),
            "bsub has no -gpu; jobs without GPUs work, others with --gpus-per-node 0 and the "
            "site's own -R in cluster.options",
        ),
    )

    def directives(self, request: JobRequest) -> list[str]:
        slots = request.ranks * max(1, request.cores)
        limit = -(-request.seconds // MINUTE)
        log = self.log(request.name, task="*" if request.array else "")
        options = [
            f"-J {request.name}",
            f"-n {request.all_nodes * slots}",
            f'-R "span[ptile={slots}]"',
            *([f'-gpu "num={request.gpus}:mode=shared"'] if request.gpus else []),
            f"-W {limit // 60}:{limit % 60:02d}",
            *([f"-q {request.partition}"] if request.partition else []),
            *([f"-P {request.account}"] if request.account else []),
            f"-o {log}",
            "-r",
            *(['-Q "75"'] if request.resubmits else []),  # runs again after this exit status
            *request.options,
        ]
        return [f"#BSUB {option}" for option in options]

    def prepare(self, request: JobRequest) -> str:
        """Also write the log directly, because LSF discards the output of a requeued run."""
        if any(re.search(r"(^|\s)-[oe]o?\s", option) for option in request.options):
            return self.PREPARE
        log = self.log(request.name, task="*" if request.array else "")
        log = log.replace("%J", "${LSB_JOBID}").replace("%I", "${LSB_JOBINDEX}")
        return f'{self.PREPARE}\n[ -z "${{LSB_JOBID:-}}" ] || exec >>"{log}" 2>&1'

    def log(self, name: str, job: str = "", task: str = "") -> str:
        if not job:
            job, index = "%J", "%I"
        else:
            index = str(int(task) + 1) if task else ""
        return f"{name}-{job}{f'_{index}' if task else ''}.out"

    def again(self, script: str, request: JobRequest) -> str:
        """Return a shell line that only logs: LSF itself requeues on exit status 75 (`-Q`)."""
        return 'echo "$cause: LSF runs this job again (exit status 75)"'

    def submit(self, script: str, tasks: Sequence[int] = (), after: str = "") -> list[str]:
        array = ["-J", f"mpidl[{','.join(str(task + 1) for task in tasks)}]"] if tasks else []
        return [self.COMMAND, *array, *(["-w", f"ended({after})"] if after else [])]

    def states(self, jobs: Sequence[str]) -> dict[str, JobState]:
        states = {}
        listed = ask(
            ["bjobs", "-a", "-noheader", "-o", FIELDS, *jobs], absent="job found|not found"
        )
        for line in listed.splitlines():
            job, index, state, code, reason = (*line.split("|"), *[""] * 5)[:5]
            if state not in PHASES:
                continue
            phase = "time limit" if "TERM_RUNLIMIT" in reason else PHASES[state]
            phase = "canceled" if "TERM_OWNER" in reason else phase
            extra = f", exit status {code}" if code.isdigit() else ""
            name = f"{job}_{int(index) - 1}" if index.isdigit() and int(index) else job
            states[name] = JobState(phase, f"{state}{extra}")
        return states

    def partitions(self) -> dict[str, Partition]:
        queues = {}
        count_hosts = cache(_count_hosts)  # many queues have the same ones
        for block in re.split(r"^QUEUE: ", ask(["bqueues", "-l"]), flags=re.MULTILINE)[1:]:
            limit = RUNLIMIT.search(block.rpartition("MAXIMUM LIMITS:")[2])
            seconds = int(float(limit[1]) * MINUTE) if limit else 0
            about = block.partition("\nPARAMETERS")[0]
            queue = Partition(seconds=seconds, default="default queue" in about)
            hosts = re.search(r"^HOSTS:(.*)", block, re.MULTILINE)
            queues[block.split()[0]] = queue.with_nodes(count_hosts(hosts[1] if hosts else "all"))
        return queues


def _count_hosts(listed: str) -> Counter[tuple[int, int]]:
    """Count hosts by (slots, GPUs).

    Args:
        listed: A queue's HOSTS value, such as "all" or "fat1 gpus/ thin+2".
    """
    names = [] if "all" in listed else re.findall(r"(?:^|\s)([\w.-]+)", listed)
    slots: dict[str, int] = {}
    gpus: Counter[str] = Counter()
    with suppress(PlatformError):
        for line in ask(["bhosts", "-w", *names]).splitlines():
            host, _, _, most = (*line.split(), *[""] * 4)[:4]
            slots |= {host: int(most)} if most.isdecimal() and int(most) else {}
        host = ""
        for line in ask(["bhosts", "-gpu", "-w", *names]).splitlines()[1:]:  # one for each GPU
            named = re.match(r"\S+", line)  # in the first line of a host only
            host = named[0] if named else host
            gpus[host] += 1
    return Counter((count, gpus[host]) for host, count in slots.items())
