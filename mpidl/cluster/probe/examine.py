"""Inspects the login node, and probes compute nodes by submitting a 30-second job."""

from __future__ import annotations

import dataclasses
import re
import shlex
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from mpidl.base.durations import MINUTE
from mpidl.base.files import sharedfs
from mpidl.base.files.decoding import decode_json
from mpidl.base.log import logger, route_notes
from mpidl.base.messages import list_names
from mpidl.cluster.doctor.finding import Finding
from mpidl.cluster.environment import check_job_environment
from mpidl.cluster.jobs import read_reason
from mpidl.cluster.launching import check_job_launcher
from mpidl.cluster.probe.advice import advise_cluster, check_file_system
from mpidl.cluster.probe.facts import Report, look_at_folders
from mpidl.cluster.profile import ClusterProfile
from mpidl.cluster.records import new_script_path
from mpidl.cluster.schedulers import JobRequest, Scheduler, find_scheduler
from mpidl.cluster.schedulers.base import Partition, answer, clock
from mpidl.cluster.script import Script, render_head, render_launcher
from mpidl.cluster.shell import write_launch
from mpidl.errors import UNDECODABLE, ConfigError, PlatformError

MODULES = re.compile(r"^\S*(?:mpi|hdf5|cuda|python)\S*$", re.IGNORECASE | re.MULTILINE)
SHOWN = 12  # modules


def check_login(scheduler: Scheduler, partitions: dict[str, Partition]) -> list[Finding]:
    """Return findings on the scheduler, partitions and modules."""
    return [
        _batch_system(scheduler),
        *(_partition(name, limits) for name, limits in partitions.items()),
        _modules(),
    ]


def check_own_folders(data: str) -> list[Finding]:
    """Check the file systems of the home and data folders, as seen from the login node."""
    return [
        check_file_system(folder)
        for folder in look_at_folders(data)
        if folder.use in ("home", "data")
    ]


def _batch_system(scheduler: Scheduler) -> Finding:
    """Return the scheduler's name, version and known limitations."""
    value = f"{scheduler.NAME} {scheduler.version()}".rstrip()
    gap = scheduler.find_gap()
    return Finding("batch system", value, "note", gap) if gap else Finding("batch system", value)


def _partition(name: str, partition: Partition) -> Finding:
    threads = f" (with {partition.threads} hardware threads each)" if partition.threads > 1 else ""
    limits = (
        (partition.nodes, f"{partition.nodes} node(s)"),
        (partition.cores, f"{partition.cores // partition.threads} cores a node{threads}"),
        (partition.reserved, f"{partition.reserved // partition.threads} more are reserved"),
        (partition.gpus, f"{f'{partition.gpus} {partition.gpu_vendor}'.rstrip()} GPU(s) a node"),
        (partition.memory_mb, f"{partition.memory_mb / 1024:,.0f} GiB a node"),
        (partition.seconds, f"at most {clock(partition.seconds)}"),
    )
    known = ", ".join(text for value, text in limits if value) or "no limits are known"
    return Finding(f"partition {name}", f"{known}{' (default)' if partition.default else ''}")


def _check_start(scheduler: Scheduler, profile: ClusterProfile, nodes: int) -> list[Finding]:
    """Report the Python of jobs, and last the program that starts their ranks, if it can."""
    findings = []
    notes: list[str] = []
    request = JobRequest("mpidl-doctor", nodes=nodes or 2)
    try:
        with route_notes(notes.append):
            environment = check_job_environment(scheduler, profile.cluster)
            remarks = [*environment.warnings, *notes]
            findings.append(_remark("Python of jobs", environment.python, remarks))
            notes.clear()
            program = check_job_launcher(scheduler, profile.cluster, environment, request)
    except ConfigError as error:
        value = f"{error.what} ({error.setting})"
        return [*findings, Finding("launcher", value, "problem", error.remedy)]
    return [*findings, _remark("launcher", program, notes)]


def _remark(name: str, value: str, notes: list[str]) -> Finding:
    return Finding(name, value or "unknown", "note" if notes else "ok", "; ".join(notes))


