"""Reports collective calls of MPI-IO that do not return, and writes a shared file through it."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from mpidl.base.environment import WATCHDOG
from mpidl.base.files.interpreter import find_interpreter
from mpidl.comm import mpi
from mpidl.comm.closing import ClosingBarrier
from mpidl.comm.context import Context
from mpidl.comm.signals import has_stopped, is_stop

# h5py holds the GIL in these calls, so only another process can keep their deadline.
_TIMER = """
import os, select, signal, sys
signal.signal(signal.SIGUSR1, signal.SIG_IGN)
seconds, process, text = sys.argv[1:]
if not select.select([0], [], [], float(seconds))[0]:
    print(text, file=sys.stderr, flush=True)
    if process:
        os.kill(int(process), signal.SIGKILL)
"""

_open_files: list[MpioFileCloser] = []  # in the order of opening, which all ranks share


def _close_open_files() -> None:
    """Close the files that are open when all ranks have ended.

    HDF5 does that in MPI_Finalize only if MPI was running when h5py was imported. Otherwise it
    closes them afterward, and MPI aborts the job.
    """
    for closer in list(_open_files):
        closer.close_at_exit()


def avoid_lock_files() -> None:
    """Keep Open MPI from creating a lock file beside each file, which a crash would leave there.

    Only its shared file pointer between nodes needs that file, and mpidl uses no such pointer. Open
    MPI reads the variable when the process first opens a file.
    """
    os.environ.setdefault("OMPI_MCA_sharedfp", "^lockedfile")


@contextmanager
def mpi_io_deadline(context: Context, activity: str, *, ends_job: bool = True) -> Iterator[None]:
    """Report a `with` block that exceeds the watchdog's timeout.

    After a file error on one rank, the other ranks may never leave a collective open or close.

    Args:
        ends_job: Also end the job. Use it only if the ranks have just been synchronized.
    """
    limit = min(mpi.set_limit(None), mpi.LONGEST)
    if context.size == 1 or not limit or not (python := find_interpreter()):
        yield
        return
    text = (
        f"mpidl: {'error' if ends_job else 'warning'} on rank {context.rank}: {activity} through "
        f"MPI-IO has not ended within {limit:g} s ({WATCHDOG.name})\n  what to do: check the file "
        'system and the other ranks; shards and the driver "posix" need no MPI-IO'
    )
    process = str(os.getpid()) if ends_job else ""
    command = [python, "-ISc", _TIMER, str(limit), process, text]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as timer:
        try:
            yield
        finally:
            timer.kill()


@contextmanager
def _as_io_error(path: Path) -> Iterator[None]:
    try:
        yield
    except mpi.load().Exception as error:  # MPI-IO hides the error number
        raise OSError(errno.EIO, str(error), str(path)) from error


class MpioFileCloser:
    """Closes an h5py File of the mpio driver, also if its `owner` is dropped. Collective.

    h5py holds the GIL while it waits for the other ranks, which would silence the watchdog. These
    ranks never arrive if they have stopped, or if they wait for a rank that has.
    """

    def __init__(self, owner: object, file: Any, context: Context, path: Path) -> None:
        self._file = file
        self._context = context
        self._path = path
        self._process = os.getpid()
        self._barrier = None
        if context.size > 1 and context.threads_allowed:
            self._barrier = ClosingBarrier(context.comm, "Reader.close")
        self._finalizer = weakref.finalize(owner, self._close_dropped)
        self._finalizer.atexit = False
        _open_files.append(self)
        if _close_open_files not in mpi.file_hooks:
            mpi.file_hooks.append(_close_open_files)

    def close(self) -> None:
        """Wait for all ranks, and close the file."""
        self._finalizer.detach()
        if self in _open_files:
            _open_files.remove(self)
        barrier, self._barrier = self._barrier, None
        with mpi_io_deadline(self._context, f"closing {self._path}", ends_job=False):
            if barrier is not None and not mpi.is_finalized:
                barrier.wait()
            self._file.close()

    def close_at_exit(self) -> None:
        """Close the file without the barrier; the watchdog has already waited for all ranks."""
        if os.getpid() == self._process:
            self._barrier = None
            self.close()

    def _close_dropped(self) -> None:
        is_ending = has_stopped() or is_stop(sys.exception()) or mpi.is_finalized
        if not is_ending and os.getpid() == self._process:
            self.close()


class MpiFileWriter:
    """Writes byte ranges as `sharedfs.PageWriter` does. Opening and closing are collective."""

    def __init__(self, path: Path, context: Context) -> None:
        self._path = path
        self._context = context
        MPI = mpi.load()
        avoid_lock_files()
        with self._collectively("opening"):
            self._file = MPI.File.Open(context.comm, str(path), MPI.MODE_RDWR)

    @contextmanager
    def _collectively(self, verb: str) -> Iterator[None]:
        activity = f"{verb} {self._path}"
        with (
            self._context.fail_together(activity),
            _as_io_error(self._path),
            mpi_io_deadline(self._context, activity),
        ):
            yield

    def write(self, data: memoryview, offset: int) -> None:
        """Write a one-dimensional buffer of bytes at `offset`."""
        status = mpi.load().Status()
        while data:
            with _as_io_error(self._path):
                self._file.Write_at(offset, data[: 1 << 30], status)  # MPI counts in 32 bits
            if (count := status.Get_count()) <= 0:
                raise OSError(errno.EIO, "MPI-IO has written nothing", str(self._path))
            data = data[count:]
            offset += count

    def close(self) -> None:
        """Close the file."""
        with self._collectively("closing"):
            self._file.Close()
