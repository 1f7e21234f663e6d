"""Follows the checkpoint files that a script writes with its own code.

A matching file is a new checkpoint if its size or modification time has changed, so no clock is
consulted. The run's record of its writes gives the step, and excludes the files of other runs.
"""

from __future__ import annotations

import glob
import re
import shlex
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path

import msgspec
from msgspec.structs import replace

from mpidl.base.files import sharedfs, write_file
from mpidl.base.files.decoding import decode_json
from mpidl.base.files.outages import (
    ignoring_all_but_outages,
    try_twice,
)
from mpidl.base.log import logger
from mpidl.comm.fault import flight
from mpidl.errors import UNDECODABLE, ConfigError
from mpidl.launch import identity
from mpidl.launch.files import runs
from mpidl.launch.files.contents import find_defect, holds_optimizer
from mpidl.launch.files.patterns import Files, find_files, make_absolute, normal_path
from mpidl.launch.files.record import RunFiles
from mpidl.launch.identity import RunCommand, RunRecord, SavedFile
from mpidl.launch.settings import PLACEHOLDER, ScriptLaunch
from mpidl.migrations.stamps import add_version, read_versioned

NAME = "checkpoints.json"


def fill_arguments(text: str, checkpoint: str) -> list[str]:
    """Split arguments as a shell would, and replace `PLACEHOLDER` by the path of a checkpoint."""
    return [word.replace(PLACEHOLDER, checkpoint) for word in shlex.split(text)]


def _by_preference(history: Sequence[SavedFile]) -> list[SavedFile]:
    """Return checkpoints from the newest on. If one has an optimizer, those without come last."""
    if not any(saved.has_optimizer for saved in history):
        return list(reversed(history))
    return sorted(history, key=lambda saved: saved.has_optimizer is not False)[::-1]


def choose_newest(files: Files) -> str:
    """Return the file that a restart would get, or "" if there is none."""
    names = sorted(files, key=lambda name: (files[name], name))
    history = [SavedFile(name, has_optimizer=holds_optimizer(name)) for name in names]
    return _by_preference(history)[0].path if history else ""


def _without_numbers(folder: str) -> str:
    return re.sub(r"\d+", "", folder)


