"""Trainings between hosts whose links are slow to answer, lossy or cut.

Only the first row runs, unless MPIDL_TEST_LINKS=1.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.jobs.helpers import Job, wait_until
from tests.support.hosts import Hosts

pytestmark = pytest.mark.needs("cluster")

KEEPALIVE = {  # as in mpidl/cluster/job.sh, but sooner
    "PRTE_MCA_oob_tcp_keepalive_time": "4",
    "PRTE_MCA_oob_tcp_keepalive_intvl": "2",
    "PRTE_MCA_oob_tcp_keepalive_probes": "3",
}
LOST = "lost communication with a remote daemon"  # a message of Open MPI


@dataclass(frozen=True)
class Row:
    """Faults of links, and what becomes of a run of 2 ranks on 2 hosts.

    Attributes:
        name: For people.
        faults: That happen at once.
        step: After which they begin; 0: before the job starts.
        seconds: After which they end; 0: they stay.
        words: With which the job ends; empty: it finishes.
        epochs: Of 21 steps.
        settings: Of the run.
    """

    name: str
    faults: tuple[Callable[[Hosts], AbstractContextManager[None]], ...]
    step: int = 0
    seconds: float = 0.0
    words: str = ""
    epochs: int = 3
    settings: tuple[str, ...] = ()


def delay(milliseconds: int, jitter: int = 0) -> Callable[[Hosts], AbstractContextManager[None]]:
    return lambda hosts: hosts.delay(2, milliseconds, jitter)


def lose(percent: int) -> Callable[[Hosts], AbstractContextManager[None]]:
    return lambda hosts: hosts.lose(2, percent)


def cut(hosts: Hosts) -> AbstractContextManager[None]:
    return hosts.cut(2)


def cut_from_rank_0(hosts: Hosts) -> AbstractContextManager[None]:
    return hosts.cut(2, 1)


ROWS = (Row("cut off in training", (cut,), step=10, words=LOST, epochs=2000),)
MORE = (
    Row("delayed by 5 ms, 1 % lost", (delay(5), lose(1)), epochs=1),
    Row("delayed by 100 ms", (delay(100),), epochs=1),
    Row("delayed by 20 to 60 ms", (delay(40, 20),), epochs=1),
    Row("5 % lost", (lose(5),)),
    Row("cut off for 2 s", (cut,), step=10, seconds=2, epochs=20),
    Row(
        "ranks cut off from each other",
        (cut_from_rank_0,),
        step=10,
        words="over 15 s",
        epochs=2000,
    ),
    Row(
        "cut off in training with zero",
        (cut,),
        step=10,
        words=LOST,
        epochs=2000,
        settings=("sync.strategy=zero",),
    ),
    Row("gossip, delayed, 2 % lost", (delay(10), lose(2)), settings=("sync.strategy=gossip",)),
)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    # On NFS, this process would see the steps of a run up to 30 s late.
    with Hosts(tmp_path_factory.getbasetemp(), mbit=200, file_system="coherent") as made:
        yield made


def steps(folder: Path) -> int:
    """That a run has done."""
    log = folder / "run/metrics.jsonl"
    return log.read_bytes().count(b'"step"') if log.exists() else 0


def play(row: Row, hosts: Hosts, folder: Path) -> tuple[Job, float]:
    """A job, and the seconds that it lasted from the beginning of its faults on."""
    sets = (f"train.epochs={row.epochs}", "sync.watchdog=15", *row.settings)
    options = [word for text in sets for word in ("--set", text)]
    command = ["mpidl", "train", str(folder / "run.toml"), "--json", *options]
    planned = [fault(hosts) for fault in row.faults]  # may skip, so it comes before the job
    with ExitStack() as faults, ThreadPoolExecutor(1) as pool:
        if row.step:
            job = pool.submit(hosts.run, 2, *command, **KEEPALIVE)
            wait_until(lambda: steps(folder) >= row.step, job.done)
        begun = time.monotonic()
        for fault in planned:
            faults.enter_context(fault)
        if not row.step:
            job = pool.submit(hosts.run, 2, *command, **KEEPALIVE)
        if row.seconds:
            time.sleep(row.seconds)
            faults.close()
        return job.result(), time.monotonic() - begun


@pytest.mark.slow
@pytest.mark.parametrize(
    "row",
    ROWS + (MORE if os.environ.get("MPIDL_TEST_LINKS") else ()),
    ids=lambda row: row.name,
)
def test_a_training_finishes_or_says_why_not(row: Row, hosts: Hosts, run_folder: Path) -> None:
    job, seconds = play(row, hosts, run_folder)
    print(f"{row.name}: {seconds:.0f} s")
    if row.words:
        # Open MPI 5 exits with 0 if it loses a node and has no rank of its own.
        assert not job.out.strip() and row.words in job.err, job
    else:
        assert job.status == 0, job.err
        assert job.result["steps"] == 21 * row.epochs
