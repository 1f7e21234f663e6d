"""What SLURM's variables, several clusters and newer versions mean for a job."""

import pytest

from mpidl.cluster.jobs import read_reason
from mpidl.cluster.schedulers import JobRequest
from mpidl.cluster.schedulers.slurm import Slurm
from mpidl.cluster.schedulers.slurm_options import option_value, submission_environment
from tests.support.mock_commands import executable


def store_script(folder, **request):
    path = folder / "job.sh"
    path.write_text("\n".join([*Slurm().directives(JobRequest("job", **request)), "true"]))
    return str(path)


@pytest.mark.parametrize("line", ["-Mb", "-M b", "--clusters b", "-q x --cluster='b' # -M c"])
def test_spellings_of_an_option(line):
    assert option_value(["--clusters=a", line], "--clusters") == "b"


def test_typed_options_outrank_variables_and_others_are_reported(tmp_path, monkeypatch, capsys):
    request = {"account": "a", "partition": "p", "options": ("-q x",), "given": ("--account", "-q")}
    script = store_script(tmp_path, **request)
    for name in ("ACCOUNT", "PARTITION", "QOS"):
        monkeypatch.setenv(f"SBATCH_{name}", "other")
    assert Slurm().submit(script)[2:-1] == ["--account=a", "-q", "x"]
    Slurm().warn_of_overrides(JobRequest("job", **request))
    (warning,) = capsys.readouterr().err.splitlines()
    assert "SBATCH_PARTITION" in warning


@pytest.mark.parametrize(
    ("options", "variable", "given", "expected"),
    [
        (("--gres=gpu:a100:2",), "", (), "--gres=gpu:a100:2"),
        (("--gres=nvme:1",), "", (), "--gpus-per-node=2"),
        ((), "gpu:2", (), "--gres=gpu:2"),
        ((), "gpu:4,nvme:1", ("--gpus-per-node",), "--gpus-per-node=2"),
    ],
)
def test_gpus_are_requested_once(options, variable, given, expected, monkeypatch):
    monkeypatch.setenv("SBATCH_GRES", variable)
    lines = Slurm().directives(JobRequest("job", gpus=2, options=options, given=given))
    assert [line[8:] for line in lines if "#SBATCH" in line and "gpu" in line] == [expected]
    assert submission_environment(given)["SBATCH_GRES"] == ("nvme:1" if given else variable)


def test_a_job_inherits_settings_but_no_description(monkeypatch):
    kept = {"SLURM_CONF", "SLURM_MPI_TYPE", "SLURM_CLUSTERS", "SBATCH_QOS", "PMIX_MCA_gds"}
    names = ("JOB_ID", "JOB_GPUS", "GPU_BIND", "TRES_PER_TASK", "RESTART_COUNT", "MEM_PER_NODE")
    dropped = {"CUDA_VISIBLE_DEVICES", "TMPDIR", "PMIX_RANK", *(f"SLURM_{name}" for name in names)}
    for name in kept | dropped:
        monkeypatch.setenv(name, "80")
    assert submission_environment(()).keys() & (kept | dropped) == kept


@pytest.mark.parametrize("name", ["SLURM_CPU_BIND", "SLURM_MEM_BIND"])
@pytest.mark.parametrize(
    ("value", "verbosity", "is_kept"),
    [
        ("none", None, True),
        ("verbose,none", None, True),
        ("none", "quiet", True),
        ("quiet,mask_cpu:0x3", "quiet", False),
        ("verbose", "verbose", False),
    ],
)
def test_a_job_inherits_only_the_users_binding(name, value, verbosity, is_kept, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "80")
    monkeypatch.setenv(name, value)
    if verbosity:
        monkeypatch.setenv(f"{name}_VERBOSE", verbosity)
    kept = {key: text for key, text in submission_environment(()).items() if name in key}
    assert kept == ({name: value} if is_kept else {})


def test_every_later_command_addresses_the_chosen_cluster(tmp_path, monkeypatch):
    calls = tmp_path / "calls"
    for name in ("sbatch", "squeue", "sacct", "sinfo", "scontrol"):
        executable(tmp_path / name, f'#!/bin/sh\necho "$@" $SQUEUE_NAMES >>{calls}; echo "7;b"')
    monkeypatch.setenv("PATH", str(tmp_path))
    script = store_script(tmp_path, options=("-M a,b",))
    Slurm().send(script, remedy="")
    calls.unlink()
    monkeypatch.setenv("SLURM_CLUSTERS", "c")
    later = Slurm()
    later.send(script, remedy="")
    monkeypatch.setenv("SQUEUE_NAMES", "filter")
    later.states(["7"])
    later.partitions()
    text = calls.read_text()
    assert text.count("--clusters=b ") == 5 and text.count("--all ") == 2 and "filter" not in text


@pytest.mark.parametrize("prefix", ["slurmstepd:", "slurmstepd-n1:", "[2026-01-02T03:04:05.678]"])
def test_the_reason_of_a_kill_is_found(prefix, tmp_path):
    reason = "*** JOB 7 ON n1 CANCELLED AT 2026-01-02T03:04:05 DUE TO TIME LIMIT ***"
    (tmp_path / "log").write_text(f"{prefix} error: {reason}\n")
    assert read_reason(tmp_path / "log") == reason
