"""Observes the file operations of a rank, and records those on checkpoints."""

from __future__ import annotations

import io
import os
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial, wraps
from pathlib import Path
from types import ModuleType
from typing import Any

from mpidl.base.environment import SAFE_SAVE, TRIAL
from mpidl.base.patches.imports import after_import
from mpidl.base.patches.replace import (
    FILE_TESTS,
    IO_OPEN,
    OPEN,
    READ_TENSORS,
    TORCH_SAVES,
    AttributePatch,
)
from mpidl.base.patches.untraced import untraced
from mpidl.errors import CheckpointError, ConfigError
from mpidl.launch.ending import JobEnding
from mpidl.launch.files import access, saving
from mpidl.launch.files.deferred import DeferredFile, is_torch_archive
from mpidl.launch.files.patterns import CheckpointPattern, make_absolute, normal_path
from mpidl.launch.files.record import SCRATCH_PREFIX, FileEvent, append_event
from mpidl.launch.files.resuming import SelfResumption
from mpidl.launch.observer import ScriptObserver
from mpidl.launch.settings import ScriptLaunch

# Audit events, and the positions of their paths
_EVENTS = {
    "open": (0,),
    "os.mkdir": (0,),
    "os.remove": (0,),
    "shutil.rmtree": (0,),
    "os.rename": (1, 0),
    "os.link": (1, 0),
    "os.symlink": (1,),
}
_SUFFIXES = (*access.CHECKPOINT_SUFFIXES, ".keras", ".pdparams", ".msgpack", ".joblib")
# In their order, with the values of a plain `open(path, "wb")`
_OPEN_ARGUMENTS = {"file": "", "mode": "wb", "buffering": -1} | dict.fromkeys(
    ("encoding", "errors", "newline")
)
_LAUNCHER = "mpidl.launch.rank", "mpidl.launch.files", "mpidl.launch.verify", "mpidl.base.patches"


def _is_called_by_mpidl() -> bool:
    """Return whether mpidl's own code uses a file, as `State` and the observer do."""
    names = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(None))
    return any(name.startswith("mpidl.") and not name.startswith(_LAUNCHER) for name in names)


class _Open(partial[Any]):
    """Replaces `open`. Like the original, it can be stored in a class, and is pickled by name."""

    def __reduce__(self) -> str:  # type: ignore[override]
        return "open"


