"""Decides which run a script's existing checkpoints belong to, and keeps other jobs from them.

A record lists a run's command and the checkpoints that it has written. A pattern with a fixed
folder, such as `out/*.pt`, has one record and one lock. With a wildcard folder, such as
`out/*/last.pt`, each run has its own record and lock, and owns the folders that it has saved to.

For example, `train.py --lr 0.1` has written `out/a/last.pt`, and `train.py --lr 0.2` has then
written `out/b/last.pt`. If the first command is launched again, `find_earlier_run` returns
`out/a/last.pt`, although the other file is newer.
"""

from __future__ import annotations

import atexit
import os
import shlex
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import dropwhile, pairwise
from pathlib import Path

from msgspec.structs import replace

from mpidl.base.files import sharedfs
from mpidl.base.files.lock import LockFile, acquire_lock, check_unlocked
from mpidl.base.files.masking import hide_secrets
from mpidl.base.log import logger
from mpidl.errors import ConfigError, RunLockError
from mpidl.launch import identity
from mpidl.launch.files.contents import holds_optimizer
from mpidl.launch.files.patterns import (
    CheckpointPattern,
    Files,
    find_files,
    find_run_folder,
    make_absolute,
    normal_path,
)
from mpidl.launch.identity import RunCommand, RunRecord, SavedFile, hash_name
from mpidl.launch.settings import PLACEHOLDER, ScriptLaunch

_NO_FILE = "", "none", "null", "false"  # values of a resume option that name no checkpoint


class PatternRuns:
    """The records of the runs that share absolute patterns.

    Attributes:
        has_run_folders: Whether each run may have its own folder.
    """

    def __init__(self, patterns: Sequence[str]) -> None:
        self._patterns = list(map(CheckpointPattern, sorted(patterns)))
        self.has_run_folders = all(pattern.has_run_folders for pattern in self._patterns)
        root = self._patterns[0].root
        rest = "/".join(self._patterns[0].parts)  # tasks of a sweep may share the folder
        name = f".{hash_name(rest)[:8]}{identity.NAME}"
        self._places = root.parent / f".{root.name}{name}", root / name

    def choose_record(self, run: Path) -> Path:
        """Return the path of a run's record.

        It is preferably beside the folder, in which a script may take each file for a checkpoint.
        """
        beside, inside = self._places
        is_writable = os.access(beside.parent, os.W_OK) or not beside.parent.exists()
        path = inside
        if is_writable and not Path.cwd().is_relative_to(inside.parent):
            path = beside
        if self.has_run_folders:
            return path.with_suffix(identity.SEVERAL) / hash_name(os.path.realpath(run))
        return path

    def read_records(self) -> dict[Path, RunRecord]:
        """Return all records by their paths."""
        folders = (place.with_suffix(identity.SEVERAL) for place in self._places)
        paths = [*self._places, *(path for folder in folders for path in folder.glob("?" * 16))]
        return {path: identity.read_run_record(path) for path in paths}

    def folder_of(self, checkpoint: str) -> str:
        """Return the run's folder that holds a checkpoint; "" for a fixed folder."""
        return find_run_folder(self._patterns, checkpoint) if self.has_run_folders else ""

    def folders_of(self, record: RunRecord) -> Collection[str]:
        """Return the folders that a run owns. A record without `lock` lists only its files."""
        if record.lock:
            return record.folders
        return {self.folder_of(saved.path) for saved in record.checkpoints[-1:]}

    def require_own_folder(self, folder: str, own: Path, command: RunCommand) -> None:
        """Raise ConfigError if a folder has the checkpoints of an ended run of another command."""
        for path, record in self.read_records().items():
            is_there = any(self.folder_of(saved.path) == folder for saved in record.checkpoints)
            if path != own and is_there and not is_running(record):
                identity.require_same_task(record.command, command, Path(folder))
                remedy = "choose another output folder, or give mpidl --overwrite"
                identity.require_same_experiment(record.command, command, Path(folder), remedy)

    def take_folder(self, folder: str, own: Path, lock: str) -> None:
        """Remove a folder from the records of other runs.

        Raises:
            ConfigError: One of them is running.
        """
        for path, record in self.read_records().items():
            if path == own:
                continue
            if folder in record.folders and record.lock != lock and is_running(record):
                raise ConfigError(
                    f"is locked: '{shlex.join(record.command.words)}' is saving checkpoints in it",
                    file=folder,
                    remedy="wait for that job to end, or choose another output folder",
                )
            kept = tuple(s for s in record.checkpoints if self.folder_of(s.path) != folder)
            if record.lock and not kept and not Path(record.lock).exists():
                path.unlink(missing_ok=True)
            elif folder in record.folders or kept != record.checkpoints:
                folders = tuple(name for name in record.folders if name != folder)
                identity.write_run_record(path, replace(record, checkpoints=kept, folders=folders))


