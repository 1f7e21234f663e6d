"""The lock file of a directory: exclusive creation, heartbeat, and takeover of a stale lock.

Nothing here uses MPI or compares the clocks of two nodes. A lock is stale if its holder is known to
have ended, or if the file does not change for `STALE_SECONDS` on the clock of the waiting process.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Self
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace

from mpidl.base.environment import job_id, restart_count
from mpidl.base.files import sharedfs
from mpidl.base.files.decoding import decode_json
from mpidl.base.log import logger
from mpidl.errors import UNDECODABLE, RunLockError, as_unicode

Name = Annotated[str, msgspec.Meta(max_length=256, pattern=r"^[^\x00-\x1f\x7f]*\Z")]
PF_EXITING = 0x4  # in the flags of /proc/PID/stat


class LockHolder(msgspec.Struct, frozen=True):
    """The content of a lock file.

    Attributes:
        token: Random identifier of this acquisition.
        launch: Random identifier that all ranks of the holder's MPI job know.
        job: The scheduler's job id; empty outside a batch job.
        restarts: How often the scheduler had requeued that job.
        boot_id: Identifies the running kernel, which a host name does not; empty if unknown.
        pid_namespace: Differs between containers on one kernel.
        start_time: Start of the process in clock ticks, to detect a reused pid; 0 if unknown.
        flocked: Whether the process also holds an flock on the directory.
        path: Resolved path of the directory.
        inode: Inode number of the directory.
        heartbeat: Incremented every few seconds.
    """

    token: Name
    launch: Name
    host: Name
    pid: int
    job: Name = ""
    restarts: int = 0
    boot_id: Name = ""
    pid_namespace: Name = ""
    start_time: int = 0
    flocked: bool = False
    path: str = ""
    inode: int = 0
    heartbeat: int = 0

    @classmethod
    def of_this_process(cls, directory: Path, launch: str) -> Self:
        """Describe this process as the holder of the lock of `directory` (a resolved path)."""
        return cls(
            token=os.urandom(8).hex(),
            launch=launch,
            host=as_unicode(socket.gethostname()),
            pid=os.getpid(),
            job=job_id(),
            restarts=restart_count(),
            boot_id=_boot_id(),
            pid_namespace=_pid_namespace(),
            start_time=_start_time(os.getpid()) or 0,
            path=as_unicode(str(directory)),
            inode=directory.stat().st_ino,
        )

    @classmethod
    def parse(cls, content: bytes) -> Self | None:
        """Parse a lock file; return None if it is incomplete or corrupt."""
        try:
            return decode_json(content, cls)
        except UNDECODABLE:
            return None

    def describe(self) -> str:
        """Return the job id, host and pid for a message."""
        if self.job:
            return f"job {self.job} on host {self.host} (pid {self.pid})"
        return f"process {self.pid} on host {self.host}"

    def is_active(self, directory: Path) -> bool | None:
        """Return whether the lock's owner is still running; None if that cannot be seen from here.

        Args:
            directory: Resolved path of the directory that contains the lock file.
        """
        if self.job == job_id() and self.restarts < restart_count():
            return False  # this job before it was requeued
        # Either alone can differ for one directory: by mount point, or on FUSE file systems.
        if self.path != as_unicode(str(directory)) and self.inode != directory.stat().st_ino:
            return False  # the lock file was copied along with the directory
        if not self.boot_id or self.boot_id != _boot_id():
            return None
        if self.start_time and self.pid_namespace == _pid_namespace():
            with suppress(OSError):
                return _start_time_if_running(self.pid) == self.start_time
        # An flock proves something only within one kernel: many parallel file systems grant it
        # without asking other nodes (Lustre with localflock, NFS with nolock).
        return _is_flocked(directory) if self.flocked else None


def flock_directory(directory: Path, kind: int = fcntl.LOCK_EX) -> int:
    """Take an flock on a directory without waiting, and return its descriptor.

    Raises:
        BlockingIOError: Another descriptor holds a conflicting flock.
        OSError: The file system has no locks.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _is_flocked(directory: Path) -> bool | None:
    try:
        os.close(flock_directory(directory, fcntl.LOCK_SH))
    except BlockingIOError:
        return True
    except OSError:
        return None
    return False


def _boot_id() -> str:
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return ""


def _pid_namespace() -> str:
    with suppress(OSError):
        return str(Path("/proc/self/ns/pid").readlink())
    return ""


def _start_time(pid: int) -> int | None:
    with suppress(OSError):
        return _start_time_if_running(pid)
    return None


