"""Starts a local SLURM, and watches and signals its jobs."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.paths import ROOT

PAUSING = f"python {ROOT}/tests/unit/cluster/slow_steps.py until-signal"
CLUSTER = ROOT / "scripts" / "slurm" / "local_cluster.sh"


@contextmanager
def local_slurm(folder: Path, port: int = 0) -> Iterator[Path]:
    """Run a real SLURM of two nodes, and yield its slurm.conf. Skip the test if none can run."""
    missing = [name for name in ("slurmctld", "slurmd", "munged") if not shutil.which(name)]
    if missing or os.geteuid() != 0:
        pytest.skip(f"a real SLURM needs root and slurm-wlm, munge (missing: {missing or 'root'})")
    variables = os.environ | ({"SLURM_TEST_PORT": str(port)} if port else {})
    subprocess.run([CLUSTER, "start", folder], env=variables, check=True, timeout=60)
    try:
        yield folder / "slurm.conf"
    finally:
        subprocess.run([CLUSTER, "stop", folder], check=True, timeout=60)


def state(env: dict[str, str], job: int | str) -> dict[str, str]:
    text = subprocess.run(
        ["scontrol", "show", "job", "--oneliner", str(job)],
        env=env,
        capture_output=True,
        text=True,
        check=True,
        timeout=30,
    ).stdout
    return dict(item.split("=", 1) for item in text.split() if "=" in item)


def wait(env: dict[str, str], job: int | str, folder: Path, logs: str = "") -> dict[str, str]:
    for _ in range(1000):
        found = state(env, job)
        if found["JobState"] in ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL"):
            return found
        time.sleep(0.2)
    raise AssertionError(f"job {job} did not end\n{(folder / f'err{logs}.txt').read_text()}")


def until(condition: Callable[[], object], what: str) -> None:
    """Wait until a condition holds."""
    end = time.monotonic() + 200
    while not condition():
        assert time.monotonic() < end, f"timed out: {what}"
        time.sleep(0.1)


def wait_until_dequeued(env: dict[str, str], job: int | str) -> None:
    """Wait until no task of a job is pending, running or completing."""
    command = ["squeue", "--noheader", f"--jobs={job}"]
    until(lambda: not subprocess.check_output(command, env=env, timeout=30), f"job {job} ends")


def signal_when_paused(env: dict[str, str], job: int | str, folder: Path) -> None:
    """Send the signal that precedes the time limit, after the job has created the file "paused"."""
    until((folder / "paused").exists, f"job {job} pauses")
    subprocess.run(
        ["scancel", "--batch", "--signal=USR1", str(job)], env=env, check=True, timeout=30
    )


def reach_time_limit(terminal, job, minutes=2):
    """Let a job reach its time limit once it has created the file "paused", and restart it."""
    until((terminal.folder / "paused").exists, "the job pauses")
    terminal.run(f"scontrol update JobId={job} TimeLimit={minutes}")
    until(lambda: state(terminal.env, job)["JobState"] == "PENDING", "the job is requeued")
    # slurmd rejects a start within the second in which it has revoked the job's credential.
    terminal.run(f"sleep 2; scontrol update JobId={job} TimeLimit=10 StartTime=now")


def pass_time_limit(terminal, job, minutes=2):
    """Call `reach_time_limit`, and await the end of the job."""
    reach_time_limit(terminal, job, minutes)
    return wait(terminal.env, job, terminal.folder)
