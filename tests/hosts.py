"""Several hosts on this machine, with links that can be cut, delayed and made lossy."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from types import TracebackType

import pytest

from tests.jobs.helpers import LIMIT, Job, environment
from tests.paths import ROOT

SCRIPT = str(ROOT / "scripts/netns/cluster.sh")


class Hosts:
    """Hosts in network namespaces; hosts are numbered from 1.

    with Hosts(4, mbit=200) as hosts:
        with hosts.cut(2):
            job = hosts.run(4, "python", "-c", ...)

    Args:
        count: Number of hosts.
        mbit: Speed of the link of each.
        cluster: "1" to "99": another one, beside others on this machine.
    """

    def __init__(self, count: int = 4, *, mbit: int = 200, cluster: str = "") -> None:
        self.count = count
        self.mbit = mbit
        self.cluster = cluster

    def call(self, *args: str, **extra: str) -> Job:
        """Run cluster.sh. Output goes to files: what a hung job leaves would hold pipes open."""
        begun = time.monotonic()
        with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
            status = subprocess.run(
                ["timeout", "--kill-after=10", str(LIMIT), SCRIPT, *args],
                env=environment(**extra, NETNS_CLUSTER=self.cluster),
                stdout=out,
                stderr=err,
            ).returncode
            out.seek(0), err.seek(0)
            job = Job(status, out.read(), err.read())
        # 137 is also what mpirun returns for a rank that was killed
        assert time.monotonic() - begun < LIMIT, f"hung\n{job.out}\n{job.err}"
        return job

    def run(self, ranks: int, *command: str, **extra: str) -> Job:
        """`mpirun` a command on ranks, round-robin on the hosts."""
        return self.call("run", str(ranks), *command, **extra)

    def on(self, host: int, *command: str) -> Job:
        """Run a command on one host."""
        return self.call("on", str(host), *command)

    def address(self, host: int) -> str:
        """Of a host."""
        return f"10.77.{self.cluster or 0}.{host}"

    def __enter__(self) -> Hosts:
        if self.call("possible").status:
            pytest.skip(
                "this machine allows no network namespaces with rate limits (root, iproute2)"
            )
        made = self.call("up", str(self.count), str(self.mbit))
        assert made.status == 0, made.err
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.call("down")

    # --- faults ---
    def cut(self, host: int, *others: int) -> AbstractContextManager[None]:
        """No messages between a host and others; without others: and anybody, mpirun included."""
        return self._fault("nft", host, "cut", *others)

    def lose(self, host: int, percent: int) -> AbstractContextManager[None]:
        """Lose a share of the packets that come to a host."""
        return self._fault("nft", host, "lose", percent)

    def delay(self, host: int, milliseconds: int, jitter: int = 0) -> AbstractContextManager[None]:
        """Delay both directions of a host's link."""
        return self._fault("wirefilter", host, "delay", milliseconds, *([jitter] if jitter else []))

    def _fault(self, tool: str, host: int, what: str, *values: int) -> AbstractContextManager[None]:
        """Skip the test at once if the tool is missing; the fault begins when it is entered."""
        if shutil.which(tool) is None:
            pytest.skip(f"{tool} is not installed (nftables, vde2, vde-wirefilter)")
        return self._healing(host, what, *values)

    @contextmanager
    def _healing(self, host: int, what: str, *values: int) -> Iterator[None]:
        self.fault(what, host, *values)
        try:
            yield
        finally:
            self.fault("heal", host)

    def fault(self, what: str, host: int, *values: int) -> None:
        """Let something happen to the link of a host, as scripts/netns/faults.sh names it."""
        made = self.call("fault", what, str(host), *map(str, values))
        assert made.status == 0, made.err
