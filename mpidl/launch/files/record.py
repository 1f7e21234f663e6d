"""The record of the files that the processes of a run have written and loaded.

Each rank of each job appends to its own file in the run directory, so a kill loses no event.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from mpidl.base.files import remove_tree, sharedfs
from mpidl.base.files.decoding import decode_tree
from mpidl.errors import UNDECODABLE
from mpidl.migrations.stamps import add_version, check_version

FOLDER = "file-events"
SCRATCH_PREFIX = ".mpidl-save-"


class FileEvent(msgspec.Struct, frozen=True, omit_defaults=True):
    """One use of a file.

    Attributes:
        action: "folder": the run uses this folder. "resumes": the script has looked for this file
            at its start, and saved it after a step. "rewrites": it has looked for it, and written
            it twice before any step. "scratch": a save uses this temporary folder.
        step: Number of optimizer steps before a write; 0 if it is unknown.
        source: The earlier name of a renamed file.
    """

    action: Literal["write", "load", "folder", "resumes", "rewrites", "scratch"]
    path: str
    step: int = 0
    source: str = ""


def append_event(job: Path, rank: int, event: FileEvent) -> None:
    """Record an event of a rank. `job` is the folder of the job's flight records."""
    folder = job.parents[1] / FOLDER
    with suppress(OSError):  # the file then counts as one of an unseen writer
        folder.mkdir(exist_ok=True)
        with open(folder / f"{job.name}+{rank}", "a") as file:
            file.write(json.dumps(add_version(event)) + "\n")


class RunFiles:
    """The events of all jobs of a run, as of the last `refresh`.

    Attributes:
        written: The step of the last write of each checkpoint.
        loaded: The checkpoints that were read before a first step, by the name of the job.
    """

    def __init__(self, run: Path) -> None:
        self.written: dict[str, int] = {}
        self.loaded: dict[str, set[str]] = {}
        self.folders: set[str] = set()
        self.resumes: set[str] = set()
        self.rewrites: set[str] = set()
        self._scratch: set[Path] = set()
        self._folder = run / FOLDER
        self._offsets: dict[Path, int] = {}

    def refresh(self) -> RunFiles:
        """Read the new events, and return this object. Raise DataError for a newer format."""
        for path in sorted(self._folder.glob("*")) if sharedfs.exists(self._folder) else ():
            with suppress(OSError), path.open("rb") as file:
                file.seek(self._offsets.setdefault(path, 0))
                while (line := file.readline()).endswith(b"\n"):
                    check_version(line, "file event", path)
                    self._offsets[path] += len(line)
                    with suppress(ValueError, *UNDECODABLE):
                        event = decode_tree(json.loads(line), FileEvent)
                        self._apply(path.name.partition("+")[0], event)
        return self

    def _apply(self, job: str, event: FileEvent) -> None:
        if event.action == "write":
            self.written[event.path] = self.written.get(event.source, event.step)
        elif event.action == "load":
            self.loaded.setdefault(job, set()).add(event.path)
        elif event.action == "folder":
            self.folders.add(event.path)
        elif event.action == "resumes":
            self.resumes.add(event.path)
        elif event.action == "rewrites":
            self.rewrites.add(event.path)
        elif Path(event.path).name.startswith(SCRATCH_PREFIX):
            self._scratch.add(Path(event.path))

    def remove_scratch(self) -> None:
        """Delete what interrupted saves have left. No rank of the run may be running."""
        for folder in filter(sharedfs.exists, self._scratch):
            remove_tree(folder)
