"""Batch scripts: as stored, valid Bash, and what they do with a stand-in for the batch system.

`python -m tests.unit.cluster.test_scripts` stores them anew after a wanted change: read the
difference.
"""

from __future__ import annotations

import os
import subprocess
from itertools import pairwise
from pathlib import Path

import pytest

from mpidl.cluster.sbatch import render_body
from mpidl.cluster.schedulers import SCHEDULERS, JobRequest
from mpidl.cluster.script import Script, render, set_arguments
from mpidl.launch.supervisor.rule import MAX_IDLE
from tests.paths import ROOT
from tests.support.cluster.batch_scripts import (
    AGAIN,
    JOBS,
    REACH_LIMIT,
    folder,  # noqa: F401
)
from tests.support.mock_commands import executable

STORED = Path(__file__).parent / "scripts"
REQUEST = JobRequest("sweep", nodes=4, ranks=2, cores=8, gpus=2, partition="gpu", account="me")
ARGUMENTS = set_arguments(
    ["run.toml", "--set", "train.seed=%a"],
    [["--set", "optim.lr=0.1"], ["--set", 'model.name="a b"']],
)
# A mock mpirun that is ended by the signal before it trains
SLOW_START = f"{REACH_LIMIT}exec sleep 60\n"


def script(name: str, path: str = "/home/me/job.sh", **more: object) -> str:
    setup = ["module load openmpi"] if not more else []
    made = Script(path, ["run.toml, by mpidl submit"], setup, ARGUMENTS)
    request = JobRequest(**{**vars(REQUEST), "array": True, **more})  # type: ignore[arg-type]
    return render(SCHEDULERS[name](), request, made)


@pytest.mark.parametrize("name", SCHEDULERS)
def test_scripts_are_as_stored(name: str) -> None:
    assert script(name) == (STORED / f"{name}.sh").read_text()
    subprocess.run(["bash", "-n", str(STORED / f"{name}.sh")], check=True, timeout=10)


@pytest.mark.parametrize("kind", ["train", "serve"])
def test_the_scripts_for_sbatch_are_short_and_load_the_rest(kind) -> None:
    text, body = (ROOT / f"scripts/slurm/{kind}.sbatch").read_text(), render_body(kind)
    assert len(text.splitlines()) <= 50 and f"mpidl.cluster.sbatch {kind}" in text
    assert "USR1@120\n" in text and "--notice=120\n" in body and "#SBATCH" not in body
    subprocess.run(["bash", "-n"], input=text + body, text=True, check=True, timeout=10)


def timed_job(name: str, folder: Path) -> Path:
    job = folder / "job.sh"
    executable(job, script(name, str(job), seconds=500))
    return job


@pytest.mark.core("pbs")
@pytest.mark.ci("slurm")
@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_task_saves_before_its_time_limit_and_runs_again(name: str, folder: Path) -> None:
    job = timed_job(name, folder)
    given = {"PATH": f"{folder}:{os.environ['PATH']}", "FOLDER": str(folder)}
    env = given | {"PBS_O_WORKDIR": str(folder)} | JOBS[name]
    process = subprocess.Popen([str(job)], env=env, cwd=folder, stderr=subprocess.PIPE, text=True)
    _, errors = process.communicate(timeout=50)
    calls = folder / "calls"
    status, command = AGAIN[name]
    assert process.returncode == status, errors
    assert (calls.read_text() if calls.exists() else "") == command.format(job=job)
    started = (folder / "started").read_text()
    assert "--set train.seed=1" in started and "--subfolder task-1 --auto-resume" in started
    assert 'model.name="a b"' in started and "optim.lr" not in started
    again = subprocess.run([str(job)], env=env, cwd=folder, timeout=50, check=False)
    assert again.returncode == 0 and (folder / "started").read_text() == 2 * started
    if name in ("pbs", "flux"):
        assert (folder / "job.sh.jobs").read_text() in ("124.server 1\n", "f124 1\n")


@pytest.mark.parametrize(
    ("launcher", "signal"),
    [("mpirun --with-ft ulfm", "signal_ranks $job"), ("flux run -N 2", "flux job killall")],
)
def test_the_signal_reaches_ranks_of_ones_own_launcher(launcher: str, signal: str) -> None:
    made = Script("job.sh", [], [], ARGUMENTS, launcher)
    text = render(SCHEDULERS["flux"](), REQUEST, made)
    assert f"--signal='{signal}" in text