def _start_time_if_running(pid: int) -> int | None:
    """Return the start time of a process, or None if it has ended or is being killed.

    Raises:
        OSError: The process exists but cannot be inspected (/proc is mounted with hidepid).
    """
    try:
        os.getpgid(pid)
    except (ProcessLookupError, OverflowError):
        return None
    # Fields after the command name, see proc_pid_stat(5); the first one is field 3.
    fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    flags, start_time, pending = int(fields[6]), int(fields[19]), int(fields[28])
    is_killed = pending >> (signal.SIGKILL - 1) & 1
    return None if flags & PF_EXITING or is_killed else start_time


LOCK_NAME = ".mpidl.lock"
HEARTBEAT_SECONDS = 2.0
STALE_SECONDS = 30.0
POLL_SECONDS = 0.2
MAX_BYTES = 1 << 16

# The latest lock of this process for each resolved directory; read it through `_held_lock`
_locks: WeakValueDictionary[Path, LockFile] = WeakValueDictionary()
_acquire_mutex = threading.RLock()
_known_stale: dict[Path, bytes] = {}  # so that a check followed by an acquisition waits only once


class LockFile:
    """A lock that this process holds; use `acquire_lock` to get one.

    A heartbeat thread updates the file under a mutex. The training thread only reads its result.

    Args:
        directory: A resolved path. It is created if it is missing.
        launch: Identifier of the MPI job; see `LockHolder`. An existing lock with the same
            identifier is taken over at once.
    """

    def __init__(self, directory: Path, launch: str) -> None:
        self.directory = directory
        self._users = 1
        self._path = directory / LOCK_NAME
        self._created = list(takewhile(_is_missing, (directory, *directory.parents)))
        self._mutex = threading.RLock()
        self._released = False
        # Unlocked to end the heartbeat. `Event.set` would deadlock if called within `Event.wait`.
        self._stop = threading.Lock()
        self._stop.acquire()
        self._flock: int | None = None
        self._lost_to = ""
        try:
            self._holder = _claim(directory, launch)
        except BaseException:
            self._remove_created()
            raise
        _known_stale.pop(directory, None)
        with suppress(OSError):
            self._flock = flock_directory(directory)
        self._holder = replace(self._holder, flocked=self._flock is not None)
        self._confirmed = time.monotonic()
        self._refresh()
        threading.Thread(target=self._beat, name="mpidl-lock", daemon=True).start()

    @property
    def token(self) -> str:
        """The identifier of this acquisition in the lock file."""
        return self._holder.token

    def _beat(self) -> None:
        while not self._lost_to and not self._stop.acquire(timeout=HEARTBEAT_SECONDS):
            self._refresh()

    def _refresh(self) -> None:
        """Write a heartbeat if this process still owns the lock; otherwise mark it as lost."""
        # An I/O error says nothing about who owns the lock, and must not end the training.
        with suppress(OSError):
            with self._mutex:
                if self._lost_to or self._released:
                    return
                descriptor = self._write_heartbeat()
            if descriptor is not None:
                try:
                    os.fdatasync(descriptor)  # can be slow, so `verify` must not wait for it
                finally:
                    os.close(descriptor)

    def _write_heartbeat(self) -> int | None:
        """Increment the heartbeat counter in the lock file.

        Returns:
            A file descriptor for the caller to sync and close; None if the lock file is missing or
            belongs to another process.
        """
        now = time.monotonic()
        try:
            descriptor = os.open(self._path, os.O_RDWR | os.O_NOFOLLOW)
        except (FileNotFoundError, PermissionError):
            self._check_owner(_read(self._path), now)
            return None
        try:
            if self._check_owner(os.pread(descriptor, MAX_BYTES, 0), now):
                self._holder = replace(self._holder, heartbeat=self._holder.heartbeat + 1)
                # In place: after a takeover this descriptor refers to the replaced file, whereas a
                # rename would overwrite the lock of the successor.
                content = _encode(self._holder)
                os.pwrite(descriptor, content.ljust(os.fstat(descriptor).st_size), 0)
                return os.dup(descriptor)
            return None
        finally:
            os.close(descriptor)

    def _check_owner(self, content: bytes | None, now: float) -> bool:
        """Return whether this process still owns the lock; if not, mark the lock as lost.

        Args:
            content: Content of the lock file; None if it is missing.
            now: A time before the content was read.
        """
        holder = LockHolder.parse(content or b"")
        is_ours = holder is not None and holder.token == self._holder.token
        # A successor removes the file when it ends. If we were never silent for long enough to
        # have one, the user has deleted the file, perhaps with the whole directory.
        is_deleted = content is None and time.monotonic() - self._confirmed < STALE_SECONDS
        if is_ours or is_deleted:
            self._confirmed = now
        else:
            self._lost_to = _describe(holder)
        return is_ours

    def is_lost(self, *, cached: bool = False) -> bool:
        """Return whether another job has taken over the lock.

        Args:
            cached: Do not read the file if a recent heartbeat rules out a takeover.
        """
        now = time.monotonic()
        if not self._lost_to and not (cached and now - self._confirmed < STALE_SECONDS / 2):
            with self._mutex, suppress(OSError):
                if not self._check_owner(_read(self._path), now) and not self._lost_to:
                    self._restore()
        return bool(self._lost_to)

    def _restore(self) -> None:
        """Create the lock file again after the user has deleted it."""
        self._holder = replace(self._holder, inode=self.directory.stat().st_ino, flocked=False)
        if not _create(self._path, _encode(self._holder)):
            self._lost_to = _describe(None)

    def verify(self, *, cached: bool = False) -> None:
        """Check that this process may still write to the directory; see `is_lost`.

        Raises:
            RunLockError: Another job has taken over the lock.
        """
        if self.is_lost(cached=cached):
            raise RunLockError(
                f"this job must stop: {self._lost_to} has taken over the directory, which happens "
                f"when a job is suspended or cut off for more than {STALE_SECONDS:g} s",
                file=self.directory,
                remedy="let the other job continue the run; if it has ended, resume the run",
            )

    def retain(self) -> bool:
        """Add a user, who must call `release`; return False if the lock is already released."""
        with self._mutex:
            self._users += 1
            return not self._released

    def release(self) -> None:
        """Undo one `acquire_lock` or `retain` call. The last release removes the lock file.

        The garbage collector may call this at any point in any thread. It therefore takes only
        the mutex of this lock, whose holders never wait for another thread.
        """
        if os.getpid() != self._holder.pid:
            return  # a forked child, perhaps before `disown`
        with self._mutex:
            self._users -= 1
            if self._users or self._released:
                return
            self._released = True
            self._stop.release()
            with suppress(OSError):
                if self._check_owner(_read(self._path), time.monotonic()):
                    self._path.unlink()
            self._close_flock()
            self._remove_created()

    def disown(self) -> None:
        """Drop the lock in a forked child, which must neither refresh nor delete the lock file."""
        self._mutex = threading.RLock()  # the parent's may be held by its heartbeat thread
        self._released = True
        self._close_flock()

    def _close_flock(self) -> None:
        descriptor, self._flock = self._flock, None  # first, in case another thread forks
        if descriptor is not None:
            os.close(descriptor)

    def _remove_created(self) -> None:
        """Remove the directories that were created for the lock, if they are still empty."""
        for directory in self._created:
            with suppress(OSError):
                directory.rmdir()