class FileWatch:
    """The hooks of one rank. They run in any thread, and in forked processes.

    With --checkpoints, `_patterns` select the files. A submitted job without restart options has
    `_resumption` instead, which infers them. Reads matter only before the first optimizer step.
    """

    def __init__(self, settings: ScriptLaunch, observer: ScriptObserver) -> None:
        self._settings = settings
        self._observer = observer
        self._patterns = list(map(CheckpointPattern, make_absolute(settings.checkpoints)))
        self._resumption: SelfResumption | None = None
        if settings.notes and not (settings.checkpoints or settings.restart_args):
            self._resumption = SelfResumption(observer.job, settings.notes, self._record)
        self._protects = SAFE_SAVE.value == "on" and not TRIAL.value
        self._process = os.getpid()
        self._thread = threading.local()  # the hooks' own operations are not observed
        self._recorded: set[FileEvent] = set()
        self._last_write: FileEvent | None = None
        self._last_save = ""  # which the script may rename
        self._saving: list[object] = []  # the files of the saves in progress, in any thread

    def install(self) -> None:
        """Observe this process until it ends."""
        after_import("torch", self._wrap_save)
        self._observer.before_step = self._require_space
        settings = self._settings
        if not (self._patterns or self._resumption or settings.hang_timeout):
            return
        for word in settings.arguments:  # a native writer may create the folder itself
            path = Path(word.rpartition("=")[2])
            with suppress(OSError):
                if not path.exists():
                    self._note_folder(str(path))

        events = _EVENTS  # the hook outlives the globals of this module
        is_finalizing = sys.is_finalizing

        def audit(event: str, arguments: tuple[Any, ...]) -> None:
            if event in events and not is_finalizing():
                self._run_hook(self._audit, event, arguments)

        sys.addaudithook(audit)
        access.observe_native_files(self._on_native)
        after_import("safetensors.torch", self._wrap_load)
        if self._resumption:
            for patch in FILE_TESTS:
                self._wrap_test(patch)

    def _run_hook(self, hook: Callable[..., None], *arguments: object) -> None:
        if getattr(self._thread, "is_busy", False):
            return
        self._thread.is_busy = True
        try:
            with suppress(OSError, ValueError, TypeError):  # the operation reports a bad path
                hook(*arguments)
        except ConfigError as error:  # which the script must not be able to catch
            self._observer.end_job(JobEnding(1, self._observer.rank, str(error), is_final=True))
        finally:
            self._thread.is_busy = False

    def _wrap_load(self, module: ModuleType) -> None:
        access.observe_opener(READ_TENSORS, 0, "filename", self._on_native, "r")

    def _wrap_test(self, patch: AttributePatch) -> None:
        test = patch.current()

        @wraps(test)
        def observed(path: Any, *args: Any, **options: Any) -> Any:
            if isinstance(path, str | Path) and not self._observer.has_stepped:
                self._run_hook(self._note_test, str(path))
            return test(path, *args, **options)

        if patch.path.startswith("posixpath."):
            observed.__module__ = "posixpath"  # pickle finds a function by its name
        patch.replace_permanently(observed)

    def _wrap_save(self, torch: ModuleType) -> None:
        from mpidl.base.patches import private  # imports PyTorch

        original = torch.save

        @untraced
        def protected(obj: object, f: Any, *args: Any, **options: Any) -> None:
            observer = self._observer
            self._saving.append(f)
            try:
                with saving.announcing_save(observer.run) if observer.ranks > 1 else nullcontext():
                    self._save(f, lambda file: original(obj, file, *args, **options))
            finally:
                self._saving.remove(f)

        @wraps(original)
        def save(obj: object, f: Any, *args: Any, **options: Any) -> None:
            if isinstance(f, str | os.PathLike) or hasattr(f, "name"):
                protected(obj, f, *args, **options)
            else:  # such as the buffer through which pickle sends a tensor
                original(obj, f, *args, **options)

        for patch in TORCH_SAVES:
            patch.replace_permanently(save)
        if self._protects:
            opener = wraps(open)(_Open(self._open, OPEN.current()))
            opener.__module__ = "builtins"
            OPEN.replace_permanently(opener)
            IO_OPEN.replace_permanently(opener)
        if private.register_script_operator:  # TorchScript recognizes the function by its identity
            private.register_script_operator(save, "aten::save")

    def _open(self, original: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Open a file as `open` does, but do not yet empty a checkpoint."""
        given = dict(zip(_OPEN_ARGUMENTS, args, strict=False)) | options
        name = given.pop("file", None)
        is_plain = given.get("mode") == "wb" and given.items() <= _OPEN_ARGUMENTS.items()
        if is_plain and isinstance(name, str | Path) and len(args) <= len(_OPEN_ARGUMENTS):
            found: list[bool] = []
            self._run_hook(lambda: found.append(is_torch_archive(str(name))))
            if any(found):
                return io.BufferedWriter(DeferredFile(str(name)))
        return original(*args, **options)

    def _save(self, file: Any, write: Callable[[Any], None]) -> None:
        """Call `write` so that a kill cannot destroy the old content of a path or an open file."""

        def write_unnamed(name: str) -> None:  # a path would be stored in the archive
            with io.BufferedWriter(io.FileIO(name, "wb")) as opened:
                write(opened)

        raw = getattr(file, "raw", None)
        if self._protects and isinstance(file, str | os.PathLike):
            self._replace(os.fsdecode(file), write)
        elif isinstance(raw, DeferredFile) and raw.is_untouched and not file.tell():
            with raw.detached() as name:
                self._replace(name, write_unnamed)
            file.seek(0, os.SEEK_END)
        else:
            write(file)

    def _replace(self, name: str, write: Callable[[str], None]) -> None:
        def before(scratch: Path) -> None:
            self._run_hook(self._before_write, normal_path(name), True)
            self._record(FileEvent("scratch", str(scratch)))

        if saving.replace_safely(name, write, before):
            self._on_native(name, "w", True)
        else:
            with saving.keeping_copy(name):
                write(name)

    def _require_space(self) -> None:
        """End the job after a save in place, at the moment when that loses no work."""
        if saving.cramped and not self._saving and os.getpid() == self._process:
            error = CheckpointError(
                "is complete, but the disk cannot hold a second copy, so a kill during the next "
                "save would destroy it",
                file=min(saving.cramped),
                remedy=f"free space and resume the run, or set {SAFE_SAVE.name}=off",
            )
            self._observer.end_job(JobEnding(1, self._observer.rank, str(error), is_final=True))

    def _record(self, event: FileEvent) -> None:
        if event == self._last_write or event in self._recorded:
            return
        if event.action == "write":
            self._last_write = event
        else:
            self._recorded.add(event)
        append_event(self._observer.job, self._observer.rank, event)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        is_read = event == "open" and not arguments[2] & access.WRITE_FLAGS
        if isinstance(arguments[0], int) or (is_read and self._observer.has_stepped):
            return
        path, *source = (os.fsdecode(arguments[position]) for position in _EVENTS[event])
        if is_read:
            self._note_read(path)
        elif event == "open":
            self._note_write(path, False, replaces=bool(arguments[2] & os.O_TRUNC))
        elif event == "os.mkdir":
            if self._patterns and not os.path.lexists(path):
                self._note_folder(path)
        elif event in ("os.remove", "shutil.rmtree"):
            if self._resumption is not None and arguments[1] in (None, -1):
                self._resumption.note_removal(normal_path(path), self._observer.has_stepped)
        else:
            old = normal_path(source[0]) if source else ""
            if self._resumption is not None and event == "os.rename":
                self._resumption.require_load(old)
            self._note_write(path, bool(old) and old == self._last_save, source=old)

    def _on_native(self, path: str, mode: str, is_torch: bool) -> None:
        if mode != "r":
            self._run_hook(self._note_write, path, is_torch)
        elif not self._observer.has_stepped:
            self._run_hook(self._note_read, path)

    def _find_checkpoint(self, path: str) -> str:
        return max((pattern.find_checkpoint(path) for pattern in self._patterns), default="")

    def _note_test(self, path: str) -> None:
        if self._resumption is not None:
            self._resumption.note_test(normal_path(path), path.endswith(_SUFFIXES))

    def _note_read(self, path: str) -> None:
        if path.endswith((".py", ".pyc")):
            return
        self._note_test(path)
        checkpoint = self._find_checkpoint(path)
        if self._resumption is not None:
            checkpoint = self._resumption.find_saved(normal_path(path))
        if checkpoint and not _is_called_by_mpidl():
            self._record(FileEvent("load", checkpoint))

    def _note_folder(self, directory: str) -> None:
        for folder in filter(None, (pattern.find_folder(directory) for pattern in self._patterns)):
            self._record(FileEvent("folder", folder))

    def _before_write(self, path: str, is_save: bool) -> None:
        """Raise ConfigError if the write would destroy results."""
        observer = self._observer
        if self._resumption is not None:
            self._resumption.require_load(path, is_save=is_save and observer.has_stepped)
        checkpoint = self._find_checkpoint(path)
        if checkpoint and observer.checkpoints is not None and os.getpid() == self._process:
            observer.checkpoints.claim(checkpoint)

    def _note_write(
        self, path: str, is_torch: bool, *, replaces: bool = True, source: str = ""
    ) -> None:
        path = normal_path(path)
        if SCRATCH_PREFIX in path + source or "__pycache__" in path:
            return
        self._note_folder(str(Path(path).parent))
        if _is_called_by_mpidl():
            return
        observer = self._observer
        is_save = is_torch or path.endswith(_SUFFIXES)
        self._before_write(path, is_save)
        checkpoint = self._find_checkpoint(path)
        if self._resumption is not None and replaces:
            self._resumption.note_write(path, is_save=is_save, has_stepped=observer.has_stepped)
            checkpoint = ""
            if is_save and observer.has_stepped:
                checkpoint = path
        if checkpoint:
            self._record(FileEvent("write", checkpoint, observer.saved_step(), source))
        if is_save:
            self._last_save = path
            observer.note_activity()
