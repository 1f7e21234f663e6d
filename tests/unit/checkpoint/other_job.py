"""Plays a second job that holds the lock of a directory."""

import socket
import subprocess
import sys
import threading
from contextlib import contextmanager

import msgspec
from msgspec.structs import replace

from mpidl.base.files.lock import LOCK_NAME, LockHolder

HOLD = """
import os, sys
from pathlib import Path
from mpidl.base.files.lock import acquire_lock
acquire_lock(Path(sys.argv[1]), "other")
if "fork" not in sys.argv or not os.fork():  # the child has closed the inherited lock by now
    print("locked", flush=True)
sys.stdin.read()
"""


@contextmanager
def local_holder(directory, *arguments):
    """Yield a process of this node that has locked the directory."""
    command = [sys.executable, "-c", HOLD, str(directory), *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b"locked\n"
            yield process
        finally:
            process.kill()


def write_lock(directory, **fields):
    """Replace the lock file by that of job 4711, which by default runs on another node."""
    directory.mkdir(parents=True, exist_ok=True)
    remote = {"host": f"not-{socket.gethostname()}", "boot_id": "another kernel", "job": "4711"}
    holder = replace(LockHolder.of_this_process(directory.resolve(), "other"), **remote | fields)
    (directory / "new.lock").write_bytes(msgspec.json.encode(holder))
    (directory / "new.lock").replace(directory / LOCK_NAME)
    return holder


def write_active_lock(directory):
    """Write a lock whose holder is running: it names this process, under another token."""
    return write_lock(directory, boot_id=LockHolder.of_this_process(directory.parent, "").boot_id)


@contextmanager
def remote_holder(directory):
    """Keep the heartbeat of a job on another node going."""
    write_lock(directory)
    ended = threading.Event()

    def beat():
        while not ended.wait(0.01):
            write_lock(directory)

    thread = threading.Thread(target=beat)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def snapshot(directory):
    """Return the content and modification time of all files below a directory."""
    return {
        path: (path.read_bytes(), path.stat().st_mtime_ns) if path.is_file() else None
        for path in directory.rglob("*")
    }
