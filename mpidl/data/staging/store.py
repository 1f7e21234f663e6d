"""The folder of a node in which copies are kept: who uses them, and which make room for others.

Locks are those of the kernel (flock): they end with the process that holds them.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import socket
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

from mpidl.data.staging.original import Original
from mpidl.data.storage.staged_copy import STATE, CopyDescription, NodeCopy
from mpidl.errors import DataError, MpidlError, os_remedy
from mpidl.files import is_own, node_folder, reserve, write_file

GIB = 1 << 30
_FOLDER = "mpidl-copies-{}"  # of a user, by number
UNPACKED = "environment"  # in copies of packed ones
_STARTING = 300.0  # seconds from `mpidl stage-env` to the first process that holds the environment
_SPARE = 0.02  # of a file system, left free
_BOOT = Path("/proc/sys/kernel/random/boot_id")


class Lock:
    """A lock of the kernel on a file; held until `release`, or the end of the process.

    Args:
        path: The file, made where it is missing.
    """

    def __init__(self, path: Path) -> None:
        self._file: int | None = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def take(self, *, shared: bool = False, wait: bool = False) -> bool:
        """Take it; whether that was possible."""
        assert self._file is not None
        kind = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
        try:
            fcntl.flock(self._file, kind | (0 if wait else fcntl.LOCK_NB))
        except BlockingIOError:
            return False
        return True

    def release(self) -> None:
        """Give it back."""
        if self._file is not None:
            os.close(self._file)
            self._file = None


class HeldCopy:
    """A copy that this job uses, so that nobody deletes it.

    Args:
        copy: The copy, complete or not.
        using: Held by every job that uses it.
        filling: Held by the one that completes it.

    Attributes:
        fills: Whether this job completes it.
    """

    def __init__(self, copy: NodeCopy, using: Lock, filling: Lock) -> None:
        self.copy = copy
        self._using = using
        self._filling = filling
        self.fills = False
        self.try_to_fill()

    def try_to_fill(self, *, alone: bool = True) -> bool:
        """Become the one that completes the copy, if it is incomplete and nobody does.

        Args:
            alone: False: also if another job does, which seems to be suspended. Both would write
                the same bytes to the same places.
        """
        free = not self.copy.is_complete and (self._filling.take() or not alone)
        self.fills = self.fills or free
        if self.fills:
            self.copy.forget_failure()
        return self.fills

    def release(self) -> None:
        """Let others complete or delete the copy."""
        self._filling.release()
        self._using.release()


class Store:
    """The copies of a node.

    Args:
        setting: `stage.folder`.
        quota_gib: `stage.quota_gib`.

    Raises:
        ConfigError: A variable in the setting is not set on this node.
        DataError: The folder cannot be used, or others could change what is in it.
    """

    def __init__(self, setting: str, quota_gib: float = 0.0) -> None:
        self.node = socket.gethostname()
        self.folder = node_folder(setting, "stage.folder") / _FOLDER.format(os.geteuid())
        self.quota = int(quota_gib * GIB)
        with self._errors():
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not is_own(self.folder):
            raise DataError(
                "is a link, belongs to another user, or others can write to it",
                where=f"node {self.node}, {self.folder}",
                setting="stage.folder",
                file=self.folder,
                remedy="delete it, or choose another folder for copies",
            )

    @contextmanager
    def _errors(self) -> Iterator[None]:
        """Name the node in errors of its file system."""
        try:
            yield
        except OSError as error:
            raise DataError(
                f"copies cannot be kept there: {error.strerror}",
                where=f"node {self.node}, {error.filename or self.folder}",
                setting="stage.folder",
                file=error.filename or self.folder,
                remedy=f"{os_remedy(error.errno or 0)}; or remove the section [stage]",
            ) from error

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """One process of the node at a time."""
        lock = Lock(self.folder / "lock")
        lock.take(wait=True)
        try:
            yield
        finally:
            lock.release()

    def hold(self, original: Original) -> HeldCopy:
        """The copy of a data set: the one that is there, or a new, empty one.

        Raises:
            DataError: There is no room for it.
        """
        with self._errors(), self._locked():
            names = (f"{original.key}-{number}" for number in count(1))
            return next(held for name in names if (held := self._hold(original, name)))

    def _hold(self, original: Original, name: str) -> HeldCopy | None:
        """The copy of that name; None: others use it, though it cannot be trusted."""
        folder = self.folder / name
        using = Lock(folder.with_suffix(".use"))
        using.take(shared=True, wait=True)
        os.utime(folder.with_suffix(".use"))
        copy = self._existing(folder)
        if copy is None and using.take():
            shutil.rmtree(folder, ignore_errors=True)
            try:
                copy = self._create(original, folder)
            except BaseException:
                using.release()
                raise
            using.take(shared=True)
        if copy is None:
            using.release()
            return None
        return HeldCopy(copy, using, Lock(folder.with_suffix(".fill")))

    def _existing(self, folder: Path) -> NodeCopy | None:
        """The copy in a folder, if it can be trusted."""
        try:
            copy = NodeCopy(folder)
            if copy.is_complete and _is_unchanged(copy):
                return copy
            if not copy.is_complete and copy.about.boot == _boot():
                return copy
        except (MpidlError, ValueError, OSError):
            pass  # there is none, or somebody has changed it
        return None

    def _create(self, original: Original, folder: Path) -> NodeCopy:
        for abandoned in self.folder.glob("*.new"):  # by jobs that were killed here
            shutil.rmtree(abandoned)
        self._make_room(original)
        partial = folder.with_suffix(".new")
        try:
            NodeCopy.create(partial, CopyDescription(original.place, _boot(), original.files))
            for name, content in original.small.items():
                write_file(partial / name, content)
            for file in original.files:
                reserve(partial / file.name, file.size)
                os.truncate(partial / file.name, file.size)
        except BaseException:
            shutil.rmtree(partial, ignore_errors=True)
            raise
        partial.rename(folder)
        return NodeCopy(folder)

    # --- room ---
    def _make_room(self, original: Original) -> None:
        """Delete copies that nobody uses, those first that were used longest ago."""
        if self._room() >= original.size:
            return
        old = sorted(self.folder.glob("*.use"), key=lambda path: path.stat().st_mtime_ns)
        unused = [path.with_suffix("") for path in old if _is_unused(path)]
        if (room := self._room(without=unused)) < original.size:
            limit = f"stage.quota_gib = {self.quota / GIB:g}" if self.quota else "the disk"
            raise DataError(
                f"{original.place} needs {original.size / GIB:.2f} GiB, but {limit} leaves "
                f"{max(room, 0) / GIB:.2f} GiB beside copies that are in use",
                where=f"node {self.node}, {self.folder}",
                file=self.folder,
                remedy="choose another stage.folder, raise stage.quota_gib, or remove the "
                "section [stage]",
            )
        for folder in unused:
            if self._room() < original.size:
                self._delete_unused(folder.with_suffix(".use"))

    def _room(self, without: Collection[Path] = ()) -> int:
        """Bytes that a new copy may have once the copies `without` are deleted."""
        disk = shutil.disk_usage(self.folder)
        free = disk.free - int(_SPARE * disk.total) + sum(map(_blocks, without))
        if not self.quota:
            return free
        states = self.folder.glob(f"*/{STATE}")
        used = sum(_size(state) for state in states if state.parent not in without)
        return min(free, self.quota - used)

    def _delete_unused(self, using: Path) -> None:
        lock, folder = Lock(using), using.with_suffix("")
        if lock.take():
            shutil.rmtree(folder, ignore_errors=True)
            for path in (using, folder.with_suffix(".fill")):
                path.unlink(missing_ok=True)
        lock.release()


def _is_unused(using: Path) -> bool:
    """Whether no job holds the copy whose lock lies there, or is about to run from it."""
    is_environment = (using.with_suffix("") / UNPACKED).is_dir()
    if is_environment and time.time() - using.stat().st_mtime < _STARTING:
        return False
    lock = Lock(using)
    free = lock.take()
    lock.release()
    return free


def _blocks(folder: Path) -> int:
    """Bytes of disk that a copy takes, with what was unpacked there."""
    return sum(512 * path.lstat().st_blocks for path in folder.rglob("*"))


def _size(state: Path) -> int:
    """Bytes of the copy whose state lies there."""
    with suppress(MpidlError, ValueError):
        return sum(file.size for file in NodeCopy(state.parent).about.files)
    return 0


def _is_unchanged(copy: NodeCopy) -> bool:
    """Whether the files of a complete copy have the sizes and times that they were given."""
    found = ((copy.folder / file.name).stat() for file in copy.about.files)
    return all(
        (now.st_size, now.st_mtime_ns) == (file.size, file.mtime_ns)
        for file, now in zip(copy.about.files, found, strict=True)
    )


def _boot() -> str:
    return _BOOT.read_text().strip() if _BOOT.exists() else ""
