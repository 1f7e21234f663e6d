"""Stores the job script and a JSON record for each `mpidl submit` call."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from mpidl.base.environment import JOBS
from mpidl.base.files import sharedfs, write_file
from mpidl.base.files.decoding import decode_json
from mpidl.base.log import logger
from mpidl.errors import UNDECODABLE, DataError
from mpidl.launch.supervisor.notes import JobNotes
from mpidl.migrations.stamps import FormatStamp, add_version, check_version

if TYPE_CHECKING:
    from mpidl.cluster.schedulers import Scheduler

LONGEST = 1 << 20  # bytes of a record
SERVE = "serve"
BATCH_COMMANDS = ("predict", "generate", "evaluate", SERVE)  # submitted like a Python script


class Submission(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Record of one `mpidl submit` call.

    Attributes:
        config: Path of the run configuration or Python script.
        outputs: Output folder of the run, or of each array task. Empty for a Python script.
        tasks: Number of array tasks; 0 if the job is not an array.
        folder: Working directory at submission, against which relative paths are resolved.
        submitted: Submission time in seconds since 1970.
        arguments: Arguments of the Python script, with hashes in place of secrets.
        state: The path prefix of the files that the job writes, in its run directory. If it is
            empty, they are beside `script`.
        mpidl: The format version, and the release that wrote the record.
    """

    name: str
    scheduler: str
    config: str
    outputs: tuple[str, ...]
    tasks: int
    folder: str
    script: str
    submitted: float
    arguments: tuple[str, ...] = ()
    state: str = ""
    mpidl: FormatStamp = FormatStamp()

    @property
    def is_program(self) -> bool:
        """Whether the job runs a Python script rather than a TOML configuration."""
        return not self.outputs

    def run_folder(self, task: str) -> Path:
        """Return the output folder of an array task, or of the run if `task` is empty."""
        output = Path(self.folder) / self.outputs[int(task or 0)]
        return output / f"task-{task}" if task else output

    def run_folders(self) -> set[Path]:
        """Return the output folders of all tasks; none are known for a Python script."""
        return set() if self.is_program else {self.run_folder(task) for task in self.all_tasks()}

    def all_tasks(self) -> list[str]:
        """Return the array indices as strings, or [""] if the job is not an array."""
        return [str(task) for task in range(self.tasks)] or [""]

    def notes(self, task: str) -> JobNotes:
        """Return the notes of an array task, or of the job if `task` is empty."""
        return JobNotes(f"{self.state or self.script}{task and f'.{task}'}")

    def numbers(self) -> list[tuple[str, str]]:
        """Return (job ID, array task) for each scheduler job of this submission, oldest first.

        The task is "" if the job covers all tasks. A job that resubmits itself adds an entry.
        """
        prefixes = self.script, self.state
        text = "".join(JobNotes(prefix).read("jobs") or "" for prefix in prefixes)
        rows = [line.split() for line in text.splitlines() if line.strip()]
        return [(words[0], words[1] if len(words) > 1 else "") for words in rows]

    def collect_numbers(self) -> None:
        """Move the IDs that the jobs have noted to the script's list, so that later ones follow."""
        notes = JobNotes(self.state)
        for line in (notes.read("jobs") or "").splitlines():
            add_number(self.script, line)
        notes.remove("jobs")

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the scheduler may have accepted a job without returning its ID."""
        prefixes = self.script, self.state
        return any(JobNotes(prefix).read("unconfirmed") is not None for prefix in prefixes)

    def adopt_jobs(self, scheduler: Scheduler) -> list[str]:
        """Record the jobs of this script that only the scheduler knows, and return their IDs.

        Raises:
            PlatformError: The scheduler does not list its jobs.
        """
        listed = [scheduler.split(job) for job in scheduler.find_jobs(self.script)]
        known = {job for job, _ in self.numbers()}
        new = [(job, task) for job, task in listed if job not in known]
        last_list = self.state if JobNotes(self.state).read("jobs") else self.script
        for job, task in new:
            add_number(last_list, job, task)
        return [job for job, _ in new]

    def jobs(self, task: str) -> list[str]:
        """Return the IDs of the scheduler jobs that run the array task `task`."""
        return [job for job, only in self.numbers() if only in ("", task)]


def jobs_file(script: str) -> Path:
    """Return the path of the file that lists a script's job IDs."""
    return Path(f"{script}.jobs")


def records_folder() -> Path:
    """Return the folder that holds the records (MPIDL_JOBS)."""
    return Path(JOBS.value).expanduser().absolute()


def new_script_path(name: str) -> Path:
    """Return an unused path for a job script."""
    folder = records_folder()
    stamp = sharedfs.next_stamp(path.name for path in folder.glob("*.sh"))
    paths = (
        folder / f"{stamp}-{name}{more}.sh" for more in ("", *(f"-{n}" for n in range(2, 999)))
    )
    return next(path for path in paths if not path.exists())


def save_script(submission: Submission, text: str) -> None:
    """Write a submission's job script and JSON record. Call it before submitting the job."""
    script = Path(submission.script)
    script.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_file(script, text.encode(), mode=0o700)
    encoded = msgspec.json.format(msgspec.json.encode(add_version(submission)), indent=1)
    write_file(script.with_suffix(".json"), encoded + b"\n")


def add_number(script: str, number: str, task: str = "") -> None:
    """Append a job ID to the script's list of jobs."""
    with open(jobs_file(script), "a") as file:
        file.write(f"{number} {task}".rstrip() + "\n")


def forget(submission: Submission) -> None:
    """Delete the files of a submission that the scheduler rejected."""
    script = Path(submission.script)
    for path in (script, script.with_suffix(".json"), jobs_file(submission.script)):
        path.unlink(missing_ok=True)
    JobNotes(submission.script).remove("cluster")
    submission.notes("").remove("code")


def load_records() -> Iterator[Submission]:
    """Yield all submissions, newest first. Corrupt and newer records are logged and skipped."""
    for path in sorted(records_folder().glob("*.json"), reverse=True):
        try:
            with open(path, "rb") as file:
                raw = file.read(LONGEST)
            check_version(raw, "job record", path)
            yield decode_json(raw, Submission)
        except DataError as error:
            logger.notice(f"{path} is skipped: {error.what}; {error.remedy}")
        except (OSError, *UNDECODABLE) as error:
            logger.notice(f"{path} is not a record of a job: {error}")


def job_name(config: str) -> str:
    """Return a job name for a configuration file, using characters that all schedulers accept."""
    plain = re.sub(r"[^A-Za-z0-9_-]+", "-", Path(config).stem).strip("-")[:40]
    return plain if plain[:1].isalpha() else f"run-{plain}".rstrip("-")
