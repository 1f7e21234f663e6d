"""Hands a starting Python process over to a fork server, and stands in for the fork.

The process that pytest or mpirun has started remains as a stub. It passes on its descriptors and
signals, and ends as the fork does. Jobs load this file by its path, so it imports no other tests.

As a program, it is `python -m pytest` with a warm start.
"""

import marshal
import os
import resource
import signal
import socket
import sys
from contextlib import suppress

SERVERS = "TEST_FORK_SERVERS"  # a variable with the folder of the sockets
# Each server is named after its PYTHONHASHSEED. Neighboring ranks use different servers, so that
# tests still detect a dependence on the order of a set. `mpidl check` requests the seed 1.
HASH_SEEDS = "random", "1"
FORWARDED = signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2
READ_AT_START = ("LD_PRELOAD", "MALLOC_", "MKL_", "ATEN_", "TORCH_", "PYTORCH_", "NPY_")
LIMITS = [getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")]


def describe_fixed_state():
    """Return the properties that a fork cannot adopt. The server declines if its own differ."""
    return [
        sys.prefix,
        sys.flags.optimize,
        sys.flags.safe_path,
        sys.warnoptions,
        sys._xoptions,
        os.getuid(),
        [os.readlink(f"/proc/self/ns/{name}") for name in ("mnt", "net", "pid", "user", "uts")],
        {name: value for name, value in os.environ.items() if name.startswith(READ_AT_START)},
    ]


def _describe_process():
    umask = os.umask(0)
    os.umask(umask)
    listed = os.listdir("/proc/self/fd")  # includes the descriptor of this listing
    return {
        "fixed": describe_fixed_state(),
        "descriptors": [int(name) for name in listed if os.path.lexists(f"/proc/self/fd/{name}")],
        "ignored": {int(n): signal.getsignal(n) is signal.SIG_IGN for n in FORWARDED},
        "blocked": list(map(int, signal.pthread_sigmask(signal.SIG_BLOCK, ()))),
        "limits": {limit: resource.getrlimit(limit) for limit in LIMITS},
        "umask": umask,
        "cores": os.sched_getaffinity(0),
        "parent": os.getppid(),
        "folder": os.getcwd(),
        "variables": dict(os.environ),
        "argv": sys.argv,
        "orig_argv": sys.orig_argv,
        "is_unbuffered": sys.stdout.write_through,
        "dont_write_bytecode": sys.dont_write_bytecode,
    }


def continue_in_fork(folder, module=None):
    """Run this process's script, or a module, in a fork and exit. Return if no server does that."""
    rank = int(os.environ.get("PMIX_RANK", "0"))
    name = os.environ.get("PYTHONHASHSEED") or HASH_SEEDS[rank % len(HASH_SEEDS)]
    with suppress(OSError):
        request = _describe_process() | {"module": module}
        lifeline = os.pipe()  # the kernel kills the fork when this process closes its end
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
                server.connect(os.path.join(folder, name))
                descriptors = [*request["descriptors"], lifeline[0]]
                socket.send_fds(server, [marshal.dumps(request)], descriptors)
                event, _, fork = server.recv(32).partition(b" ")
                if event == b"ready":
                    _stand_in(int(fork), server)
        finally:
            for descriptor in lifeline:
                os.close(descriptor)


def _stand_in(fork, server):
    def forward(number, frame):
        with suppress(ProcessLookupError):
            os.kill(fork, number)

    for number in FORWARDED:
        signal.signal(number, forward)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED)
    status = -signal.SIGKILL  # if the server dies
    with suppress(OSError, ValueError):
        server.send(b"run")
        status = int(server.recv(32).removeprefix(b"ended "))
    if status < 0:
        if status != -signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)


if __name__ == "__main__":
    continue_in_fork(os.environ[SERVERS], "pytest")
    os.execv(sys.executable, [sys.executable, "-m", "pytest", *sys.argv[1:]])
