"""Show the status of jobs from `mpidl submit`, and how to resume those that stopped early."""

from __future__ import annotations

import sys
from dataclasses import asdict
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from mpidl.cli.arguments import check_alone
from mpidl.cli.command import NOTHING, Command, Flag, JsonObject, Positional
from mpidl.errors import ConfigError

if TYPE_CHECKING:
    from mpidl.cluster.jobs import Status
    from mpidl.cluster.records import Submission

SHOWN = 10  # submissions, unless --all


class JobsCommand(Command, frozen=True):
    """Options of `mpidl jobs`.

    Attributes:
        job: Show only the job or array task with this ID or name.
        resume: Resubmit a job that stopped early, resuming from its latest checkpoint.
        all: List all submissions instead of the latest 10.
    """

    ACCESS = NOTHING

    job: Annotated[str | None, Positional()] = None
    resume: Annotated[bool, Flag("--continue")] = False
    all: bool = False

    def run(self) -> JsonObject:
        """List or resubmit jobs. Needs no MPI."""
        from mpidl.cluster.jobs import find_statuses
        from mpidl.cluster.records import load_records

        check_alone("mpidl jobs")
        if self.job is not None:  # the ID may be that of a job whose submission had no answer
            list(find_statuses(record for record in load_records() if record.is_unconfirmed))
        records = [
            record for record in load_records() if self.job is None or is_meant(self.job, record)
        ]
        if self.job is not None and not records:
            remedy = "'mpidl jobs --all' lists all jobs of 'mpidl submit'"
            raise ConfigError("there is no such job", where=self.job, remedy=remedy)
        limit = None if self.all or self.job else SHOWN
        statuses = list(find_statuses(islice(records, limit)))
        if self.job is not None:
            statuses = [item for item in statuses if is_task(self.job, item)] or statuses
        if self.resume:
            return {"jobs": _resume(statuses, self.job)}
        if not self.json:
            print(
                "\n".join(map(describe, statuses)) or "no job was submitted with 'mpidl submit' yet"
            )
        return {"jobs": [asdict(item) | {"verification": _findings(item)} for item in statuses]}


def _findings(status: Status) -> list[str]:
    from mpidl.report.verification import read_verification

    return read_verification(Path(status.folder)).lines if status.folder else []


def is_meant(word: str, record: Submission) -> bool:
    """Return whether `word` is the submission's name or the ID of one of its jobs or tasks."""
    from mpidl.cluster.schedulers import SCHEDULERS

    split = SCHEDULERS[record.scheduler]().split
    return word == record.name or split(word)[0] in [split(job)[0] for job, _ in record.numbers()]


def is_task(word: str, status: Status) -> bool:
    """Return whether `word` is the ID of exactly this job or array task."""
    from mpidl.cluster.schedulers import SCHEDULERS

    split = SCHEDULERS[status.scheduler]().split
    return split(word) == split(status.job)


def _resume(statuses: list[Status], job: str | None) -> list[str]:
    """Resubmit the stopped jobs and return the new job IDs.

    Raises:
        ConfigError: No job was specified, or the job has not stopped early.
    """
    from mpidl.cluster.jobs import SILENT, resubmit

    stopped = [status for status in statuses if status.stopped]
    if job and not stopped and any(status.state is SILENT for status in statuses):
        what = f"the state of the job is unknown: {SILENT.detail}"
        raise ConfigError(what, option="--continue", remedy="try again later; it may still run")
    if job is None or not stopped:
        what = "a job ID or name is required" if job is None else "the job has not stopped early"
        raise ConfigError(what, option="--continue", remedy="see 'mpidl jobs'")
    numbers = [resubmit(status) for status in stopped]
    print(f"submitted: job {', '.join(numbers)}", file=sys.stderr)
    return numbers


def describe(status: Status) -> str:
    """Format a job's status, with its failure reason and resume command if there are any."""
    progress = status.progress
    epochs = f", epoch {progress.epochs}/{progress.total}" if progress.total else ""
    metric = f", {progress.metric}" if progress.metric else ""
    detail = f" ({status.state.detail})" if status.state.detail else ""
    known = f"step {progress.step:,}{epochs}{metric}; {status.folder}"
    lines = [
        f"{status.job:<10} {status.name:<16} {status.state.phase}{detail}: "
        f"{known if status.folder else f'log: {status.log}'}"
    ]
    lines += [f"{'':<10} reason: {status.reason} (log: {status.log})"] if status.reason else []
    lines += [f"{'':<10} {line}" for line in _findings(status)]
    lines += [f"{'':<10} job {status.later} resumed it"] if status.later else []
    lines += [f"{'':<10} -> mpidl jobs {status.job} --continue"] if status.stopped else []
    return "\n".join(lines)
