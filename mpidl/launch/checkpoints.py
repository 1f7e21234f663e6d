"""Follows the checkpoint files that a script writes with its own code.

A file is a new checkpoint if its size or modification time has changed, so no clock is consulted.
"""

from __future__ import annotations

import atexit
import glob
import os
import re
import shlex
import threading
import zipfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, dropwhile, islice, takewhile
from pathlib import Path

import msgspec
from msgspec.structs import replace

from mpidl import sharedfs
from mpidl.compat import differences
from mpidl.errors import UNDECODABLE, ConfigError
from mpidl.fault import flight
from mpidl.fault.lock import LockFile, RunLockError, acquire_lock
from mpidl.files import write_file
from mpidl.launch import identity
from mpidl.launch.identity import RunCommand, RunRecord, SavedFile
from mpidl.launch.settings import ScriptLaunch
from mpidl.log import logger
from mpidl.observe.versions import add_version, read_versioned

PLACEHOLDER = "{checkpoint}"
NAME = "checkpoints.json"
_ESCAPED = re.compile(r"\[([*?[])\]")  # by `glob.escape`
Files = dict[str, tuple[int, int]]  # the modification time and size of each path


def find_files(patterns: Iterable[str]) -> Files:
    """Return the files and directories that match glob patterns, with their time and size.

    A directory has the latest time and the total size of its entries.
    """
    files = {}
    for pattern in map(os.path.expanduser, patterns):
        sharedfs.refresh(Path(pattern))
        for name in glob.glob(pattern, recursive=True):  # noqa: PTH207 (it may be absolute)
            with suppress(OSError):  # the script has just deleted it
                path = Path(name)
                stats = [*map(sharedfs.stat, path.iterdir() if path.is_dir() else [path])]
                if size := sum(stat.st_size for stat in stats):
                    files[name] = max(stat.st_mtime_ns for stat in stats), size
    return files


def fill_arguments(text: str, checkpoint: str) -> list[str]:
    """Split arguments as a shell would, and replace `PLACEHOLDER` by the path of a checkpoint."""
    return [word.replace(PLACEHOLDER, checkpoint) for word in shlex.split(text)]


def _make_absolute(patterns: Iterable[str]) -> tuple[str, ...]:
    here = glob.escape(str(Path.cwd()))  # the script may change its working directory
    return tuple(str(Path(here, Path(pattern).expanduser())) for pattern in patterns)


def _record_paths(patterns: Sequence[str]) -> tuple[Path, Path]:
    """Return the places for the record of a script's checkpoints: beside and in their folder.

    The first is preferred, since a script may take each file in that folder for a checkpoint.
    """
    pattern = Path(min(patterns))
    literal = takewhile(
        lambda part: not glob.has_magic(_ESCAPED.sub("", part)), pattern.parent.parts
    )
    folder = Path(*(_ESCAPED.sub(r"\1", part) for part in literal))
    rest = "/".join(pattern.parts[len(folder.parts) :])  # tasks of a sweep may share the folder
    name = f".{identity.hash_name(rest)[:8]}{identity.NAME}"
    return folder.parent / f".{folder.name}{name}", folder / name


def lock_checkpoints(settings: ScriptLaunch, run: Path) -> None:
    """Keep other jobs from writing a script's checkpoints until this process ends.

    The lock is next to the run directory, since a script may require that its folder is new.

    Raises:
        ConfigError: Another job is running with the same pattern.
    """
    is_former = settings.notice or differences.RUN_RECORDS.is_restored  # 0.5.0 took no lock
    if not settings.checkpoints or is_former:
        return
    pattern = min(map(os.path.realpath, _make_absolute(settings.checkpoints)))
    folder = run.parent / f".checkpoints-{identity.hash_name(pattern)}.lock"
    # The next attempt of a submitted job takes the lock over at once, also on another node.
    owner = identity.hash_name(settings.notes) if settings.notes else os.urandom(8).hex()
    try:
        with suppress(OSError):  # only the run directory itself must be writable
            atexit.register(_unlock, acquire_lock(folder, owner))
    except RunLockError as error:
        raise ConfigError(
            f"{pattern}: {error.what}", option="--checkpoints", remedy=error.remedy
        ) from error


def _unlock(lock: LockFile) -> None:
    lock.release()
    with suppress(OSError):  # a killed job may have created the folder
        lock.directory.rmdir()


