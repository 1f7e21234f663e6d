"""Decides which run a script's existing checkpoints belong to, and keeps other jobs from them.

A fixed folder has one record and one lock. If the pattern has a wildcard folder, each run has its
own, and owns the folders to which it has written checkpoints.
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

from mpidl.compat import differences
from mpidl.errors import ConfigError
from mpidl.files import sharedfs
from mpidl.files.lock import LockFile, RunLockError, acquire_lock, check_unlocked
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
from mpidl.launch.files.rules import CheckpointRules
from mpidl.launch.identity import RunRecord, SavedFile, hash_name
from mpidl.launch.settings import PLACEHOLDER, ScriptLaunch

_NO_FILE = "", "none", "null", "false"


class PatternRuns:
    """The records of the runs that share absolute patterns.

    Attributes:
        has_run_folders: Whether each run may have its own folder.
    """

    def __init__(self, patterns: Sequence[str], rules: CheckpointRules) -> None:
        self._patterns = list(map(CheckpointPattern, sorted(patterns)))
        self.has_run_folders = rules.separates_runs and all(
            pattern.has_run_folders for pattern in self._patterns
        )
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
        path = beside if is_writable and not Path.cwd().is_relative_to(inside.parent) else inside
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
        """Return the folders that a run owns. A record of 0.6.0 lists only its checkpoints."""
        if record.lock:
            return record.folders
        return {self.folder_of(saved.path) for saved in record.checkpoints[-1:]}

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


def lock_folder(settings: ScriptLaunch, run: Path, rules: CheckpointRules) -> Path:
    """Return the lock of a job. It is outside the script's folder, which may have to be new."""
    patterns = make_absolute(settings.checkpoints)
    key = min(map(os.path.realpath, patterns))
    if PatternRuns(patterns, rules).has_run_folders:
        key += str(run) if settings.is_run_named else repr((settings.script, settings.arguments))
    return run.parent / f".checkpoints-{hash_name(key)}.lock"


def lock_checkpoints(settings: ScriptLaunch, run: Path, rules: CheckpointRules) -> None:
    """Keep other jobs from writing a script's checkpoints until this process ends.

    Raises:
        ConfigError: Another job is running with the same fixed folder, or the same command.
    """
    if not (settings.checkpoints and rules.guards_files):
        return
    # The next attempt of a submitted job takes the lock over at once, also on another node.
    owner = hash_name(settings.notes) if settings.notes else os.urandom(8).hex()
    try:
        with suppress(OSError):  # only the run directory itself must be writable
            atexit.register(_unlock, acquire_lock(lock_folder(settings, run, rules), owner))
    except RunLockError as error:
        what = f"{min(make_absolute(settings.checkpoints))}: {error.what}"
        raise ConfigError(what, option="--checkpoints", remedy=error.remedy) from error


def _unlock(lock: LockFile) -> None:
    lock.release()
    with suppress(OSError):  # a killed job may have created the folder
        lock.directory.rmdir()


def _resume_values(restart_args: str, arguments: Sequence[str]) -> list[str]:
    """Return the values that arguments give to the option through which a restart resumes."""

    def pair_up(words: Sequence[str]) -> list[tuple[str, str]]:
        return list(pairwise(part for word in words for part in word.split("=", 1)))

    names = {name for name, value in pair_up(shlex.split(restart_args)) if PLACEHOLDER in value}
    return [v for name, v in pair_up(arguments) if name in names and v.lower() not in _NO_FILE]


def has_own_choice(settings: ScriptLaunch, earlier: Sequence[str], rules: CheckpointRules) -> bool:
    """Return whether the user's arguments resume from another file than an earlier command did."""
    values = _resume_values(settings.restart_args, settings.arguments)
    is_new = values != _resume_values(settings.restart_args, earlier)
    return bool(values) and is_new and rules.separates_runs and not settings.resume


def _choose_run(settings: ScriptLaunch, records: Sequence[RunRecord], files: Files) -> RunRecord:
    """Return the run that a new run with a wildcard folder continues, or an empty record."""
    command = identity.RunCommand((settings.script, *settings.arguments))
    stamps = {normal_path(name): stamp for name, stamp in files.items()}

    def likeness(record: RunRecord) -> tuple[bool, int, tuple[int, int]]:
        shared = set(pairwise(record.command.words)) & set(pairwise(command.words))
        newest = max(stamps.get(saved.path, (0, 0)) for saved in record.checkpoints)
        return identity.is_same_command(record.command, command), len(shared), newest

    best = max(records, key=likeness)
    if is_running(best):
        return RunRecord()
    if settings.is_run_named and not likeness(best)[0]:
        differences.NEWEST_FILE.warn("the arguments have changed")
        return RunRecord()
    return best


def find_earlier_run(settings: ScriptLaunch, rules: CheckpointRules) -> RunRecord:
    """Return the existing checkpoints that a new run of a script continues, and their command.

    Raises:
        ConfigError: The script would start over among checkpoints of an unknown origin.
    """
    patterns = make_absolute(settings.checkpoints)
    files = find_files(patterns)
    if settings.overwrite or not files:
        return RunRecord()
    runs = PatternRuns(patterns, rules)
    names = sorted(files, key=lambda name: (files[name], name))
    folders = {name: runs.folder_of(name) for name in names}
    records = [_with_unlisted(record, folders) for record in runs.read_records().values()]
    record = max(records, key=lambda record: len(record.checkpoints))
    known = {saved.path: saved for each in (*records, record) for saved in each.checkpoints}
    if not settings.resume:
        if runs.has_run_folders and known:
            record = _choose_run(settings, [each for each in records if each.checkpoints], files)
        given = {os.path.realpath(word.rpartition("=")[2]) for word in settings.arguments}
        is_chosen = not given.isdisjoint(map(os.path.realpath, names))  # by the user's arguments
        is_chosen = is_chosen and record.command.words[1:] != settings.arguments
        if is_chosen or has_own_choice(settings, record.command.words, rules):
            return RunRecord()
        if not known and settings.restart_args and rules.guards_files:
            raise ConfigError(
                f"{len(names)} file(s) of an unknown run match, and the script would start over "
                f"and may overwrite them. The newest is {names[-1]}",
                option="--checkpoints",
                remedy="give mpidl --resume to continue from it, or --overwrite to start over",
            )
        listed = {saved.path for saved in record.checkpoints}
        owned = {"", *runs.folders_of(record)}
        names = [name for name in names if normal_path(name) in listed or folders[name] in owned]
        names = list(dropwhile(lambda name: normal_path(name) not in listed, names))
    history: list[SavedFile] = []
    for number, name in enumerate(names[-identity.KEPT :], 1):
        saved = known.get(normal_path(name), history[-1] if history else SavedFile(name))
        history.append(SavedFile(name, saved.step, number, holds_optimizer(name)))
    return RunRecord(record.command, tuple(history))


def _with_unlisted(record: RunRecord, folders: dict[str, str]) -> RunRecord:
    """Return a record with the files in its folders, if its job has not yet listed any."""
    if record.checkpoints:
        return record
    names = (name for name, folder in folders.items() if folder in record.folders)
    return replace(record, checkpoints=tuple(SavedFile(normal_path(name)) for name in names))
