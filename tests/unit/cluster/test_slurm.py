"""Training through a real SLURM: submitted and trained; stopped by a signal, requeued, finished."""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.jobs.manual.terminal import Terminal
from tests.paths import ROOT
from tests.support.cluster.slurm import PAUSING, signal_when_paused, wait
from tests.support.jobs.small_run import run_folder  # noqa: F401
from tests.support.manual import minimal

SBATCH = ROOT / "scripts" / "slurm" / "train.sbatch"
CORES = len(os.sched_getaffinity(0))
pytestmark = [pytest.mark.slurm, pytest.mark.timeout(300), pytest.mark.slow]


def submit(
    env: dict[str, str], folder: Path, *args: str, options: tuple[str, ...] = (), logs: str = ""
) -> int:
    """options: of sbatch. logs: what makes the names of the log files of this job its own."""
    files = (f"--output={folder}/out{logs}.txt", f"--error={folder}/err{logs}.txt")
    command = [
        "sbatch",
        "--parsable",
        "--time=5",
        *files,
        *options,
        str(SBATCH),
        str(folder / "run.toml"),
        *args,
    ]
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=True, timeout=30)
    return int(done.stdout.strip())


def result(folder: Path, logs: str = "") -> dict[str, float]:
    lines = [
        line
        for line in (folder / f"out{logs}.txt").read_text().splitlines()
        if line.startswith("{")
    ]
    found: dict[str, float] = json.loads(lines[-1])
    return found


def pausing(env: dict[str, str], folder: Path) -> dict[str, str]:
    """Return variables with which train.sbatch pauses until it is signaled (slow_steps.py)."""
    launcher = folder / "launcher"
    launcher.write_text(
        f'#!/bin/bash\n[ "$1" != --version ] || exec mpirun "$@"\n'
        f'exec mpirun "${{@:1:4}}" {PAUSING} {folder}/paused "${{@:5}}"\n'
    )
    launcher.chmod(0o755)
    return env | {"MPIRUN": str(launcher)}


def srun(env: dict[str, str], *command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["srun", "-n", "2", *command],
        env=env,
        capture_output=True,
        text=True,
        check=False,
        timeout=100,
    )


@pytest.mark.core
def test_a_submitted_job_trains(slurm: dict[str, str], run_folder: Path) -> None:
    """An earlier job with the same id, as on another cluster, has finished in this folder."""
    for earlier in range(1, 200):
        (run_folder / f"sbatch-{earlier}.closed").write_text(f"{earlier}\n")
    job = submit(slurm | {"MPIDL_JOBS": str(run_folder)}, run_folder)
    ended = wait(slurm, job, run_folder)
    assert ended["JobState"] == "COMPLETED", (run_folder / "err.txt").read_text()
    found = result(run_folder)
    assert found["ranks"] == 2 and found["epochs"] == 3 and found["accuracy"] > 0.9


def test_the_signal_before_the_time_limit_saves_and_requeues(
    slurm: dict[str, str], run_folder: Path
) -> None:
    job = submit(pausing(slurm, run_folder), run_folder)
    metrics = run_folder / "run" / "metrics.jsonl"
    signal_when_paused(slurm, job, run_folder)
    ended = wait(slurm, job, run_folder)
    log = (run_folder / "err.txt").read_text()
    assert ended["JobState"] == "COMPLETED" and ended["Restarts"] == "1", log
    assert " signal" in log and "resuming" in log
    assert result(run_folder)["steps"] == 3 * 21
    assert '"kind": "resume"' in metrics.read_text()


