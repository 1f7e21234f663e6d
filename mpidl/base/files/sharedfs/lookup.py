"""Reads files, attributes and times from the file server, bypassing the caches of this host."""

from __future__ import annotations

import errno
import os
import tempfile
import time
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from stat import S_ISDIR, S_ISREG

from mpidl.errors import outage_code

MISSING = (errno.ENOENT, errno.ENOTDIR, errno.ESTALE)
_STAMP = "%Y%m%d-%H%M%S"


def refresh(path: Path) -> None:
    """Discard this host's cached lookup of `path`, and of any missing parent directories."""
    parent = path.absolute().parent
    if not _open_directory(parent) and parent != parent.parent:
        refresh(parent)
        _open_directory(parent)


def _open_directory(folder: Path) -> bool:
    """Revalidate a directory by opening it; return False if it seems to be missing."""
    try:
        os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))
    except OSError as error:
        return error.errno not in MISSING
    return True


def exists(path: Path) -> bool:
    """Return whether `path` exists on the file server. Raise OSError during an outage."""
    with suppress(OSError):  # a handle is stale once if another host has replaced the file
        return _look_up(path)
    return _look_up(path)


def _look_up(path: Path) -> bool:
    refresh(path)
    try:
        path.stat()
    except (OSError, ValueError) as error:
        if outage_code(error):  # False would make a job start over
            raise
        return False
    return True


def stat(path: Path) -> os.stat_result:
    """Return the attributes that the file server has for a file that this host has looked up."""
    cached = path.stat()
    if S_ISREG(cached.st_mode) or S_ISDIR(cached.st_mode):  # opening a pipe would wake its writer
        with suppress(PermissionError):
            descriptor = os.open(path, os.O_RDONLY)
            try:
                return os.fstat(descriptor)
            finally:
                os.close(descriptor)
    return cached


def read_current(path: Path) -> bytes:
    """Return the current content of a file that another host creates or replaces atomically."""
    refresh(path)
    try:
        return path.read_bytes()
    except OSError as error:
        if error.errno != errno.ESTALE:
            raise
    refresh(path)
    return path.read_bytes()


def next_stamp(names: Iterable[str]) -> str:
    """Return a time stamp for a new file name that sorts after the stamps that begin `names`.

    This is the local time, unless a host with a faster clock has made one of the names.
    """
    times = [datetime.strptime(time.strftime(_STAMP), _STAMP)]
    for name in names:
        with suppress(ValueError, OverflowError):
            times.append(datetime.strptime(name[:15], _STAMP) + timedelta(seconds=1))
    return max(times).strftime(_STAMP)


def clock_offset_of(folder: Path) -> float:
    """Return how many seconds the clock of a folder's files is ahead; 0 if it is read-only."""
    with suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
        return os.fstat(file.fileno()).st_ctime - time.time()
    return 0.0