def is_running(record: RunRecord) -> bool:
    """Return whether another process holds the lock of a run."""
    try:
        with suppress(OSError):
            if record.lock:
                check_unlocked(Path(record.lock))
    except RunLockError:
        return True
    return False


def has_written(path: Path, record: RunRecord, checkpoint: str) -> bool:
    """Return whether the run of a record was still active when a file in its folder changed."""
    with suppress(OSError):
        if sharedfs.stat(path).st_mtime_ns >= sharedfs.stat(Path(checkpoint)).st_mtime_ns:
            return True
    return is_running(record)


def lock_folder(settings: ScriptLaunch, run: Path) -> Path:
    """Return the lock of a job. It is outside the script's folder, which may have to be new."""
    patterns = make_absolute(settings.checkpoints)
    key = min(map(os.path.realpath, patterns))
    if PatternRuns(patterns).has_run_folders:
        if settings.is_run_named:
            key += str(run)
        else:
            key += repr((settings.script, settings.arguments))
    return run.parent / f".checkpoints-{hash_name(key)}.lock"


def lock_checkpoints(settings: ScriptLaunch, run: Path) -> None:
    """Keep other jobs from writing a script's checkpoints until this process ends.

    Raises:
        ConfigError: Another job is running with the same fixed folder, or the same command.
    """
    if not settings.checkpoints:
        return
    # The next attempt of a submitted job takes the lock over at once, also on another node.
    owner = hash_name(settings.notes) if settings.notes else os.urandom(8).hex()
    try:
        with suppress(OSError):  # only the run directory itself must be writable
            atexit.register(_unlock, acquire_lock(lock_folder(settings, run), owner))
    except RunLockError as error:
        what = f"{min(make_absolute(settings.checkpoints))}: {error.what}"
        raise ConfigError(what, option="--checkpoints", remedy=error.remedy) from error


def _unlock(lock: LockFile) -> None:
    lock.release()
    with suppress(OSError):  # a killed job may have created the folder
        lock.directory.rmdir()


def _resume_values(restart_args: str, arguments: Sequence[str]) -> list[str]:
    """Return the values that arguments give to the option through which a restart resumes.

    If `restart_args` is "--resume {checkpoint}", the argument "--resume=a.pt" gives ["a.pt"].
    """

    def pair_up(words: Sequence[str]) -> list[tuple[str, str]]:
        return list(pairwise(part for word in words for part in word.split("=", 1)))

    names = {name for name, value in pair_up(shlex.split(restart_args)) if PLACEHOLDER in value}
    return [v for name, v in pair_up(arguments) if name in names and v.lower() not in _NO_FILE]


def has_own_choice(settings: ScriptLaunch, earlier: Sequence[str]) -> bool:
    """Return whether the user's arguments resume from another file than an earlier command did."""
    values = _resume_values(settings.restart_args, hide_secrets(settings.arguments))
    is_new = values != _resume_values(settings.restart_args, earlier)
    return bool(values) and is_new and not settings.resume


def require_same_run(
    settings: ScriptLaunch, before: RunCommand, now: RunCommand, checkpoint: str
) -> None:
    """Raise ConfigError if a job would continue another experiment without being told to."""
    if (
        not settings.restart_args
        and PatternRuns(make_absolute(settings.checkpoints)).has_run_folders
    ):
        return  # the script chooses a folder, which `require_own_folder` checks
    identity.require_same_task(before, now, Path(checkpoint))
    if settings.resume:
        return
    remedy = "give mpidl --overwrite"
    if not settings.restart_args:  # the script itself decides what it loads
        remedy = "move the checkpoints away"
    identity.require_same_experiment(before, now, Path(checkpoint), remedy)


def _choose_run(
    settings: ScriptLaunch, command: RunCommand, records: Sequence[RunRecord], files: Files
) -> RunRecord:
    """Return the run that a new run with a wildcard folder continues, or an empty record.

    A run with the same command is preferred, then one of the same job, then the run that shares the
    most arguments, and then the run with the newest checkpoint.
    """
    stamps = {normal_path(name): stamp for name, stamp in files.items()}

    def similarity(record: RunRecord) -> tuple[bool, bool, int, tuple[int, int]]:
        shared = set(pairwise(record.command.words)) & set(pairwise(command.words))
        newest = max(stamps.get(saved.path, (0, 0)) for saved in record.checkpoints)
        is_same = identity.is_same_command(record.command, command)
        return is_same, identity.is_restart(record.command, command), len(shared), newest

    best = max(records, key=similarity)
    if is_running(best):
        return RunRecord()
    if settings.is_run_named and not (settings.resume or similarity(best)[0]):
        logger.notice("the arguments have changed, so this run starts afresh (see --resume)")
        return RunRecord()
    return best


