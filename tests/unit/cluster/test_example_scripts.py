"""The batch scripts of examples/toolkit requeue a program only for as long as that can help."""

import os
import shutil
import subprocess

import pytest

from mpidl.cluster.script import CLEAR_NOTES
from tests.paths import ROOT

pytestmark = pytest.mark.ci
PAUSE = shutil.which("sleep")
# mpirun warns the script, as SLURM would, until the script forwards the signal.
MPIRUN = """trap 'warned=1' USR1
{pause} 0.2
kill -USR1 $PPID
until [ "$warned" ]; do {pause} 0.01; done
{then}"""
STUCK = f"exec {PAUSE} 30"


@pytest.mark.parametrize(
    ("script", "then", "restarts", "is_requeued"),
    [
        ("train", "exit 75", 1000, True),
        ("train", STUCK, 4, True),
        ("train", STUCK, 5, False),
        ("train", f"touch runs/step-2.h5; {STUCK}", 1000, True),
        ("train", "exit 1", 0, False),
        ("plume", "exit 75", 1000, True),
        ("plume", STUCK, 4, True),
        ("plume", STUCK, 5, False),
        ("plume", "exit 138", 4, True),  # killed by the warning
        ("plume", "exit 138", 5, False),
    ],
)
def test_only_a_program_that_saves_is_requeued_without_limit(
    script, then, restarts, is_requeued, tmp_path
):
    for folder in ("bin", "data/heat", "runs"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "runs/step-1.h5").touch()
    os.utime(tmp_path / "runs/step-1.h5", (0, 0))
    mocks = {
        "mpirun": MPIRUN.format(pause=PAUSE, then=then),
        "scontrol": "touch requeued",
        "sleep": f"exec {PAUSE} 0.002",
    }
    for name, code in mocks.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/bash\n{code}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    path = f"{tmp_path / 'bin'}:{os.environ['PATH']}"
    variables = {"PATH": path, "SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": str(restarts)}
    command = ["bash", ROOT / f"examples/toolkit/{script}.sbatch"]
    ended = subprocess.run(command, cwd=tmp_path, env=variables, timeout=60, check=False)
    assert (tmp_path / "requeued").exists() == is_requeued == (ended.returncode == 0)


@pytest.mark.parametrize(("count", "is_kept"), [("", False), ("0", False), ("1", True)])
def test_only_a_requeued_job_keeps_its_notes(count, is_kept, tmp_path):
    (tmp_path / "job.closed").touch()
    variables = {"PATH": os.environ["PATH"], "notes": "job", "SLURM_RESTART_COUNT": count}
    subprocess.run(["bash", "-c", CLEAR_NOTES], cwd=tmp_path, env=variables, check=True)
    assert (tmp_path / "job.closed").exists() == is_kept