def _find_failed_setup(log: Path) -> list[Finding]:
    """Report the lines of `cluster.setup` that have failed in the probe job."""
    failures = []
    with suppress(OSError):
        text = sharedfs.read_current(log).decode(errors="replace")
        failures = re.findall(r"cluster\.setup has failed: (.*)", text)
    advice = "correct this line of cluster.setup, which fails on compute nodes"
    return [Finding("setup of jobs", failure, "note", advice) for failure in failures]


def _modules() -> Finding:
    """List the environment modules for MPI, HDF5, CUDA and Python."""
    try:
        done = answer(["bash", "-lc", "module -t avail 2>&1"])
    except PlatformError as error:
        return Finding("modules", f"unknown: {error.what}")
    modules = list(dict.fromkeys(MODULES.findall(done.stdout))) if done.returncode == 0 else []
    if not modules:
        return Finding("modules", "none with MPI, HDF5, CUDA or Python")
    return Finding("modules", list_names(modules, SHOWN))


LIMIT = 5 * MINUTE  # of the job, which needs half a minute
PAUSE = 1.0  # seconds between looks at the job
LONGEST = 1 << 26  # bytes of a report
ENDED = ("done", "failed", "canceled", "time limit")
REFUSED = (
    "correct what it names: --account and --partition of this command, or account, partition and "
    "options in the section [cluster] of cluster.toml"
)


@dataclass(frozen=True)
class ProbeOptions:
    """Options of the probe job.

    Attributes:
        nodes: Number of compute nodes to probe; 0 skips the job.
        wait: Seconds to wait for the job.
        partition: Partition of the job; empty: the default one.
        account: Account to charge; empty for the account in cluster.toml.
        data: The folder of data and runs.
    """

    nodes: int
    wait: float
    partition: str
    account: str
    data: str


def examine_cluster(
    profile: ClusterProfile, order: ProbeOptions
) -> tuple[list[Finding], ClusterProfile]:
    """Check the login node and compute nodes; return the findings and the updated profile."""
    scheduler = find_scheduler(profile.cluster.scheduler)
    start = _check_start(scheduler, profile, order.nodes)
    findings = [*check_login(scheduler, profile.partitions), *start]
    reason = "jobs cannot start" if order.nodes else "--nodes 0"
    skipped = Finding("compute nodes", f"not examined ({reason})")
    if order.nodes and start[-1].state != "problem":
        try:
            report, failures = _run_job(scheduler, profile, order)
            findings += failures
            return [*findings, *advise_cluster(report)], add_measured(
                profile, order.partition, report
            )
        except PlatformError as error:
            skipped = Finding("compute nodes", error.what, "problem", error.remedy)
    return [*findings, *check_own_folders(order.data), skipped], profile


def add_measured(profile: ClusterProfile, partition: str, report: Report) -> ClusterProfile:
    """Return the profile with the probe's core and GPU counts, where the scheduler gave none.

    Args:
        partition: Partition on which the probe ran; empty for the default.
    """
    wanted, limits = profile.partition(partition)
    cores = min(node.cores for node in report.nodes)
    measured = replace(limits, gpu_vendor=report.nodes[0].gpu_vendor or limits.gpu_vendor)
    if not limits.cores and cores > 1:  # a job that asks for no cores may have been given one
        measured = replace(measured, cores=cores, gpus=min(len(n.gpus) for n in report.nodes))
    if measured == limits:
        return profile
    name = wanted.split(",")[0] or profile.default
    return replace(profile, partitions=profile.partitions | {name: measured})


