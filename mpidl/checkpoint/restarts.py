"""Counts starts of a run that led nowhere, so that somebody looks, or another checkpoint is taken.

A checkpoint with right checksums may have wrong contents: saved just before a crash that it brings
back. Batch scripts start a run again after a crash (mpidl/cluster/train.sh), and some crashes come
again at the same place.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from mpidl.checkpoint.retention import list_checkpoints, rename_checkpoint
from mpidl.errors import UNDECODABLE, CheckpointError
from mpidl.files import write_file
from mpidl.log import logger

MOST_JOBS = 5  # jobs in a row
ATTEMPTS = "attempts.json"

MOST = 3  # restarts that fail
NAME = "restarts.json"


class Restarts(msgspec.Struct, frozen=True):
    """Restarts that have not come far enough to prove the checkpoint.

    Attributes:
        file: Name of the checkpoint.
    """

    file: str = ""
    count: int = 0


def read_restarts(folder: Path) -> Restarts:
    """What is noted in a folder of checkpoints; nothing where that cannot be read."""
    try:
        return msgspec.json.decode((folder / NAME).read_bytes(), type=Restarts)
    except (OSError, *UNDECODABLE):
        return Restarts()


def note_restart(path: Path) -> None:
    """A run is about to go on from a checkpoint."""
    before = read_restarts(path.parent)
    count = before.count + 1 if before.file == path.name else 1
    write_file(path.parent / NAME, msgspec.json.encode(Restarts(path.name, count)))


def forget_restarts(folder: Path) -> None:
    """The run has gone on."""
    (folder / NAME).unlink(missing_ok=True)


def give_up_bad(folder: Path) -> None:
    """Rename the newest checkpoint if too many restarts from it have failed, and there is another.

    Args:
        folder: The folder of the checkpoints.
    """
    noted, found = read_restarts(folder), list_checkpoints(folder)
    if len(found) < 2 or noted.file != found[0].name or noted.count < MOST:
        return
    bad = found[0].with_name(found[0].name + ".bad")
    rename_checkpoint(found[0], bad)
    forget_restarts(folder)
    logger.status(
        f"WARNING: {noted.count} restarts from {found[0].name} have failed in their first steps: "
        f"passing over it; to try it once more, use --resume-from {bad}"
    )


def name_in_memory(step: int) -> str:
    """What a state in memory is called here."""
    return f"step {step} in memory"


def bad_in_memory(folder: Path) -> int:
    """The step of a state in memory from which too many restarts have failed; -1: there is none.

    Args:
        folder: The folder of the checkpoints.
    """
    noted = read_restarts(folder)
    step = noted.file.removeprefix("step ").removesuffix(" in memory")
    if noted.count < MOST or not step.isdecimal() or noted.file != name_in_memory(int(step)):
        return -1
    logger.status(
        f"WARNING: {noted.count} restarts from {noted.file} have failed: continuing from a file"
    )
    return int(step)


class Attempts(msgspec.Struct, frozen=True):
    """What is known of the last jobs.

    Attributes:
        step: From which the one that had come furthest began; -1: from scratch.
        count: Jobs since then that did not end in order, with that one.
    """

    step: int = -2
    count: int = 0


def read_attempts(folder: Path) -> Attempts:
    """What is noted in a folder of checkpoints; nothing where that cannot be read."""
    try:
        return msgspec.json.decode((folder / ATTEMPTS).read_bytes(), type=Attempts)
    except (OSError, *UNDECODABLE):
        return Attempts()


def note_attempt(folder: Path, step: int) -> None:
    """A job is about to go on from `step`, or from scratch (-1).

    Raises:
        CheckpointError: The last ones have all ended without coming further.
    """
    before = read_attempts(folder)
    count = before.count + 1 if step <= before.step else 1
    if count > MOST_JOBS:
        reached = f"further than step {step}" if step > 0 else "to a first checkpoint"
        raise CheckpointError(
            f"the last {MOST_JOBS} jobs have ended without coming {reached}",
            file=folder.parent,
            remedy=f"'mpidl why {folder.parent}' says why; then delete {folder / ATTEMPTS}",
        )
    folder.mkdir(parents=True, exist_ok=True)
    write_file(folder / ATTEMPTS, msgspec.json.encode(Attempts(max(step, before.step), count)))


def forget_attempts(folder: Path) -> None:
    """The job has ended in order."""
    (folder / ATTEMPTS).unlink(missing_ok=True)
