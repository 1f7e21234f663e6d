"""Runs a job under the real supervisor and mpirun, with processes forked from this warm one.

mpirun starts a small proxy for each rank. The proxy passes its environment and streams to this
process, which forks the rank. Each of the two ends when the other does.
"""

from __future__ import annotations

import atexit
import marshal
import os
import signal
import socket
import sys
import threading
import time
import traceback
from collections import deque
from contextlib import suppress

from mpidl.cli.main import main
from mpidl.cluster import allocation
from mpidl.launch.rank import run_rank
from mpidl.launch.supervisor import rule
from mpidl.launch.supervisor.loop import shell_status
from tests.jobs.outages.injector import arm

HUNG = 124
SECONDS = 90
PROXY = """
import _socket, marshal, posix
link = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
link.connect("ranks")
streams = b"".join(number.to_bytes(4, "little") for number in (1, 2))
link.sendmsg([marshal.dumps(posix.environ)], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, streams)])
posix._exit(link.recv(1)[0])
"""


def fork(function, *arguments):
    """Run a function as the program of a new process, and return its id."""
    sys.stdout.flush()
    if process := os.fork():
        return process
    status = 1
    try:
        try:
            status = function(*arguments) or 0
        except SystemExit as error:
            status = error.code or 0
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stdout.flush()
        mpi = sys.modules.get("mpi4py.MPI")
        if mpi and mpi.Is_initialized() and not mpi.Is_finalized():
            mpi.Finalize()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)


def wait(process):
    return shell_status(os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]))


def has_ended(process):
    return os.waitid(os.P_PID, process, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def _run_rank(link, words):
    environment, streams, *_ = socket.recv_fds(link, 1 << 18, 2)
    os.environb.update(marshal.loads(environment))
    for number, stream in enumerate(streams, 1):
        os.dup2(stream, number)
    sys.stdout = open(1, "w", closefd=False)  # the old object may expect a regular file

    def follow_proxy():
        link.recv(1)
        os._exit(1)

    threading.Thread(target=follow_proxy, daemon=True).start()
    os.execv = lambda program, command: sys.exit(run_rank(command[-1]))  # for `mpidl launch`
    arm()
    return main(words)


def _supervise(notes, run, restarts):
    os.setsid()
    log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.environ["MPIDL_SAVED"] = f"{notes}.saved"
    rule.OUTAGE_PAUSES = (0.01,) * restarts
    allocation.POLL_SECONDS = 0.02
    allocation.AllocationClock.query = lambda *args, **options: None  # there is no scheduler
    command = ["mpirun", "-n", "2", sys.executable, "-S", "-c", PROXY]
    options = allocation.AllocationOptions("slurm", "openmpi", notes, 120, ":", command, run=run)
    arm()
    return allocation.SubmittedJob(options, deque()).run()[0]


def run_allocation(words, notes, run="", restarts=1):
    """Run `mpidl WORDS` on 2 ranks, with its output in the file "log". Return the exit status."""
    ranks = {}
    deadline = time.monotonic() + SECONDS
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.bind("ranks")
        server.listen()
        server.settimeout(0.02)
        supervisor = fork(_supervise, notes, run, restarts)
        while not has_ended(supervisor) and time.monotonic() < deadline:
            with suppress(TimeoutError):
                link = server.accept()[0]
                ranks[fork(_run_rank, link, words)] = link
            for rank in list(filter(has_ended, ranks)):
                with ranks.pop(rank) as link, suppress(OSError):
                    link.send(bytes([wait(rank)]))
    os.unlink("ranks")  # noqa: PTH108
    has_hung = not has_ended(supervisor)
    if has_hung:
        os.killpg(supervisor, signal.SIGTERM)
    for rank, link in ranks.items():
        os.kill(rank, signal.SIGKILL)
        wait(rank)
        link.close()
    status = wait(supervisor)
    return HUNG if has_hung else status
