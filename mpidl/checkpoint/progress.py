"""Records the latest checkpoint of a Python script for its batch script (`MPIDL_SAVED`).

The batch script (mpidl/cluster/program.sh) restarts the program after a crash or the time limit,
but only if it has made progress: a program might not resume at all.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from mpidl.checkpoint.retention import step_in_name
from mpidl.environment import SAVED
from mpidl.files import write_file


@dataclass(frozen=True)
class Saved:
    """A checkpoint that a script has saved after `step` steps."""

    step: int
    path: Path

    @property
    def place(self) -> Path:
        """The path that identifies the run: the directory of numbered files, else the file."""
        return self.path.parent if step_in_name(self.path) >= 0 else self.path


def note_saved(path: Path, step: int) -> None:
    """Record a completed checkpoint, unless a later one of the same run is recorded."""
    if not SAVED.value:
        return
    noted, new = read_saved(Path(SAVED.value)), Saved(step, path.absolute())
    if noted is None or noted.place != new.place or noted.step < new.step:
        with suppress(OSError):  # the checkpoint is there all the same
            write_file(SAVED.value, f"{new.step} {new.path}\n".encode())


def read_saved(file: Path) -> Saved | None:
    """Return the checkpoint recorded in a file, or None if there is none."""
    try:
        match = re.fullmatch(r"(\d{1,18}) (\S.*)", file.read_text(errors="replace").strip())
    except OSError:
        return None
    return Saved(int(match[1]), Path(match[2])) if match else None
