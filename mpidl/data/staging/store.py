"""Manages the LRU cache of dataset copies on a node's local disk.

The cache uses flock, so a lock is released when its process dies.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import socket
import tempfile
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import msgspec
import numpy as np

from mpidl.base.files import is_own, node_folder, remove_tree, reserve, write_file
from mpidl.base.files.checksum_file import CHECKSUM
from mpidl.data.schema.grids_file import GRIDS
from mpidl.data.schema.manifest import MAX_MANIFEST_BYTES, NAME, Manifest, load_manifest
from mpidl.data.schema.manifest_checksum import check_unchanged
from mpidl.data.storage.locations import FileSource, is_remote, open_file_source
from mpidl.data.storage.signed import open_manifest
from mpidl.data.storage.staged_copy import STATE, CopiedFile, CopyDescription, NodeCopy, copied_name
from mpidl.errors import DataError, MpidlError, UnreadableError, os_remedy
from mpidl.storage import SIGNATURE


class Original(msgspec.Struct, frozen=True):
    """A dataset or archive on shared storage, which is to be copied to the nodes.

    Attributes:
        place: Absolute folder or URL.
        names: File names at the source.
        files: The same files with their names in a copy, sizes and modification times.
        small: Contents of the files that are copied up front: the manifest, signature and grids.
    """

    place: str
    names: tuple[str, ...]
    files: tuple[CopiedFile, ...]
    small: dict[str, bytes]

    @property
    def key(self) -> str:
        """Return the cache key of this dataset's copies; equal contents give equal keys."""
        digest = hashlib.sha256()
        for name, content in sorted(self.small.items()):
            digest.update(f"{name} {len(content)} ".encode() + content)
        digest.update(msgspec.json.encode([(file.name, file.size) for file in self.files]))
        return digest.hexdigest()[:32]

    @property
    def size(self) -> int:
        """Return the total size of the files in bytes."""
        return sum(file.size for file in self.files)


def describe_original(place: str) -> Original:
    """Read the manifest and file sizes of the dataset at a folder or URL.

    Raises:
        DataError: `place` is not a dataset or is inaccessible.
    """
    if not is_remote(place):
        place = str(Path(place).absolute())
    source = open_file_source(place)
    small = {NAME: _read_small(source, NAME)}
    for name in (SIGNATURE, GRIDS, CHECKSUM):
        try:
            small[name] = _read_small(source, name)
        except UnreadableError:
            raise
        except DataError:
            pass  # the code that needs such a file reports its absence
    manifest = parse_small(place, small)
    if manifest.in_place and is_remote(place):
        raise DataError(
            "a dataset made by 'mpidl index' cannot be read from a URL: its manifest names files "
            "by their paths on another machine",
            file=f"{place}/{NAME}",
            remedy="shard them with 'mpidl shard', and copy the result there",
        )
    names = tuple(shard.file for shard in manifest.shards)
    files = tuple(
        CopiedFile(copied_name(index, name), *source.stat(name)) for index, name in enumerate(names)
    )
    return Original(place, names, files, small)


def _read_small(source: FileSource, name: str) -> bytes:
    size, _ = source.stat(name)
    if size > MAX_MANIFEST_BYTES:
        raise DataError(f"is too large: it has {size:,} bytes", file=name, remedy="check the path")
    content = np.empty(size, np.uint8)
    source.read_into(name, 0, content)
    return content.tobytes()


def parse_small(place: str, small: dict[str, bytes]) -> Manifest:
    """Parse the possibly encrypted manifest of the dataset at a folder or URL.

    Args:
        small: See `Original`; used only if `place` is a URL.
    """
    if not is_remote(place):
        return load_manifest(place)
    with tempfile.TemporaryDirectory(prefix="mpidl-") as folder:
        for name, content in small.items():
            (Path(folder) / name).write_bytes(content)
        try:
            manifest = open_manifest(Path(folder), small[NAME])[0]
            check_unchanged(Path(folder, NAME), small[NAME], manifest.samples)
        except DataError as error:
            url = f"{place}/{Path(error.file).name or NAME}"
            raise error.replace(where=url, file=url) from error
    return manifest


