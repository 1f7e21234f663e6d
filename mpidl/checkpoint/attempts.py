"""Stops a crash loop: counts the consecutive jobs of a run that end without progress.

Some crashes recur at the same step. The count is stored with the checkpoints, so it also protects
runs that a user's own batch script restarts.
"""

from __future__ import annotations

import shlex
from pathlib import Path

import msgspec

from mpidl.base.files import write_file
from mpidl.base.files.decoding import decode_json
from mpidl.base.files.outages import (
    ignoring_outages,
    retry_io,
)
from mpidl.checkpoint.job_progress import note_resumable
from mpidl.errors import UNDECODABLE, CheckpointError

ATTEMPTS = "attempts.json"  # in the checkpoint directory
MAX_JOBS = 5  # consecutive jobs without progress, after which the next one raises an error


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
    with ignoring_outages():
        retry_io(lambda: (folder / ATTEMPTS).unlink(missing_ok=True), is_brief=True)