def test_a_task_of_an_array_is_requeued_alone(slurm: dict[str, str], run_folder: Path) -> None:
    """The last task to start is the one to signal.

    It has the number of the whole array as its SLURM_JOB_ID.
    """
    tasks = ("--array=0-1", "--ntasks-per-node=1")
    job = submit(
        pausing(slurm, run_folder),
        run_folder,
        "--set",
        "train.seed=%a",
        options=tasks,
        logs="-%A_%a",
    )
    signal_when_paused(slurm, f"{job}_1", run_folder)
    seeds = []
    for task, restarts in (0, "0"), (1, "1"):
        logs = f"-{job}_{task}"
        ended = wait(slurm, f"{job}_{task}", run_folder, logs)
        assert (ended["JobState"], ended["Restarts"]) == ("COMPLETED", restarts), (
            run_folder / f"err{logs}.txt"
        ).read_text()
        assert result(run_folder, logs)["steps"] == 3 * 21
        folder = run_folder / "run" / f"task-{task}"
        assert ('"kind": "resume"' in (folder / "metrics.jsonl").read_text()) == (task == 1)
        seeds.append(json.loads((folder / "config.json").read_text())["train"]["seed"])
    assert seeds == [0, 1] and sorted(path.name for path in (run_folder / "run").iterdir()) == [
        "task-0",
        "task-1",
    ]


@pytest.mark.parametrize(
    ("option", "used"), [("--cpus-per-task=2", 2), ("--cpus-per-task=1", 1), ("--exclusive", CORES)]
)
def test_all_allotted_cores_are_used(
    slurm: dict[str, str], run_folder: Path, option: str, used: int
) -> None:
    # nothing that undoes mpirun's own binding, or sets the number of threads
    env = {
        name: value
        for name, value in slurm.items()
        if "mapping_policy" not in name and not name.endswith("_NUM_THREADS")
    }
    job = submit(
        env, run_folder, "--set", "train.max_steps=2", options=("--ntasks-per-node=1", option)
    )
    ended, log = wait(env, job, run_folder), (run_folder / "err.txt").read_text()
    assert ended["JobState"] == "COMPLETED", log
    assert re.search(rf"\b{used} thread.* {used} of {used} ", log), log
    assert "--bind-to" not in log, log


@pytest.mark.needs("mpi mpich@5.0.2")
def test_srun_without_a_connection_is_refused(slurm: dict[str, str], run_folder: Path) -> None:
    """Each of its processes would train alone, all into one folder."""
    doctor = srun(slurm, "mpidl", "doctor")
    assert doctor.returncode == 1 and re.search("srun .* 2 .*Open MPI", doctor.stdout), (
        doctor.stdout
    )
    assert doctor.stdout.count("mpirun -n 2 mpidl") == 1
    train = srun(slurm, "mpidl", "train", str(run_folder / "run.toml"))
    assert train.returncode == 1 and not (run_folder / "run").exists()
    assert (
        len(re.findall("error: srun .* 2 ", train.stderr)) == 1
        and "mpirun -n 2 mpidl" in train.stderr
    ), train.stderr
    assert "Traceback" not in train.stderr


def test_what_the_refusal_offers_works(slurm: dict[str, str], run_folder: Path) -> None:
    apart = srun(slurm, "mpirun", "-n", "1", "mpidl", "evaluate", str(run_folder / "run"))
    assert apart.stderr.count("no checkpoint") == 2, (
        apart.stderr
    )  # two jobs of their own, each with its own message
    if "pmix" not in srun(slurm, "--mpi=list").stdout:
        pytest.skip("this SLURM has no PMIx")
    doctor = srun(slurm, "--mpi=pmix", "mpidl", "doctor")
    assert doctor.returncode == 0 and "SLURM job" in doctor.stdout, doctor.stdout
    train = srun(slurm, "--mpi=pmix", "mpidl", "train", str(run_folder / "run.toml"), "--json")
    assert json.loads(train.stdout.splitlines()[-1])["ranks"] == 2, train.stderr


def test_the_batch_script_of_the_minimal_example(slurm, tmp_path):
    terminal = Terminal(tmp_path)
    minimal.prepare(terminal, real=True)
    terminal.env["SLURM_CONF"] = slurm["SLURM_CONF"]
    job = terminal.run("sbatch --parsable examples/minimal/train.sbatch").strip()
    ended = wait(slurm, job, terminal.folder)
    output = (terminal.folder / f"minimal-{job}.out").read_text()
    assert ended["JobState"] == "COMPLETED", output
    assert "2 rank(s)" in output and minimal.accuracy(output) >= 85