@pytest.mark.ci
def test_nodes_without_the_tmpdir_of_the_login_node_and_the_number_of_tasks(folder: Path) -> None:
    executable(folder / "mpirun", '#!/bin/bash\necho "$@" >"$FOLDER/started"; echo "{}"\n')
    executable(folder / "job.sh", script("slurm", str(folder / "job.sh")))
    env = {"PATH": f"{folder}:{os.environ['PATH']}", "FOLDER": str(folder)} | JOBS["slurm"]
    del env["SLURM_NTASKS"]
    env |= {"SLURM_JOB_NUM_NODES": "4", "SLURM_NTASKS_PER_NODE": "2", "TMPDIR": "/nowhere"}
    done = subprocess.run(
        [folder / "job.sh"], env=env, capture_output=True, text=True, timeout=50, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "-n 8 mpidl train" in (folder / "started").read_text()


def test_a_job_that_starts_again_at_its_time_limit_runs_again(folder: Path) -> None:
    """A rank was lost shortly before it: the new start is ended before it trains."""
    mpirun = '[[ $1 = --version || $* = *true ]] && exit; echo >>"$FOLDER/started"\n'
    mpirun += '[ "$(wc -l <"$FOLDER/started")" = 1 ] && exit 137\n' + SLOW_START
    executable(folder / "mpirun", f"#!/bin/bash\n{mpirun}")
    job = timed_job("pbs", folder)
    env = {"PATH": f"{folder}:{os.environ['PATH']}", "FOLDER": str(folder)}
    env |= JOBS["pbs"] | {"PBS_O_WORKDIR": str(folder)}
    done = subprocess.run([str(job)], env=env, timeout=50, check=False)
    assert done.returncode == 0 and "qsub" in (folder / "calls").read_text()


def test_a_job_that_never_began_to_train_does_not_run_in_circles(folder: Path) -> None:
    executable(folder / "mpirun", f'#!/bin/bash\n[ "$1" != --version ] || exit 0\n{SLOW_START}')
    job = timed_job("pbs", folder)
    env = {"PATH": f"{folder}:{os.environ['PATH']}", "FOLDER": str(folder)}
    env |= JOBS["pbs"] | {"PBS_O_WORKDIR": str(folder)}
    for _ in range(MAX_IDLE):
        done = subprocess.run(
            [str(job)], env=env, capture_output=True, text=True, timeout=50, check=False
        )
    assert done.returncode == 138 and "too short" in done.stderr
    assert (folder / "calls").read_text().count("qsub") == MAX_IDLE - 1


def test_a_job_that_loses_ranks_starts_again_at_once(folder: Path) -> None:
    starts = '#!/bin/bash\n[ "$1" = --version ] && exit\necho >>"$FOLDER/started"; '
    ends = 'exit "$(sed -n "$(wc -l <"$FOLDER/started")p" "$FOLDER/statuses")"\n'
    executable(folder / "mpirun", starts + ends)
    (folder / "statuses").write_text("137\n14\n76\n139\n1\n0\n")
    executable(folder / "job.sh", script("slurm", str(folder / "job.sh")))
    env = {"PATH": f"{folder}:{os.environ['PATH']}", "FOLDER": str(folder)} | JOBS["slurm"]
    done = subprocess.run([folder / "job.sh"], env=env, timeout=50, check=False)
    assert done.returncode == 1 and len((folder / "started").read_text()) == 5
    assert not (folder / "calls").exists()


@pytest.mark.core("mpirun (Open MPI) 4.1.4-139-139")
@pytest.mark.ci("Intel(R) MPI Library for Linux* OS, Version 2021.6-255-137")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "status", "shown"),
    [
        ("HYDRA build details:", 9, 137),
        ("Intel(R) MPI Library for Linux* OS, Version 2021.6", 255, 137),
        ("mpirun (Open MPI) 4.1.4", 139, 139),
    ],
)
def test_a_lost_rank_is_known_by_the_status_of_each_mpirun(
    folder: Path, version: str, status: int, shown: int
) -> None:
    mpirun = f'[ "$1" = --version ] && echo "{version}" && exit; echo >>"$FOLDER/started"\n'
    mpirun += f'[ "$(wc -l <"$FOLDER/started")" = 1 ] && exit {status}; echo "{{}}"\n'
    executable(folder / "mpirun", f"#!/bin/bash\n{mpirun}")
    executable(folder / "job.sh", script("slurm", str(folder / "job.sh")))
    env = {"PATH": f"{folder}:{os.environ['PATH']}", "FOLDER": str(folder)} | JOBS["slurm"]
    done = subprocess.run(
        [folder / "job.sh"], env=env, capture_output=True, text=True, timeout=50, check=False
    )
    assert done.returncode == 0 and f"exit status {shown}" in done.stderr