class LatestCheckpoint(msgspec.Struct, frozen=True):
    """The newest checkpoint of a run.

    Attributes:
        patterns: The absolute glob patterns of the checkpoint files.
        files: The matching files at the last look.
        path: The newest checkpoint; empty if the run has written none.
        step: Number of optimizer steps when the checkpoint was found.
        count: Number of checkpoints so far.
        has_steps: Whether the run has taken a step of a PyTorch optimizer.
        has_loop_steps: Whether it has taken a step with one of mpidl's optimizers.
        command: The command of the latest job.
        record: The path of the run's record, which a later run of the script finds.
        history: The latest checkpoints, oldest first.
        rejected: The paths of checkpoints from which restarts have failed.
        furthest: The checkpoint that was last counted as progress.
        lock: See `RunRecord`, also for `folders`.
        borrowed_from: The command that has written the checkpoints, if that is not `command`.
        may_replace: Whether the job may save to a folder of another command's run.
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
    lock: str = ""
    folders: tuple[str, ...] = ()
    borrowed_from: RunCommand | None = None
    has_loop_steps: bool = False
    may_replace: bool = True

    @property
    def progress(self) -> str:
        """A text that changes with each checkpoint that gets further than all earlier ones."""
        return f"checkpoint {self.furthest.number}" if self.furthest.path else ""


class CheckpointTracker:
    """Keeps the `LatestCheckpoint` of a run directory up to date. A lock allows several threads."""

    def __init__(self, run: Path) -> None:
        self._path = run / NAME
        self._lock = threading.RLock()
        self._files = RunFiles(run)
        self.latest = LatestCheckpoint()
        with ignoring_all_but_outages(OSError, *UNDECODABLE):
            raw = try_twice(lambda: read_versioned(self._path))
            self.latest = decode_json(raw, LatestCheckpoint)
        if self.latest.path and not self.latest.history:  # a record without `history`
            saved = SavedFile(self.latest.path, self.latest.step, self.latest.count)
            self.latest = replace(self.latest, history=(saved,), furthest=saved)

    def prepare_job(self, settings: ScriptLaunch, command: RunCommand) -> None:
        """Choose the checkpoint that a job resumes from, and report changes of its command.

        Raises:
            ConfigError: The existing checkpoints belong to another run.
        """
        if self._is_superseded(command):
            self.latest = LatestCheckpoint()
        else:
            self.catch_up()
        before = self.latest.borrowed_from or self.latest.command
        is_restart = identity.is_restart(before, command)
        if settings.notes and before.words and before.start is None:  # a record without `start`
            is_restart = is_restart or not settings.is_run_named
        if make_absolute(settings.checkpoints) != self.latest.patterns:
            earlier = runs.find_earlier_run(settings, command)
            if earlier.checkpoints:
                before = earlier.command
                newest = earlier.checkpoints[-1]
                runs.require_same_run(settings, before, command, newest.path)
                # Without a path, this checkpoint does not count as progress of the new job.
                self._store(history=earlier.checkpoints, furthest=replace(newest, path=""))
            self.watch(settings.checkpoints)
        elif runs.has_own_choice(settings, before.words or command.words) or (
            settings.overwrite and identity.list_changes(before, command) and not is_restart
        ):
            before = command
            self._store(history=(), furthest=SavedFile(""))
        elif (
            settings.checkpoints and not is_restart and (path := self._choose(can_skip=False).path)
        ):
            runs.require_same_run(settings, before, command, path)
        identity.report_changes(before, command)
        chosen = self._choose(can_skip=PLACEHOLDER in settings.restart_args)
        is_decided = settings.resume or settings.overwrite or runs.has_own_choice(settings, ())
        self._store(
            command=command,
            path=chosen.path,
            step=chosen.step,
            borrowed_from=None,
            may_replace=is_decided,
        )
        if (shared := self._find_shared()) is not None:
            self._store(
                record=str(shared.choose_record(self._path.parent)),
                lock=str(runs.lock_folder(settings, self._path.parent)),
            )
            self._publish()
        elif chosen.path and identity.is_same_command(before, command):
            self._publish()  # a restart must recognize this job, even if it never saves

    def _is_superseded(self, command: RunCommand) -> bool:
        """Return whether another command has since saved to this run's fixed folder."""
        latest = self.latest
        if latest.lock or not latest.record or identity.is_restart(latest.command, command):
            return False
        owner = identity.read_run_record(Path(latest.record)).command
        is_other_job = owner.start is not None and owner != latest.command
        return is_other_job and not identity.is_same_command(owner, latest.command)

    def _choose(self, *, can_skip: bool) -> SavedFile:
        """Return the best usable checkpoint, else the best that exists, else an empty one."""
        ranked = _by_preference(self.latest.history)
        existing = (saved for saved in ranked if sharedfs.exists(Path(saved.path)))
        chosen = next(chain(self._find_usable() if can_skip else (), existing), SavedFile(""))
        if can_skip and ranked and chosen != ranked[0]:
            defect = find_defect(Path(ranked[0].path)) or "has led to an error"
            instead = f"resuming from {chosen.path}" if chosen.path else "starting over"
            logger.warning(f"the checkpoint {ranked[0].path} {defect}: {instead}")
        return chosen

    def _find_usable(self) -> Iterator[SavedFile]:
        for saved in _by_preference(self.latest.history):
            if saved.path not in self.latest.rejected and not find_defect(Path(saved.path)):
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
        absolute = make_absolute(patterns)
        record = ""
        if absolute:
            record = str(runs.PatternRuns(absolute).choose_record(self._path.parent))
        self._store(patterns=absolute, files=find_files(absolute), record=record, lock="")

    def _find_shared(self) -> runs.PatternRuns | None:
        """Return the runs of this run's patterns, if each may have its own folder."""
        if not self.latest.patterns:
            return None
        shared = runs.PatternRuns(self.latest.patterns)
        return shared if shared.has_run_folders else None

    def claim(self, checkpoint: str) -> None:
        """Make the folder of a checkpoint that is about to be written this run's.

        Raises:
            ConfigError: A running job or another experiment has written checkpoints to it.
        """
        with self._lock:
            latest = self.latest
            if not latest.lock or (shared := self._find_shared()) is None:
                return
            if (folder := shared.folder_of(checkpoint)) and folder not in latest.folders:
                if not latest.may_replace:
                    shared.require_own_folder(folder, Path(latest.record), latest.command)
                # Of two jobs that claim it at once, at least one then finds the other's claim.
                self._store(folders=(*latest.folders, folder))
                self._publish()
                try:
                    shared.take_folder(folder, Path(latest.record), latest.lock)
                except ConfigError:
                    self._store(folders=latest.folders)
                    self._publish()
                    raise

    def _select_own(self, names: Sequence[str]) -> list[str]:
        """Return the changed files that no other run has written elsewhere."""
        if (shared := self._find_shared()) is None:
            return list(names)
        files = self._files
        others = shared.read_records()
        others.pop(Path(self.latest.record), None)

        def is_own(name: str) -> bool:
            folder = shared.folder_of(name)
            if normal_path(name) in files.written or folder in ("", *self.latest.folders):
                return True
            # From here on, the writer is another job or one that mpidl cannot see.
            if any(folder in r.folders and runs.has_written(p, r, name) for p, r in others.items()):
                return False
            if folder in files.folders:
                return True
            if any(Path(path).suffix == Path(name).suffix for path in files.written):
                return False
            return _without_numbers(folder) not in map(_without_numbers, files.folders)

        return list(filter(is_own, names))

    def poll(self, step: int) -> bool:
        """Look for a new checkpoint after `step` optimizer steps; return whether there is one."""
        with self._lock:
            if self.latest.has_loop_steps and not self.latest.has_steps:
                step = 0  # each save counts, since such a loop may not restore its step count
            files = find_files(self.latest.patterns or map(glob.escape, self.list_resumed()))
            changed = [name for name in files if files[name] != self.latest.files.get(name)]
            if not changed:
                return False
            self._files.refresh()
            own = self._select_own(sorted(changed, key=lambda name: (files[name], name)))
            for name in own:
                with suppress(OSError, ConfigError):  # too late to prevent the write
                    self.claim(name)
            if own:
                self._add({name: self._find_step(name) or step for name in own}, files)
            else:
                self._store(files=files)
            return bool(own)

    def list_resumed(self) -> list[str]:
        """Return the files from which the script resumes by itself."""
        files = self._files.refresh()
        return sorted(files.resumes if self.latest.has_steps else files.resumes | files.rewrites)

    def _find_step(self, name: str) -> int:
        """Return the recorded step of a changed checkpoint, or 0."""
        step = self._files.written.get(normal_path(name), 0)
        # An unseen writer may have changed a directory since the last recorded write in it.
        is_old = any(saved.path == name and saved.step >= step for saved in self.latest.history)
        return 0 if is_old and Path(name).is_dir() else step

    def begin_steps(self, step: int) -> None:
        """Note a job's first step. A checkpoint that the job has written before is no progress."""
        self.poll(step)
        with self._lock:
            if self.latest.path in self._files.rewrites and not self.latest.has_steps:
                self._store(path="", history=(), furthest=SavedFile(""))  # a file of the start-up
            self._store(has_steps=True)

    def begin_loop_steps(self) -> None:
        """Note a job's first step with one of mpidl's optimizers."""
        with self._lock:
            self._store(has_loop_steps=True)

    def catch_up(self) -> None:
        """Find a checkpoint that the latest job wrote just before it died."""
        self._files.refresh().remove_scratch()
        flights = _last_flights(self._path.parent)
        saves = [
            event for rank in flights[:1] for event in rank.events if event.phase == "checkpoint"
        ]
        self.poll(max(self.latest.step, saves[-1].step - 1 if saves else _completed(flights)))

    def note(self, path: str, step: int) -> None:
        """Record a checkpoint that the script has announced."""
        with self._lock:
            self._add({path: step}, find_files(self.latest.patterns))

    def _add(self, steps: Mapping[str, int], files: Files) -> None:
        """Append checkpoints, given oldest first with their steps."""
        latest = self.latest
        base = next((saved.number for saved in latest.history if saved.path == latest.path), 0)
        added = [
            SavedFile(path, step, number, holds_optimizer(path))
            for number, (path, step) in enumerate(steps.items(), base + 1)
        ]
        newest = added[-1]
        history = (*(saved for saved in latest.history if saved.path not in steps), *added)
        # A checkpoint that is written again after a fallback, or without a step, is no progress.
        has_trained = newest.step > latest.furthest.step or not latest.has_steps
        has_exact_step = bool(self._files.written.get(normal_path(newest.path)))
        is_further = has_trained and (has_exact_step or newest.number > latest.furthest.number)
        number = max(newest.number, latest.furthest.number + 1)
        self._store(
            path=newest.path,
            step=newest.step,
            files=files,
            count=latest.count + 1,
            history=history[-identity.KEPT :],
            rejected=tuple(path for path in latest.rejected if path not in steps),
            furthest=replace(newest, number=number) if is_further else latest.furthest,
        )
        self._publish()

    def _publish(self) -> None:
        """Write the record that later runs find."""
        latest = self.latest
        if latest.record:
            command = latest.borrowed_from or latest.command
            record = RunRecord(command, latest.history, lock=latest.lock, folders=latest.folders)
            identity.write_run_record(Path(latest.record), record)

    def _store(self, **changes: object) -> None:
        self.latest = replace(self.latest, **changes)
        with suppress(OSError):  # the checkpoint is there all the same
            try_twice(lambda: write_file(self._path, msgspec.json.encode(add_version(self.latest))))


def last_step(run: Path) -> int:
    """Return the number of steps that the latest job with any steps had completed at its end."""
    return _completed(_last_flights(run))


def _last_flights(run: Path) -> list[flight.Flight]:
    return next(filter(_completed, map(flight.read_all, reversed(flight.jobs(run)))), [])


def _completed(flights: Sequence[flight.Flight]) -> int:
    return max([0, *(rank.last.step - (rank.last.phase != "finish") for rank in flights)])
