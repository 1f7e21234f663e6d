"""Determines the status of submitted jobs from the scheduler, the run folder and the log."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

from mpidl.base.files.masking import hide_secrets
from mpidl.checkpoint.job_progress import read_saved
from mpidl.cluster.records import Submission, load_records
from mpidl.cluster.schedulers import SCHEDULERS
from mpidl.cluster.schedulers.base import TRY_LATER, JobState, NoAnswerError, Scheduler
from mpidl.cluster.submit import submit_script
from mpidl.comm.fault import flight
from mpidl.errors import ConfigError, PlatformError
from mpidl.launch.supervisor.notes import JobNotes

TAIL = 1 << 16  # bytes at the end of a log or of metrics
ERROR = re.compile(r"mpidl: error[^:]*: (.*)")
EXCEPTION = re.compile(r"^(\w[\w.]*(?:Error|Exception|Interrupt)(?:: .*)?)$", re.MULTILINE)
# Since SLURM 25.05, the lines of slurmstepd begin with a time instead of its name.
KILLS = re.compile(
    r"(?:slurmstepd[\w.-]*:|\[\d{4}-[\dT:.+-]+\]) error: (.*)|(.*oom.kill.*)", re.IGNORECASE
)
UNKNOWN = JobState("unknown", "the batch system no longer knows it")
SILENT = JobState("unknown", "the batch system does not answer here")


@dataclass(frozen=True)
class RunProgress:
    """Training progress of a run.

    Attributes:
        epochs: Number of completed epochs.
        total: Total number of epochs.
        metric: Summary of the last evaluation.
        most: Maximum number of steps; 0 if unlimited.
    """

    step: int = 0
    epochs: int = 0
    total: int = 0
    metric: str = ""
    most: int = 0

    @property
    def finished(self) -> bool:
        """Whether nothing is left to train."""
        return 0 < self.total <= self.epochs or 0 < self.most <= self.step


@dataclass(frozen=True)
class Status:
    """Status of a job, or of one task of a job array.

    Attributes:
        scheduler: Name of the scheduler.
        state: State reported by the scheduler.
        progress: Progress according to the run folder.
        folder: Run folder; empty if unknown, as for a Python script that has not started.
        reason: Last error in the log, if the job stopped early.
        stopped: Whether the job stopped early and can be resumed.
        task: Array index; empty if the job is not an array task.
        last: The job ID that a dependent job must wait for: the last job of a dependency chain, or
            the whole job array.
        later: ID of a later job that continued in the same folder; empty if none.
    """

    job: str
    name: str
    scheduler: str
    state: JobState
    progress: RunProgress
    folder: str
    log: str
    reason: str
    stopped: bool
    script: str
    task: str
    last: str
    later: str = ""


def find_statuses(submissions: Iterable[Submission]) -> Iterator[Status]:
    """Yield the status of each submitted job, querying each cluster once."""
    listed = list(submissions)
    states = _query_states(listed)
    newest = cache(_newest)  # read only where a job has stopped
    for submission in listed:
        for status in _statuses(submission, states[submission.script]):
            script, job = newest().get(status.folder, ("", "")) if status.stopped else ("", "")
            continued = script not in ("", submission.script)
            yield replace(status, stopped=False, later=job) if continued else status


def _newest() -> dict[str, tuple[str, str]]:
    """Map each run folder to the script and job ID of its latest submission."""
    latest: dict[str, tuple[str, str]] = {}
    for record in sorted(load_records(), key=lambda entry: entry.submitted, reverse=True):
        jobs = record.numbers()
        for folder in record.run_folders() if jobs else ():
            latest.setdefault(str(folder), (record.script, jobs[-1][0]))
    return latest


def check_alone(submission: Submission, after: str = "") -> None:
    """Check that no other job is writing to the output folders of a new submission.

    Args:
        after: ID of the job that this submission waits for, which is exempt.

    Raises:
        ConfigError: Another job for one of these folders is running or queued.
    """
    _check_unconfirmed(submission, after)
    wanted = submission.run_folders()
    others = [record for record in load_records() if wanted & record.run_folders()]
    split = SCHEDULERS[submission.scheduler]().split
    for status in find_statuses(others):
        phase, silent = status.state.phase, status.state is SILENT and not status.progress.finished
        what = f"job {status.job} ({phase}) already writes to this folder"
        if silent and status.scheduler == submission.scheduler:
            what = f"job {status.job} may write to this folder: {status.state.detail}"
        elif phase not in ("running", "waiting"):
            continue
        if split(status.last) != split(after):
            remedy = f"choose another train.output, or wait for it with --after {status.last}"
            raise ConfigError(
                what, where=status.folder, remedy=remedy, file=status.folder, setting="train.output"
            )


def _check_unconfirmed(submission: Submission, after: str) -> None:
    """Refuse to repeat a command that seemed to fail, if the scheduler may have accepted it."""
    earlier = [
        other
        for other in _list_twins(submission)
        if JobNotes(other.script).read("unconfirmed") is not None
    ]
    for status in find_statuses(earlier):
        if status.state is SILENT:
            what = f"an earlier submission of {submission.config} may have succeeded"
            raise NoAnswerError(what, remedy=TRY_LATER)
        if status.state.phase in ("running", "waiting") and status.last != after:
            what = f"an earlier submission has succeeded: job {status.job} is {status.state.phase}"
            raise ConfigError(what, file=submission.config, remedy="wait for it, or cancel it")


def resubmit(status: Status) -> str:
    """Resubmit a stopped job, which resumes from its latest checkpoint. Return the new job ID."""
    submission = next(record for record in load_records() if record.script == status.script)
    submission.notes(status.task).remove("status", "attempts")
    submission.collect_numbers()
    tasks = [int(status.task)] if status.task else []
    scheduler, folder = SCHEDULERS[status.scheduler](), Path(status.log).parent
    return submit_script(scheduler, submission, tasks, task=status.task, folder=folder)


def _list_twins(submission: Submission) -> list[Submission]:
    """Return the submissions with the same file, arguments and folders."""

    def key(other: Submission) -> tuple[object, ...]:
        return other.folder, other.config, hide_secrets(other.arguments), other.tasks, other.outputs

    return [other for other in load_records() if key(other) == key(submission)]


def find_twin(submission: Submission) -> str:
    """Return the ID of an active job with the same script, arguments and folder, or ""."""
    others = find_statuses(_list_twins(submission))
    return next((other.job for other in others if other.state.phase in ("running", "waiting")), "")


def _query_states(submissions: Iterable[Submission]) -> dict[str, dict[str, JobState] | None]:
    """Map each script to the states of its cluster's jobs; to None if they are unknown."""
    clusters: dict[tuple[str, str], tuple[Scheduler, list[Submission]]] = {}
    for submission in submissions:
        scheduler = SCHEDULERS[submission.scheduler]()
        scheduler.recall_cluster(submission.script)
        _, members = clusters.setdefault((scheduler.NAME, scheduler.cluster), (scheduler, []))
        members.append(submission)
    states: dict[str, dict[str, JobState] | None] = {}
    for scheduler, members in clusters.values():
        scripts = [member.script for member in members]
        states |= dict.fromkeys(scripts, _query_cluster(scheduler, members))
    return states


