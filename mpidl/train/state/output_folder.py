"""Prepares the output directory for a new run, without losing an earlier run by accident."""

from __future__ import annotations

import stat
from contextlib import suppress
from itertools import count
from pathlib import Path

from mpidl import checkpoint as ckpt
from mpidl.base.files import remove_tree
from mpidl.base.log import logger
from mpidl.base.messages import MessageText, Option, SettingName
from mpidl.checkpoint.file import frozen
from mpidl.checkpoint.retention import (
    PROVISIONAL,
    SCHEDULED_BEST,
    is_only_provisional,
)
from mpidl.errors import ConfigError
from mpidl.report.stored import RESULT_FILES
from mpidl.train.observers.metrics import METRICS


def prepare_folder(output: Path, overwrite: bool) -> None:
    """Prepare the output directory for a new run. Not collective.

    Args:
        overwrite: Delete the files of an earlier run.

    Raises:
        ConfigError: The directory has checkpoints of an earlier run, and `overwrite` is False.
    """
    folder = output / "checkpoints"
    existing = ckpt.list_checkpoints(folder)
    for pattern in (ckpt.BEST, SCHEDULED_BEST, "*.superseded*", "*.bad*"):
        existing += sorted(folder.glob(pattern))
    if len(existing) == 1 and not overwrite and is_only_provisional(folder):
        _keep_provisional(existing.pop())
    if existing and not overwrite:
        newest = ckpt.step_in_name(existing[0]) >= 0
        resume = Option("--resume") if newest else Option("--resume-from", str(existing[0]))
        raise ConfigError(
            "this directory already holds the checkpoints of an earlier run",
            file=output,
            remedy=MessageText(
                "resume it with ",
                resume,
                ", delete them with ",
                Option("--overwrite"),
                ", or choose another ",
                SettingName("train.output"),
            ),
        )
    if not overwrite:
        _keep_metrics(output)
    _keep_private(folder, existing)
    patterns = ("*.partial", "*.h5.sig", frozen.PATTERN, ckpt.RESTARTS, PROVISIONAL)
    old = (path for pattern in patterns for path in folder.glob(pattern))
    results = [output / name for name in (METRICS, *RESULT_FILES) if (output / name).exists()]
    _keep_private(output, results)
    for path in (*existing, *old, *results):
        path.unlink(missing_ok=True)
    if existing:  # a new run, also for the trackers
        remove_tree(output / "trackers")
    if overwrite:
        ckpt.forget_attempts(folder)
    for path in (output / "tensorboard").glob("events.*"):
        path.unlink()
    folder.mkdir(parents=True, exist_ok=True)


def _keep_private(folder: Path, files: list[Path]) -> None:
    """Close a folder to those who could not read the files that a new run writes again."""
    for readable, access in (stat.S_IRGRP, stat.S_IRWXG), (stat.S_IROTH, stat.S_IRWXO):
        with suppress(PermissionError, FileNotFoundError):
            if not all(path.stat().st_mode & readable for path in files):
                folder.chmod(folder.stat().st_mode & ~access)


def _keep_provisional(checkpoint: Path) -> None:
    """Move aside the checkpoint of a job that has ended before its first result, and warn."""
    folder = checkpoint.parent
    target = _find_free_name(folder.with_name("interrupted"))
    target.mkdir()
    for path in (checkpoint, *folder.glob("*.h5.sig"), *folder.glob(frozen.PATTERN)):
        path.replace(target / path.name)
    logger.warning(
        "starting a new run; the earlier job has ended before its first result, and "
        f"--resume-from {target / checkpoint.name} continues it"
    )


def _find_free_name(path: Path) -> Path:
    names = (path.with_stem(f"{path.stem}-{number}") for number in count(1))
    return next(name for name in names if not name.exists())


def _keep_metrics(output: Path) -> None:
    """Rename the metrics of an earlier job that has left no checkpoint, and log a warning."""
    path = output / METRICS
    if not (path.is_file() and path.stat().st_size):
        return
    kept = path.rename(_find_free_name(path))
    logger.warning(
        f"{output} has no checkpoint, so the run starts over at step 0. An earlier job has ended "
        f"before it saved, or its checkpoints were deleted; its metrics are kept as {kept.name}"
    )
