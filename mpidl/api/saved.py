"""Reads the state of a run folder, and copies runs for `Run.save`."""

from __future__ import annotations

import filecmp
import json
import os
import shutil
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from mpidl import checkpoint as ckpt
from mpidl.api.settings import Tree, essential, merge_settings, write_settings
from mpidl.api.training import SETTINGS, Records
from mpidl.base.files import sharedfs, sync_tree, write_file
from mpidl.base.files.folders import replace_folder
from mpidl.base.files.lock import taking_turns
from mpidl.checkpoint.file.reader import frozen_files, open_checkpoint, read_meta
from mpidl.checkpoint.settings import stored_settings
from mpidl.comm.polling import sleep_with_progress
from mpidl.data.storage.folder import create_unfinished
from mpidl.errors import CheckpointError, ConfigError
from mpidl.report.metrics import read_metrics
from mpidl.report.stored import RESULT_FILES
from mpidl.storage import is_sealed, signature_path
from mpidl.train.observers.metrics import METRICS


def copy_run_once(source: Path, target: Path, about: About, *, overwrite: bool) -> None:
    """Copy a run unless another process has just made the same copy; see `copy_run`.

    Processes without a shared MPI context cannot know whether they have the same target folder.
    Each process therefore attempts the copy, one at a time.
    """
    with taking_turns(target):
        if not _is_copy(source, target):
            copy_run(source, target, about, overwrite=overwrite)


def _is_copy(source: Path, target: Path) -> bool:
    if not (target / MARK).is_file():
        return False
    return all(filecmp.cmp(find(source), find(target)) for find in (ckpt.find, newest))


MARK = "saved.json"  # records the source of a copy
PATIENCE = 120.0  # seconds that a rank waits for the copy that rank 0 writes
COPIED = ("config.json", METRICS, "training.png", *RESULT_FILES)


@dataclass(frozen=True)
class About:
    """The state of a run according to its latest checkpoint.

    Attributes:
        epoch: Number of epochs, including a partly finished one.
        complete: Whether all planned epochs are finished.
    """

    settings: Tree
    step: int
    epoch: int
    complete: bool


def newest(path: Path) -> Path:
    """Return a run's latest checkpoint, or its best checkpoint if there is no other."""
    folder = path / "checkpoints"
    return next(iter(ckpt.list_checkpoints(folder)), None) or ckpt.find(path)


def look_at(path: Path) -> About:
    """Read the state of a run from its folder or from one of its checkpoints.

    Raises:
        CheckpointError: The run has no checkpoint.
    """
    file = path if path.is_file() else newest(path)
    with open_checkpoint(file) as checkpoint:
        meta = read_meta(checkpoint, file)
    epoch = meta.epoch + (meta.epoch_step > 0)
    complete = meta.epoch >= meta.config["train"]["epochs"]
    if steps := meta.config["train"].get("steps"):
        complete = meta.step >= steps
    settings = essential(stored_settings(meta, file))
    if meta.is_hand_built or not meta.inputs:  # the default stands in place of the model
        settings["model"] = {"name": "custom"}
    if (security := settings.get("security", {})).get("seal_for") and is_sealed(file):
        from mpidl.storage import update_names

        security["seal_for"] = update_names(security["seal_for"], file)
    return About(settings, meta.step, epoch, complete)


def read_records(folder: Path) -> Records:
    """Return the metrics records of a run folder, or an empty list for a checkpoint file."""
    path = folder / METRICS
    return read_metrics(path) if path.is_file() else []


def copy_run(source: Path, target: Path, about: About, *, overwrite: bool) -> None:
    """Copy a run: its best and its newest checkpoint, metrics and settings.

    The copy appears complete or not at all.

    Raises:
        ConfigError: The target already exists.
    """
    _check_target(source, target, overwrite=overwrite)
    partial = create_unfinished(target.resolve())
    (partial / "checkpoints").mkdir()
    for file in {ckpt.find(source), source if source.is_file() else newest(source)}:
        name = ckpt.BEST if file == source else file.name
        for part in (file, signature_path(file)):
            if part.is_file():
                _link(part, partial / "checkpoints" / (name + part.name.removeprefix(file.name)))
        for shared in frozen_files(file):
            if not (partial / "checkpoints" / shared.name).exists():
                _link(shared, partial / "checkpoints" / shared.name)
    for name in COPIED:
        if (source / name).is_file():
            shutil.copyfile(source / name, partial / name)
    for code in (source / "code").rglob("*.py"):
        copy = partial / code.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(code, copy)
    tree = merge_settings(about.settings)
    tree["train"]["output"] = str(target)
    write_file(partial / SETTINGS, write_settings(tree, target / SETTINGS).encode())
    write_file(partial / MARK, _mark(source, about))
    sync_tree(partial)
    replace_folder(partial, target.resolve())


def _check_target(source: Path, target: Path, *, overwrite: bool) -> None:
    if not target.exists():
        return
    if target.resolve() in (source.resolve(), *source.resolve().parents):
        what, remedy = (
            "the destination is or contains the folder of this run",
            "name another folder",
        )
    elif not target.is_dir() or (any(target.iterdir()) and not (target / "checkpoints").is_dir()):
        what, remedy = "the destination exists, and is not a run folder", "name another folder"
    elif overwrite or not any(target.iterdir()):
        return
    else:
        what, remedy = (
            "the destination has a run already",
            "name another folder, or add overwrite=True",
        )
    raise ConfigError(what, file=target, remedy=remedy)


def _mark(source: Path, about: About) -> bytes:
    return json.dumps({"from": str(source), "step": about.step}).encode()


def _link(file: Path, name: Path) -> None:
    """Hard-link a file, or copy it if linking fails.

    Linking is safe with `mpidl rewrap`, which replaces a linked file by a copy before changing it.
    """
    try:
        os.link(file, name)
    except OSError:
        shutil.copyfile(file, name)


def wait_for_copy(source: Path, target: Path, about: About) -> None:
    """Wait until rank 0 has made this copy.

    Raises:
        CheckpointError: The copy does not appear within the timeout.
    """
    deadline = time.monotonic() + PATIENCE
    while time.monotonic() < deadline:
        with suppress(OSError):
            if sharedfs.read_current(target / MARK) == _mark(source, about):
                return
        sleep_with_progress(0.05)
    raise CheckpointError(
        f"rank 0 has not saved the run to this folder within {PATIENCE:.0f} seconds",
        file=target,
        remedy="let all ranks call save, or rank 0 alone",
    )
