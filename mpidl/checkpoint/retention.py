"""Checkpoint directories: naming, finding, retention, and the optimal checkpoint interval."""

from __future__ import annotations

import math
import os
import re
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

from mpidl.base.files import meant, partial_path, replace_path, sync
from mpidl.base.files.outages import (
    ignoring_outages,
    retrying,
)
from mpidl.base.log import logger, route_messages
from mpidl.base.messages import MessageText, Option
from mpidl.checkpoint.file.arrays import read_checkpoint
from mpidl.checkpoint.file.format import BEST, Checkpoint, DamagedCheckpoint, UntrustedCheckpoint
from mpidl.checkpoint.file.reader import frozen_files, read_best_score, read_step, try_read_meta
from mpidl.checkpoint.snapshot.pieces import Snapshot
from mpidl.errors import CheckpointError, outage_code
from mpidl.storage import signature_path

SCHEDULED_BEST = "best-scheduled.h5"  # see `link_final_as_best`
PROVISIONAL = ".provisional"  # exists from a checkpoint before the first validation to the next
PENDING = ".pending-"  # in the name of a file that awaits its commit; see companions.py
_NAME = re.compile(r"step-(\d{8,})\.h5")


def checkpoint_path(folder: Path, step: int) -> Path:
    """Return the path of the checkpoint after `step` steps."""
    return folder / f"step-{step:08d}.h5"


def step_in_name(path: Path | str) -> int:
    """Return the step in a checkpoint's file name, or -1 if the name has another form."""
    match = _NAME.fullmatch(Path(path).name)
    return int(match.group(1)) if match else -1


@retrying
def list_checkpoints(folder: Path) -> list[Path]:
    """Return the checkpoints in `folder`, newest first, excluding best.h5.

    Raises:
        OSError: The folder cannot be read.
    """
    try:
        names = [entry.name for entry in os.scandir(folder)]
    except FileNotFoundError:
        return []
    matching = [name for name in names if _NAME.fullmatch(name)]
    return [folder / name for name in sorted(matching, key=step_in_name, reverse=True)]


def find(path: Path) -> Path:
    """Resolve a path to a checkpoint file.

    Args:
        path: A checkpoint, or a run directory, which resolves to best.h5 or else the newest
            checkpoint.

    Raises:
        CheckpointError: There is no checkpoint, or the run's best model is lost.
    """
    if path.is_file():
        return path
    folder = path / "checkpoints" if (path / "checkpoints").is_dir() else path
    # A job may have been killed between a commit in the parent folder and the renaming here.
    committed = [
        file
        for file in sorted(folder.glob(f"step-*{PENDING}*.h5"), reverse=True)
        if (name := f"{file.name.partition(PENDING)[0]}.h5")
        if (folder / ".." / name).exists() and not (folder / name).exists()
    ]
    if (folder / BEST).is_file():
        return folder / BEST
    for newest in filter(Path.is_file, [*committed, *list_checkpoints(folder)]):
        if (meta := try_read_meta(newest)) and meta.has_better_model:
            raise CheckpointError(
                "is missing, perhaps after a purge of old files, and it had the run's best model",
                file=folder / BEST,
                remedy=f"restore that file, or name the newest checkpoint instead: {newest}",
            )
        return newest
    raise CheckpointError(
        f"no checkpoint found{'' if path.exists() else ': there is no such path'}",
        file=path,
        remedy=meant(path) or "name a .h5 checkpoint or the output folder of a run",
    )


def warn_if_best_is_lost(checkpoint: Path, best_score: float | None) -> bool:
    """Log a warning if a run had a best.h5 that no longer exists, and return whether it had.

    Args:
        checkpoint: Another checkpoint of the run, whose metadata has `best_score`.
    """
    best = checkpoint.with_name(BEST)
    with ignoring_outages():
        if best_score is not None and not best.exists():
            logger.warning(
                f"{best} is missing, perhaps after a purge of old files: the newest checkpoint may "
                "not be the best model"
            )
            return True
    return False


