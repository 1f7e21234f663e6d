"""Simulations are killed or meet failing file calls, and continue on 1 to 4 ranks."""

import shutil
import sys
from functools import partial

import numpy as np
import pytest

from tests.jobs.helpers import finish, start
from tests.jobs.outages.injector import build_injector, call_with_injector
from tests.jobs.outages.writing import is_encrypted
from tests.paths import ROOT
from tests.support.data.simulations import DIRECT, Simulation
from tests.support.hosts import Hosts
from tests.support.security.keys import keys  # noqa: F401

pytestmark = [
    pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler"),
    pytest.mark.needs("cluster"),
]
FAULTS = (["kill"], ["error"], ["kill"], ["outage"], ["kill", "rekill"], ["error"], ["kill"])


def launch_locally(ranks, *command):
    return finish(start(ranks, *command))


def disturb(seeds, keys, launch=launch_locally, fewest=1):
    """Run the jobs beside the folder `keys`. Each first completes the previous simulation."""
    folder = keys.parent
    variables = f"LD_PRELOAD={build_injector(folder)}", f"PYTHONPATH={ROOT}", f"MPIDL_KEYS={keys}"
    program = (
        "env",
        "-C",
        str(folder),
        *variables,
        sys.executable,
        "-m",
        "tests.jobs.outages.writing",
    )
    rng = np.random.default_rng(seeds[0])
    previous = []
    for seed in seeds:
        for fault in FAULTS[seed % len(FAULTS)]:
            job = launch(int(rng.integers(fewest, 5)), *program, *previous, f"{seed}:{fault}")
            print(job.out)
            was_killed = job.status != 0 and "at {" in job.out and "Traceback" not in job.err
            assert job.status == 0 or (was_killed and "kill" in fault), job.err
            assert was_killed or "injected" in job.out or fault == "rekill", job.err
            check_disturbed(seed, folder / f"{seed}/set")
            previous = []
        previous = [f"{seed}:"]
    job = launch(int(rng.integers(fewest, 5)), *program, *previous)
    assert job.status == 0, job.err
    for seed in seeds:
        dataset = folder / f"{seed}/set"
        Simulation(seed).check_finished(dataset)
        others = {path.name for path in dataset.iterdir() if path.suffix != ".h5"}
        assert others == {"manifest.json", "manifest.sha256", "writer.bin"}


def check_disturbed(seed, dataset):
    if (dataset / "manifest.json").exists():
        Simulation(seed).check(dataset)
    simulation = Simulation(seed)
    rows = simulation.expect(simulation.steps)["u"][:, 0, 0]
    for path in dataset.rglob("*") if is_encrypted(seed) else ():
        content = path.read_bytes() if path.is_file() else b""
        assert b"generator" not in content and not any(row.tobytes() in content for row in rows)


def test_a_sample_of_faults(keys):
    disturb([2, 3], keys)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("first", [*range(10, 100, 10), *range(DIRECT, DIRECT + 90, 10)])
def test_seeded_faults(first, keys):
    disturb(range(first, first + 10), keys)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("first", [100, 105, DIRECT + 100, DIRECT + 105])
def test_faults_on_two_hosts_with_nfs(first, keys):
    with Hosts(keys.parent) as hosts:
        # If one rank is killed while another aborts, Open MPI 5.0's mpirun may outlive them all.
        launch = partial(hosts.run, MPIEXEC_TIMEOUT="90")
        disturb(range(first, first + 5), keys, launch, fewest=2)


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_no_single_error_ends_a_writer():
    assert call_with_injector("writing", "fail_each_call()") == 0


COMMITS = """
import sys, mpidl.data
from tests.jobs.outages.injector import PLAN, arm, set_plan
context, calls = mpidl.init(), []
with mpidl.data.ShardWriter(f"{sys.argv[1]}/set", append=True) as writer:
    for step in range(1, 1001):
        writer.append(x=[[step, context.rank]])
        if step in (10, 1000):
            set_plan(sys.argv[1])
            arm()
        writer.commit(step=step)
        if step in (10, 1000):
            calls.append(context.comm.allreduce(PLAN.trace.count(b"\\n")))
assert 0 < calls[1] <= 2 * calls[0] and writer.manifest.samples == 4000
print("file calls:", calls)
"""


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_a_thousand_commits_leave_few_files(tmp_path):
    command = "env", f"LD_PRELOAD={build_injector(tmp_path)}", f"PYTHONPATH={ROOT}", "python"
    job = finish(start(4, *command, "-c", COMMITS, str(tmp_path), limit=900))
    assert job.status == 0, job.err
    files = len(list((tmp_path / "set").rglob("*")))
    print(job.out, files, "files")
    assert files <= 50


def test_a_hanging_call_of_mpi_io_is_reported():
    code = """
import ctypes, os, mpidl
from mpidl.data.storage.mpi_io import mpi_io_deadline
context = mpidl.init()
os.environ["MPIDL_WATCHDOG"] = "0.5"
with mpi_io_deadline(context, "opening x.h5"):
    ctypes.PyDLL(None).sleep(600)  # holds the GIL, as h5py does
"""
    job = launch_locally(2, "python", "-c", code)
    assert job.status != 0 and "opening x.h5 through MPI-IO" in job.err
