"""Keeps a lock alive while a long call, such as a solver's, holds the GIL and stops its thread."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from mpidl.files import lock
from mpidl.log import logger

# If the file has not changed, this changes its last byte, which is white space. It does not for a
# suspended holder, or once another job has the lock.
_PROGRAM = r"""
import _signal, posix, select, sys
for name in "SIGINT", "SIGTERM", "SIGUSR1", "SIGUSR2":
    _signal.signal(getattr(_signal, name), _signal.SIG_IGN)
path, token, holder, seconds = sys.argv[1:]
before = b""
while not select.select([0], [], [], float(seconds))[0] and posix.getppid() == int(holder):
    try:
        with open(f"/proc/{holder}/stat", "rb") as status:
            is_suspended = status.read().rpartition(b") ")[2].startswith(b"T")
        with open(posix.open(path, posix.O_RDWR | posix.O_NOFOLLOW), "rb", 0) as file:
            content = file.read(1 << 16)
            if content[:-1] == before and token.encode() in content and not is_suspended:
                other = b" " if content.endswith(b"\t") else b"\t"
                posix.pwrite(file.fileno(), other, len(before))
                posix.fdatasync(file.fileno())
            before = content[:-1]
    except OSError:
        pass
"""


@contextmanager
def beating_without_gil(held: lock.LockFile) -> Iterator[None]:
    """Let a small child process back up the heartbeat of a lock within a `with` block."""
    arguments = held.directory / lock.LOCK_NAME, held.token, os.getpid(), lock.HEARTBEAT_SECONDS
    # The executable of a frozen program is the program itself.
    python = "" if getattr(sys, "frozen", False) else sys.executable
    command = [python or "", "-ISc", _PROGRAM, *map(str, arguments)]
    child = None
    try:
        child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
    except OSError as error:
        logger.notice(
            f"another job can take over {held.directory} while a call holds the GIL for "
            f"{lock.STALE_SECONDS:g} s, because no process can be started: {error.strerror}"
        )
    try:
        yield
    finally:
        if child is not None:
            child.kill()
            child.communicate()