def retain(path: Path, *, keep: int, every: int = 0, best: bool = False) -> None:
    """Delete old checkpoints after a new one has been written. best.h5 is always kept.

    Args:
        path: The new checkpoint.
        keep: Number of newest checkpoints to keep.
        every: Also keep the checkpoints whose step is a multiple of this. 0 disables it.
        best: Link the new checkpoint as best.h5.
    """
    path.with_name(PROVISIONAL).unlink(missing_ok=True)
    if best:
        link_best(path)
        sync(path.parent)
    for old in list_checkpoints(path.parent)[keep:]:
        if not every or step_in_name(old) % every:
            old.unlink(missing_ok=True)
            signature_path(old).unlink(missing_ok=True)


def is_only_provisional(folder: Path) -> bool:
    """Return whether the only checkpoint belongs to a job that ended before its first result."""
    return (folder / PROVISIONAL).exists() and len(list_checkpoints(folder)) == 1


def link_best(path: Path) -> None:
    """Link a checkpoint as best.h5."""
    _link(path, path.with_name(BEST))


def link_final_as_best(path: Path) -> None:
    """Link as best.h5 the last checkpoint of a run that has ended between two validations.

    A longer run would not have evaluated that step, so the previous best.h5 is kept for a resume.
    """
    best = path.with_name(BEST)
    scheduled = path.with_name(SCHEDULED_BEST)
    if best.is_file() and not (scheduled.exists() or best.samefile(path)):
        _link(best, scheduled)
    if not (best.is_file() and best.samefile(path)):
        link_best(path)
    with ignoring_outages():  # after a power loss, a resume would link it again
        sync(path.parent)


def restore_scheduled_best(folder: Path, step: int) -> None:
    """Undo `link_final_as_best` for a run that resumes at `step`."""
    best = folder / BEST
    scheduled = folder / SCHEDULED_BEST
    if read_step(scheduled) > step:
        _set_aside(scheduled, step)
    elif scheduled.is_file():
        rename_checkpoint(scheduled, best)
        scheduled.unlink(missing_ok=True)  # renaming does nothing if both are links to one file
    elif read_step(best) == step and read_best_score(folder) is None:
        best.unlink()
        signature_path(best).unlink(missing_ok=True)


def _link(path: Path, name: Path) -> None:
    """Hard-link a checkpoint atomically, or copy it if the file system has no hard links."""
    if (signature := signature_path(path)).is_file():
        sync(shutil.copyfile(signature, signature_path(name)))  # each may be signed anew
    partial = partial_path(name)
    partial.unlink(missing_ok=True)
    try:
        os.link(path, partial)
    except OSError as error:
        if outage_code(error):
            raise
        sync(shutil.copyfile(path, partial))
    replace_path(partial, name)
    partial.unlink(missing_ok=True)  # renaming does nothing if both are links to one file


T = TypeVar("T", Checkpoint, Snapshot)


def load_latest(folder: Path, warn: Callable[[str], None]) -> Checkpoint:
    """Load the newest intact checkpoint; see `newest_intact`."""
    with route_messages(warn):
        return newest_intact(folder, list_checkpoints(folder), read_checkpoint)[1]


