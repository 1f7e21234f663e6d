"""A site with only srun: a real SLURM, MPICH, and no mpirun on the PATH."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from tests.paths import ROOT
from tests.support.cluster.slurm import signal_when_paused
from tests.support.cluster.submission import follow, mpidl
from tests.support.jobs.small_run import run_folder  # noqa: F401
from tests.support.mock_commands import executable

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.timeout(600),
    pytest.mark.needs("mpi mpich@5.0.2"),
    pytest.mark.slow,
]
TOOLS = "bash cat grep ls mktemp rm sacct sbatch scancel scontrol sed sinfo sleep squeue srun"


@pytest.fixture
def site(slurm, run_folder):
    """Return the environment of a login node. Its jobs pause if the file "pause" exists."""
    python = next(Path(sys.prefix).glob("mpi/mpich*/bin/python"), None)
    if python is None:
        pytest.skip("scripts/setup.sh mpi has not installed MPICH")
    commands = run_folder / "bin"
    commands.mkdir()
    for tool in TOOLS.split():
        (commands / tool).symlink_to(shutil.which(tool))
    pausing = (
        f'exec {python} {ROOT}/tests/unit/cluster/slow_steps.py until-signal paused mpidl "$@"'
    )
    executable(commands / "python", f'#!/bin/sh\nexec {python} "$@"\n')
    executable(
        commands / "mpidl",
        f'#!/bin/sh\n[ "$1" = train -a -e pause ] && {pausing}\nexec {python} -m mpidl "$@"\n',
    )
    (run_folder / "c.toml").write_text('[cluster]\nscheduler = "slurm"')
    return slurm | {"PATH": str(commands)}


def submit(site, folder, *options):
    layout = ("--nodes=2", "--ranks-per-node=1", "--cores-per-rank=1", "--time=30")
    (job,) = mpidl(site, folder, "submit", "run.toml", *layout, *options)["jobs"]
    return job


def test_job_restarts_after_a_lost_rank_and_at_the_time_limit(site, run_folder):
    (run_folder / "pause").touch()
    job = submit(site, run_folder, "--simulate=kill:1@step=30")
    signal_when_paused(site, job, run_folder)
    (status,) = follow(site, run_folder, job)
    log = (run_folder / f"run-{job}.out").read_text()
    assert status["state"]["phase"] == "done" and status["progress"]["epochs"] == 3, log
    assert "2 rank(s)" in log and "time limit" in log and "exit status 137" in log, log


def test_error_of_all_ranks_ends_the_job(site, run_folder):
    job = submit(site, run_folder, "--set=optim.lr=1e30")
    (status,) = follow(site, run_folder, job)
    log = (run_folder / f"run-{job}.out").read_text()
    assert status["state"]["phase"] == "failed" and "starting again" not in log, log


def test_doctor_examines_both_nodes(site, run_folder):
    report = mpidl(site, run_folder, "doctor", "--cluster", "--wait=180")
    values = {finding["name"]: finding["value"] for finding in report["findings"]}
    assert values["launcher"] == "srun" and "GB/s" in values["network"], values
    assert "MPICH" in values["libraries of jobs"]
