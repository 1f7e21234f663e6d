"""A node of a SLURM job loses power: the job must finish without a person, with the same result.

Each trial has its own cluster with one idle node, and mostly waits for SLURM. MPIDL_TEST_CLUSTER
is the number of trials for each kind of job.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from mpidl.comm.fault.diagnosis import diagnose
from mpidl.comm.fault.flight import jobs, read_all
from mpidl.report.metrics import read_metrics
from tests.jobs.helpers import require
from tests.jobs.hosts.inputs import read_parameters, write_inputs
from tests.support.hosts import LOGIN, Hosts

TRIALS = int(os.environ.get("MPIDL_TEST_CLUSTER", "1"))
pytestmark = [pytest.mark.timeout(1200), pytest.mark.needs("cluster"), pytest.mark.slow]
PAUSE = """
import time
class Pause:
    all_ranks = True
    def on_step_end(self, run):
        time.sleep(0.5)
"""
PREDICT = """
import sys, time
from mpidl.cli.main import main
from mpidl.inference.results import store
write, store.SYNC_SECONDS = store.PredictionFile.write, 0.5
store.PredictionFile.write = lambda *args: (write(*args), time.sleep(0.3))
sys.exit(main(["predict", "run", "many.npz", "--out", f"{sys.argv[1]}.h5", "--overwrite"]))
"""
TRAIN = (
    'run.toml --set train.output={0} --set train.epochs=4 --set train.callbacks=["pause.py:Pause"]'
)


@dataclass(frozen=True)
class JobKind:
    """A job that writes its result under a given name.

    Attributes:
        arguments: The arguments of `mpidl submit`, with {0} for the name.
        read: Returns the result, given the path of that name.
    """

    arguments: str
    read: Callable[[Path], object]


def read_run(run: Path) -> tuple[bytes, dict[int, float]]:
    steps = (record for record in read_metrics(run / "metrics.jsonl") if record["kind"] == "step")
    return read_parameters(run), {record["step"]: record["loss"] for record in steps}


KINDS = {
    "train": JobKind(TRAIN, read_run),
    "fault_mode": JobKind(f"{TRAIN} --set fault.mode=shrink", read_run),
    "loop": JobKind(
        "loop.py --run-dir {0}.run -- {0} 0.5", lambda path: path.with_suffix(".npy").read_bytes()
    ),
    "predict": JobKind(
        "predict.py --run-dir {0}.run -- {0}", lambda path: path.with_suffix(".h5").read_bytes()
    ),
}


def query_queue(hosts: Hosts, field: str) -> str:
    return hosts.on(LOGIN, "squeue", "-h", "-o", field).out.strip()


def submit(hosts: Hosts, kind: JobKind, name: str) -> list[int]:
    """Submit a job for two nodes, wait until it runs, and return its nodes."""
    options = "--nodes", "2", "--ranks-per-node", "1", *kind.arguments.format(name).split()
    job = hosts.on(LOGIN, "mpidl", "submit", *options)
    assert job.status == 0, job.err
    while not (nodes := query_queue(hosts, "%N")):
        time.sleep(0.2)
    names = hosts.on(LOGIN, "scontrol", "show", "hostnames", nodes).out.split()
    return [int(name[1:]) for name in names]


def wait_for_job(hosts: Hosts) -> str:
    """Wait until the job has completed, and return the logs."""
    while query_queue(hosts, "%T"):
        time.sleep(1)
    logs = "".join(path.read_text(errors="replace") for path in sorted(hosts.folder.glob("*.out")))
    states = hosts.on(LOGIN, "squeue", "-h", "--states=all", "-o", "%T").out.split()
    assert set(states) == {"COMPLETED"}, logs
    return logs


def prepare(hosts: Hosts, node_timeout: int) -> None:
    write_inputs(hosts.folder)
    (hosts.folder / "pause.py").write_text(PAUSE)
    (hosts.folder / "predict.py").write_text(PREDICT)
    job = hosts.on(LOGIN, "python", "commands.py", "shard few.npz --out data", "train run.toml")
    assert job.out.count("status 0") == 2, job.err
    hosts.start_slurm(node_timeout)


def check_blame(run: Path, node: int) -> None:
    """Check that no diagnosis of the run's jobs advises against a healthy node."""
    folders = [*jobs(run), *jobs(run.with_suffix(".run"))]
    assert folders
    for flights in filter(None, map(read_all, folders)):
        verdict = diagnose(flights)
        assert verdict.what == "finished" or verdict.nodes == (f"n{node}",), verdict


@pytest.mark.parametrize("name", KINDS)
def test_a_random_node_loses_power_at_a_random_moment(tmp_path: Path, name: str) -> None:
    if name == "loop":
        require("torch")
    kind, rng = KINDS[name], random.Random(f"{name} {os.environ.get('SEED', '')}")
    with Hosts(tmp_path, 3) as hosts:
        prepare(hosts, node_timeout=20)
        submit(hosts, kind, "undisturbed")
        started = time.monotonic()
        wait_for_job(hosts)
        seconds, trial = time.monotonic() - started, 0
        while trial < TRIALS:
            result = f"trial-{rng.getrandbits(32)}"
            node, moment = rng.choice(submit(hosts, kind, result)), rng.uniform(0, seconds)
            time.sleep(moment)
            if query_queue(hosts, "%T") != "RUNNING":
                wait_for_job(hosts)
                continue
            hosts.crash(node)
            wait_for_job(hosts)
            print(f"{name}: n{node} lost power after {moment:.1f} of {seconds:.1f} s", flush=True)
            assert kind.read(tmp_path / result) == kind.read(tmp_path / "undisturbed")
            check_blame(tmp_path / result, node)
            hosts.control("boot", f"n{node}")
            trial += 1


def test_the_job_requeues_itself_if_mpirun_notices_the_loss_before_slurm(tmp_path: Path) -> None:
    kind = KINDS["fault_mode"]
    with Hosts(tmp_path, 3) as hosts:
        prepare(hosts, node_timeout=200)
        _, node = submit(hosts, kind, "disturbed")
        while not list(tmp_path.glob("disturbed/checkpoints/step-*.h5")):
            time.sleep(0.1)
        hosts.crash(node)
        assert "asking SLURM" in wait_for_job(hosts)
        assert max(read_run(tmp_path / "disturbed")[1]) == 40
        check_blame(tmp_path / "disturbed", node)


@pytest.mark.parametrize("node", [1, 2])
def test_a_script_outlasts_the_leftovers_of_a_lost_launch(tmp_path: Path, node: int) -> None:
    # A requeued job repeats its step ids, so a PMIx socket of the lost step can be in the way.
    (tmp_path / "once.py").write_text("import os; open(f'rank{os.environ[\"RANK\"]}', 'x')")
    with Hosts(tmp_path, 2) as hosts:
        hosts.start_slurm()
        (hosts.local_tmp(node) / "slurmd/stepd.slurm.pmix.1.1").touch()
        submit(hosts, JobKind("once.py", Path.read_bytes), "")
        assert "srun has not started the ranks" in wait_for_job(hosts)
    assert sorted(path.name for path in tmp_path.glob("rank?")) == ["rank0", "rank1"]