def _query_cluster(scheduler: Scheduler, members: list[Submission]) -> dict[str, JobState] | None:
    try:
        for member in members:
            if member.is_unconfirmed:
                member.adopt_jobs(scheduler)
        jobs = [job for member in members for job, _ in member.numbers()]
        return scheduler.states(jobs) if jobs else {}
    except PlatformError:
        return None


def _statuses(submission: Submission, states: Mapping[str, JobState] | None) -> Iterator[Status]:
    """Yield the status of each task. For a chain of dependent jobs, report the current job."""
    scheduler = SCHEDULERS[submission.scheduler]()
    for task in submission.all_tasks():
        chain = [(job, _state(states, job, task)) for job in submission.jobs(task)]
        if chain:
            job, state = _current(chain)
            yield _status(submission, scheduler, task, job, state)
        elif states is None and submission.is_unconfirmed:
            yield _status(submission, scheduler, task, "?", SILENT)


def _state(states: Mapping[str, JobState] | None, job: str, task: str) -> JobState:
    if states is None:
        return SILENT
    return states.get(f"{job}_{task}" if task else job) or states.get(job) or UNKNOWN


def _current(chain: list[tuple[str, JobState]]) -> tuple[str, JobState]:
    """Return the running job of a dependency chain, else the next queued job, else the last."""
    for phase in ("running", "waiting"):
        for job, state in chain:
            if state.phase == phase:
                return job, state
    return chain[-1]