def acquire_lock(directory: Path, launch: str) -> LockFile:
    """Lock a directory for this process. Each call must be matched by `LockFile.release`.

    The lock is reentrant: a process never excludes itself.

    Args:
        launch: See `LockFile`.

    Raises:
        RunLockError: Another job holds the lock. Nothing was written.
        OSError: The directory or the lock file cannot be created.
    """
    directory = _resolve(directory)
    with _acquire_mutex, _held_lock(directory) as lock:
        if lock is not None and not lock.is_lost():
            lock.retain()
            return lock
        try:
            lock = LockFile(directory, launch)
        except (FileNotFoundError, FileExistsError):
            # `mkdir` raises either if the release of another lock removes a folder meanwhile.
            lock = LockFile(directory, launch)
        _locks[directory] = lock
        return lock


def check_unlocked(directory: Path) -> None:
    """Check that no other process holds the lock of a directory, without writing anything.

    Raises:
        RunLockError: Another job holds the lock.
    """
    directory = _resolve(directory)
    with _held_lock(directory) as lock:
        if lock is None or lock.is_lost():
            _wait_until_stale(directory, launch="")


def verify_lock(path: Path) -> None:
    """Check that this process has not lost the lock of the directory that `path` belongs to.

    Args:
        path: A file in a locked directory or in one of its subdirectories, such as a checkpoint.
            Nothing is checked if this process has not locked that directory.

    Raises:
        RunLockError: Another job has taken over the lock.
    """
    for directory in map(_resolve, path.absolute().parents[:2] if _locks else ()):
        with _held_lock(directory) as lock:
            if lock is not None:
                lock.verify()
                return


def has_lost_lock(directory: Path) -> bool:
    """Return whether another job has taken over a directory lock that this process held."""
    with _held_lock(_resolve(directory)) as lock:
        return lock is not None and lock.is_lost()


@contextmanager
def _held_lock(directory: Path) -> Iterator[LockFile | None]:
    """Yield this process's lock of a resolved directory, if any, and keep it until the exit."""
    lock = _locks.get(directory)
    if lock is None or not lock.retain():
        yield None
        return
    try:
        yield lock
    finally:
        lock.release()


