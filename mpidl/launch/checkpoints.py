"""Follows the checkpoint files that a script writes with its own code.

A file is a new checkpoint if its size or modification time has changed, so no clock is consulted.
"""

from __future__ import annotations

import glob
import os
import shlex
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from mpidl import sharedfs
from mpidl.errors import UNDECODABLE
from mpidl.fault import flight
from mpidl.files import write_file
from mpidl.observe.versions import add_version, read_versioned

PLACEHOLDER = "{checkpoint}"
NAME = "checkpoints.json"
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


class LatestCheckpoint(msgspec.Struct, frozen=True):
    """The newest checkpoint of a run.

    Attributes:
        patterns: The absolute glob patterns of the checkpoint files.
        files: The matching files at the last look.
        path: The newest checkpoint; empty if the run has written none.
        step: Number of optimizer steps when the checkpoint was found.
        count: Number of checkpoints so far.
        has_steps: Whether the run has taken a step of a PyTorch optimizer.
    """

    patterns: tuple[str, ...] = ()
    files: Files = {}
    path: str = ""
    step: int = 0
    count: int = 0
    has_steps: bool = False

    @property
    def progress(self) -> str:
        """A text that changes with each checkpoint, unless no step was taken since the last one."""
        if not self.count:
            return ""
        return f"step {self.step}" if self.has_steps else f"checkpoint {self.count}"


class CheckpointTracker:
    """Keeps the `LatestCheckpoint` of a run directory up to date. A lock allows several threads."""

    def __init__(self, run: Path) -> None:
        self._path, self._lock = run / NAME, threading.Lock()
        self.latest = LatestCheckpoint()
        with suppress(OSError, *UNDECODABLE):
            raw = read_versioned(self._path)
            self.latest = msgspec.json.decode(raw, type=LatestCheckpoint)

    def watch(self, patterns: Sequence[str]) -> None:
        """Follow other patterns from now on. Files that match already are not of this run."""
        here = glob.escape(str(Path.cwd()))  # the script may change its working directory
        absolute = tuple(str(Path(here, Path(pattern).expanduser())) for pattern in patterns)
        if absolute != self.latest.patterns:
            self._store(patterns=absolute, files=find_files(absolute))

    def poll(self, step: int) -> bool:
        """Look for a new checkpoint after `step` optimizer steps; return whether there is one."""
        with self._lock:
            files = find_files(self.latest.patterns)
            changed = [name for name in files if files[name] != self.latest.files.get(name)]
            if changed:
                self._add(max(changed, key=lambda name: (files[name], name)), step, files)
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
            self._add(path, step, find_files(self.latest.patterns))

    def _add(self, path: str, step: int, files: Files) -> None:
        self._store(path=path, step=step, files=files, count=self.latest.count + 1)

    def _store(self, **changes: object) -> None:
        self.latest = msgspec.structs.replace(self.latest, **changes)
        with suppress(OSError):  # the checkpoint is there all the same
            write_file(self._path, msgspec.json.encode(add_version(self.latest)))


def last_step(run: Path) -> int:
    """Return the number of steps that the latest job with any steps had completed at its end."""
    return _completed(_last_flights(run))


def _last_flights(run: Path) -> list[flight.Flight]:
    return next(filter(_completed, map(flight.read_all, reversed(flight.jobs(run)))), [])


def _completed(flights: Sequence[flight.Flight]) -> int:
    return max([0, *(rank.last.step - (rank.last.phase != "finish") for rank in flights)])
