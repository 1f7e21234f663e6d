"""Identifies the process that holds a lock, and decides whether it is still running."""

from __future__ import annotations

import fcntl
import os
import signal
import socket
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Self

import msgspec

from mpidl.comm import launcher
from mpidl.errors import UNDECODABLE, as_unicode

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
            job=launcher.job_id(),
            restarts=launcher.restart_count(),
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
            return msgspec.json.decode(content, type=cls)
        except UNDECODABLE:
            return None

    def describe(self) -> str:
        """Return the job id, host and pid for a message."""
        if self.job:
            return f"job {self.job} on host {self.host} (pid {self.pid})"
        return f"process {self.pid} on host {self.host}"

    def is_active(self, directory: Path) -> bool | None:
        """Return whether the holder still uses `directory`, or None if only its heartbeat can tell.

        Args:
            directory: Resolved path of the directory that contains the lock file.
        """
        if self.job == launcher.job_id() and self.restarts < launcher.restart_count():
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