def test_exit_status_0_without_a_result_is_a_lost_node(folder: Path) -> None:
    """mpirun of Open MPI 5.0 ends so when a node is cut off or loses its power."""
    trainer = (
        '#!/bin/bash\n[ "$1" = --version ] && exit\necho >>"$FOLDER/started"\n'
        '[ "$(wc -l <"$FOLDER/started")" = 1 ] || echo \'{"accuracy": 0.9}\'\n'
    )
    executable(folder / "mpirun", trainer)
    executable(folder / "job.sh", script("slurm", str(folder / "job.sh")))
    env = {"PATH": f"{folder}:{os.environ['PATH']}", "FOLDER": str(folder)} | JOBS["slurm"]
    done = subprocess.run(
        [folder / "job.sh"], env=env, capture_output=True, text=True, timeout=50, check=False
    )
    assert (done.returncode, done.stdout) == (0, '{"accuracy": 0.9}\n'), done.stderr
    assert done.stderr.count("exit status 76") == 1


# Launchers whose job fails with $STATUS, and which start `true` on up to $ALIVE nodes
PROBED = """#!/bin/bash
[ "$1" != --version ] || exec echo "mpirun (Open MPI) 5.0.11"
[[ $* = *true ]] || { [ -e "$FOLDER/started" ] && exit 1; touch "$FOLDER/started"; exit "$STATUS"; }
[[ $* =~ (-n |--nodes=)([0-9]+) ]] && [ "${BASH_REMATCH[2]}" -le "$ALIVE" ]
"""


@pytest.mark.core("pbs-76-1-True")
@pytest.mark.ci("slurm-1-2-False")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "status", "alive", "is_requeued"),
    [
        *((name, 76, 1, True) for name in SCHEDULERS),
        ("slurm", 1, 1, True),  # the launcher did not get as far as starting the ranks
        ("slurm", 1, 2, False),  # an error of the run
        ("slurm", 76, 0, False),  # the job has been canceled
        ("pbs", 1, 1, False),  # ssh may never work between nodes
    ],
)
def test_a_job_is_requeued_if_one_of_its_nodes_is_dead(
    folder: Path, name: str, status: int, alive: int, is_requeued: bool
) -> None:
    for launcher in ("mpirun", "srun"):
        executable(folder / launcher, PROBED)
    flux = (folder / "flux").read_text().replace('"$@" ;;', '"$2" "${@: -1}" ;;', 1)
    executable(folder / "flux", flux)
    job = folder / "job.sh"
    executable(job, script(name, str(job), nodes=2))
    env = {"PATH": f"{folder}:{os.environ['PATH']}", "FOLDER": str(folder)} | JOBS[name]
    env |= {"STATUS": str(status), "ALIVE": str(alive), "SLURM_JOB_NUM_NODES": "2"}
    done = subprocess.run([job], env=env | {"PBS_O_WORKDIR": str(folder)}, timeout=50, check=False)
    calls = folder / "calls"
    expected, command = AGAIN[name] if is_requeued else (1, "")
    assert done.returncode == expected
    assert (calls.read_text() if calls.exists() else "") == command.format(job=job)


@pytest.mark.ci
@pytest.mark.parametrize("launcher", ["", "A=1 mpirun -n 2"])
def test_open_mpi_is_told_to_forward_the_environment(folder: Path, launcher: str) -> None:
    mpirun = '[ "$1" != --version ] || exec echo "(Open MPI) 5.0"\necho "$@"'
    executable(folder / "mpirun", f"#!/bin/bash\n{mpirun}\n")
    made = Script("job.sh", [], ["export SITE=1 CUDA_VISIBLE_DEVICES=3"], ARGUMENTS, launcher)
    executable(folder / "job.sh", render(SCHEDULERS["pbs"](), REQUEST, made))
    env = {"PATH": f"{folder}:{os.environ['PATH']}", "PBS_O_WORKDIR": str(folder)} | JOBS["pbs"]
    words = subprocess.check_output([folder / "job.sh"], env=env, text=True, timeout=50).split()
    forwarded = {name for option, name in pairwise(words) if option == "-x"}
    assert {"PATH", "SITE"} <= forwarded and not {"CUDA_VISIBLE_DEVICES", "PWD"} & forwarded


def test_a_chain_does_not_run_again_by_itself() -> None:
    for name in SCHEDULERS:
        text = script(name, resubmits=False)
        if name == "slurm":  # after a lost node, the chain waits for the requeued job
            text = text.rpartition("read -r cause")[2].partition("\nfi\n")[0]
        assert "next job" in text
        assert not any(word in text for word in ('requeue "$name"', "qsub -v", "--parent", "-Q"))


if __name__ == "__main__":
    for each in SCHEDULERS:
        (STORED / f"{each}.sh").write_text(script(each))


def test_a_path_that_looks_like_a_mark_is_kept() -> None:
    odd = "/@AGAIN@/@SCRIPT@/@NOTES@.sh"
    assert script("slurm", odd) == script("slurm").replace("/home/me/job.sh", odd)