def _run_job(
    scheduler: Scheduler, profile: ClusterProfile, order: ProbeOptions
) -> tuple[Report, list[Finding]]:
    """Submit the job that probes the compute nodes, and return its report and failed setup lines.

    Raises:
        PlatformError: The job is rejected, fails or stays queued for too long.
    """
    script = new_script_path("doctor")
    report, log = script.with_suffix(".report"), script.with_suffix(".log")
    name, limits = profile.partition(order.partition)
    limits = scheduler.usable(limits, profile.cluster.options).suited(order.nodes, 1, None)
    typed = {"--partition": order.partition, "--account": order.account}
    request = JobRequest(
        "mpidl-doctor",
        nodes=order.nodes,
        ranks=1,
        cores=limits.cores,
        gpus=limits.gpus,
        threads=limits.threads,
        seconds=min(LIMIT, limits.seconds or LIMIT),
        partition=name,
        account=order.account or profile.cluster.account,
        options=profile.cluster.options,
        given=tuple(option for option, value in typed.items() if value),
    )
    mark = Path(order.data) / f".{script.stem}"
    prologue = [f"exec >{shlex.quote(str(log))} 2>&1"]
    cluster = profile.cluster
    if cluster.container:  # its path may be relative, and it may not see the home directory
        prologue.append(f"cd {shlex.quote(str(Path.cwd()))} || exit")
        report = Path(f".{report.name}").absolute()
    words = [str(report), order.data, *_create_marker(mark)]
    command = shlex.join(["python", "-m", "mpidl.cluster.probe.job", *words])
    intro = ["mpidl doctor --cluster"]
    head = Script(str(script), intro, cluster.setup, [], cluster.launcher)
    head = dataclasses.replace(head, container=cluster.container, prologue=prologue)
    choice = render_launcher(scheduler, request, head, shlex.quote(order.data))
    launch = write_launch(cluster.launcher, cluster.container)
    script.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    script.write_text(f"{render_head(scheduler, request, head)}{choice}\n{launch} {command}\n")
    try:
        output = scheduler.send(str(script), folder=script.parent, remedy=REFUSED)
        job = scheduler.job_number(output)
        logger.status(
            f"job {job} examines {order.nodes} node(s); waiting for at most {order.wait:.0f} s"
        )
        _wait(scheduler, job, report, order.wait)
        result = _read(report, log, job), _find_failed_setup(log)
    finally:
        for path in (mark, script, Path(f"{script}.cluster")):
            path.unlink(missing_ok=True)
    for path in (report, log, scheduler.find_log(script.parent, request.name, job)):
        path.unlink(missing_ok=True)
    return result


def _create_marker(path: Path) -> list[str]:
    """Create a marker file, with which compute nodes test whether they share its folder.

    Returns:
        A list with the file's name, or an empty list if the file cannot be created.
    """
    try:
        path.touch()
    except OSError:
        return []
    return [path.name]


def _wait(scheduler: Scheduler, job: str, report: Path, seconds: float) -> None:
    """Wait until the report exists or the job has ended."""
    end, before = time.monotonic() + seconds, None
    while not sharedfs.exists(report):
        state = before
        with suppress(PlatformError):  # it may be busy, or too old to say
            state = scheduler.states([job]).get(job)
        forgotten = before is not None and state is None  # PBS without a history of jobs
        if forgotten or (state is not None and state.phase in ENDED):
            sharedfs.refresh(report)  # the job may have written it since the last lookup
            return
        before = state
        if time.monotonic() > end:
            detail = state.detail if state else "unknown to the batch system"
            raise PlatformError(
                f"job {job} gave no result within {seconds:.0f} s ({detail})",
                remedy="wait longer with --wait SECONDS, or choose a partition with free nodes "
                "(--partition); cancel this job with the batch system's command",
                where="",
                option="--wait",
            )
        time.sleep(PAUSE)


def _read(report: Path, log: Path, job: str) -> Report:
    try:
        with open(report, "rb") as file:
            return decode_json(file.read(LONGEST), Report)
    except (OSError, *UNDECODABLE) as error:
        lines: list[str] = []
        with suppress(OSError):
            lines = [line for line in log.read_text(errors="replace").splitlines() if line.strip()]
        reason = read_reason(log) or (lines[-1] if lines else "it has written nothing")
        raise PlatformError(
            f"job {job} failed: {reason}",
            remedy=f"read the job's output in {log}; if compute nodes lack Python or MPI "
            f"({sys.prefix}), install mpidl in a folder that they share, or correct cluster.setup",
            where="",
            file=log,
        ) from error
