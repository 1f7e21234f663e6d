"""Stops a process of a trial before it changes a file outside the trial's directories."""

from __future__ import annotations

import fcntl
import os
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from mpidl.base.usercode.local import is_installed
from mpidl.check.script.mirror import detach_path
from mpidl.check.script.records import TrialEvent, TrialPlan, append_record
from mpidl.launch.files.access import CHECKPOINT_SUFFIXES, WRITE_FLAGS

# Audit events that change files: the positions of each path and of its directory descriptor
_Arguments = list[tuple[int, int | None]]
_CHANGES_ENTRY: dict[str, _Arguments] = {
    "os.remove": [(0, 1)],
    "os.rmdir": [(0, 1)],
    "os.mkdir": [(0, 2)],
    "os.rename": [(0, 2), (1, 3)],
    "os.symlink": [(1, 2)],
    "os.link": [(1, 3)],
}
_CHANGES_TARGET: dict[str, _Arguments] = {
    "os.truncate": [(0, None)],
    "os.chmod": [(0, 2)],
    "os.chown": [(0, 3)],
    "os.utime": [(0, 3)],
    "os.link": [(0, 2)],  # a write to the new name would change the file
    "shutil.rmtree": [(0, 1)],
}


def calling_line() -> str:
    """Return the file and line of the innermost call in the user's code, else in a library's."""
    frames = []
    frame: Any = sys._getframe(1)
    while frame is not None:
        if not str(frame.f_globals.get("__name__")).startswith(("mpidl.", "torch.", "importlib")):
            frames.append((Path(frame.f_code.co_filename), frame.f_lineno))
        frame = frame.f_back
    lines = [(path, line) for path, line in frames if path.is_file() and not is_installed(path)]
    return next((f"{path.name}:{line}" for path, line in lines + frames), "")


class WriteGuard:
    """Checks the file operations of this process, and records those on checkpoints.

    Attributes:
        step: Number of optimizer steps that this process has taken.
        on_checkpoint: Called before a file that may be a checkpoint is written.
    """

    def __init__(self, plan: TrialPlan) -> None:
        self.plan, self.step = plan, 0
        self.on_checkpoint: Callable[[], None] = lambda: None
        self._root = Path(plan.mirror)
        self._writable = [self._root, *map(Path, (plan.records, *plan.writable))]
        self._thread = threading.local()  # the guard's own operations are not checked

    def note(self, action: Any, path: str | Path = "", place: str = "") -> None:
        """Record an event of this process."""
        text = os.fsencode(path).decode(errors="replace")
        append_record(self.plan.records, TrialEvent(action, self.step, os.getpid(), text, place))

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle an audit event of the interpreter."""
        if event == "open" and not isinstance(arguments[0], int):
            if arguments[2] & WRITE_FLAGS:
                self._check(arguments[0], truncates=bool(arguments[2] & os.O_TRUNC))
            elif not self.step:
                is_torch = sys._getframe().f_back and _is_called_by("torch.serialization")
                self._note_read(arguments[0], ".pt" if is_torch else "")
        for table in _CHANGES_ENTRY, _CHANGES_TARGET:
            for position, descriptor in table.get(event, ()):
                if isinstance(name := arguments[position], int):
                    continue
                if descriptor and (number := arguments[descriptor]) not in (None, -1):
                    name = Path(os.path.realpath(f"/proc/self/fd/{number}"), os.fsdecode(name))
                if event != "os.mkdir" or not self._is_harmless_directory(name):
                    is_new = event in ("os.rename", "os.link") and position == 1
                    self._check(name, follows=table is _CHANGES_TARGET, writes=is_new)

    def _is_harmless_directory(self, name: Any) -> bool:
        """Return whether a directory exists, or is the parent of a cache, as ~/.config is."""
        real = os.path.realpath(os.fsdecode(name))
        return os.path.lexists(name) or any(path.is_relative_to(real) for path in self._writable)

    def on_native_open(self, name: str, mode: str, is_torch: bool) -> None:
        """Handle a file that a library opens without an audit event."""
        if mode != "r":
            self._check(name, truncates=mode == "w", suffix=".pt" if is_torch else "")
        elif not self.step:
            self._note_read(name)

    def _note_read(self, name: Any, suffix: str = "") -> None:
        if (suffix or Path(os.fsdecode(name)).suffix) in CHECKPOINT_SUFFIXES:
            self.note("read", _absolute(name))

    def _check(
        self,
        name: Any,
        *,
        follows: bool = True,
        truncates: bool = False,
        writes: bool = True,
        suffix: str = "",
    ) -> None:
        """End this process unless it may change a file, or with `follows` the target of a link."""
        if getattr(self._thread, "is_busy", False) or str(name).startswith(self.plan.records):
            return
        self._thread.is_busy = True
        try:
            path, given = _absolute(name), Path(os.fsdecode(name))
            if is_mirrored := path.is_relative_to(self._root):
                with open(f"{self.plan.writable[0]}/lock", "w") as lock:
                    fcntl.lockf(lock, fcntl.LOCK_EX)
                    place = path if follows else path.parent
                    detach_path(self._root, place, keep_contents=not truncates)
            real = Path(os.path.realpath(given if follows else given.parent))
            real = real if follows else real / given.name
            is_cache = "__pycache__" in real.parts or path.is_relative_to("/dev")
            if not (is_cache or any(map(real.is_relative_to, self._writable))):
                self.note("blocked", real, calling_line())
                os._exit(1)
            if writes and is_mirrored:
                is_checkpoint = (suffix or path.suffix) in CHECKPOINT_SUFFIXES
                self.note("write" if is_checkpoint else "other write", path)
                if is_checkpoint:
                    self.on_checkpoint()
        finally:
            self._thread.is_busy = False


def _absolute(name: Any) -> Path:
    return Path(os.path.normpath(Path(os.fsdecode(name)).absolute()))


def _is_called_by(module: str) -> bool:
    return bool(sys._getframe(2).f_globals.get("__name__") == module)