def find_earlier_run(settings: ScriptLaunch) -> RunRecord:
    """Return the existing checkpoints that a new run of a script continues, and their command.

    Raises:
        ConfigError: The script would start over among checkpoints of an unknown origin.
    """
    patterns = _make_absolute(settings.checkpoints)
    files = find_files(patterns)
    if settings.overwrite or not files:
        return RunRecord()
    records = map(identity.read_run_record, _record_paths(patterns))
    record = max(records, key=lambda record: len(record.checkpoints))
    known = {saved.path: saved for saved in record.checkpoints}
    names = sorted(files, key=lambda name: (files[name], name))
    if not settings.resume:
        given = {os.path.realpath(word.rpartition("=")[2]) for word in settings.arguments}
        is_chosen = not given.isdisjoint(map(os.path.realpath, names))  # by the user's arguments
        if is_chosen and record.command.words[1:] != settings.arguments:
            return RunRecord()
        # The batch scripts of 0.5.0 cannot have either option.
        is_former = settings.notice or differences.RUN_RECORDS.is_restored
        if not known and settings.restart_args and not is_former:
            raise ConfigError(
                f"{len(names)} file(s) of an unknown run match, and the script would start over "
                f"and may overwrite them. The newest is {names[-1]}",
                option="--checkpoints",
                remedy="give mpidl --resume to continue from it, or --overwrite to start over",
            )
        names = list(dropwhile(lambda name: os.path.normpath(name) not in known, names))
    history: list[SavedFile] = []
    for number, name in enumerate(names[-identity.KEPT :], 1):
        saved = known.get(os.path.normpath(name), history[-1] if history else SavedFile(name))
        history.append(SavedFile(name, saved.step, number))
    return RunRecord(record.command, tuple(history))


def _find_defect(path: Path) -> str:
    """Return why a checkpoint is certain not to load, or an empty string."""
    if not sharedfs.exists(path):
        return "is missing"
    with suppress(OSError), path.open("rb") as file:
        start = file.read(4)
        if not start or (start == b"PK\3\4" and not zipfile.is_zipfile(file)):  # of torch.save
            return "is truncated"
    return ""


class LatestCheckpoint(msgspec.Struct, frozen=True):
    """The newest checkpoint of a run.

    Attributes:
        patterns: The absolute glob patterns of the checkpoint files.
        files: The matching files at the last look.
        path: The newest checkpoint; empty if the run has written none.
        step: Number of optimizer steps when the checkpoint was found.
        count: Number of checkpoints so far.
        has_steps: Whether the run has taken a step of a PyTorch optimizer.
        command: The command of the latest job.
        record: The path of the run's record, which a later run of the script finds.
        history: The latest checkpoints, oldest first.
        rejected: The paths of checkpoints from which restarts have failed.
        furthest: The checkpoint that was last counted as progress.
    """

    patterns: tuple[str, ...] = ()
    files: Files = {}
    path: str = ""
    step: int = 0
    count: int = 0
    has_steps: bool = False
    command: RunCommand = RunCommand()
    record: str = ""
    history: tuple[SavedFile, ...] = ()
    rejected: tuple[str, ...] = ()
    furthest: SavedFile = SavedFile("")

    @property
    def progress(self) -> str:
        """A text that changes with each checkpoint that gets further than all earlier ones."""
        return f"checkpoint {self.furthest.number}" if self.furthest.path else ""


