"""Finds the type of the file system that contains a path."""

from __future__ import annotations

import os
from pathlib import Path

LOCAL = ("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "overlay", "f2fs")
MEMORY = ("tmpfs", "ramfs")


def mounts() -> str:
    """Return the text of /proc/self/mountinfo, or "" if it is unavailable."""
    try:
        return Path("/proc/self/mountinfo").read_text(errors="replace")
    except OSError:
        return ""


def find_kind(path: str, table: str) -> str:
    """Return the type of the file system that contains `path`; see `find_mount`."""
    return find_mount(path, table)[1]


def find_mount(path: str, table: str) -> tuple[Path, str]:
    """Return the mount point and the type of the file system that contains `path`.

    Args:
        table: Text of /proc/self/mountinfo. The last mount on a mount point takes precedence.
    """
    real = Path(os.path.realpath(path))
    best = Path("/")
    kind = "unknown"
    for line in table.splitlines():
        left, _, right = line.partition(" - ")
        words = left.split()
        if len(words) < 5 or not right:
            continue
        # spaces and the like are written as octal numbers there
        point = Path(words[4].encode("latin-1", "replace").decode("unicode_escape"))
        if real.is_relative_to(point) and len(point.parts) >= len(best.parts):
            best = point
            kind = right.split()[0]
    return best, kind


def is_local(path: Path) -> bool:
    """Return whether `path` is on this host's disk or memory, which a file server may export."""
    return find_kind(str(path), mounts()) in (*LOCAL, *MEMORY)
