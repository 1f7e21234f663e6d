"""What became of submitted jobs: the batch system's word, the run folder, the end of the log."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

from mpidl.checkpoint.progress import read_saved
from mpidl.cluster.records import Submission, load_records
from mpidl.cluster.schedulers import SCHEDULERS
from mpidl.cluster.schedulers.base import JobState, Scheduler
from mpidl.cluster.submit import submit_script
from mpidl.errors import ConfigError, PlatformError

TAIL = 1 << 16  # bytes at the end of a log or of metrics
ERROR = re.compile(r"mpidl: error[^:]*: (.*)")
EXCEPTION = re.compile(r"^(\w[\w.]*(?:Error|Exception|Interrupt)(?:: .*)?)$", re.MULTILINE)
KILLS = re.compile(r"slurmstepd: error: (.*)|(.*oom.kill.*)", re.IGNORECASE)
UNKNOWN = JobState("unknown", "the batch system no longer knows it")
SILENT = JobState("unknown", "the batch system does not answer here")


@dataclass(frozen=True)
class RunProgress:
    """How far a run came.

    Attributes:
        epochs: Finished epochs, of `total`.
        total: Epochs of the whole run.
        metric: The last evaluation in words.
        most: Steps after which the run ends at the latest; 0: none.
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
    """A job, or a task of an array.

    Attributes:
        scheduler: Name of its batch system.
        state: What the batch system says of it.
        progress: How far the run came, by its folder.
        folder: The run folder; empty: none is known of a Python script.
        reason: Why it ended before its end, if the log says.
        stopped: Whether it has ended before its end, and can be continued.
        task: Number of the task, empty if it is none.
        last: The job that a later one has to wait for: the last of a chain, a whole array.
        later: The job of a later submission that went on in its folder; empty: none.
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
    """What became of jobs. Each batch system is asked once."""
    listed = list(submissions)
    states = {name: _ask(name, listed) for name in {one.scheduler for one in listed}}
    newest = cache(_newest)  # read only where a job has stopped
    for submission in listed:
        for status in _statuses(submission, states[submission.scheduler]):
            script, job = newest().get(status.folder, ("", "")) if status.stopped else ("", "")
            gone_on = script not in ("", submission.script)
            yield replace(status, stopped=False, later=job) if gone_on else status


def _newest() -> dict[str, tuple[str, str]]:
    """Folder of a run -> the script and the job of the newest submission for it."""
    found: dict[str, tuple[str, str]] = {}
    for record in sorted(load_records(), key=lambda one: one.submitted, reverse=True):
        jobs = record.numbers()
        for folder in record.run_folders() if jobs else ():
            found.setdefault(str(folder), (record.script, jobs[-1][0]))
    return found


def check_alone(submission: Submission, after: str = "") -> None:
    """Refuse a run into a folder that a job of an earlier submission still writes to.

    Args:
        after: The job that it waits for.

    Raises:
        ConfigError: There is another one, running or waiting.
    """
    wanted = submission.run_folders()
    others = [one for one in load_records() if wanted & one.run_folders()]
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


def resubmit(status: Status) -> str:
    """Submit a job again that has stopped; its number. It goes on from its latest checkpoint."""
    Path(f"{status.script}{status.task and f'.{status.task}'}.status").unlink(missing_ok=True)
    tasks = [int(status.task)] if status.task else []
    scheduler, folder = SCHEDULERS[status.scheduler](), Path(status.log).parent
    return submit_script(scheduler, status.script, tasks, task=status.task, folder=folder)


def find_twin(submission: Submission) -> str:
    """A job that runs the same Python script now, in the same folder; empty if there is none."""

    def key(one: Submission) -> tuple[object, ...]:
        return one.folder, one.config, one.arguments, one.tasks

    others = [one for one in load_records() if one.is_program and key(one) == key(submission)]
    alive = (one.job for one in find_statuses(others) if one.state.phase in ("running", "waiting"))
    return next(alive, "")


def _ask(name: str, submissions: Iterable[Submission]) -> dict[str, JobState] | None:
    """The states of all jobs of one batch system; None where it does not answer."""
    jobs = [job for one in submissions if one.scheduler == name for job, _ in one.numbers()]
    try:
        return SCHEDULERS[name]().states(jobs) if jobs else {}
    except PlatformError:
        return None


def _statuses(submission: Submission, states: Mapping[str, JobState] | None) -> Iterator[Status]:
    """One for each task; of jobs that follow each other the one that counts now."""
    scheduler = SCHEDULERS[submission.scheduler]()
    for task in submission.all_tasks():
        found = [(job, _state(states, job, task)) for job in submission.jobs(task)]
        if found:
            job, state = _current(found)
            yield _status(submission, scheduler, task, job, state)


def _state(states: Mapping[str, JobState] | None, job: str, task: str) -> JobState:
    if states is None:
        return SILENT
    return states.get(f"{job}_{task}" if task else job) or states.get(job) or UNKNOWN


def _current(found: list[tuple[str, JobState]]) -> tuple[str, JobState]:
    """The job of a chain that runs, else the next that waits, else the last."""
    for phase in ("running", "waiting"):
        for job, state in found:
            if state.phase == phase:
                return job, state
    return found[-1]


def _status(
    submission: Submission, scheduler: Scheduler, task: str, job: str, state: JobState
) -> Status:
    if submission.is_program:
        folder, progress, state, finished = _look_at_program(submission, task, state)
    else:
        folder = str(submission.run_folder(task))
        progress = read_progress(Path(folder))
        finished = progress.finished
    array = task if scheduler.ARRAYS else ""
    log = Path(submission.folder) / scheduler.log(submission.name, job, array)
    alive = state.phase in ("running", "waiting") or state is SILENT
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
        submission.jobs(task)[-1],
    )


def _look_at_program(
    submission: Submission, task: str, state: JobState
) -> tuple[str, RunProgress, JobState, bool]:
    """The run folder of a Python script, its progress, its state, and whether it is done.

    The last two by what the job has noted: the last one of a chain only sees that all is done.
    """
    status = _tail(submission.notes(task, "status")).strip()
    if state.phase in ("done", "unknown") and status:
        is_done = status == "0"
        state = (
            JobState("done", state.detail)
            if is_done
            else JobState("failed", f"exit status {status}")
        )
    saved, progress = read_saved(submission.notes(task, "saved")), RunProgress()
    folder = ""
    if saved is not None:
        home = saved.path.parent
        home = home.parent if home.name == "checkpoints" else home
        folder, progress = str(home), read_progress(home)
        progress = replace(progress, step=max(progress.step, saved.step))
    return folder, progress, state, state.phase == "done"


def read_progress(folder: Path) -> RunProgress:
    """From the last records in metrics.jsonl, and from config.json."""
    step, epochs, metric = 0, 0, ""
    for line in _tail(folder / "metrics.jsonl").splitlines():
        record = _record(line)
        step = int(record.get("step", step))
        if record.get("kind") == "evaluation":
            epochs = int(record.get("epoch", epochs))
            metric = _describe(record)
    train = _record(_tail(folder / "config.json")).get("train", {})
    total, most = (int(train.get(key, 0)) for key in ("epochs", "max_steps"))
    return RunProgress(step, epochs, total, metric, most)


def _describe(record: Mapping[str, Any]) -> str:
    """The loss and the first metric of an evaluation."""
    names = [name for name in ("accuracy", "loss") if isinstance(record.get(name), float)]
    return ", ".join(f"{name} {record[name]:.4g}" for name in names)


def read_reason(log: Path) -> str:
    """The last error in a log, in one line; empty if there is none."""
    text = _tail(log)
    found = ERROR.findall(text) or [a or b for a, b in KILLS.findall(text)]
    found = found or EXCEPTION.findall(text)
    return found[-1].strip() if found else ""


def _tail(path: Path) -> str:
    try:
        with open(path, "rb") as file:
            file.seek(max(0, path.stat().st_size - TAIL))
            return file.read(TAIL).decode(errors="replace")
    except OSError:
        return ""


def _record(line: str) -> dict[str, Any]:
    """A JSON object; empty for lines that are cut off."""
    try:
        found = json.loads(line)
    except (ValueError, RecursionError):
        return {}
    return found if isinstance(found, dict) else {}
