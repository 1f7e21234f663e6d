"""What became of the jobs of `mpidl submit`, and the command to go on where one has stopped."""

from __future__ import annotations

import sys
from dataclasses import asdict
from itertools import islice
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
        job: Only the job or task of this number, or of a name.
        resume: Submit again what has stopped before its end, from the latest checkpoint.
        all: List not only the 10 latest submissions.
    """

    DUTY = NOTHING

    job: Annotated[str | None, Positional()] = None
    resume: Annotated[bool, Flag("--continue")] = False
    all: bool = False

    def run(self) -> JsonObject:
        """List; needs no MPI."""
        from mpidl.cluster.jobs import find_statuses
        from mpidl.cluster.records import load_records

        check_alone("mpidl jobs")
        records = [
            record for record in load_records() if self.job is None or is_meant(self.job, record)
        ]
        if self.job is not None and not records:
            remedy = "'mpidl jobs --all' lists all jobs of 'mpidl submit'"
            raise ConfigError("there is no such job", where=self.job, remedy=remedy)
        most = None if self.all or self.job else SHOWN
        found = list(find_statuses(islice(records, most)))
        if self.job is not None:
            found = [one for one in found if is_task(self.job, one)] or found
        if self.resume:
            return {"jobs": _resume(found, self.job)}
        if not self.json:
            print("\n".join(map(describe, found)) or "no job was submitted with 'mpidl submit' yet")
        return {"jobs": [asdict(status) for status in found]}


def is_meant(word: str, record: Submission) -> bool:
    """Whether a record has the name or the job `word`, or the array of the task `word`."""
    from mpidl.cluster.schedulers import SCHEDULERS

    split = SCHEDULERS[record.scheduler]().split
    return word == record.name or split(word)[0] in [split(job)[0] for job, _ in record.numbers()]


def is_task(word: str, status: Status) -> bool:
    """Whether `word` is the number of this job, or of this task of an array."""
    from mpidl.cluster.schedulers import SCHEDULERS

    split = SCHEDULERS[status.scheduler]().split
    return split(word) == split(status.job)


def _resume(found: list[Status], job: str | None) -> list[str]:
    """Submit again what has stopped; the numbers of the new jobs.

    Raises:
        ConfigError: No job is named, or none of it has stopped.
    """
    from mpidl.cluster.jobs import resubmit

    stopped = [status for status in found if status.stopped]
    if job is None or not stopped:
        what = "no job is named" if job is None else "nothing of it has stopped before its end"
        raise ConfigError(what, option="--continue", remedy="see 'mpidl jobs'")
    numbers = [resubmit(status) for status in stopped]
    print(f"submitted: job {', '.join(numbers)}", file=sys.stderr)
    return numbers


def describe(status: Status) -> str:
    """One line, and more where somebody has something to do."""
    progress = status.progress
    epochs = f", epoch {progress.epochs}/{progress.total}" if progress.total else ""
    metric = f", {progress.metric}" if progress.metric else ""
    detail = f" ({status.state.detail})" if status.state.detail else ""
    known = f"step {progress.step:,}{epochs}{metric}; {status.folder}"
    lines = [
        f"{status.job:<10} {status.name:<16} {status.state.phase}{detail}: "
        f"{known if status.folder else f'a script without checkpoints; log: {status.log}'}"
    ]
    lines += [f"{'':<10} reason: {status.reason} (log: {status.log})"] if status.reason else []
    lines += [f"{'':<10} job {status.later} went on from there"] if status.later else []
    lines += [f"{'':<10} -> mpidl jobs {status.job} --continue"] if status.stopped else []
    return "\n".join(lines)
