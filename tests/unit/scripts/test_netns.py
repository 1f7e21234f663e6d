"""The simulated cluster isolates its hosts, caches like NFS, and leaves nothing behind."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.hosts import Hosts

pytestmark = [pytest.mark.needs("cluster"), pytest.mark.slow]

# Both hosts read the page before either writes it back.
UPDATE_ONE_PAGE = """
import os, sys, time
me, file = int(os.environ["OMPI_COMM_WORLD_RANK"]), os.open("page", os.O_RDWR)
os.pwrite(file, b"x", me)
open(f"written-{me}", "w").close()
while f"written-{1 - me}" not in os.listdir():
    time.sleep(0.01)
"""


def test_hosts_share_only_one_directory_which_caches_like_nfs(tmp_path: Path) -> None:
    (tmp_path / "page").write_bytes(b"..")
    with Hosts(tmp_path) as hosts:
        assert hosts.on(2, "test", "-e", "new").status == 1
        assert hosts.on(1, "touch", "new", "/tmp/local", "/dev/shm/local").status == 0
        assert hosts.on(2, "ls", "/tmp/local", "/dev/shm/local").out == ""
        assert "new" in hosts.on(2, "ls").out.split()
        assert hosts.run(2, "python", "-c", UPDATE_ONE_PAGE).status == 0
        assert (tmp_path / "page").read_bytes() in (b"x.", b".x")
        job = hosts.on(0, "ssh", "n1", "echo $HOSTNAME ${SETTING:-unset}", SETTING="set")
        assert job.out.split() == ["n1", "unset"]


def test_clusters_are_independent_and_leave_nothing_behind(tmp_path: Path) -> None:
    with Hosts(tmp_path, 1) as other:
        with Hosts(tmp_path, 1) as hosts:
            state = hosts.local_tmp(1).parents[1]
            init = (state / "n1/pid").read_text().strip()
            namespace = subprocess.check_output(
                ["ip", "netns", "identify", init], text=True
            ).strip()
            assert namespace.endswith("-n1")
        assert other.on(1, "hostname").out == "n1\n"
    assert not state.exists()
    assert namespace.removesuffix("n1") not in subprocess.check_output(["ip", "netns"], text=True)
    assert str(tmp_path) not in Path("/proc/self/mounts").read_text()