class CheckpointTracker:
    """Keeps the `LatestCheckpoint` of a run directory up to date. A lock allows several threads."""

    def __init__(self, run: Path) -> None:
        self._path, self._lock = run / NAME, threading.Lock()
        self.latest = LatestCheckpoint()
        with suppress(OSError, *UNDECODABLE):
            raw = read_versioned(self._path)
            self.latest = msgspec.json.decode(raw, type=LatestCheckpoint)
        if self.latest.path and not self.latest.history:  # written by 0.5.0
            saved = SavedFile(self.latest.path, self.latest.step, self.latest.count)
            self.latest = replace(self.latest, history=(saved,), furthest=saved)

    def prepare_job(self, settings: ScriptLaunch, command: RunCommand) -> None:
        """Choose the checkpoint that a job resumes from, and report changes of its command.

        Raises:
            ConfigError: The existing checkpoints belong to another run.
        """
        self.catch_up()
        before = self.latest.command
        if _make_absolute(settings.checkpoints) != self.latest.patterns:
            earlier = find_earlier_run(settings)
            if earlier.checkpoints:
                before = earlier.command
                newest = earlier.checkpoints[-1]
                identity.require_same_task(before, command, Path(newest.path))
                # Without a path, this checkpoint does not count as progress of the new job.
                self._store(history=earlier.checkpoints, furthest=replace(newest, path=""))
            self.watch(settings.checkpoints)
        identity.report_changes(before, command)
        chosen = self._choose(can_skip=PLACEHOLDER in settings.restart_args)
        self._store(command=command, path=chosen.path, step=chosen.step)

    def _choose(self, *, can_skip: bool) -> SavedFile:
        """Return the newest usable checkpoint, else the newest that exists, else an empty one."""
        history = self.latest.history
        existing = (saved for saved in reversed(history) if sharedfs.exists(Path(saved.path)))
        chosen = next(chain(self._find_usable() if can_skip else (), existing), SavedFile(""))
        if can_skip and history and chosen != history[-1]:
            defect = _find_defect(Path(history[-1].path)) or "has led to an error"
            instead = f"resuming from {chosen.path}" if chosen.path else "starting over"
            logger.warning(f"the checkpoint {history[-1].path} {defect}: {instead}")
        return chosen

    def _find_usable(self) -> Iterator[SavedFile]:
        for saved in reversed(self.latest.history):
            if saved.path not in self.latest.rejected and not _find_defect(Path(saved.path)):
                yield saved

    def has_previous(self) -> bool:
        """Return whether a usable checkpoint would remain after `reject_newest`."""
        return len(list(islice(self._find_usable(), 2))) == 2

    def reject_newest(self) -> None:
        """Skip the newest usable checkpoint until the script rewrites it. The file stays."""
        newest = [saved.path for saved in islice(self._find_usable(), 1)]
        self._store(rejected=(*self.latest.rejected, *newest))

    def forget_failures(self) -> None:
        """Accept all checkpoints again, and measure progress from the newest that exists."""
        if self.latest.history:
            self._store(rejected=(), furthest=self._choose(can_skip=False))

    def watch(self, patterns: Sequence[str]) -> None:
        """Follow other patterns from now on. Files that match already are not new checkpoints."""
        absolute = _make_absolute(patterns)
        record = ""
        if absolute:
            beside, inside = _record_paths(absolute)
            is_writable = os.access(beside.parent, os.W_OK) or not beside.parent.exists()
            is_ours = is_writable and not Path.cwd().is_relative_to(inside.parent)
            record = str(beside if is_ours else inside)
        self._store(patterns=absolute, files=find_files(absolute), record=record)

    def poll(self, step: int) -> bool:
        """Look for a new checkpoint after `step` optimizer steps; return whether there is one."""
        with self._lock:
            files = find_files(self.latest.patterns)
            changed = [name for name in files if files[name] != self.latest.files.get(name)]
            if changed:
                self._add(sorted(changed, key=lambda name: (files[name], name)), step, files)
        return bool(changed)

    def begin_steps(self, step: int) -> None:
        """Note a job's first step. A checkpoint that the job has written before is no progress."""
        self.poll(step)
        with self._lock:
            self._store(has_steps=True)

    def catch_up(self) -> None:
        """Find a checkpoint that the latest job wrote just before it died."""
        flights = _last_flights(self._path.parent)
        saves = [
            event for rank in flights[:1] for event in rank.events if event.phase == "checkpoint"
        ]
        self.poll(max(self.latest.step, saves[-1].step - 1 if saves else _completed(flights)))

    def note(self, path: str, step: int) -> None:
        """Record a checkpoint that the script has announced."""
        with self._lock:
            self._add([path], step, find_files(self.latest.patterns))

    def _add(self, paths: Sequence[str], step: int, files: Files) -> None:
        latest = self.latest
        base = next((saved.number for saved in latest.history if saved.path == latest.path), 0)
        added = [SavedFile(path, step, number) for number, path in enumerate(paths, base + 1)]
        history = (*(saved for saved in latest.history if saved.path not in paths), *added)
        # A checkpoint that is written again after a fallback, or without a step, is no progress.
        has_trained = step > latest.furthest.step or not latest.has_steps
        is_further = has_trained and added[-1].number > latest.furthest.number
        self._store(
            path=paths[-1],
            step=step,
            files=files,
            count=latest.count + 1,
            history=history[-identity.KEPT :],
            rejected=tuple(path for path in latest.rejected if path not in paths),
            furthest=added[-1] if is_further else latest.furthest,
        )
        if latest.record:
            identity.write_run_record(Path(latest.record), latest.command, history)

    def _store(self, **changes: object) -> None:
        self.latest = replace(self.latest, **changes)
        with suppress(OSError):  # the checkpoint is there all the same
            write_file(self._path, msgspec.json.encode(add_version(self.latest)))


def last_step(run: Path) -> int:
    """Return the number of steps that the latest job with any steps had completed at its end."""
    return _completed(_last_flights(run))


def _last_flights(run: Path) -> list[flight.Flight]:
    return next(filter(_completed, map(flight.read_all, reversed(flight.jobs(run)))), [])


def _completed(flights: Sequence[flight.Flight]) -> int:
    return max([0, *(rank.last.step - (rank.last.phase != "finish") for rank in flights)])
