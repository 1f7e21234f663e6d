"""The scheduler interface: directives, submission, job states and partitions."""

from __future__ import annotations

import re
import subprocess
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar, Literal

from msgspec import Meta
from msgspec.structs import replace

from mpidl.base.durations import DAY, HOUR, MINUTE
from mpidl.errors import PlatformError
from mpidl.options import NotNegative, Section

ANSWER_SECONDS = 60  # a busy controller takes its time
# Remedy for unsupported schedulers
BY_HAND = (
    "write a job script that runs mpirun -n N mpidl train RUN.toml --auto-resume; only "
    "'mpidl submit', 'jobs' and 'doctor --cluster' need a supported batch system"
)
TRY_LATER = "the batch system is busy or down: try again later"
INSTALL_OUTSIDE = "install mpidl outside the image too, and set cluster.container"
Phase = Literal["waiting", "running", "done", "failed", "canceled", "time limit", "unknown"]
# In the lowercase errors of a client that has not heard from its server, or must ask again. Those
# of SLURM are from its slurm_errno.c. Bash uses this too.
NO_ANSWER = (
    "unable to contact|unable to connect|timed out|zero bytes were|standby mode|rate limit"
    "|communication [a-z]+ failure|message (send|receive) failure|unexpected message"
    "|socket error|connection (refused|reset|rejected|forced)|not connected|broken pipe"
    "|temporarily un|try again later|protocol authentication error|configuration source"
)


class NoAnswerError(PlatformError):
    """The scheduler has neither confirmed nor refused a request, and may have carried it out."""


