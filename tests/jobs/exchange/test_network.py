"""Four hosts with 200 Mbit/s links (network namespaces): measured, predicted, compressed."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.jobs.faults.scripts import SHORT_WATCHDOG
from tests.jobs.helpers import has_line
from tests.paths import ROOT
from tests.support.hosts import Hosts
from tests.support.jobs.network import two_hosts  # noqa: F401

pytestmark = [pytest.mark.needs("cluster"), pytest.mark.slow]

BENCH = str(ROOT / "scripts/bench/collectives/network_bound.py")
STAGING = str(ROOT / "scripts/bench/data/staging.py")


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with Hosts(tmp_path_factory.getbasetemp(), 4, mbit=200) as made:
        yield made


def test_a_slow_network_bounds_the_measured_ring(hosts: Hosts) -> None:
    """Only bounds that hold under any load: the benchmark itself reports how close they are."""
    job = hosts.run(4, "python", BENCH, "--mib", "2", "--repeats", "1", "--json")
    assert job.status == 0, job.err
    result, link_bytes = job.result, 25e6
    assert result["hosts"] == 4
    assert 0 < result["machine"]["bandwidth_gb_s"] * 1e9 < 1.2 * link_bytes
    fastest_ring = 2 * (3 / 4) * 2 * 2**20 / link_bytes
    assert min(result["ring_s"], result["predicted_ring_s"]) > 0.8 * fastest_ring
    assert {"int8", "topk"} <= result["times_faster"].keys()


def test_two_levels_across_hosts(hosts: Hosts) -> None:
    code = """
import numpy as np
import mpidl.distributed as dist
from mpidl.collectives import all_reduce
from mpidl.collectives.algorithms import ALL_REDUCE
dist.init()
group = dist.groups.world().group()
assert group.node_count == 4 and group.shares and group.piece
for name in (*ALL_REDUCE, "auto"):
    for length in (3, 100_000):
        for exact in (False, True):
            x = np.arange(length) + float(dist.rank())
            all_reduce(x, comm=group, algorithm=name, exact=exact)
            assert (x == 8 * np.arange(length) + 28).all(), name
print("fine")
"""
    job = hosts.run(8, "python", "-c", code)
    assert job.status == 0 and job.out.count("fine") == 8, job.err


def test_the_watchdog_works_between_hosts(hosts: Hosts) -> None:
    code = f"""{SHORT_WATCHDOG}
import os, signal, time
import numpy as np
import mpidl.distributed as dist
dist.init(watchdog_seconds=150)
shorten_watchdog(3)
if dist.rank() == 2:
    time.sleep(1)  # its last messages leave this host before it stops
    os.kill(os.getpid(), signal.SIGSTOP)
dist.all_reduce(np.ones(1_000_000))
"""
    job = hosts.run(4, "python", "-c", code)
    assert job.status != 0 and has_line(job.err, "rank 2 ", "not answer"), job.err


@pytest.mark.parametrize(
    "options",
    [
        ["sync.strategy=hogwild", "sync.average_every=4"],
        ["sync.strategy=async_gossip", "sync.graph=random"],
        ["sync.strategy=one_sided_server"],
    ],
    ids=["hogwild", "async gossip", "one-sided servers"],
)
def test_strategies_at_their_own_pace_between_hosts(
    two_hosts: Hosts, run_folder: Path, options: list[str]
) -> None:
    """Two ranks on each host: shared memory within, messages between."""
    sets = [word for text in options for word in ("--set", text)]
    job = two_hosts.run(4, "mpidl", "train", str(run_folder / "run.toml"), "--json", *sets)
    assert job.status == 0, job.err
    assert "4 rank(s) on 2 node(s)" in job.err and job.result["accuracy"] > 0.9


ECHO = """
import socket, sys, time
one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
one.bind(("", 0)), one.settimeout(float(sys.argv[4]))
other = (sys.argv[1], int(sys.argv[2]))
came, started = 0, time.monotonic()
for number in range(int(sys.argv[3])):
    one.sendto(b"%d" % number, other)
    try:
        came += bool(one.recv(100))
    except TimeoutError:
        pass
print(came, (time.monotonic() - started) / int(sys.argv[3]))
"""
ANSWER = """
import os, socket
one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
one.bind(("", 9000))
if os.fork():
    os._exit(0)
os.setsid()
while True:
    data, other = one.recvfrom(100)
    one.sendto(data, other)
"""


def echo(hosts: Hosts, packets: int = 10, timeout: float = 30) -> tuple[int, float]:
    """Packets that host 2 has sent back to host 1, and the seconds that one takes."""
    job = hosts.on(1, "python", "-c", ECHO, hosts.address(2), "9000", str(packets), str(timeout))
    came, seconds = job.out.split()
    return int(came), float(seconds)


@pytest.mark.needs("cluster")
def test_links_are_cut_delayed_and_lossy(hosts: Hosts) -> None:
    assert hosts.on(2, "python", "-c", ANSWER).status == 0
    assert echo(hosts)[0] == 10
    with hosts.cut(2):
        assert echo(hosts, 3, 0.3)[0] == 0
    with hosts.cut(2, 3):
        assert echo(hosts)[0] == 10
    with hosts.lose(2, 50):
        assert 0 < echo(hosts, 30, 0.3)[0] < 30
    with hosts.delay(2, 50):
        assert echo(hosts)[1] >= 0.1
    assert echo(hosts)[0] == 10


def test_each_byte_of_a_data_set_is_read_by_one_host(hosts: Hosts, run_folder: Path) -> None:
    """On slow, lossy links too; each host has a folder of its own."""
    with hosts.lose(3, 1):
        job = hosts.run(4, "python", STAGING, str(run_folder / "train"), "--repeats", "1")
    assert job.status == 0, job.err
    rows = [line.split("|")[1:3] for line in job.out.splitlines()[-2:]]
    reads = {method.strip(): float(count) for method, count in rows}
    assert reads == {"stage": 1, "each by itself": 4}
