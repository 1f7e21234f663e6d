"""Detects crash loops: counts restarts without progress, to skip a checkpoint or to stop.

Some crashes recur at the same step, and a checkpoint with valid checksums can contain the state
that causes them. These counts also protect runs that a user's own batch script restarts.

In a submitted job, `note_saved` records the latest checkpoint in the file `MPIDL_SAVED`, in which
the supervisor (`mpidl.cluster.allocation`) sees the job's progress.
"""

from __future__ import annotations

import re
import shlex
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from mpidl.base.environment import SAVED
from mpidl.base.files import sharedfs, write_file
from mpidl.base.files.decoding import decode_json
from mpidl.base.files.outages import (
    ignoring_outages,
    retry_io,
)
from mpidl.base.log import logger
from mpidl.checkpoint.retention import list_checkpoints, rename_checkpoint, step_in_name
from mpidl.errors import UNDECODABLE, CheckpointError


@dataclass(frozen=True)
class Saved:
    """A checkpoint that a script has saved after `step` steps."""

    step: int
    path: Path

    @property
    def place(self) -> Path:
        """The path that identifies the run: the folder of a step-N.h5 file, else the file."""
        return self.path.parent if step_in_name(self.path) >= 0 else self.path


def note_saved(path: Path, step: int) -> None:
    """Record a new checkpoint in the file `$MPIDL_SAVED`, unless a later step is recorded."""
    if not SAVED.value:
        return
    noted, new = read_saved(Path(SAVED.value)), Saved(step, path.absolute())
    if noted is None or noted.place != new.place or noted.step < new.step:
        with suppress(OSError):  # the checkpoint is there all the same
            write_file(SAVED.value, f"{new.step} {new.path}\n".encode())


def note_resumable() -> None:
    """In a submitted job, record that a restart would resume, even before the first checkpoint."""
    if SAVED.value:
        from mpidl.launch.supervisor.notes import JobNotes

        notes = JobNotes.of_this_job()
        notes.write("resumes", notes.read("resumes") or "")


def read_saved(file: Path) -> Saved | None:
    """Return the checkpoint recorded in a file, or None if there is none."""
    try:
        text = sharedfs.read_current(file).decode(errors="replace")
    except OSError:
        return None
    match = re.fullmatch(r"(\d{1,18}) (\S.*)", text.strip())
    return Saved(int(match[1]), Path(match[2])) if match else None


MAX_JOBS = 5  # jobs in a row
ATTEMPTS = "attempts.json"

MAX_FAILED_RESTARTS = 3  # restarts that fail
NAME = "restarts.json"


class Restarts(msgspec.Struct, frozen=True):
    """Counts how often a job resumed from one checkpoint and then failed in its first steps.

    Attributes:
        file: Name of the checkpoint.
    """

    file: str = ""
    count: int = 0


def read_restarts(folder: Path) -> Restarts:
    """Return the restart count of a checkpoint directory; zero if it is unreadable."""
    try:
        return decode_json((folder / NAME).read_bytes(), Restarts)
    except (OSError, *UNDECODABLE):
        return Restarts()


def note_restart(path: Path) -> None:
    """Count a restart from a checkpoint."""
    before = read_restarts(path.parent)
    count = before.count + 1 if before.file == path.name else 1
    with ignoring_outages():
        write_file(path.parent / NAME, msgspec.json.encode(Restarts(path.name, count)))


def forget_restarts(folder: Path) -> None:
    """Reset the count of failed restarts after the run has made progress."""
    _remove_count(folder / NAME)


def _remove_count(path: Path) -> None:
    with ignoring_outages():
        retry_io(lambda: path.unlink(missing_ok=True), is_brief=True)


def give_up_bad(folder: Path) -> None:
    """Rename the newest checkpoint to *.bad if resuming from it keeps failing and older exist."""
    noted, paths = read_restarts(folder), list_checkpoints(folder)
    if len(paths) < 2 or noted.file != paths[0].name or noted.count < MAX_FAILED_RESTARTS:
        return
    bad = paths[0].with_name(paths[0].name + ".bad")
    rename_checkpoint(paths[0], bad)
    forget_restarts(folder)
    logger.status(
        f"WARNING: {noted.count} restarts from {paths[0].name} have failed in their first steps: "
        f"passing over it; to try it once more, use --resume-from {bad}"
    )


def name_in_memory(step: int) -> str:
    """Return the name under which restarts from an in-memory snapshot are counted."""
    return f"step {step} in memory"


def bad_in_memory(folder: Path) -> int:
    """Return the step of an in-memory snapshot from which resuming keeps failing, or -1."""
    noted = read_restarts(folder)
    step = noted.file.removeprefix("step ").removesuffix(" in memory")
    if (
        noted.count < MAX_FAILED_RESTARTS
        or not step.isdecimal()
        or noted.file != name_in_memory(int(step))
    ):
        return -1
    logger.status(
        f"WARNING: {noted.count} restarts from {noted.file} have failed: continuing from a file"
    )
    return int(step)


class Attempts(msgspec.Struct, frozen=True):
    """The number of consecutive jobs that crashed without making progress.

    Attributes:
        step: The highest step that a job has resumed from; -1 for a start from scratch.
        count: Jobs that did not end cleanly, counting from the first that resumed at `step`.
    """

    step: int = -2
    count: int = 0


def read_attempts(folder: Path) -> Attempts:
    """Return the attempt count of a checkpoint directory; zero if it is unreadable."""
    try:
        return decode_json((folder / ATTEMPTS).read_bytes(), Attempts)
    except (OSError, *UNDECODABLE):
        return Attempts()


def note_attempt(folder: Path, step: int) -> None:
    """Count a job that resumes from `step`, or starts from scratch (-1).

    Raises:
        CheckpointError: Too many consecutive jobs have made no progress.
    """
    note_resumable()
    before = read_attempts(folder)
    count = before.count + 1 if step <= before.step else 1
    if count > MAX_JOBS:
        reached = f"getting past step {step}" if step > 0 else "writing a first checkpoint"
        raise CheckpointError(
            f"the last {MAX_JOBS} jobs have all ended without {reached}",
            file=folder.parent,
            remedy=f"'mpidl why {shlex.quote(str(folder.parent))}' says why; "
            "fix the cause, then delete "
            f"{folder / ATTEMPTS}",
        )
    with ignoring_outages():
        folder.mkdir(parents=True, exist_ok=True)
        write_file(folder / ATTEMPTS, msgspec.json.encode(Attempts(max(step, before.step), count)))


def forget_attempts(folder: Path) -> None:
    """Reset the attempt count after a job has ended cleanly."""
    _remove_count(folder / ATTEMPTS)