def find_earlier_run(settings: ScriptLaunch, command: RunCommand) -> RunRecord:
    """Return the existing checkpoints that a new run of a script continues, and their command.

    The first rule that applies decides. An empty record means that mpidl passes no checkpoint.

    1. If no file matches, or with --overwrite unless the job restarts, the record is empty.
    2. With --resume, all matching files count, unless they are in the folders of recorded runs.
    3. If the user's arguments select a checkpoint themselves, the record is empty.
    4. Otherwise the files of one recorded run count.

    Raises:
        ConfigError: The script would start over among checkpoints of an unknown origin.
    """
    patterns = make_absolute(settings.checkpoints)
    files = find_files(patterns)
    if not files:
        return RunRecord()
    runs = PatternRuns(patterns)
    oldest_first = sorted(files, key=lambda name: (files[name], name))
    folders = {name: runs.folder_of(name) for name in oldest_first}
    records = [_with_unlisted(record, folders) for record in runs.read_records().values()]
    if settings.overwrite:
        records = [record for record in records if _repeats(record, command)]
        if not records:
            return RunRecord()
    longest = max(records, key=lambda record: len(record.checkpoints))
    # If several records list a file, the entry of the longest record wins.
    recorded = {saved.path: saved for record in (*records, longest) for saved in record.checkpoints}
    earlier = longest
    if runs.has_run_folders and recorded:
        earlier = _choose_run(settings, command, [r for r in records if r.checkpoints], files)
    if settings.resume:
        names = oldest_first
        if runs.has_run_folders and earlier.checkpoints and normal_path(names[-1]) in recorded:
            names = _list_files_of_run(earlier, runs, folders)
        return RunRecord(earlier.command, _build_history(names, recorded))

    words = earlier.command.words
    if _names_checkpoint(settings, words, files) or has_own_choice(settings, words):
        return RunRecord()
    if not recorded and settings.restart_args:
        raise ConfigError(
            f"{len(files)} file(s) of an unknown run match, and the script would start over "
            f"and may overwrite them. The newest is {oldest_first[-1]}",
            option="--checkpoints",
            remedy="give mpidl --resume to continue from it, or --overwrite to start over",
        )
    names = _list_files_of_run(earlier, runs, folders)
    return RunRecord(earlier.command, _build_history(names, recorded))


def _repeats(record: RunRecord, command: RunCommand) -> bool:
    """Return whether a record has checkpoints of an earlier start of this job and command."""
    before = record.command
    is_same = before.start is not None and identity.is_same_command(before, command)
    return bool(record.checkpoints) and is_same and identity.is_restart(before, command)


def _names_checkpoint(settings: ScriptLaunch, earlier: Sequence[str], files: Files) -> bool:
    """Return whether the arguments differ from an earlier command, and name a matching file."""
    if earlier[1:] == hide_secrets(settings.arguments):
        return False
    given = {os.path.realpath(word.rpartition("=")[2]) for word in settings.arguments}
    return not given.isdisjoint(map(os.path.realpath, files))


def _list_files_of_run(record: RunRecord, runs: PatternRuns, folders: dict[str, str]) -> list[str]:
    """Return the files that a record lists, and the files that followed them in its folders.

    A job may be killed after it has saved a file, and before it has recorded that file.

    Args:
        folders: The result of `folder_of` for each matching file, oldest first.
    """
    listed = {saved.path for saved in record.checkpoints}
    owned = {"", *runs.folders_of(record)}
    names = [name for name in folders if normal_path(name) in listed or folders[name] in owned]
    return list(dropwhile(lambda name: normal_path(name) not in listed, names))


def _build_history(names: Sequence[str], recorded: dict[str, SavedFile]) -> tuple[SavedFile, ...]:
    """Number the newest files from 1. An unrecorded file gets the step of the file before it."""
    history = []
    step = 0
    for number, name in enumerate(names[-identity.KEPT :], 1):
        if normal_path(name) in recorded:
            step = recorded[normal_path(name)].step
        history.append(SavedFile(name, step, number, holds_optimizer(name)))
    return tuple(history)


def _with_unlisted(record: RunRecord, folders: dict[str, str]) -> RunRecord:
    """Return a record with the files in its folders, if its job has not yet listed any."""
    if record.checkpoints:
        return record
    names = (name for name, folder in folders.items() if folder in record.folders)
    return replace(record, checkpoints=tuple(SavedFile(normal_path(name)) for name in names))