GIB = 1 << 30
_FOLDER = "mpidl-copies-{}"  # formatted with the user id
UNPACKED = "environment"  # subfolder of a staged environment archive
_STARTING = 300.0  # seconds from `mpidl stage-env` to the first process that holds the environment
_SPARE = 0.02  # fraction of the file system to leave free
_BOOT = Path("/proc/sys/kernel/random/boot_id")


class NoRoomError(DataError):
    """A copy does not fit into a node's staging folder."""


class Lock:
    """An flock on a file, which is created if missing. Held until `release` or process exit."""

    def __init__(self, path: Path) -> None:
        self._file: int | None = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def take(self, *, shared: bool = False, wait: bool = False) -> bool:
        """Acquire the lock and return whether that succeeded."""
        assert self._file is not None
        kind = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
        try:
            fcntl.flock(self._file, kind | (0 if wait else fcntl.LOCK_NB))
        except BlockingIOError:
            return False
        return True

    def release(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None


@contextmanager
def hold_lock(path: Path) -> Iterator[None]:
    """Hold an exclusive lock on a file, waiting for it if necessary."""
    lock = Lock(path)
    lock.take(wait=True)
    try:
        yield
    finally:
        lock.release()


class HeldCopy:
    """A node-local dataset copy that this job has locked, so that it is not evicted.

    Args:
        using: Shared lock of all jobs that use the copy.
        filling: Exclusive lock of the job that fills the copy.

    Attributes:
        fills: Whether this job fills the copy.
    """

    def __init__(self, copy: NodeCopy, using: Lock, filling: Lock) -> None:
        self.copy = copy
        self._using = using
        self._filling = filling
        self.fills = False
        self.try_to_fill()

    def try_to_fill(self, *, alone: bool = True) -> bool:
        """Try to become the job that writes an incomplete copy; return whether this job is.

        Args:
            alone: If false, write the copy even if a stalled job holds the lock. This is safe
                because both jobs write the same bytes to the same offsets.
        """
        free = not self.copy.is_complete and (self._filling.take() or not alone)
        self.fills = self.fills or free
        if self.fills:
            self.copy.forget_failure()
        return self.fills

    def discard(self) -> None:
        """Release the copy, and free its reserved space if it is empty and no job uses it."""
        if not self.copy.count_arrived() and self._using.take():
            remove_tree(self.copy.folder)
        self.release()

    def release(self) -> None:
        """Release the locks, so that other jobs can complete or delete the copy."""
        self._filling.release()
        self._using.release()


class Store:
    """The cache of staged dataset copies on this node.

    Args:
        setting: `stage.folder`.
        quota_gib: `stage.quota_gib`.

    Raises:
        ConfigError: A variable in the setting is not set on this node.
        DataError: The folder is unusable or writable by other users.
    """

    def __init__(self, setting: str, quota_gib: float = 0.0) -> None:
        self.node = socket.gethostname()
        self.folder = node_folder(setting, "stage.folder") / _FOLDER.format(os.geteuid())
        self.quota = int(quota_gib * GIB)
        with self._errors():
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not is_own(self.folder):
            raise DataError(
                "is unsafe as a staging folder: it is a link, belongs to another user, or others "
                "can write to it",
                where=f"node {self.node}, {self.folder}",
                setting="stage.folder",
                file=self.folder,
                remedy="delete it, or choose another folder for copies",
            )

    @contextmanager
    def _errors(self) -> Iterator[None]:
        """Convert an `OSError` into a `DataError` that names the node."""
        try:
            yield
        except OSError as error:
            raise DataError(
                f"node-local copies cannot be kept there: {error.strerror}",
                where=f"node {self.node}, {error.filename or self.folder}",
                setting="stage.folder",
                file=error.filename or self.folder,
                remedy=f"{os_remedy(error.errno or 0)}; or remove the section [stage]",
            ) from error

    def hold(self, original: Original) -> HeldCopy:
        """Lock and return this node's copy of a dataset, creating an empty copy if there is none.

        Raises:
            NoRoomError: There is not enough space.
        """
        with self._errors(), hold_lock(self.folder / "lock"):
            names = (f"{original.key}-{number}" for number in count(1))
            return next(copy for name in names if (copy := self._hold(original, name)))

    def _hold(self, original: Original, name: str) -> HeldCopy | None:
        """Lock and return the dataset copy in the subfolder `name`.

        A missing or invalid copy is replaced by an empty one. Returns None if that is impossible
        because another job is using the copy.
        """
        folder = self.folder / name
        using = Lock(folder.with_suffix(".use"))
        using.take(shared=True, wait=True)
        os.utime(folder.with_suffix(".use"))
        copy = self._existing(folder)
        if copy is None and using.take():
            remove_tree(folder)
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
        """Return the copy in a folder, or None if it is missing or invalid."""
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
                if name != CHECKSUM:  # a changed manifest is reported for the original
                    write_file(partial / name, content)
            for file in original.files:
                reserve(partial / file.name, file.size)
                os.truncate(partial / file.name, file.size)
        except BaseException:
            remove_tree(partial)
            raise
        partial.rename(folder)
        return NodeCopy(folder)

    # --- room ---
    def _make_room(self, original: Original) -> None:
        """Evict unused copies, least recently used first, until `original` fits."""
        if self._room() >= original.size:
            return
        old = sorted(self.folder.glob("*.use"), key=lambda path: path.stat().st_mtime_ns)
        unused = [path.with_suffix("") for path in old if _is_unused(path)]
        if (room := self._room(without=unused)) < original.size:
            limit = f"stage.quota_gib = {self.quota / GIB:g}" if self.quota else "the disk"
            raise NoRoomError(
                f"{original.place} needs {original.size / GIB:.2f} GiB, but {limit} leaves "
                f"{max(room, 0) / GIB:.2f} GiB besides the dataset copies that are in use",
                where=f"node {self.node}, {self.folder}",
                file=self.folder,
                remedy="choose another stage.folder, raise stage.quota_gib, or remove the "
                "section [stage]",
            )
        for folder in unused:
            if self._room() < original.size:
                self._delete_unused(folder.with_suffix(".use"))

    def _room(self, without: Collection[Path] = ()) -> int:
        """Return the bytes available for a new copy if the folders `without` were deleted."""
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
            remove_tree(folder)
            for path in (using, folder.with_suffix(".fill")):
                path.unlink(missing_ok=True)
        lock.release()


def _is_unused(using: Path) -> bool:
    """Return whether no job holds or is about to use the copy with the lock file `using`."""
    is_environment = (using.with_suffix("") / UNPACKED).is_dir()
    if is_environment and time.time() - using.stat().st_mtime < _STARTING:
        return False
    lock = Lock(using)
    free = lock.take()
    lock.release()
    return free


def _blocks(folder: Path) -> int:
    """Return the disk usage of a copy in bytes, including unpacked files."""
    return sum(512 * path.lstat().st_blocks for path in folder.rglob("*"))


def _size(state: Path) -> int:
    """Return the size in bytes of a dataset copy, given its subfolder of state files."""
    with suppress(MpidlError, ValueError):
        return sum(file.size for file in NodeCopy(state.parent).about.files)
    return 0


def _is_unchanged(copy: NodeCopy) -> bool:
    """Return whether the files of a complete copy still have their recorded size and mtime."""
    statuses = ((copy.folder / file.name).stat() for file in copy.about.files)
    return all(
        (now.st_size, now.st_mtime_ns) == (file.size, file.mtime_ns)
        for file, now in zip(copy.about.files, statuses, strict=True)
    )


def _boot() -> str:
    return _BOOT.read_text().strip() if _BOOT.exists() else ""
