"""Turns the supervisor's note "limit" into SIGUSR1 within each rank.

A signal from outside must pass the launcher, wrapper scripts and a container's runtime. Some of
them drop it, and srun also sends it to the process that serves an image, which then exits.

One rank per node polls the note. It holds a socket in Linux's abstract namespace, on which the
node's other ranks block. They wake when it closes the socket or dies, and then read the note
themselves. The socket carries no data, so another user's process cannot stop a job through it.

`exec` ends the thread that waits. A script's rank therefore starts this module as a separate
process just before it, which then sends the signal.
"""

from __future__ import annotations

import hashlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from mpidl.launch.process.lifeline import catches_signal
from mpidl.launch.supervisor.notes import JobNotes

POLL_SECONDS = 0.5
MAX_POLL_RATE = 256  # reads of the note per second, by all nodes of a job together


class WarningWatch:
    """Waits for the note "limit" in one rank.

    Args:
        attempt: A random name that the ranks of this attempt share.
        nodes: Number of nodes of the job.
    """

    def __init__(self, notes: JobNotes, attempt: str, nodes: int) -> None:
        self._notes = notes
        self._arguments = [notes.prefix, attempt, str(nodes)]
        self._rank_process = os.getpid()
        self._is_pending = True  # False after the signal, or once a separate process has the task
        self._address = f"\0mpidl-{hashlib.sha256(attempt.encode()).hexdigest()[:32]}"
        self._interval = max(POLL_SECONDS, nodes / MAX_POLL_RATE)
        self._socket: socket.socket | None = None

    def start(self) -> None:
        """Raise SIGUSR1 once in this process when the note appears."""
        # An early warning may also come as a signal. Raising it before the program has installed
        # its handler keeps that handler from running twice.
        if self._has_note():
            self._warn()
            return
        os.register_at_fork(after_in_child=self._close_in_child)
        threading.Thread(target=self._run, name="mpidl-warning", daemon=True).start()

    def outlast_exec(self) -> None:
        """Hand the watch to a separate process if this one replaces its program."""
        command = [sys.executable, "-P", "-m", __name__, *self._arguments, str(self._rank_process)]
        folder = Path.cwd()
        variables = dict(os.environ)

        def audit(event: str, arguments: object) -> None:
            if event != "os.exec" or not self._is_pending or os.getpid() != self._rank_process:
                return
            # The shell exits at once, so the new program has no child that it does not know.
            detached = ["/bin/sh", "-c", '"$@" >/dev/null 2>&1 &', "sh", *command]
            with suppress(OSError):
                subprocess.run(detached, cwd=folder, env=variables, check=False)
                self._is_pending = False

        sys.addaudithook(audit)

    def relay(self, rank_process: int) -> None:
        """Warn another process in place of this one, and return when it has ended."""
        self._rank_process = rank_process
        self.start()
        while Path(f"/proc/{rank_process}").exists():
            time.sleep(POLL_SECONDS)

    def wait(self) -> None:
        """Return when the note exists."""
        while not self._has_note():
            try:
                with socket.socket(socket.AF_UNIX) as self._socket:
                    self._poll_or_follow(self._socket)
            except ConnectionResetError:  # the polling rank has closed its socket
                continue
            except OSError:  # without the socket, this rank polls by itself
                self._sleep()

    def _run(self) -> None:
        # Signals must keep going to the program's own threads, which may block or await them.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGTERM, signal.SIGINT])
        self.wait()
        self._warn()

    def _warn(self) -> None:
        if self._is_pending:
            self._is_pending = False
            _raise_warning(self._rank_process)

    def _poll_or_follow(self, endpoint: socket.socket) -> None:
        try:
            endpoint.bind(self._address)
        except OSError:
            endpoint.connect(self._address)
            endpoint.recv(1)
            self._sleep()  # only a foreign process accepts connections
            return
        endpoint.listen(socket.SOMAXCONN)
        while not self._has_note():
            self._sleep()

    def _has_note(self) -> bool:
        return self._notes.read("limit") is not None

    def _sleep(self) -> None:
        # All nodes poll at the same times of day, so their ranks are warned together.
        time.sleep(self._interval - time.time() % self._interval)

    def _close_in_child(self) -> None:
        """Keep a forked process, such as a DataLoader worker, from holding the socket open."""
        if self._socket is not None:
            self._socket.close()


def _raise_warning(rank_process: int) -> None:
    """Signal a rank, and those of its subprocesses that handle the signal."""
    for process in _list_descendants(rank_process):
        if catches_signal(process, signal.SIGUSR1):
            with suppress(OSError):
                os.kill(process, signal.SIGUSR1)
    os.kill(rank_process, signal.SIGUSR1)


def _list_descendants(ancestor: int) -> Iterator[int]:
    children: dict[int, list[int]] = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, LookupError):  # the process has ended
            parent = (folder / "stat").read_bytes().rpartition(b")")[2].split()[1]
            children.setdefault(int(parent), []).append(int(folder.name))
    pending = children.pop(ancestor, [])
    while pending:
        process = pending.pop()
        yield process
        pending += children.pop(process, [])


if __name__ == "__main__":
    WarningWatch(JobNotes(sys.argv[1]), sys.argv[2], int(sys.argv[3])).relay(int(sys.argv[4]))
