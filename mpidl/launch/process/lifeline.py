"""Ties the ranks on a machine to their launcher, even if mpirun stands between them.

Each rank connects to the launcher's socket, and receives the launcher's standard streams and the
read ends of two pipes, which carry no data:

* The kill pipe. When the launcher closes it or dies, the kernel kills the rank's process group.
  That needs no thread, so it also works for a rank that hangs or is stopped.
* The liveness pipe. While it is open, the launcher knows that the rank or a child of it is alive.
"""

from __future__ import annotations

import fcntl
import io
import os
import select
import signal
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from pathlib import Path

from mpidl.launch.supervisor.loop import shell_status

# Blocked in mpirun, which would kill the ranks if a batch system signals all processes of the job
BLOCKED = (signal.SIGTERM, signal.SIGUSR1)
_CREDENTIALS = struct.Struct("iII")  # process, user and group


class Lifelines:
    """The launcher's ends of the connections.

    `accept` arms the kill pipe of one rank. `close` fires all armed pipes, so call `release` first
    if the ranks have ended well.

    Attributes:
        address: The name of the socket, in Linux's abstract namespace.
    """

    def __init__(self) -> None:
        self.address = f"mpidl-{os.urandom(16).hex()}"
        self._streams = [_copy_stream(number) for number in range(3)]
        self._server = socket.socket(socket.AF_UNIX)
        self._server.bind(f"\0{self.address}")
        self._server.listen(socket.SOMAXCONN)
        self._liveness_pipes: dict[int, int] = {}  # the write end, by process id
        self._kill_pipes: list[tuple[int, int]] = []  # the read and write ends

    @property
    def count(self) -> int:
        """The number of ranks that have connected."""
        return len(self._liveness_pipes)

    def accept(self, seconds: float) -> None:
        """Wait up to `seconds` for a rank, and send it its descriptors."""
        self._server.settimeout(seconds)
        with suppress(TimeoutError, ConnectionError), self._server.accept()[0] as connection:
            peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
            process, user, _ = _CREDENTIALS.unpack(peer)
            if user != os.geteuid():
                return
            reader, self._liveness_pipes[process] = os.pipe()
            self._kill_pipes.append(os.pipe())
            try:
                socket.send_fds(
                    connection, [b"."], [*self._streams, self._kill_pipes[-1][0], reader]
                )
            finally:
                os.close(reader)

    def send(self, number: int) -> None:
        """Signal the ranks. SIGINT, as from a terminal, and SIGKILL reach their children too."""
        kill = os.kill
        if number in (signal.SIGINT, signal.SIGKILL):
            kill = os.killpg
        for process, pipe in self._liveness_pipes.items():
            if not _is_broken(pipe):  # otherwise the id may belong to another process by now
                with suppress(ProcessLookupError):
                    kill(process, number)

    def has_handler(self, number: int) -> bool:
        """Return whether a running rank catches a signal."""
        return any(catches_signal(process, number) for process in self._liveness_pipes)

    def release(self) -> None:
        """Let the background commands of the ranks outlive the launcher."""
        # The rank shares this open file, so clearing O_ASYNC here disarms its SIGKILL.
        for reader, _ in self._kill_pipes:
            fcntl.fcntl(reader, fcntl.F_SETFL, 0)

    def close(self) -> None:
        """Close all connections, which kills the remaining ranks."""
        self._server.close()
        for descriptor in (
            *chain(*self._kill_pipes),
            *self._liveness_pipes.values(),
            *self._streams,
        ):
            os.close(descriptor)


def catches_signal(process: int, number: int) -> bool:
    """Return whether a process has a handler for a signal; False if it has ended."""
    with suppress(OSError, LookupError):
        status = Path(f"/proc/{process}/status").read_bytes()
        return bool(int(status.partition(b"SigCgt:")[2].split()[0], 16) >> (number - 1) & 1)
    return False


def _copy_stream(number: int) -> int:
    try:
        return fcntl.fcntl(number, fcntl.F_DUPFD_CLOEXEC, 3)
    except OSError:  # the stream is closed
        return os.open(os.devnull, os.O_RDWR)


def _is_broken(pipe: int) -> bool:
    """Return whether the other end of a pipe is closed."""
    events = select.poll()
    events.register(pipe, 0)
    return bool(events.poll(0))


def attach_to_launcher(address: str) -> None:
    """Use the launcher's standard streams, and die with it. Exit if it has already ended."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, BLOCKED)
    if os.getpgrp() != os.getpid():
        os.setpgid(0, 0)
    descriptors: list[int] = []
    with suppress(ConnectionError), socket.socket(socket.AF_UNIX) as connection:
        connection.connect(f"\0{address}")
        descriptors = socket.recv_fds(connection, 1, 5)[1]
    if not descriptors:
        sys.exit(1)
    *streams, kill_pipe, _liveness_pipe = descriptors
    fcntl.fcntl(kill_pipe, fcntl.F_SETOWN, -os.getpid())  # the process group
    fcntl.fcntl(kill_pipe, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(kill_pipe, fcntl.F_SETFL, os.O_ASYNC)
    # Test only after arming: a launcher that died before it has sent no signal.
    if _is_broken(kill_pipe):
        sys.exit(1)
    for number, stream in enumerate(streams):
        # MPICH's mpirun takes a closed stream for the end of the rank.
        os.set_inheritable(_copy_stream(number), True)
        os.dup2(stream, number)
        os.close(stream)
    for text in (sys.stdout, sys.stderr):
        if isinstance(text, io.TextIOWrapper) and not text.isatty():
            # Each line is one write, so that the lines of several ranks do not mix in a log.
            text.reconfigure(line_buffering=True, write_through=False)


def delay_death(wait: Callable[[], None]) -> None:
    """Return in a child process. Its parent ends as the child does, after `wait` if it has failed.

    mpirun kills all ranks within a second of the first failure that it sees, even while they save.
    """
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, BLOCKED)
    if not (child := os.fork()):
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return
    signal.signal(signal.SIGTERM, lambda number, _: os.kill(child, number))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, BLOCKED)
    os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)  # keeps the id from being reused
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if code := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
        wait()
    os._exit(shell_status(code))
