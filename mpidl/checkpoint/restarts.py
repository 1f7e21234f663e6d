"""Counts the failed restarts from a checkpoint, to skip it in favor of an older one.

A checkpoint with valid checksums can contain a state that crashes the first steps after it. A run
that makes no progress from any checkpoint is stopped by `mpidl.checkpoint.attempts`.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from mpidl.base.files import write_file
from mpidl.base.files.decoding import decode_json
from mpidl.base.files.outages import (
    ignoring_outages,
    retry_io,
)
from mpidl.base.log import logger
from mpidl.checkpoint.retention import list_checkpoints, rename_checkpoint
from mpidl.errors import UNDECODABLE

NAME = "restarts.json"  # in the checkpoint directory
MAX_FAILED_RESTARTS = 3  # from one checkpoint, after which it is skipped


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
    with ignoring_outages():
        retry_io(lambda: (folder / NAME).unlink(missing_ok=True), is_brief=True)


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