@dataclass(frozen=True)
class JobRequest:
    """Resources and options that a job requests.

    Attributes:
        nodes: Number of training nodes.
        ranks: Ranks per node.
        cores: Cores per rank; 0 for the scheduler's default.
        gpus: GPUs per node.
        threads: Hardware threads per core, if the scheduler counts each thread as a core.
        seconds: Time limit.
        notice: Seconds before the time limit at which the job is signaled to checkpoint and stop.
        partition: Partition or queue; empty for the default.
        account: Account to charge; empty for the default.
        array: Whether the job is a job array.
        options: Additional scheduler options, one per directive line.
        resubmits: Whether the job requeues itself at the time limit.
        survives: Whether the job continues after rank failures.
        spares: Number of spare ranks. They get separate nodes.
        gpu_vendor: Vendor of the partition's GPUs, if it is known not to be NVIDIA.
        given: The options that the user has typed, in SLURM's terms; their values may be omitted.
    """

    name: str
    nodes: int = 1
    ranks: int = 2
    cores: int = 0
    gpus: int = 0
    threads: int = 1
    seconds: int = HOUR
    notice: int = 2 * MINUTE
    partition: str = ""
    account: str = ""
    array: bool = False
    options: tuple[str, ...] = ()
    resubmits: bool = True
    survives: bool = False
    spares: int = 0
    gpu_vendor: str = ""
    given: tuple[str, ...] = ()

    @property
    def training(self) -> int:
        """Number of training ranks."""
        return self.nodes * self.ranks

    @property
    def total(self) -> int:
        """Number of ranks, including spares."""
        return self.training + self.spares

    @property
    def all_nodes(self) -> int:
        """Number of nodes, including nodes for spares."""
        return -(-self.total // self.ranks)


class Partition(Section, frozen=True):
    """A partition (queue) and its limits; 0 stands for unknown or unlimited.

    Attributes:
        nodes: Maximum number of nodes per job.
        cores: Cores per node.
        gpus: GPUs per node.
        memory_mb: Memory per node in MiB.
        seconds: Maximum time limit of a job in seconds.
        default: Whether this is the default partition.
        kinds: For a heterogeneous partition, [number of nodes, cores, GPUs] of each node type.
        threads: Hardware threads per core, if the scheduler counts each thread as a core.
        reserved: Cores per node that the site reserves for the system; `cores` excludes them.
        gpu_vendor: Vendor of the GPUs, such as "AMD", if it is known not to be NVIDIA.
    """

    nodes: NotNegative = 0
    cores: NotNegative = 0
    gpus: NotNegative = 0
    memory_mb: NotNegative = 0
    seconds: NotNegative = 0
    default: bool = False
    kinds: tuple[tuple[NotNegative, NotNegative, NotNegative], ...] = ()
    threads: Annotated[int, Meta(ge=1)] = 1
    reserved: NotNegative = 0
    gpu_vendor: str = ""

    def with_nodes(self, nodes: Counter[tuple[int, int]]) -> Partition:
        """Return a copy with the node, core and GPU counts filled in from the partition's nodes.

        Args:
            nodes: Number of nodes with each (cores, GPUs) combination.
        """
        if not nodes:
            return self
        return replace(
            self,
            nodes=self.nodes or nodes.total(),
            cores=max(cores for cores, _ in nodes),
            gpus=max(gpus for _, gpus in nodes),
            kinds=tuple((nodes[kind], *kind) for kind in sorted(nodes)) if len(nodes) > 1 else (),
        )

    def with_cores(self, convert: Callable[[int], int]) -> Partition:
        """Return a copy in which `convert` is applied to the core count of each node type."""
        kinds = tuple((number, convert(cores), gpus) for number, cores, gpus in self.kinds)
        return replace(self, cores=convert(self.cores), kinds=kinds)

    def with_one_thread(self) -> Partition:
        """Return these limits for jobs that use one hardware thread per core."""
        limits = self.with_cores(lambda cores: cores // self.threads)
        return replace(limits, threads=1, reserved=self.reserved // self.threads)

    def with_reserved(self, reserved: int) -> Partition:
        """Return the limits that apply if `reserved` cores per node are kept for the system."""
        limits = self.with_cores(lambda cores: cores and max(1, cores + self.reserved - reserved))
        return replace(limits, reserved=reserved)

    def suited(self, nodes: int, cores: int, gpus: int | None) -> Partition:
        """Return the limits of the node type that best suits a job, in a heterogeneous partition.

        Among the types with enough nodes, choose the type with the most GPUs, or with the fewest
        GPUs if the job needs none.

        Args:
            cores: Minimum number of cores per node.
            gpus: Minimum number of GPUs per node; None for as many as possible.
        """
        if not self.kinds:
            return self

        def number(kind: tuple[int, int, int]) -> int:
            """Count the nodes with at least the cores and GPUs of `kind`."""
            return sum(
                n
                for n, *resources in self.kinds
                if resources[0] >= kind[1] and resources[1] >= kind[2]
            )

        every = (0, min(kind[1] for kind in self.kinds), min(kind[2] for kind in self.kinds))
        kinds = (*self.kinds, every)  # what all nodes have, for jobs that need several kinds
        able = [kind for kind in kinds if kind[1] >= cores and kind[2] >= (gpus or 0)] or kinds
        enough = [kind for kind in able if number(kind) >= nodes] or [max(able, key=number)]
        best = max(enough, key=lambda kind: (-kind[2] if gpus == 0 else kind[2], kind[1]))
        return replace(self, nodes=min(self.nodes, number(best)), cores=best[1], gpus=best[2])


@dataclass(frozen=True)
class JobState:
    """A job's state as reported by the scheduler.

    Attributes:
        phase: Scheduler-independent state.
        detail: The scheduler's native state and reason.
    """

    phase: Phase
    detail: str = ""


@dataclass(frozen=True)
class AllocationState:
    """What the scheduler is doing with the job that this process belongs to.

    Attributes:
        has_ended: Whether the scheduler has ended the job, and is about to kill its processes.
        grace: Seconds of grace time that remain if the job is being preempted; otherwise None.
        kill_wait: Seconds until the processes of a job without grace time are killed; 0 if unknown.
        remaining: Seconds until the time limit; 0 if unknown.
        is_silent: Whether the scheduler did not answer.
    """

    has_ended: bool = False
    grace: float | None = None
    kill_wait: float = 0
    remaining: float = 0
    is_silent: bool = False


@dataclass(frozen=True)
class Gap:
    """A feature that old versions of a scheduler lack.

    Attributes:
        until: First version that has the feature.
        what: Description of the limitation and its workaround.
    """

    until: tuple[int, ...]
    what: str


class Scheduler(ABC):
    """Base class of batch schedulers.

    `NODES`, `HOSTFILE`, `PREPARE`, `TASK` and `SIGNAL` are Bash fragments for the job
    script (`mpidl/cluster/job.sh`).

    Attributes:
        cluster: The cluster that all commands address, at a site with several; "" for the local.
    """

    NAME: ClassVar[str]
    COMMAND: ClassVar[str]  # submit command, also used to detect the scheduler
    JOB_ID: ClassVar[str]  # regular expression that captures the job ID in that command's output
    LAUNCHER: ClassVar[str] = ""  # the scheduler's own launcher, if it has one
    NODES: ClassVar[str] = ""  # expands to the number of nodes of a job, if supported
    HOSTFILE: ClassVar[str] = ""  # expands to the host file, for MPI libraries that need one
    PREPARE: ClassVar[str] = ""  # runs first in a job
    TASK: ClassVar[str]  # expands to the array index, or to nothing
    SIGNAL: ClassVar[str] = "signal_ranks $job || kill -USR1 $job"  # asks all ranks to save
    KEEPS_JOB_ID: ClassVar[bool] = False  # whether `again` does, so that a chain waits for it
    ARRAYS: ClassVar[bool] = True  # whether it has job arrays
    READS: ClassVar[bool] = False  # whether its command reads the script from standard input
    VERSION: ClassVar[tuple[str, ...]]  # the command that tells the version
    GAPS: ClassVar[tuple[Gap, ...]] = ()  # the oldest first

    cluster = ""

    def select_cluster(self, options: Sequence[str], given: Sequence[str] = ()) -> None:
        """Address the cluster that a job would get, if the user has typed the options `given`."""

    def recall_cluster(self, script: str) -> None:
        """Address the cluster to which a stored script was submitted."""

    def parent_task(self) -> str:
        """Return the index of the array task that is submitting a job, or ""."""
        return ""

    def warn_of_overrides(self, request: JobRequest) -> None:
        """Report the parts of a request that will not take effect."""

    def version(self) -> str:
        """Return the scheduler's version, such as "22.05.8", or "" if unknown."""
        try:
            done = answer(self.VERSION)
        except PlatformError:
            return ""
        match = re.search(r"\b\d+(?:\.\d+)+", done.stdout + done.stderr)
        return match[0] if match else ""

    def find_gap(self) -> str:
        """Return a one-line warning about the installed version's limitations, or ""."""
        version = self.version()
        parts = tuple(map(int, version.split("."))) if version else ()
        for gap in self.GAPS:
            if parts and parts < gap.until:
                return f"{self.NAME} {version} is old: {gap.what}"
        return ""

    def placement(self, request: JobRequest) -> str:
        """Return the total ranks and the ranks per node, as words for the job script's launcher."""
        return f"{request.total} {request.ranks}"

    def usable(self, limits: Partition, options: Sequence[str]) -> Partition:
        """Return a partition's limits, adjusted for the site's scheduler `options`."""
        return limits

    def check(self) -> None:
        """Raise PlatformError if the submit command on the PATH belongs to another scheduler."""

    @classmethod
    def hides_others(cls) -> bool:
        """Return whether this scheduler is in charge even if another one is on the PATH."""
        return False

    def prepare(self, request: JobRequest) -> str:
        """Return the shell lines that run first in a job."""
        return self.PREPARE

    def find_log(self, folder: Path, name: str, job: str, task: str = "") -> Path:
        """Return the path of the log of a job that was submitted from `folder`."""
        return folder / self.log(name, job, task)

    def signals(self, request: JobRequest) -> bool:
        """Return whether the scheduler sends the job a signal shortly before its time limit.

        If it does not, the supervisor keeps the time itself.
        """
        return False

    def inspect_allocation(self, timeout: float) -> AllocationState:
        """Return the state of the running job; the default if it is unknown after `timeout` s."""
        return AllocationState()

    @abstractmethod
    def directives(self, request: JobRequest) -> list[str]:
        """Return the script's directive lines, which request the resources."""

    @abstractmethod
    def log(self, name: str, job: str = "", task: str = "") -> str:
        """Return the name of a job's log file.

        Args:
            job: Job ID; if empty, the name has the scheduler's placeholder for the ID.
            task: Array index; "*" inserts the scheduler's placeholder for the index.
        """

    @abstractmethod
    def again(self, script: str, request: JobRequest) -> str:
        """Return shell lines that log `$cause`, requeue the job and exit with 0 on success."""

    @abstractmethod
    def submit(self, script: str, tasks: Sequence[int] = (), after: str = "") -> list[str]:
        """Return the command that submits `script`.

        Args:
            tasks: Array indices, ascending.
            after: ID of a job that must end first.
        """

    def exclude_node(self, node: str) -> str:
        """Return this job's excluded nodes with `node`; "" if the job cannot run without it."""
        return ""

    def send(
        self,
        script: str,
        tasks: Sequence[int] = (),
        after: str = "",
        folder: Path | None = None,
        *,
        remedy: str,
    ) -> str:
        """Run the command of `submit` in `folder`, and return its output. Raises as `ask` does."""
        return ask(
            self.submit(script, tasks, after), script if self.READS else "", folder, remedy=remedy
        )

    def find_jobs(self, script: str) -> list[str]:
        """Return the known jobs and array tasks that run `script`, if the scheduler can tell."""
        return []

    def job_number(self, output: str) -> str:
        """Extract the job ID from the submit command's output; "" if there is none."""
        match = re.search(self.JOB_ID, output.strip(), re.MULTILINE)
        return match[1] if match else ""

    def split(self, job: str) -> tuple[str, str]:
        """Split a job ID into its base number and its array index ("" if it has none)."""
        number, _, task = job.partition("_")
        return number, task

    @abstractmethod
    def states(self, jobs: Sequence[str]) -> dict[str, JobState]:
        """Return the state of each job that the scheduler knows. Array tasks have keys "JOB_TASK".

        Raises:
            PlatformError: The batch system does not answer.
        """

    @abstractmethod
    def partitions(self) -> dict[str, Partition]:
        """Return the available partitions by name."""


def ask(
    command: Sequence[str],
    script: str = "",
    folder: Path | None = None,
    absent: str = "",
    remedy: str = "fix the reported problem",
    *,
    variables: Mapping[str, str] | None = None,
    timeout: float = 0,
) -> str:
    """Run a scheduler command and return its standard output.

    Args:
        script: File to pass as standard input.
        folder: Working directory; None for the current directory.
        absent: Regular expression for "no such job" errors, which are ignored.
        remedy: Remedy to show if the scheduler refuses.
        variables: The command's environment; None for that of this process.

    Raises:
        NoAnswerError: The scheduler is busy or down.
        PlatformError: The command is missing, or the scheduler refuses.
    """
    done = answer(command, script, folder, variables, timeout)
    if done.returncode and not (absent and re.search(absent, done.stderr + done.stdout)):
        words = (done.stderr or done.stdout).strip() or f"exit status {done.returncode}"
        if done.returncode < 0 or re.search(NO_ANSWER, words[:2000].lower()):
            raise NoAnswerError(f"{command[0]} got no answer: {words}", remedy=TRY_LATER)
        raise PlatformError(f"{command[0]} failed: {words}", remedy=remedy)
    return done.stdout


def answer(
    command: Sequence[str],
    script: str = "",
    folder: Path | None = None,
    variables: Mapping[str, str] | None = None,
    timeout: float = 0,
) -> subprocess.CompletedProcess[str]:
    """Run a command with a timeout, and return the completed process whatever its exit status.

    Raises:
        PlatformError: The command is missing or times out.
    """
    timeout = timeout or ANSWER_SECONDS
    try:
        return subprocess.run(
            command,
            input=Path(script).read_text() if script else "",
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout,
            env=variables,
            cwd=folder,
            check=False,
        )
    except OSError as error:
        remedy = "run this on a login node of the cluster"
        raise PlatformError(f"{command[0]}: {error.strerror}", remedy=remedy) from error
    except subprocess.TimeoutExpired as error:
        what = f"{command[0]} does not answer within {timeout:g} s"
        raise NoAnswerError(what, remedy=TRY_LATER) from error


def parse_count(value: object) -> int:
    """Return the integer at the start of a value such as 64, "64+" or "1056kb", or 0."""
    match = re.match(r"\d+", str(value))
    return int(match[0]) if match else 0


def clock(seconds: int) -> str:
    """Format seconds as HH:MM:SS. The hours may exceed 99."""
    return f"{seconds // HOUR:02d}:{seconds % HOUR // MINUTE:02d}:{seconds % MINUTE:02d}"


def parse_clock(text: str) -> int:
    """Parse [DAYS-]HH:MM:SS, MM:SS or minutes into seconds. Return 0 for anything else."""
    match = re.fullmatch(r"(?:(\d+)-)?(\d+)(?::(\d+))?(?::(\d+))?", text.strip())
    if match is None:
        return 0
    days, *parts = match.groups()
    given = [int(part) for part in parts if part is not None]
    if days is not None or len(given) == 3:
        given += [0] * (3 - len(given))
        hours, minutes, seconds = given
        return int(days or 0) * DAY + hours * HOUR + minutes * MINUTE + seconds
    minutes, seconds = (*given, 0)[:2]
    return minutes * MINUTE + seconds
