"""Inspects file systems: type, free space, lock support and Lustre striping."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import sys
import tempfile
from pathlib import Path

import msgspec

from mpidl.cluster.probe.facts import Answer, FileSystem
from mpidl.cluster.schedulers.base import answer
from mpidl.errors import ENOTSUPP, PlatformError

LOCAL = ("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "overlay", "f2fs")
MEMORY = ("tmpfs", "ramfs")
NO_LOCKS = (errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, ENOTSUPP)


def look_at_folders(data: str, mark: str = "") -> tuple[FileSystem, ...]:
    """Inspect the home, data, temporary and Python folders from this node.

    Args:
        data: The folder of data and runs.
        mark: Name of a marker file that the login node created in `data`; empty if none.
    """
    folders = {
        "home": str(Path.home()),
        "data": data,
        "temporary files": tempfile.gettempdir(),
        "Python": sys.prefix,
    }
    inspected = [look_at(use, folder) for use, folder in folders.items()]
    shared: Answer = "yes" if (Path(data) / mark).exists() else "no"
    return tuple(
        msgspec.structs.replace(system, shared=shared) if mark and system.use == "data" else system
        for system in inspected
    )


def look_at(use: str, path: str) -> FileSystem:
    """Inspect one folder."""
    if not Path(path).is_dir():
        return FileSystem(use, path, exists=False)
    kind = find_kind(path, mounts())
    free = shutil.disk_usage(path).free >> 20
    stripes = _stripes(path) if kind == "lustre" else 0
    return FileSystem(use, path, True, kind, free, try_lock(path), stripes)


def mounts() -> str:
    """Return the text of /proc/self/mountinfo, or "" if it is unavailable."""
    try:
        return Path("/proc/self/mountinfo").read_text(errors="replace")
    except OSError:
        return ""


def find_kind(path: str, table: str) -> str:
    """Return the type of the file system that contains `path`.

    Args:
        table: Text of /proc/self/mountinfo. The last mount on a mount point takes precedence.
    """
    real = Path(os.path.realpath(path))
    best, kind = -1, "unknown"
    for line in table.splitlines():
        left, _, right = line.partition(" - ")
        words = left.split()
        if len(words) < 5 or not right:
            continue
        # spaces and the like are written as octal numbers there
        point = Path(words[4].encode("latin-1", "replace").decode("unicode_escape"))
        if real.is_relative_to(point) and len(point.parts) >= best:
            best, kind = len(point.parts), right.split()[0]
    return kind


def try_lock(folder: str) -> Answer:
    """Test whether a new file in `folder` can be locked the way HDF5 does it."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return "no" if error.errno in NO_LOCKS else "unknown"
    return "yes"


def _stripes(path: str) -> int:
    """Return the Lustre stripe count of new files: 0 if unknown, 65536 for "all targets"."""
    try:
        text = answer(["lfs", "getstripe", "-d", "-c", path]).stdout.strip()
    except PlatformError:
        return 0
    return 1 << 16 if text == "-1" else int(text) if text.isdecimal() else 0
