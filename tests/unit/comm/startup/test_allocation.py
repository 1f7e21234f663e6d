"""The warning for a single process in a batch job of several tasks."""

import os

import pytest

from mpidl.comm import launcher

BATCH_SCRIPT = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "16", "SLURM_PROCID": "0"}
LSF = {"LSB_JOBID": "7", "LSB_DJOB_NUMPROC": "16"}


@pytest.fixture
def warning_in(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "nodes").write_text("node1\n" * 8 + "node2\n" * 8)
    monkeypatch.setattr(launcher, "_is_parallel", True)

    def warning(variables):
        monkeypatch.setattr(os, "environ", variables)
        return launcher.missing_launcher_warning()

    return warning


@pytest.mark.parametrize(
    "variables",
    [
        BATCH_SCRIPT,
        {"SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": "4", "SLURM_NTASKS_PER_NODE": "4"},
        {"PBS_JOBID": "7", "PBS_NODEFILE": "nodes"},
        LSF | {"LSB_MCPU_HOSTS": "node1 8 node2 8"},
    ],
)
def test_a_missing_launcher_is_named(warning_in, variables):
    warning = warning_in(variables)
    assert "job 7" in warning and "mpirun -n 16" in warning
    assert ("srun" in warning) == ("SLURM_JOB_ID" in variables)


@pytest.mark.parametrize(
    "variables",
    [
        {},
        BATCH_SCRIPT | {"SLURM_NTASKS": "1", "SLURM_CPUS_PER_TASK": "16"},
        BATCH_SCRIPT | {"SLURM_STEP_NUM_TASKS": "1"},
        BATCH_SCRIPT | {"OMPI_COMM_WORLD_SIZE": "1"},
        BATCH_SCRIPT | {"SLURM_NTASKS": "many"},
        {"PBS_JOBID": "7", "PBS_NODEFILE": "missing"},
        {"PBS_JOBID": "7"},
        LSF | {"LSB_MCPU_HOSTS": "node1 16"},
    ],
)
def test_an_intended_single_process_gets_no_warning(warning_in, variables):
    assert warning_in(variables) == ""
