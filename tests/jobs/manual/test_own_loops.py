"""Programs of one's own: in situ, on a part of the ranks, stopped and resumed, without a rank."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

from mpidl import checkpoint as ckpt
from mpidl.errors import LOST, STOPPED
from tests.jobs.faults.scripts import LATE_RANK
from tests.jobs.helpers import finish, has_line, signal_mpirun, start, wait_until
from tests.paths import ROOT

EXAMPLE = ROOT / "examples" / "heat" / "in_situ.py"


@pytest.mark.slow
def test_a_simulation_trains_in_place_and_goes_on_in_the_next_job(tmp_path: Path) -> None:
    out = tmp_path / "heat"
    command = sys.executable, str(EXAMPLE), "--out", str(out)
    process = start(2, *command, "--cycles", "100000")
    wait_until(lambda: ckpt.list_checkpoints(out), lambda: process.poll() is not None)
    signal_mpirun(process, signal.SIGUSR1)
    ended = finish(process)
    assert ended.status == STOPPED, ended.err
    reached = ckpt.step_in_name(ckpt.list_checkpoints(out)[0])
    ended = finish(start(2, "env", "MPIDL_RESUME=1", *command, "--cycles", str(reached + 20)))
    assert ended.status == 0, ended.err
    assert "cycle 10:" not in ended.out
    assert float(ended.out.rpartition(":")[2]) < 0.2


@pytest.mark.slow
def test_some_ranks_train_while_others_simulate(tmp_path: Path) -> None:
    ended = finish(start(3, sys.executable, "-m", "tests.jobs.manual.parts", str(tmp_path)))
    assert ended.status == 0, ended.err
    results = sorted(ended.out.splitlines())
    assert [line for line in results if line.startswith("rank=")] == [
        "rank=0 workers=2 weight=5",
        "rank=1 workers=2 weight=5",
        "rank=2 workers=1 weight=3",
    ]


@pytest.mark.slow
def test_a_rank_that_never_initializes_mpi_ends_the_job() -> None:
    code = """
import os, signal
if os.environ["OMPI_COMM_WORLD_RANK"] == "1": signal.pause()
import mpidl
mpidl.distributed.init(watchdog_seconds=0.2)
"""
    ended = finish(start(2, sys.executable, "-c", code))
    assert has_line(ended.err, "warning", "MPI_Init", "0.2 s", "rank 1;", " 2 s"), ended.err
    assert ended.status == LOST, ended.err


@pytest.mark.slow
def test_a_rank_that_is_late_for_init_is_reported_and_awaited(tmp_path: Path) -> None:
    code = f"""{LATE_RANK}
from mpi4py import MPI
part = MPI.COMM_WORLD.Split(int(MPI.COMM_WORLD.rank == 0), MPI.COMM_WORLD.rank)
wait_for_warning(MPI.COMM_WORLD.rank == 1)
import mpidl
mpidl.fleet.init(comm=part, watchdog=0.5)
print("initialized", flush=True)
mpidl.distributed.init(watchdog_seconds=0.5)
"""
    ended = finish(start(3, sys.executable, "-c", code, str(tmp_path / "warned")))
    assert has_line(ended.err, "warning", "0.5 s", "rank 0 (rank 1 "), ended.err
    assert ended.status == 0 and ended.out.count("initialized") == 3, ended.err


@pytest.mark.slow
def test_a_lost_rank_ends_the_waiting_of_a_loop() -> None:
    """Where MPI reports lost ranks it does not end the job."""
    code = """
import os, signal
import numpy as np
import mpidl.distributed as dist
from mpidl.errors import RankLostError
dist.init()
try:
    for step in range(1000):
        if dist.rank() == 1 and step == 20: os.kill(os.getpid(), signal.SIGKILL)
        dist.all_reduce(np.ones(10))
except RankLostError:
    print("caught", flush=True)
if dist.rank() == 0: dist.all_reduce(np.ones(10))
"""
    ended = finish(start(3, sys.executable, "-c", code, launcher=("--with-ft", "ulfm")))
    assert ended.status != 0 and ended.out.count("caught") == 2, ended.err
    assert "lost rank 1 " in ended.err, ended.err