def _claim(directory: Path, launch: str) -> LockHolder:
    """Create the lock file, or replace a stale one."""
    path, blocked_since = directory / LOCK_NAME, time.monotonic()
    while True:
        stale = _wait_until_stale(directory, launch)
        directory.mkdir(parents=True, exist_ok=True)
        holder = LockHolder.of_this_process(directory, launch)
        if stale is None:
            if _create(path, _encode(holder)):
                return holder
            continue
        # Several jobs may find the same stale lock. They derive the same name from it, and only
        # the job that creates this file may replace the lock.
        takeover = directory / f"{LOCK_NAME}.{hashlib.sha256(stale).hexdigest()[:16]}"
        if _create(takeover, _encode(holder)):
            if _read(path) == stale:
                takeover.replace(path)
                return holder
            takeover.unlink()
        elif time.monotonic() - blocked_since > 2 * STALE_SECONDS:  # its creator was killed
            takeover.unlink(missing_ok=True)
            blocked_since = time.monotonic()
        else:
            time.sleep(POLL_SECONDS)


def _wait_until_stale(directory: Path, launch: str) -> bytes | None:
    """Wait until the lock is known to be stale; return the file's content, or None if absent.

    Raises:
        RunLockError: The holder is running.
    """
    path = directory / LOCK_NAME
    sharedfs.refresh(path)
    first, since, announced = _read(path), time.monotonic(), False
    while (content := _read(path)) is not None and content != _known_stale.get(directory):
        holder = LockHolder.parse(content)
        if holder is not None:
            is_active = holder.launch != launch and holder.is_active(directory)
            if is_active is False:
                break
            if is_active or content != first:
                raise _locked_error(directory, holder)
        if content != first:
            first, since = content, time.monotonic()
        waited = time.monotonic() - since
        if waited > STALE_SECONDS:
            # Read again: this process may have been suspended since the last read.
            if _read(path) == content:
                _known_stale[directory] = content
        elif waited > 2 * HEARTBEAT_SECONDS and not announced:
            announced = True
            logger.notice(
                f"{directory} is locked by {_describe(holder)}, which shows no heartbeat; taking "
                f"over the lock in {STALE_SECONDS - waited:.0f} s unless it does"
            )
        time.sleep(POLL_SECONDS)
    return content


def _locked_error(directory: Path, holder: LockHolder) -> RunLockError:
    return RunLockError(
        f"the directory is locked: {holder.describe()} is training in it",
        file=directory,
        remedy="wait for that job to end or cancel it, or choose another output directory",
    )


def _describe(holder: LockHolder | None) -> str:
    return "another job" if holder is None else holder.describe()


def _encode(holder: LockHolder) -> bytes:
    # The padding keeps the last byte, which `mpidl.base.files.heartbeat` changes, out of the JSON.
    return msgspec.json.encode(holder) + b" " * 16 + b"\n"


def _read(path: Path, attempts: int = 5) -> bytes | None:
    """Return the content of a lock file, or None if it is missing.

    The file is opened each time, because NFS revalidates its cache only then.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except (FileNotFoundError, NotADirectoryError):
        return None
    try:
        return os.read(descriptor, MAX_BYTES)
    except OSError as error:
        if error.errno != errno.ESTALE or attempts == 1:
            raise
        return _read(path, attempts - 1)  # another host has replaced or deleted the file
    finally:
        os.close(descriptor)


def _create(path: Path, content: bytes) -> bool:
    """Create a file atomically; return False if it exists."""
    try:
        file = path.open("xb")
    except FileExistsError:
        return False
    try:
        with file:
            file.write(content)
    except OSError:
        path.unlink()
        raise
    return True


def _is_missing(path: Path) -> bool:
    return not os.path.lexists(path)


def _resolve(directory: Path) -> Path:
    return Path(os.path.realpath(directory))


def _disown_all() -> None:
    global _acquire_mutex
    _acquire_mutex = threading.RLock()
    for lock in list(_locks.values()):
        lock.disown()


os.register_at_fork(after_in_child=_disown_all)


@contextmanager
def taking_turns(target: Path) -> Iterator[None]:
    """Let one process at a time into a `with` block that writes `target`."""
    turn = target.absolute().with_name(f".{target.name}.saving")
    target.parent.mkdir(parents=True, exist_ok=True)
    while True:
        # The process before may remove the directory while this one locks it.
        with suppress(RunLockError, FileNotFoundError):
            lock = acquire_lock(turn, os.urandom(8).hex())
            break
        time.sleep(POLL_SECONDS)
    try:
        yield
    finally:
        lock.release()
        with suppress(OSError):
            turn.rmdir()
