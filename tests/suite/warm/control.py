"""Starts and ends the fork servers of a pytest session."""

import os
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from importlib.util import find_spec

import pytest

from tests.paths import ROOT
from tests.suite.warm.stub import HASH_SEEDS, SERVERS
from tests.support.account import NO_GPUS, make_user_environment

FOLDER = pytest.StashKey[str]()  # of the sockets; only this account can open it
# Idle threads would spin on the cores that other workers need. Libraries read these when they load.
SLEEPING_THREADS = {"OMP_WAIT_POLICY": "passive", "OPENBLAS_THREAD_TIMEOUT": "4"}
# GPUs and the measurement of coverage must be set up before PyTorch is imported.
COLD_VARIABLES = "MPIDL_TEST_GPU", "MPIDL_TEST_DEVICE", "COVERAGE_PROCESS_START"


def find_servers(config):
    """Return the variables that lead a stub to the servers, which the first call starts."""
    if not _can_start_warm():
        return {}
    if SERVERS in os.environ:  # those of the pytest that has started this one
        return {SERVERS: os.environ[SERVERS]}
    if FOLDER not in config.stash:
        stack = ExitStack()
        config.add_cleanup(stack.close)
        config.stash[FOLDER] = stack.enter_context(tempfile.TemporaryDirectory(prefix="w"))
        for seed in HASH_SEEDS:
            with suppress(OSError):  # the path is too long for a socket, so processes start cold
                server = stack.enter_context(_start_server(config.stash[FOLDER], seed))
                stack.callback(server.kill)
    return {SERVERS: config.stash[FOLDER]}


def _can_start_warm():
    if os.environ.get("MPIDL_TEST_POOL") == "0" or any(map(os.environ.get, COLD_VARIABLES)):
        return False
    return sys.platform == "linux" and find_spec("torch") is not None


def _start_server(folder, seed):
    variables = SLEEPING_THREADS | make_user_environment() | NO_GPUS | {"PYTHONHASHSEED": seed}
    variables.pop("PYTHONPATH", None)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"{folder}/{seed}")
        listener.listen()
        return subprocess.Popen(
            [sys.executable, "-u", "-m", "tests.suite.warm.server", str(listener.fileno())],
            cwd=ROOT,
            env=variables,
            # Python remembers whether its streams can seek, and those of a fork may be pipes.
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            pass_fds=[listener.fileno()],
            process_group=0,
        )


def wake_servers(config):
    """Let the servers import their libraries before the first process needs them."""
    if folder := find_servers(config).get(SERVERS):
        for seed in HASH_SEEDS:
            with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as stub:
                stub.connect(f"{folder}/{seed}")
