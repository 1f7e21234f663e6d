"""`make train` with mock launchers and GPUs."""

import os
import shutil
import subprocess

import pytest

from mpidl.launch.supervisor.local import OPEN_MPI
from tests.paths import ROOT
from tests.support.mock_commands import executable


def make_train(folder, launcher, status, *variables):
    """Return a line for each start of the launcher, which ends with `status` on GPUs."""
    shutil.copy(ROOT / "Makefile", folder)
    for name in ("scripts/train.sh", "scripts/mpirun.sh", "mpidl/cluster/launcher.sh"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    tools = folder / ".venv/bin"
    tools.mkdir(parents=True)
    for name in ("bash", "env", "timeout", "id", "dirname", "grep", "seq"):
        (tools / name).symlink_to(shutil.which(name))
    executable(folder / "scripts/setup.sh", "#!/bin/sh\n")
    executable(tools / "python", "#!/bin/sh\necho 4\n")
    executable(tools / "nvidia-smi", "#!/bin/sh\necho 'GPU 0: mock'\n")
    record = 'case $* in *train*) echo "$*" >>starts; env >variables; esac'
    executable(tools / launcher, f'#!/bin/sh\n{record}\n[ "$MPIDL_BACKEND" ] || exit {status}\n')
    command = [shutil.which("make"), "train-config", *variables]
    env = {"PATH": str(tools), "HOME": os.fspath(folder)}
    subprocess.run(command, cwd=folder, env=env, capture_output=True, check=False)
    return (folder / "starts").read_text().splitlines()


@pytest.mark.parametrize(("status", "runs"), [(124, 1), (1, 2)])
def test_the_cpus_never_overwrite_a_run_of_the_gpus(tmp_path, status, runs):
    starts = make_train(tmp_path, "mpirun", status, "CONFIG=run.toml --overwrite")
    assert starts == ["-n 4 mpidl train run.toml --overwrite", "-n 2 mpidl train run.toml"][:runs]
    variables = (tmp_path / "variables").read_text().splitlines()
    needed = (f"{name}={value}" for name, value in OPEN_MPI.items() if "rmaps" in name)
    assert set(needed) <= set(variables)


def test_srun_replaces_a_missing_mpirun(tmp_path):
    job = ("SLURM_JOB_ID=7", "SLURM_MPI_TYPE=cray_shasta")
    (start,) = make_train(tmp_path, "srun", 0, "CONFIG=run.toml", *job)
    assert "--mpi=cray_shasta" in start and start.endswith("--ntasks=4 mpidl train run.toml")