def newest_intact(folder: Path, paths: Sequence[Path], load: Callable[[Path], T]) -> tuple[Path, T]:
    """Load the newest checkpoint that is intact and passes the signature check.

    A corrupt or unsigned checkpoint (a job can be killed before it signs) is skipped with a warning
    about the lost steps. A checkpoint that is only unreadable now (locked, no permission, an I/O
    error, a newer format) raises instead, because skipping it would silently discard work.

    Args:
        folder: The checkpoint directory.
        paths: The candidates, newest first.
        load: Loads and verifies one checkpoint.

    Returns:
        The path, and the result of `load`.

    Raises:
        CheckpointError: No checkpoint is usable, or one is currently unreadable.
    """
    newest_damaged: Path | None = None
    remedy: str = MessageText("train without ", Option("--resume"))
    if not paths and (folder / BEST).exists():
        best = Option("--resume-from", str(folder / BEST))
        remedy = MessageText("use the best one: ", best, " instead of ", Option("--resume"))
    for path in paths:
        try:
            loaded = load(path)
            if loaded.meta.step != step_in_name(path):  # a former state under a newer name
                what = f"it was renamed: it holds step {loaded.meta.step}, not the step in its name"
                raise DamagedCheckpoint(what, file=path, remedy="restore the original file name")
        except (DamagedCheckpoint, UntrustedCheckpoint) as error:
            logger.status(f"WARNING: passing over {error.where}: {error.what}")
            newest_damaged = newest_damaged or path
            if isinstance(
                error, UntrustedCheckpoint
            ):  # it may only lack a new signature after a rewrap
                remedy = error.remedy
            continue
        if newest_damaged:
            lost = step_in_name(newest_damaged) - loaded.meta.step
            logger.status(
                f"WARNING: {lost} step(s) are lost: the newest intact checkpoint is from step "
                f"{loaded.meta.step}"
            )
        return path, loaded
    raise CheckpointError("no usable checkpoint found", file=folder, remedy=remedy, agreed=True)


def set_aside_later(folder: Path, loaded: Path, step: int) -> list[Path]:
    """Rename the checkpoints that are newer than the resumed step to *.superseded.

    They are corrupt or belong to an abandoned branch of the run. Left in place, they would count as
    the newest, and `retain` would delete the new checkpoints instead. A later best.h5 is renamed
    too, because a worse one could overwrite it.

    Args:
        folder: The checkpoint directory.
        loaded: The file that the run resumes from.
    """
    later = [
        path for path in list_checkpoints(folder) if step_in_name(path) > step and path != loaded
    ]
    if folder / BEST != loaded and read_step(folder / BEST) > step:
        later.append(folder / BEST)
    for path in later:
        _set_aside(path, step)
    return later


def rename_checkpoint(path: Path, name: Path) -> None:
    """Rename a checkpoint, and its signature with it."""
    replace_path(path, name)
    if (signature := signature_path(path)).is_file():
        signature.replace(signature_path(name))


def _set_aside(path: Path, step: int) -> None:
    aside = path.with_name(path.name + ".superseded")
    number = 1
    while aside.exists():  # from an earlier abandoned branch
        number += 1
        aside = path.with_name(f"{path.name}.superseded-{number}")
    rename_checkpoint(path, aside)
    logger.status(f"keeping {path.name} as {aside.name}: the run resumes at step {step}")


def adopt(folder: Path, loaded: Path, step: int) -> Path:
    """Link the file that a run resumes from into its checkpoint directory; return the new path.

    The run may resume from best.h5, a *.bad file or a file in another directory. Without the link,
    the next job would not find that file if this job crashed before its first save.

    Args:
        folder: The checkpoint directory.
        loaded: The file that the run resumes from.
    """
    target = checkpoint_path(folder, step)
    if target.exists() and target.samefile(loaded):
        return target
    folder.mkdir(parents=True, exist_ok=True)
    if target.exists():
        _set_aside(target, step)
    for file in frozen_files(loaded):
        if not (folder / file.name).exists() or not file.samefile(folder / file.name):
            _link(file, folder / file.name)
    _link(loaded, target)
    return target


def best_interval(cost: float, between_failures: float) -> float:
    """Return the checkpoint interval in seconds that minimizes the expected lost time.

    Daly (2006), "A higher order estimate of the optimum checkpoint interval for restart dumps",
    equation 37, which refines the square root of Young (1974).

    Args:
        cost: Time that the run loses for each checkpoint, in seconds.
        between_failures: Mean time between failures of the job, in seconds.
    """
    if cost >= 2 * between_failures:
        return between_failures
    ratio = cost / (2 * between_failures)
    young = math.sqrt(2 * cost * between_failures)
    return young * (1 + math.sqrt(ratio) / 3 + ratio / 9) - cost
