"""What was submitted: a script and a record for each call of `mpidl submit`, in one folder."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from mpidl.environment import JOBS
from mpidl.errors import UNDECODABLE
from mpidl.files import write_file
from mpidl.log import logger

LONGEST = 1 << 20  # bytes of a record


class Submission(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One call of `mpidl submit`.

    Attributes:
        config: The configuration of the run, or a Python script.
        outputs: Its output folder, that of each task of an array; none: a Python script chooses.
        tasks: Tasks of the array; 0: it is none.
        folder: The folder where it was submitted; relative paths start there.
        submitted: When, in seconds since 1970.
        arguments: Arguments of the Python script.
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

    @property
    def is_program(self) -> bool:
        """Whether it is a Python script, and not a run of a configuration."""
        return not self.outputs

    def run_folder(self, task: str) -> Path:
        """The output folder of a task; of the run, where there is none."""
        output = Path(self.folder) / self.outputs[int(task or 0)]
        return output / f"task-{task}" if task else output

    def run_folders(self) -> set[Path]:
        """The output folders of all tasks, as far as they are known before they begin."""
        return set() if self.is_program else {self.run_folder(task) for task in self.all_tasks()}

    def all_tasks(self) -> list[str]:
        """The numbers of its tasks; an empty one, where it is no array."""
        return [str(task) for task in range(self.tasks)] or [""]

    def notes(self, task: str, kind: str) -> Path:
        """A file that the job of a Python script leaves.

        Args:
            task: Number of the task, or nothing.
            kind: "saved": the path of its latest checkpoint; "status": its exit status.
        """
        return Path(f"{self.script}{task and f'.{task}'}.{kind}")

    def numbers(self) -> list[tuple[str, str]]:
        """The jobs that it became, in order: number, and the task that it is for, if it is one.

        Scripts add a line for each job that they submit themselves.
        """
        try:
            text = jobs_file(self.script).read_text(errors="replace")
        except OSError:
            return []
        found = [line.split() for line in text.splitlines() if line.strip()]
        return [(words[0], words[1] if len(words) > 1 else "") for words in found]

    def jobs(self, task: str) -> list[str]:
        """The numbers of the jobs that are for a task; of the run, where there is none."""
        return [job for job, only in self.numbers() if only in ("", task)]


def jobs_file(script: str) -> Path:
    """The file with the numbers of the jobs of a script."""
    return Path(f"{script}.jobs")


def records_folder() -> Path:
    """Where records are, see `MPIDL_JOBS`."""
    return Path(JOBS.value).expanduser().absolute()


def new_script_path(name: str) -> Path:
    """A path for a script that no other submission has."""
    stamp = time.strftime("%Y%m%d-%H%M%S")
    folder = records_folder()
    paths = (
        folder / f"{stamp}-{name}{more}.sh" for more in ("", *(f"-{n}" for n in range(2, 999)))
    )
    return next(path for path in paths if not path.exists())


def save_script(submission: Submission, text: str) -> None:
    """Write the script and the record of a submission, before its job may start."""
    script = Path(submission.script)
    script.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_file(script, text.encode())
    script.chmod(0o700)
    encoded = msgspec.json.format(msgspec.json.encode(submission), indent=1)
    write_file(script.with_suffix(".json"), encoded + b"\n")


def add_number(script: str, number: str, task: str = "") -> None:
    """Note the number of a job."""
    with open(jobs_file(script), "a") as file:
        file.write(f"{number} {task}".rstrip() + "\n")


def forget(submission: Submission) -> None:
    """Remove what belongs to a submission that was refused."""
    script = Path(submission.script)
    for path in (script, script.with_suffix(".json"), jobs_file(submission.script)):
        path.unlink(missing_ok=True)


def load_records() -> Iterator[Submission]:
    """All submissions, the newest first; damaged records are named and left out."""
    for path in sorted(records_folder().glob("*.json"), reverse=True):
        try:
            with open(path, "rb") as file:
                yield msgspec.json.decode(file.read(LONGEST), type=Submission)
        except (OSError, *UNDECODABLE) as error:
            logger.notice(f"{path} is not a record of a job: {error}")


def job_name(config: str) -> str:
    """A name for the job of a configuration that every batch system takes."""
    plain = re.sub(r"[^A-Za-z0-9_-]+", "-", Path(config).stem).strip("-")[:40]
    return plain if plain[:1].isalpha() else f"run-{plain}".rstrip("-")
