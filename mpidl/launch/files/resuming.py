"""Recognizes a submitted script that resumes itself, and stops its restart if it does not."""

from __future__ import annotations

import os
import signal
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from mpidl.errors import ConfigError
from mpidl.launch.files.record import FileEvent, RunFiles
from mpidl.launch.supervisor.notes import JobNotes

MAX_TESTED = 100_000  # paths without a checkpoint's suffix, such as those of a dataset's images


def _lightning_requeues() -> bool:
    return "lightning" in type(signal.getsignal(signal.SIGUSR1)).__module__


class SelfResumption:
    """A script resumes itself if it saves a file that it has read or tested for at its start.

    Args:
        job: The folder of the job's flight records.
        notes: The prefix of the job's notes.
    """

    def __init__(self, job: Path, notes: str, record: Callable[[FileEvent], None]) -> None:
        self._job = job.name
        self._record = record
        self._tested: set[int] = set()  # hashes of paths
        self._writes: Counter[int] = Counter()
        self._files = RunFiles(job.parents[1])
        self._earlier: set[str] = set()  # the run's saves, of which this job must load one
        if JobNotes(notes).read("must-load") is not None:
            files = self._files.refresh()
            saved = {*(files.resumes or files.rewrites), *files.written}
            self._earlier = set(filter(os.path.lexists, saved))

    def note_test(self, path: str, may_be_checkpoint: bool) -> None:
        """Note a read or an existence test before the first step."""
        if hash(path) not in self._writes and (may_be_checkpoint or len(self._tested) < MAX_TESTED):
            self._tested.add(hash(path))

    def note_removal(self, path: str, has_stepped: bool) -> None:
        """Note that a file or a folder is about to be deleted."""
        self.require_load(path)
        if not has_stepped and hash(path) not in self._writes:  # the test only served to clean up
            self._tested.discard(hash(path))

    def note_write(self, path: str, *, is_save: bool, has_stepped: bool) -> None:
        """Note that a file is about to be replaced.

        Args:
            is_save: Whether PyTorch writes it, or it has the suffix of a checkpoint.
        """
        if path.startswith(("/dev/", "/proc/")) or path.endswith((".lock", ".log")):
            return
        if not has_stepped:
            self._writes[hash(path)] += 1
        # Without an optimizer's steps, only a second write distinguishes a checkpoint from a cache.
        is_checkpoint = is_save if has_stepped else self._writes[hash(path)] > 1
        if is_checkpoint and hash(path) in self._tested and not _lightning_requeues():
            self._record(FileEvent("resumes" if has_stepped else "rewrites", path))

    def find_saved(self, path: str) -> str:
        """Return `path` if an earlier job has saved it and this job must load such a file."""
        return path if path in self._earlier else ""

    def require_load(self, path: str, *, is_save: bool = False) -> None:
        """Raise ConfigError if a restart saves, or changes an earlier save, before any load."""
        if not self._earlier:
            return
        if not (is_save or any(f"{name}/".startswith(f"{path}/") for name in self._earlier)):
            return
        if self._job in self._files.refresh().loaded:
            self._earlier = set()
            return
        raise ConfigError(
            "the restarted script has not loaded its checkpoint, so it is stopped before it "
            "overwrites its results",
            file=min(self._files.resumes or self._earlier),
            remedy="submit it with --checkpoints PATTERN, --resume, and the --restart-args that "
            "make it load {checkpoint}",
        )
