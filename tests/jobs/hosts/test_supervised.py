"""Jobs under a real SLURM on two hosts finish despite faults, with the undisturbed result.

MPIDL_TEST_CLUSTER draws more faults. Each test has its own cluster and mostly waits, so several
can run at once. A time limit is SLURM's warning signal, sent by scancel at the chosen step.
"""

from __future__ import annotations

import json
import os
import random
import shlex
import shutil
import sys
import time
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import h5py
import pytest

from tests.jobs.helpers import require
from tests.jobs.hosts.inputs import read_parameters, write_inputs
from tests.support.hosts import LOGIN, Hosts

TRIALS = int(os.environ.get("MPIDL_TEST_CLUSTER", "1"))
pytestmark = [pytest.mark.timeout(1500), pytest.mark.needs("cluster"), pytest.mark.slow]
ON_RANK_0 = ("limit in a save", "truncation")
FAULTS = (
    *ON_RANK_0,
    *("limit in an evaluation", "preemption", "kill", "freeze", "lost node", "exception"),
)
JOBS = {
    "train": "run.toml --set train.output=out --set train.epochs=4 --set checkpoint.every_steps=4 "
    """--set 'train.callbacks=["steps.py:Steps"]'""",
    "state": "faulty.py --hang-timeout 90 -- state",
    "own": "faulty.py --hang-timeout 60 --checkpoints 'out/*.json' --restart-args {checkpoint} "
    "-- own",
    "predict": "predict run many.npz --out result.h5",
}
CALLBACK = """
import sys
class Steps:
    all_ranks = True
    def on_step_end(self, run):
        sys.modules["__main__"].reach(run.step)
"""
PROFILE = """
[cluster]
scheduler = "slurm"
setup = ['export PATH=$PWD/bin:$PATH MPIDL_WATCHDOG=60']
"""


def query(hosts, field):
    return hosts.on(LOGIN, "squeue", "-h", "--states=all", "-j1", "-o", field).out.strip()


def read_log(hosts):
    return "".join(path.read_text(errors="replace") for path in hosts.folder.glob("*.out"))


@contextmanager
def submitted(folder, kind, plan, mode="REQUEUE", grace=25):
    """Submit a job on a new cluster, to a partition whose jobs can be preempted."""
    (folder / "plan.json").write_text(json.dumps(plan))
    with Hosts(folder, 2) as hosts:
        hosts.start_slurm(
            30,
            "PreemptType=preempt/partition_prio",
            f"PreemptMode={mode}",
            f"PartitionName=low Nodes=ALL PriorityTier=1 GraceTime={grace}",
            "PartitionName=high Nodes=ALL PriorityTier=9",
        )
        options = "--cluster site.toml --partition low --nodes 2 --ranks-per-node 1 --time 5"
        job = hosts.on(LOGIN, *shlex.split(f"mpidl submit {options} --notice 20 {JOBS[kind]}"))
        assert job.status == 0, job.err
        yield hosts


def wait_for_end(hosts):
    """Cut and restore the power of nodes that ask for it. Return the job's final state."""
    while hosts.on(LOGIN, "squeue", "-h").out:
        for request in hosts.folder.glob("crash-n*"):
            request.unlink()
            hosts.crash(int(request.name[-1]))
            time.sleep(45)
            hosts.control("boot", request.name[-2:])
        time.sleep(3)
    return query(hosts, "%T")


def finish(hosts, kind):
    assert wait_for_end(hosts) == "COMPLETED", read_log(hosts)
    if kind == "train":
        return read_parameters(hosts.folder / "out")
    if kind == "predict":  # an attribute of the file depends on the input's path
        with h5py.File(hosts.folder / "result.h5") as file:
            return {name: dataset[()].tobytes() for name, dataset in file.items()}
    return (hosts.folder / "result").read_text()


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    require("torch")
    folder = tmp_path_factory.mktemp("inputs")
    write_inputs(folder)
    shutil.copy(Path(__file__).with_name("faulty.py"), folder)
    (folder / "steps.py").write_text(CALLBACK)
    (folder / "site.toml").write_text(PROFILE)
    (folder / "bin").mkdir()
    (folder / "bin/mpidl").write_text(f'#!/bin/sh\nexec {sys.executable} faulty.py "$@"\n')
    (folder / "bin/mpidl").chmod(0o755)
    with Hosts(folder, 1) as hosts:
        job = hosts.on(LOGIN, "python", "commands.py", "shard few.npz --out data", "train run.toml")
    assert job.out.count("status 0") == 2, job.err
    return folder


@pytest.fixture(scope="module")
def undisturbed(inputs, tmp_path_factory):
    @cache
    def run(kind):
        folder = shutil.copytree(inputs, tmp_path_factory.mktemp(kind) / "job")
        with submitted(folder, kind, []) as hosts:
            return finish(hosts, kind)

    return run


@pytest.fixture
def folder(inputs, tmp_path):
    return shutil.copytree(inputs, tmp_path / "job")


@pytest.mark.parametrize("seed", range(6 * TRIALS))
def test_a_job_with_random_faults_finishes(seed, folder, undisturbed):
    kind = list(JOBS)[seed % len(JOBS)]
    rng = random.Random(f"{seed} {os.environ.get('SEED', '')}")
    # One fault is taken in turn, so that each kind of job meets each kind of fault.
    faults = [FAULTS[seed // len(JOBS) % len(FAULTS)], *rng.choices(FAULTS, k=rng.randrange(3))]
    steps = rng.sample(range(11, 30), len(faults))
    plan = [
        (fault, step, 0 if fault in ON_RANK_0 else rng.randrange(2))
        for fault, step in zip(faults, steps, strict=True)
    ]
    with submitted(folder, kind, plan) as hosts:
        result = finish(hosts, kind)
    fired = [fault for index, fault in enumerate(faults) if (folder / f"fired-{index}").exists()]
    print(f"{kind}: {len(fired)} of {len(plan)} faults: {', '.join(fired)}")
    assert fired and result == undisturbed(kind)


@pytest.mark.parametrize(
    ("kind", "mode", "grace"),
    [
        ("state", "CANCEL", 25),
        ("own", "CANCEL", 0),
        ("own", "REQUEUE", 0),
        ("own", "SUSPEND,GANG", 0),
    ],
)
def test_each_mode_of_preemption(kind, mode, grace, folder, undisturbed):
    with submitted(folder, kind, [("preemption", 13, 1)], mode, grace) as hosts:
        assert finish(hosts, kind) == undisturbed(kind)
    assert ("restart 1" in read_log(hosts)) == ("SUSPEND" not in mode)
    assert not grace or "and saved" in read_log(hosts)


@pytest.mark.parametrize("fault", ["freeze", "limit in an evaluation", "preemption"])
def test_scancel_never_leads_to_a_restart(fault, folder):
    with submitted(folder, "own", [(fault, 13, 1), ("freeze", 14, 0)], "CANCEL") as hosts:
        while not (folder / "fired-0").exists():
            time.sleep(0.5)
        time.sleep(6)
        hosts.on(LOGIN, "scancel", "1")
        assert wait_for_end(hosts) == "CANCELLED" and "restart 1" not in read_log(hosts)