def _status(
    submission: Submission, scheduler: Scheduler, task: str, job: str, state: JobState
) -> Status:
    # SLURM 24.05 and later report a finished job as PREEMPTED if it was preempted earlier.
    has_ended = state.phase in ("failed", "canceled", "time limit")
    has_succeeded = submission.notes(task).read("status") == "0\n"
    if has_ended and has_succeeded:
        state = JobState("done", "exit status 0")
    is_silent = state is SILENT
    if submission.is_program:
        folder, progress, state, finished = _inspect_script_job(submission, task, state)
    else:
        folder = str(submission.run_folder(task))
        progress = read_progress(Path(folder), has_succeeded=has_succeeded)
        finished = progress.finished
    array = task if scheduler.ARRAYS else ""
    log = scheduler.find_log(Path(submission.folder), submission.name, job, array)
    alive = state.phase in ("running", "waiting") or is_silent
    stopped = not alive and not finished
    return Status(
        f"{job}_{task}" if array else job,
        submission.name,
        submission.scheduler,
        state,
        progress,
        folder,
        str(log),
        read_reason(log) if stopped else "",
        stopped,
        submission.script,
        task,
        [job, *submission.jobs(task)][-1],
    )


def _inspect_script_job(
    submission: Submission, task: str, state: JobState
) -> tuple[str, RunProgress, JobState, bool]:
    """Return (run folder, progress, state, whether it is done) for a job that runs a Python script.

    The script's recorded exit status overrides the scheduler's state. The scheduler can be
    misleading for a chain of dependent jobs: after the script has failed in one job, the remaining
    jobs have nothing to do and exit successfully.
    """
    status = _tail(submission.notes(task).path("status")).strip()
    if state.phase in ("done", "unknown") and status:
        failed = JobState("failed", f"exit status {status}")
        state = JobState("done", state.detail) if status == "0" else failed
    saved, progress = read_saved(submission.notes(task).path("saved")), RunProgress()
    folder = ""
    if saved is not None:
        home = saved.path.parent
        home = home.parent if home.name == "checkpoints" else home
        folder, progress = str(home), read_progress(home)
        progress = replace(progress, step=max(progress.step, saved.step))
    run = Path(submission.folder, _tail(submission.notes(task).path("run")).removesuffix("\n"))
    if flight.jobs(run) and not (folder and flight.jobs(Path(folder))):  # `mpidl.fit` has its own
        folder = str(run)
        progress = replace(progress, step=max(progress.step, read_progress(run).step))
    return folder, progress, state, state.phase == "done"


def read_progress(folder: Path, *, has_succeeded: bool = False) -> RunProgress:
    """Read a run's progress from config.json and the end of metrics.jsonl.

    Args:
        has_succeeded: Whether the job has ended with status 0, which completes its last epoch.
    """
    step, epochs, metric = 0, 0, ""
    for line in _tail(folder / "metrics.jsonl").splitlines():
        record = _parse_object(line)
        step = int(record.get("step", step))
        if record.get("kind") == "evaluation":
            epochs = int(record.get("epoch", epochs))
            metric = _describe(record)
        elif record.get("kind") == "step" and isinstance(record.get("epoch"), int):
            epochs = record["epoch"] + int(has_succeeded)  # steps count the epochs from 0
    train = _parse_object(_tail(folder / "config.json")).get("train", {})
    total, most = (int(train.get(key, 0)) for key in ("epochs", "max_steps"))
    if steps := int(train.get("steps", 0)):
        return RunProgress(step, epochs, 0, metric, min(steps, most or steps))
    return RunProgress(step, epochs, total, metric, most)


def _describe(record: Mapping[str, Any]) -> str:
    """Format the accuracy and loss of an evaluation record."""
    names = [name for name in ("accuracy", "loss") if isinstance(record.get(name), float)]
    return ", ".join(f"{name} {record[name]:.4g}" for name in names)


def read_reason(log: Path) -> str:
    """Return the last error line in a log, or "" if there is none."""
    text = _tail(log)
    errors = ERROR.findall(text) or [a or b for a, b in KILLS.findall(text)]
    errors = errors or EXCEPTION.findall(text)
    return errors[-1].strip() if errors else ""


def _tail(path: Path) -> str:
    try:
        with open(path, "rb") as file:
            file.seek(max(0, path.stat().st_size - TAIL))
            return file.read(TAIL).decode(errors="replace")
    except OSError:
        return ""


def _parse_object(line: str) -> dict[str, Any]:
    """Parse a JSON object; return {} for a truncated or invalid line."""
    try:
        value = json.loads(line)
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}
