"""`mpidl doctor --cluster`, `submit` and `jobs` with a real SLURM of two nodes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from mpidl.checkpoint import list_checkpoints, read_checkpoint
from tests.paths import ROOT
from tests.support.cluster.slurm import (
    PAUSING,
    signal_when_paused,
    state,
    until,
    wait_until_dequeued,
)
from tests.support.cluster.submission import follow, mpidl
from tests.support.jobs.small_run import run_folder  # noqa: F401

SCRIPT = """
import signal, sys, time
from pathlib import Path

import numpy as np

import mpidl.distributed as dist

dist.init()
asked = []
signal.signal(signal.SIGUSR1, lambda *_: asked.append(1))
saved, ranks = Path(sys.argv[2]), np.ones(1, np.float32)
dist.all_reduce(ranks)
if saved.exists():
    print("resumed on", int(ranks[0]), "ranks", flush=True)
    sys.exit()
Path("paused").touch()
stop = np.zeros(1, np.float32)
while not stop[0]:  # all ranks stop at the same step
    time.sleep(0.05)
    stop[0] = len(asked)
    dist.all_reduce(stop, op=dist.MAX)
dist.barrier()
saved.touch()
sys.exit(75)
"""
SETUP = f'[cluster]\nsetup = ["export PATH={Path(sys.executable).parent}:$PATH"]\n'
TASKS = int(os.environ.get("MPIDL_TEST_TIME_LIMIT", "1"))  # of the array under a time limit
pytestmark = [pytest.mark.slurm, pytest.mark.timeout(300)]


def parameters(folder: Path) -> bytes:
    """Of the last checkpoint."""
    return (
        read_checkpoint(list_checkpoints(folder / "checkpoints")[-1])
        .buffers["parameters"]
        .tobytes()
    )


@pytest.mark.slow
def test_the_doctor_examines_both_nodes(slurm: dict[str, str], tmp_path: Path) -> None:
    """The exit status is not checked: on a busy machine, one node can be reported as slow."""
    found = mpidl(slurm, tmp_path, "doctor", "--cluster", "--wait=180")
    values = {finding["name"]: finding["value"] for finding in found["findings"]}
    assert "GB/s" in values["network"], values
    assert "median of 2" in values["matrix products"] and "ms apart" in values["clocks"]
    assert "(default)" in values["partition all"]
    assert '[partitions."all"]\nnodes = 2' in (tmp_path / "c.toml").read_text()
    left = [path.name for path in tmp_path.iterdir()] + list((tmp_path / "jobs").iterdir())
    assert left in (["c.toml", "jobs"], ["jobs", "c.toml"])


def train(env: dict[str, str], folder: Path, output: str, *args: str) -> str:
    """Submit a sweep over seeds; the number of its job."""
    common = ("--array=sweep.toml", "--ranks-per-node=1", "--cores-per-rank=1")
    output = f"train.output={output}"
    (job,) = mpidl(env, folder, "submit", "run.toml", *common, "--set", output, *args)["jobs"]
    return str(job)


def compare(folder: Path, tasks: int, first: str, second: str) -> list[int]:
    """Compare the parameters of all tasks of two runs; how often those of the first went on."""
    for task in range(tasks):
        one, other = (folder / output / f"task-{task}" for output in (first, second))
        assert parameters(one) == parameters(other), f"task {task}"
        assert '"kind": "resume"' not in (other / "metrics.jsonl").read_text()
    logs = [folder / first / f"task-{task}" / "metrics.jsonl" for task in range(tasks)]
    return [log.read_text().count('"kind": "resume"') for log in logs]


@pytest.mark.slow
def test_a_task_that_is_stopped_and_runs_again_ends_as_if_nothing_had_happened(
    slurm: dict[str, str], run_folder: Path
) -> None:
    (run_folder / "sweep.toml").write_text("train.seed = [0, 1]")
    (run_folder / "c.toml").write_text(SETUP)
    straight = train(slurm, run_folder, "straight", "--time=30")
    launcher = f"mpirun --bind-to none -n 1 {PAUSING} {run_folder}/paused"
    (run_folder / "c.toml").write_text(f'{SETUP}launcher = "{launcher}"\n')
    stopped = train(slurm, run_folder, "stopped", "--time=30")
    signal_when_paused(slurm, f"{stopped}_1", run_folder)
    statuses = follow(slurm, run_folder, stopped)
    assert [one["state"]["phase"] for one in statuses] == ["done", "done"], statuses
    assert all(one["progress"]["epochs"] == 3 and not one["stopped"] for one in statuses)
    wait_until_dequeued(slurm, straight)
    assert compare(run_folder, 2, "stopped", "straight") == [0, 1]


@pytest.mark.slow
def test_a_python_script_saves_when_asked_and_runs_again(
    slurm: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "mine.py").write_text(SCRIPT)
    words = ("--nodes=2", "--ranks-per-node=1", "--cores-per-rank=1", "--time=30")
    command = ["submit", *words, "mine.py", "--", "--saved", "a b"]
    (job,) = mpidl(slurm, tmp_path, *command)["jobs"]
    signal_when_paused(slurm, job, tmp_path)
    (status,) = follow(slurm, tmp_path, job)
    log = (tmp_path / f"mine-{job}.out").read_text()
    assert status["state"]["phase"] == "done" and not status["stopped"], log
    assert "on 2 ranks" in log and log.count("time limit") == 1


@pytest.mark.slow
def test_a_prediction_is_requeued_and_keeps_its_chunks(
    slurm: dict[str, str], tmp_path: Path
) -> None:
    pytest.importorskip("torch")
    (tmp_path / "c.toml").write_text(SETUP)
    (tmp_path / "a b.jsonl").write_text("".join(f'{{"id": {n}, "x": {n}}}\n' for n in range(200)))
    model = f"{ROOT}/tests/unit/inference/jobs/modules.py:Paused"
    words = "--nodes=2", "--ranks-per-node=1", "--cores-per-rank=1", "--time", "30"
    command = "predict", model, "a b.jsonl", "--batch-size", "8", "--out", "out.jsonl"
    (job,) = mpidl(slurm, tmp_path, "submit", *command, *words)["jobs"]
    signal_when_paused(slurm, job, tmp_path)
    (status,) = follow(slurm, tmp_path, job)
    log = Path(status["log"]).read_text()
    assert status["state"]["phase"] == "done" and log.count("time limit") == 1, log
    rows = map(json.loads, (tmp_path / "out.jsonl").read_text().splitlines())
    assert [(row["id"], 2 * row["half"]) for row in rows] == [(n, n) for n in range(200)]
    assert (tmp_path / "computed").read_text().split().count("10") == 1


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_three_minutes_of_training_under_a_limit_of_one_minute(
    slurm: dict[str, str], run_folder: Path
) -> None:
    (run_folder / "sweep.toml").write_text(f"train.seed = {list(range(TASKS))}")
    slow = f"mpirun --bind-to none -n 1 python {ROOT}/tests/unit/cluster/slow_steps.py 0.2"
    epochs = ("--set", "train.epochs=43")  # 903 steps
    (run_folder / "c.toml").write_text(f'{SETUP}launcher = "{slow}"\n')
    begin = time.monotonic()
    limited = train(slurm, run_folder, "limited", "--time=1", *epochs)
    stopped = [one for one in follow(slurm, run_folder, limited, is_long=True) if one["stopped"]]
    assert not stopped, (stopped, [Path(one["log"]).read_text()[-2000:] for one in stopped])
    print(f"{time.monotonic() - begin:.0f} s under a limit of one minute")
    (run_folder / "c.toml").write_text(SETUP)
    follow(
        slurm, run_folder, train(slurm, run_folder, "straight", "--time=30", *epochs), is_long=True
    )
    restarts = compare(run_folder, TASKS, "limited", "straight")
    print(f"restarts of the tasks: {restarts}")
    assert min(restarts) >= 2


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_an_unchanged_script_survives_two_time_limits(
    slurm: dict[str, str], tmp_path: Path
) -> None:
    """The script has no signal handler, and its steps take 150 s under a limit of 60 s."""
    script, epochs = str(ROOT / "tests/jobs/launch/plain_script.py"), "--epochs=75"
    (tmp_path / "c.toml").write_text(SETUP)
    words = "--nodes=2", "--ranks-per-node=1", "--cores-per-rank=1", "--time=1"
    restart = "--checkpoints=last.pt", "--restart-args=--resume {checkpoint}"
    command = "submit", script, *words, *restart, "--", epochs, "--pause=0.2"
    (job,) = mpidl(slurm, tmp_path, *command)["jobs"]
    (status,) = follow(slurm, tmp_path, job, is_long=True)
    log = Path(status["log"]).read_text()
    assert status["state"]["phase"] == "done" and status["progress"]["step"] == 750, log
    print(f"requeued {log.count('stopping the')} times")
    assert log.count("stopping the") >= 2
    straight = ["torchrun", "--standalone", "--nproc-per-node=2", script, epochs]
    expected = subprocess.check_output(straight, env=slurm, cwd=tmp_path, text=True, timeout=200)
    assert expected.split()[2] in log  # the digest of the weights
    assert mpidl(slurm, tmp_path, "why", job)["what"] == "finished"


def daemon_ids(slurm, pattern):
    return [int(path.read_text()) for path in Path(slurm["SLURM_CONF"]).parent.glob(pattern)]


@pytest.mark.ci
def test_the_local_cluster_listens_only_on_loopback(slurm):
    daemons = daemon_ids(slurm, "slurm*.pid")
    opened = {path.resolve().name for pid in daemons for path in Path(f"/proc/{pid}/fd").iterdir()}
    tables = "".join(path.read_text() for path in Path("/proc/net").glob("tcp*"))
    rows = [line.split() for line in tables.splitlines()]
    listening = [row[1] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in opened]
    assert len(listening) >= len(daemons) >= 2
    assert all(address.startswith("0100007F:") for address in listening), listening


@pytest.mark.slow
def test_a_job_outlasts_a_paused_controller(slurm, tmp_path):
    (controller,) = daemon_ids(slurm, "slurmctld.pid")
    pause = f"import os; os.kill({controller}, signal.SIGSTOP)\nsaved.touch()"
    (tmp_path / "mine.py").write_text(SCRIPT.replace("saved.touch()", pause))
    words = ("--ranks-per-node=1", "--time=30", "mine.py", "--", "--saved", "saved")
    (job,) = mpidl(slurm, tmp_path, "submit", *words)["jobs"]
    try:
        signal_when_paused(slurm, job, tmp_path)
        until((tmp_path / "saved").exists, "the job saves")
        until(lambda: "asking SLURM" in (tmp_path / f"mine-{job}.out").read_text(), "it asks")
        time.sleep(30)
    finally:
        os.kill(controller, signal.SIGCONT)
    (status,) = follow(slurm, tmp_path, job)
    (log,) = [path.read_text() for path in tmp_path.glob("mine-*.out")]
    assert status["state"]["phase"] == "done" and state(slurm, job)["Restarts"] == "1", log
    assert "does not answer" in log and log.count("resumed on") == 1


@pytest.mark.slow
def test_an_array_task_submits_what_it_asks_for(slurm, tmp_path):
    (tmp_path / "mine.py").write_text(SCRIPT)
    command = (
        "SBATCH_TIMELIMIT=5 SBATCH_PARTITION=absent SBATCH_ACCOUNT=usual mpidl submit mine.py "
        "--time=30 --partition=all --ranks-per-node=1 --run-dir=run -- --saved saved-%a"
    )
    env = slurm | {"MPIDL_JOBS": "jobs", "MPIDL_CLUSTER": "c.toml"}
    words = ["sbatch", "--parsable", "--array=3", f"--wrap={command}"]
    parent = int(subprocess.check_output(words, env=env, cwd=tmp_path))
    wait_until_dequeued(slurm, parent)
    job = mpidl(slurm, tmp_path, "jobs")["jobs"][0]["job"]
    signal_when_paused(slurm, job, tmp_path)
    (status,) = follow(slurm, tmp_path, job)
    found = [state(slurm, job)[key] for key in ("TimeLimit", "Account", "Restarts")]
    assert found == ["00:30:00", "usual", "1"] and state(slurm, parent)["Restarts"] == "0"
    assert status["state"]["phase"] == "done" and status["folder"].endswith("run/task-3")
    assert (tmp_path / "saved-3").exists()
