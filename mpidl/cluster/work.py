"""What the supervisor of a submitted job knows about the job's checkpoints and progress."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from itertools import count
from pathlib import Path
from typing import ParamSpec, TypeVar

from mpidl.base.files import sharedfs
from mpidl.base.files.outages import (
    ignoring_outages,
    try_twice,
)
from mpidl.base.log import logger
from mpidl.cluster.schedulers.base import parse_count
from mpidl.errors import is_access_failure
from mpidl.launch.checkpoints import CheckpointTracker
from mpidl.launch.identity import NAME, read_run_record
from mpidl.launch.settings import PLACEHOLDER
from mpidl.launch.supervisor.notes import JobNotes
from mpidl.launch.supervisor.rule import MAX_IDLE

COMPARED = 16  # newest files whose contents `identify_files` reads
TAIL = 1 << 20
P = ParamSpec("P")
T = TypeVar("T")


def _during_outage(result: T) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Make a method return `result` while the file system fails, which the supervisor outlasts."""

    def decorate(method: Callable[P, T]) -> Callable[P, T]:
        @wraps(method)
        def call(*args: P.args, **options: P.kwargs) -> T:
            with ignoring_outages():
                return try_twice(partial(method, *args, **options))
            return result

        return call

    return decorate


def _hash_tail(path: Path) -> bytes:
    """Return a checksum of a small file or of the CRCs that end an archive; else nothing."""
    with suppress(OSError), path.open("rb") as file:
        is_archive = file.read(2) == b"PK"
        start = file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL))
        if is_archive or not start:
            return hashlib.sha256(file.read()).digest()
    return b""


class SavedWork:
    """The saved work of a run, of batch inference, or of a script.

    Args:
        run: The run directory of a script; None for other jobs, which can always resume.
        options: The script's options of `mpidl launch`, each as one word.

    Attributes:
        set_aside: The new path of a checkpoint that `fall_back` has renamed, or "".
    """

    def __init__(self, notes: JobNotes, run: Path | None, options: list[str]) -> None:
        self.set_aside = ""
        self._notes = notes
        self._run = run
        self._rewrites = 0
        given = dict(option.partition("=")[::2] for option in options)
        self._has_patterns = "--checkpoints" in given
        self._restart_args = given.get("--restart-args", "")

    @_during_outage(None)
    def begin(self) -> None:
        """Prepare the first attempt, also after the job was submitted again."""
        if self._run is not None:
            self._notes.write("run", f"{self._run}\n")
            CheckpointTracker(self._run).forget_failures()

    @_during_outage(None)
    def catch_up(self) -> None:
        """Find the last checkpoint of a script whose ranks have ended."""
        if self._run is not None:
            CheckpointTracker(self._run).catch_up()

    @_during_outage("")
    def read_progress(self) -> str:
        """Return a text that changes with each newer checkpoint or finished chunk."""
        marks = [self._notes.read("saved"), self._notes.read("progress")]
        if self._run is not None:
            marks.append(CheckpointTracker(self._run).latest.progress)
        return " ".join(filter(None, marks))

    def is_repetition(self, before: dict[str, object], *, has_raised: bool) -> bool:
        """Return whether an attempt has only rewritten the checkpoints of `identify_files`.

        A script that does not really resume must not seem to make progress forever. If it is not
        seeded its files differ, so the exceptions in a row without a new file are limited too.
        """
        files = self.identify_files()
        has_same_names = bool(files) and files.keys() == before.keys()
        if has_raised and has_same_names:
            self._rewrites += 1
        else:
            self._rewrites = 0
        return has_same_names and (files == before or self._rewrites >= MAX_IDLE)

    @_during_outage(dict[str, object]())
    def identify_files(self) -> dict[str, object]:
        """Return a checksum, or else the time and size, of a script's newest own checkpoints."""
        if self._run is None or self._notes.read("saved"):
            return {}
        files = CheckpointTracker(self._run).latest.files
        newest = sorted(files.items(), key=lambda item: item[1])[-COMPARED:]
        return {name: _hash_tail(Path(name)) or stamp for name, stamp in newest}

    @property
    @_during_outage(False)
    def is_visible(self) -> bool:
        """Whether `read_progress` is certain to show the job's checkpoints."""
        if self._run is None or self._has_patterns:
            return True
        if self._notes.read("resumes") is not None or self._notes.read("saved"):
            return True
        return bool(self.read_progress()) and not CheckpointTracker(self._run).list_resumed()

    @property
    @_during_outage(False)
    def resumes_itself(self) -> bool:
        """Whether only the script's use of its files shows that it can resume."""
        if self._run is None or self.is_visible:
            return False
        return any(map(sharedfs.exists, map(Path, CheckpointTracker(self._run).list_resumed())))

    @property
    def can_resume(self) -> bool:
        """Whether another attempt is known to continue the work."""
        return self.is_visible or bool(self._restart_args) or self.resumes_itself

    def _find_tracker(self) -> CheckpointTracker | None:
        """Return the tracker of a script that is told which checkpoint to load."""
        if self._run is None or PLACEHOLDER not in self._restart_args:
            return None
        return CheckpointTracker(self._run)

    def _list_own(self) -> list[Path]:
        """Return the checkpoints that mpidl has written, newest first."""
        if self._notes.read("saved") is None:  # a trainer's callback, or nothing is saved yet
            folder = self._notes.read("resumes")
            if not folder:
                return []
            history = read_run_record(Path(folder, NAME)).checkpoints
            return [Path(saved.path) for saved in reversed(history)]
        from mpidl.checkpoint.job_progress import read_saved  # imports NumPy and h5py
        from mpidl.checkpoint.retention import list_checkpoints

        with suppress(OSError):
            if saved := read_saved(self._notes.path("saved")):
                return list_checkpoints(saved.place)
        return []

    @_during_outage(False)
    def can_fall_back(self) -> bool:
        """Return whether there is a checkpoint before the newest, which may be at fault."""
        code = parse_count(self._notes.read("errno"))
        if (tracker := self._find_tracker()) is not None:  # this renames nothing
            return not is_access_failure(code) and tracker.has_previous()
        return not code and len(self._list_own()) > 1

    @_during_outage(None)
    def fall_back(self) -> None:
        """Make the next attempt skip the newest checkpoint, without deleting it."""
        if (tracker := self._find_tracker()) is not None:
            tracker.reject_newest()
            return
        from mpidl.checkpoint.retention import rename_checkpoint

        for newest in self._list_own()[:1]:
            names = (Path(f"{newest}.bad{number or ''}") for number in count())
            bad = next(name for name in names if not name.exists())
            with suppress(OSError):
                rename_checkpoint(newest, bad)
                self.set_aside = str(bad)
                logger.warning(f"trying the checkpoint before {newest}, which is now {bad.name}")

    def undo_fallback(self) -> None:
        """Give a checkpoint its name back, after the one before it has not helped."""
        if self.set_aside:
            from mpidl.checkpoint.retention import rename_checkpoint

            bad = Path(self.set_aside)
            with suppress(OSError):
                if not sharedfs.exists(bad.with_suffix("")):
                    rename_checkpoint(bad, bad.with_suffix(""))
            self.set_aside = ""
