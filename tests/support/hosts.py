"""A simulated cluster on this machine: the Python interface of scripts/netns/cluster.sh."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from types import TracebackType

import pytest

from tests.jobs.helpers import LIMIT, Job, environment
from tests.paths import ROOT

SCRIPT = str(ROOT / "scripts/netns/cluster.sh")
LOGIN = 0


def host_name(host: int) -> str:
    return "login" if host == LOGIN else f"n{host}"


class Hosts:
    """A login host and nodes numbered from 1, each with its own /tmp, processes and clocks.

    with Hosts(tmp_path, 4, mbit=200) as hosts, hosts.cut(2):
        job = hosts.run(4, "python", "-c", ...)

    Any number of clusters can exist at once. A cluster is removed even if this process is killed.

    Args:
        shared: The directory that all hosts share. This process sees the file server's contents.
        count: Number of nodes.
        mbit: Rate of each link; by default, unlimited.
        file_system: "nfs" for the caching rules of NFS, or "coherent".
        locks: The scope of flock on NFS: "global", "local" or "none".

    Attributes:
        folder: The working directory of commands; at first, `shared`.
    """

    def __init__(
        self,
        shared: Path,
        count: int = 2,
        *,
        mbit: int | None = None,
        file_system: str = "nfs",
        locks: str = "global",
    ) -> None:
        self.folder = shared
        self.count = count
        self.mbit = mbit
        self._settings = {"SHARED": str(shared), "SHARED_FS": file_system, "LOCKS": locks}

    def __enter__(self) -> Hosts:
        if self.call("possible").status:
            pytest.skip("a simulated cluster needs root, and scripts/setup.sh cluster")
        self._settings |= {"CLUSTER": tempfile.mkdtemp("-cluster"), "OWNER": str(os.getpid())}
        try:
            self.control("up", self.count, self.mbit or "off")
        except BaseException:
            self.call("down")
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.control("down")

    def call(self, *args: str) -> Job:
        """Run cluster.sh. Output goes to files: what a hung job leaves would hold pipes open."""
        begun = time.monotonic()
        with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
            status = subprocess.run(
                ["timeout", "--kill-after=10", str(LIMIT), SCRIPT, *args],
                env=environment(**self._settings),
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
            ).returncode
            out.seek(0), err.seek(0)
            job = Job(status, out.read(), err.read())
        # 137 is also what mpirun returns for a rank that was killed
        assert time.monotonic() - begun < LIMIT, f"hung\n{job.out}\n{job.err}"
        return job

    def control(self, *args: object) -> str:
        """Run a command of cluster.sh that must succeed, and return its output."""
        job = self.call(*map(str, args))
        assert job.status == 0, job.err
        return job.out

    def run(self, ranks: int, *command: str, **variables: str) -> Job:
        """Run a command under mpirun, round-robin on the nodes, with these variables."""
        return self.call("run", str(ranks), *_assignments(variables), *command)

    def on(self, host: int, *command: str, **variables: str) -> Job:
        """Run a command on one host, with these variables."""
        return self.call("on", host_name(host), "env", *_assignments(variables), *command)

    def address(self, host: int) -> str:
        return self.control("address", host_name(host)).strip()

    def local_tmp(self, host: int) -> Path:
        """Return the directory that a host sees as /tmp."""
        return Path(self._settings["CLUSTER"], host_name(host), "tmp")

    def start_slurm(self, node_timeout: int = 60, *settings: str) -> None:
        """Start SLURM, which marks a node as down after `node_timeout` seconds of silence.

        Args:
            settings: Further lines of slurm.conf.
        """
        if not all(map(shutil.which, ("slurmctld", "slurmd", "munged"))):
            pytest.skip("SLURM is not installed (scripts/setup.sh cluster)")
        self.control("slurm", node_timeout, *settings)

    def crash(self, host: int) -> None:
        """Power a host off: no connection is closed, and its cached writes are lost."""
        self.control("crash", host_name(host))

    def shift_clock(self, host: int, seconds: int) -> None:
        """Offset the wall clock of the commands that start on a host from now on."""
        self.control("clock", host_name(host), seconds)

    def cut(self, host: int, *others: int) -> AbstractContextManager[None]:
        """Drop all packets between a host and others; by default all hosts, including login."""
        return self._fault("nft", host, "cut", *map(host_name, others))

    def lose(self, host: int, percent: int) -> AbstractContextManager[None]:
        """Drop a fraction of the packets that arrive at a host."""
        return self._fault("nft", host, "lose", percent)

    def delay(self, host: int, milliseconds: int, jitter: int = 0) -> AbstractContextManager[None]:
        """Delay each direction of a host's link."""
        return self._fault("wirefilter", host, "delay", milliseconds, *([jitter] if jitter else []))

    def _fault(
        self, tool: str, host: int, fault: str, *values: object
    ) -> AbstractContextManager[None]:
        """Skip the test at once if the tool is missing; the fault begins when it is entered."""
        if shutil.which(tool) is None:
            pytest.skip(f"{tool} is not installed (scripts/setup.sh cluster)")
        return self._healing(host, fault, *values)

    @contextmanager
    def _healing(self, host: int, fault: str, *values: object) -> Iterator[None]:
        self.control(fault, host_name(host), *values)
        try:
            yield
        finally:
            self.control("heal", host_name(host))


def _assignments(variables: dict[str, str]) -> list[str]:
    """Return the variables, and the MPIDL_ variables that the test has set, as NAME=VALUE."""
    settings = {name: value for name, value in environment().items() if name.startswith("MPIDL_")}
    return [f"{name}={value}" for name, value in (settings | variables).items()]
