"""How often to save, and which checkpoints a folder holds: finding, keeping, setting aside."""

from __future__ import annotations

import math
import os
import re
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol, TypeVar

from mpidl.checkpoint.file.format import BEST, Checkpoint, DamagedCheckpoint, Meta, NotAdmitted
from mpidl.checkpoint.file.reader import frozen_files, read_checkpoint, read_step
from mpidl.errors import CheckpointError
from mpidl.files import meant, partial_path, sync
from mpidl.log import logger, route_messages
from mpidl.messages import MessageText, Option
from mpidl.storage import signature_path

_NAME = re.compile(r"step-(\d{8,})\.h5")


def checkpoint_path(folder: Path, step: int) -> Path:
    """The file of the checkpoint after `step` steps."""
    return folder / f"step-{step:08d}.h5"


def step_in_name(path: Path | str) -> int:
    """The step of a checkpoint by its file name; -1 if that is not one."""
    match = _NAME.fullmatch(Path(path).name)
    return int(match.group(1)) if match else -1


def list_checkpoints(folder: Path) -> list[Path]:
    """The checkpoints in `folder`, newest first; best.h5 is not among them.

    Raises:
        OSError: The folder cannot be read.
    """
    try:
        names = [entry.name for entry in os.scandir(folder)]
    except FileNotFoundError:
        return []
    found = [name for name in names if _NAME.fullmatch(name)]
    return [folder / name for name in sorted(found, key=step_in_name, reverse=True)]


def find(path: Path) -> Path:
    """The checkpoint file that `path` means.

    Args:
        path: A checkpoint, or the output folder of a run: its best, else its latest checkpoint.
    """
    if path.is_file():
        return path
    folder = path / "checkpoints" if (path / "checkpoints").is_dir() else path
    candidates = [folder / BEST, *list_checkpoints(folder)]
    for candidate in candidates:
        if candidate.is_file():
            return candidate
    raise CheckpointError(
        f"no checkpoint found{'' if path.exists() else ': there is no such path'}",
        file=path,
        remedy=meant(path) or "name a .h5 checkpoint or the output folder of a run",
    )


def retain(path: Path, *, keep: int, every: int = 0, best: bool = False) -> None:
    """Delete what a new checkpoint makes needless.

    Args:
        path: The new one.
        keep: How many of the newest ones stay.
        every: Those after a multiple of so many steps stay too; 0: they do not.
        best: Whether best.h5, which always stays, becomes the new one.
    """
    if best:
        link_best(path)
        sync(path.parent)
    for old in list_checkpoints(path.parent)[keep:]:
        if not every or step_in_name(old) % every:
            old.unlink(missing_ok=True)
            signature_path(old).unlink(missing_ok=True)


def link_best(path: Path) -> None:
    """Give a checkpoint the second name best.h5."""
    _link(path, path.with_name(BEST))


def keep_former(path: Path) -> None:
    """Give a checkpoint of an earlier release a second name, which `retain` leaves alone.

    That release can go on from there.
    """
    name = path.with_name(f"{path.name}.former")
    if not name.exists():
        _link(path, name)


def _link(path: Path, name: Path) -> None:
    """Give a checkpoint a second name; a copy where the file system has no hard links."""
    if (signature := signature_path(path)).is_file():
        shutil.copyfile(signature, signature_path(name))  # each may be signed anew
    partial = partial_path(name)
    partial.unlink(missing_ok=True)
    try:
        os.link(path, partial)
    except OSError:
        shutil.copyfile(path, partial)
    partial.replace(name)


class HasMeta(Protocol):
    """Something loaded from a checkpoint."""

    @property
    def meta(self) -> Meta:
        """The metadata."""


T = TypeVar("T", bound=HasMeta)


def load_latest(folder: Path, warn: Callable[[str], None]) -> Checkpoint:
    """The newest checkpoint that is intact, as `newest_intact` chooses."""
    with route_messages(warn):
        return newest_intact(folder, list_checkpoints(folder), read_checkpoint)[1]


def newest_intact(folder: Path, paths: Sequence[Path], load: Callable[[Path], T]) -> tuple[Path, T]:
    """The newest checkpoint that is intact, and that is let in.

    A damaged one is passed over, with a warning that says how many steps are lost; so is one that
    is not signed where it has to be, as a job leaves it that was killed before it could. One that
    cannot be read now (locked, no permission, an I/O error, a newer format) is not: an earlier one
    would silently throw work away.

    Args:
        folder: The folder of the checkpoints.
        paths: They, newest first.
        load: Loads and verifies one.

    Returns:
        The file, and what was loaded.

    Raises:
        CheckpointError: There is none, or one cannot be read now.
    """
    newest_damaged: Path | None = None
    remedy: str = MessageText("train without ", Option("--resume"))
    for path in paths:
        try:
            found = load(path)
            if found.meta.step != step_in_name(path):  # a former state under a newer name
                what = f"is of step {found.meta.step}: it was renamed"
                raise DamagedCheckpoint(what, file=path, remedy="name it as it was")
        except (DamagedCheckpoint, NotAdmitted) as error:
            logger.status(f"WARNING: passing over {error.where}: {error.what}")
            newest_damaged = newest_damaged or path
            if isinstance(error, NotAdmitted):  # it may only lack a new signature after a rewrap
                remedy = error.remedy
            continue
        if newest_damaged:
            lost = step_in_name(newest_damaged) - found.meta.step
            logger.status(
                f"WARNING: {lost} step(s) are lost: the newest intact checkpoint is that of step "
                f"{found.meta.step}"
            )
        return path, found
    raise CheckpointError("no usable checkpoint found", file=folder, remedy=remedy, agreed=True)


def set_aside_later(folder: Path, loaded: Path, step: int) -> list[Path]:
    """Rename the checkpoints of later steps than the one that a run resumes from.

    They are damaged, or belong to another course of the run. Left in place they would count as the
    newest ones, and what this run writes would be deleted in their favor. So would a best.h5 of
    the other course: the next one, though worse, would replace it.

    Args:
        folder: The folder of the checkpoints.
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
    path.replace(name)
    if (signature := signature_path(path)).is_file():
        signature.replace(signature_path(name))


def _set_aside(path: Path, step: int) -> None:
    aside = path.with_name(path.name + ".superseded")
    number = 1
    while aside.exists():  # of a course before that one
        number += 1
        aside = path.with_name(f"{path.name}.superseded-{number}")
    rename_checkpoint(path, aside)
    logger.status(f"keeping {path.name} as {aside.name}: the run resumes at step {step}")


def adopt(folder: Path, loaded: Path, step: int) -> Path:
    """Make the file that a run resumes from a checkpoint of its own.

    best.h5, a *.bad one or one of another folder is none that the next job would find, should this
    one crash before it has saved again.

    Args:
        folder: The folder of the checkpoints.
        loaded: The file that the run resumes from.

    Returns:
        Its name in the folder.
    """
    own = checkpoint_path(folder, step)
    if own.exists() and own.samefile(loaded):
        return own
    folder.mkdir(parents=True, exist_ok=True)
    if own.exists():
        _set_aside(own, step)
    for file in frozen_files(loaded):
        if not (folder / file.name).exists() or not file.samefile(folder / file.name):
            _link(file, folder / file.name)
    _link(loaded, own)
    return own


def best_interval(cost: float, between_failures: float) -> float:
    """The time to work between two checkpoints that loses the least time in the long run.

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
