"""Reports a submitted job's checkpoints to its supervisor (`mpidl.cluster.allocation`).

The file that `MPIDL_SAVED` names holds the step and the path of the latest checkpoint. The
supervisor reads it to find out whether the job makes progress.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from mpidl.base.environment import SAVED
from mpidl.base.files import sharedfs, write_file
from mpidl.checkpoint.retention import step_in_name


@dataclass(frozen=True)
class Saved:
    """A checkpoint that a script has saved after `step` steps."""

    step: int
    path: Path

    @property
    def place(self) -> Path:
        """Return the path that identifies the run: a step-N.h5 file's folder, else the file."""
        return self.path.parent if step_in_name(self.path) >= 0 else self.path


def note_saved(path: Path, step: int) -> None:
    """Record a new checkpoint in the file `$MPIDL_SAVED`, unless a later step is recorded."""
    if not SAVED.value:
        return
    noted, new = read_saved(Path(SAVED.value)), Saved(step, path.absolute())
    if noted is None or noted.place != new.place or noted.step < new.step:
        with suppress(OSError):  # the checkpoint is there all the same
            write_file(SAVED.value, f"{new.step} {new.path}\n".encode())


def note_resumable() -> None:
    """In a submitted job, record that a restart would resume, even before the first checkpoint."""
    if SAVED.value:
        from mpidl.launch.supervisor.notes import JobNotes

        notes = JobNotes.of_this_job()
        notes.write("resumes", notes.read("resumes") or "")


def read_saved(file: Path) -> Saved | None:
    """Return the checkpoint recorded in a file, or None if there is none."""
    try:
        text = sharedfs.read_current(file).decode(errors="replace")
    except OSError:
        return None
    match = re.fullmatch(r"(\d{1,18}) (\S.*)", text.strip())
    return Saved(int(match[1]), Path(match[2])) if match else None
