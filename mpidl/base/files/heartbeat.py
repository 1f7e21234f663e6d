"""Keeps a lock alive while a long call, such as a solver's, holds the GIL and stops its thread."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from mpidl.base.files import lock
from mpidl.base.files.interpreter import find_interpreter
from mpidl.base.log import logger

EXIT_SECONDS = 5.0  # to wait for the heartbeat process, which may be blocked in a file call
# If the file has not changed, this changes its last byte, which is white space. It does not for a
# suspended holder, or once another job has the lock. It detaches itself, because a program may wait
# for all of its children.
_PROGRAM = r"""
import _signal, posix, select, sys
for name in "SIGINT", "SIGTERM", "SIGUSR1", "SIGUSR2":
    _signal.signal(getattr(_signal, name), _signal.SIG_IGN)
path, token, holder, seconds = sys.argv[1:]
status = posix.open(f"/proc/{holder}/stat", posix.O_RDONLY)  # reads fail once it has ended
if posix.fork():
    posix._exit(0)
before = b""
while not select.select([0], [], [], float(seconds))[0]:
    state = posix.pread(status, 4096, 0).rpartition(b") ")[2][:1]
    if state in b"ZX":
        break
    try:
        with open(posix.open(path, posix.O_RDWR | posix.O_NOFOLLOW), "rb", 0) as file:
            content = file.read(1 << 16)
            if content[:-1] == before and token.encode() in content and state != b"T":
                other = b" " if content.endswith(b"\t") else b"\t"
                posix.pwrite(file.fileno(), other, len(before))
                posix.fdatasync(file.fileno())
            before = content[:-1]
    except OSError:
        pass
"""


@contextmanager
def beating_without_gil(held: lock.LockFile) -> Iterator[None]:
    """Let a small process back up the heartbeat of a lock within a `with` block."""
    arguments = held.directory / lock.LOCK_NAME, held.token, os.getpid(), lock.HEARTBEAT_SECONDS
    command = [find_interpreter(), "-ISc", _PROGRAM, *map(str, arguments)]
    ours, theirs = socket.socketpair()
    quiet = subprocess.DEVNULL
    with ours:
        try:
            with theirs:
                subprocess.run(
                    command,
                    stdin=theirs.fileno(),
                    stdout=quiet,
                    stderr=quiet,
                    start_new_session=True,
                    check=True,
                )
        except (OSError, subprocess.CalledProcessError):
            logger.notice(
                f"another job can take over {held.directory} while a call holds the GIL for "
                f"{lock.STALE_SECONDS:g} s, because the heartbeat process cannot be started"
            )
        try:
            yield
        finally:
            with suppress(OSError):
                # Unlike `close`, this also works if a forked process has inherited the socket.
                ours.shutdown(socket.SHUT_WR)
                ours.settimeout(EXIT_SECONDS)
                ours.recv(1)
