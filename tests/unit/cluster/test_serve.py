"""A server as a SLURM job: found, asked, drained by the signal, started again, canceled."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from operator import gt
from pathlib import Path

import numpy as np
import pytest

from mpidl import InferenceClient, MpidlError
from mpidl.serving.protocol.endpoint import read_endpoint
from tests.jobs.helpers import mpidl
from tests.paths import ROOT
from tests.support.cluster.slurm import state, until, wait, wait_until_dequeued
from tests.support.jobs.results import children_of
from tests.support.jobs.small_run import blobs, run_folder  # noqa: F401
from tests.support.serving.posting import post

SBATCH = ROOT / "scripts" / "slurm" / "serve.sbatch"
pytestmark = [pytest.mark.slurm, pytest.mark.timeout(300), pytest.mark.slow]


def submit(env: dict[str, str], folder: Path, *options: str) -> int:
    files = (f"--output={folder}/out.txt", f"--error={folder}/err.txt")
    command = ["sbatch", "--parsable", "--time=5", *files, *options, str(SBATCH)]
    done = subprocess.run(
        [*command, str(folder / "run")],
        env=env, capture_output=True, text=True, check=True, timeout=30,
    )  # fmt: skip
    return int(done.stdout)


def query(env: dict[str, str], folder: Path, wait: int) -> subprocess.CompletedProcess[str]:
    arguments = ("--input", str(folder / "x.npy"), "--wait", str(wait), "--json")
    return subprocess.run(
        ["mpidl", "query", str(folder / "run"), *arguments],
        env=env, capture_output=True, text=True, check=False, timeout=wait + 60,
    )  # fmt: skip


def labels(done: subprocess.CompletedProcess[str]) -> list[int]:
    assert done.returncode == 0, done.stderr
    found: list[int] = json.loads(done.stdout)["outputs"]["label"]
    return found


def test_a_server_is_found_started_again_and_canceled(
    slurm: dict[str, str],
    run_folder: Path,
) -> None:
    done = mpidl(2, "train", str(run_folder / "run.toml"), "--set", "train.epochs=1")
    assert done.status == 0, done.err
    np.save(run_folder / "x.npy", blobs(101, 1)["image"])
    endpoint = run_folder / "run" / "endpoint.json"
    job = submit(slurm, run_folder)
    first = labels(query(slurm, run_folder, 90))
    assert len(first) == 101
    about = json.loads(endpoint.read_text())
    assert about["job"] == str(job) and about["host"] == os.uname().nodename

    command = ["scancel", "--batch", "--signal=USR1", str(job)]  # as before the time limit
    subprocess.run(command, env=slurm, check=True, timeout=30)
    until(lambda: not endpoint.exists(), "the endpoint is withdrawn")
    assert labels(query(slurm, run_folder, 120)) == first
    after = json.loads(endpoint.read_text())
    assert after["job"] == str(job) and after["started"] > about["started"]
    assert state(slurm, job)["Restarts"] == "1"

    subprocess.run(["scancel", str(job)], env=slurm, check=True, timeout=30)
    assert wait(slurm, job, run_folder)["JobState"] == "CANCELLED"
    log = (run_folder / "err.txt").read_text()
    until(lambda: not endpoint.exists(), f"the endpoint is withdrawn\n{log}")
    assert log.count("ssh -N -L") == 2
    wait_until_dequeued(slurm, job)
    assert state(slurm, job)["JobState"] == "CANCELLED", "it must not start again"


NET = """
import pathlib, torch

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.factor = int(pathlib.Path("factor").read_text())

    def forward(self, x):
        return {"y": self.factor * x, "factor": torch.full((len(x),), self.factor)}
"""


@pytest.mark.peer
def test_eight_clients_survive_a_killed_worker_a_reload_and_a_requeue(slurm, tmp_path):
    pytest.importorskip("torch")
    (tmp_path / "net.py").write_text(NET)
    (tmp_path / "factor").write_text("2")
    (tmp_path / "models.toml").write_text('models.m.path = "net.py:Net"')
    command = "mpidl submit serve models.toml --ranks-per-node 2 --cores-per-rank 1 --time 9 --json"
    output = subprocess.check_output(command.split(), env=slurm, cwd=tmp_path, text=True)
    (job,) = json.loads(output)["jobs"]
    stop, factors = threading.Event(), [[] for _ in range(8)]

    def simulate(number):
        rng = np.random.default_rng(number)
        with InferenceClient(tmp_path, wait=200) as client:
            while not stop.wait(0.02):
                x = rng.random((rng.integers(1, 9), 3), np.float32)
                outputs = client.infer({"x": x})
                factors[number].append(int(outputs["factor"][0]))
                np.testing.assert_array_equal(outputs["y"], factors[number][-1] * x)

    def wait_for_answers(factor, former_pid=0):
        """Wait for a server other than `former_pid`, and for more answers to each client."""

        def find():
            with contextlib.suppress(MpidlError):
                return read_endpoint(tmp_path / "endpoint.json").pid != former_pid

        until(find, "a server starts")
        counts = [len(seen) + 3 for seen in factors]
        until(
            lambda: any(map(Future.done, clients)) or all(map(gt, map(len, factors), counts)),
            "all clients get answers",
        )
        assert not [client.result() for client in clients if client.done()]
        assert {seen[-1] for seen in factors} == {factor}
        return read_endpoint(tmp_path / "endpoint.json")

    pool = ThreadPoolExecutor(8)
    clients = [pool.submit(simulate, number) for number in range(8)]
    try:
        server = wait_for_answers(2)
        parent = int(Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()[1])
        (worker,) = set(children_of(parent)) - {server.pid}
        os.kill(worker, signal.SIGKILL)
        server = wait_for_answers(2, server.pid)
        (tmp_path / "factor").write_text("3")
        token = (tmp_path / "endpoint.token").read_text().strip()
        post(f"http://127.0.0.1:{server.http_port}/v2/repository/models/m/load", {}, token)
        wait_for_answers(3)
        assert state(slurm, job)["Restarts"] == "0"
        subprocess.run(["scancel", "--batch", "--signal=USR1", job], env=slurm, check=True)
        wait_for_answers(3, server.pid)
        assert state(slurm, job)["Restarts"] == "1"
    finally:
        stop.set()
        pool.shutdown()
        subprocess.run(["scancel", job], env=slurm, check=True, timeout=30)
    assert [client.result() for client in clients] == [None] * 8
    assert all(seen == sorted(seen) for seen in factors)
    wait_until_dequeued(slurm, job)
