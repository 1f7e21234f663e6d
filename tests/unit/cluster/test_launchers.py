"""Jobs find their site's launcher, and the login node rejects one that would fail."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from mpidl.base.environment import RANK_VARIABLES
from mpidl.base.log import route_notes
from mpidl.cli.main import main
from mpidl.cluster.environment import check_job_environment
from mpidl.cluster.launching import check_job_launcher
from mpidl.cluster.profile import ClusterConfig, load_profile
from mpidl.cluster.schedulers import SCHEDULERS, JobRequest
from mpidl.comm import launcher
from mpidl.errors import ConfigError, PlatformError
from tests.paths import ROOT
from tests.support.cluster.reports import report
from tests.support.jobs.small_run import run_folder  # noqa: F401
from tests.support.mock_commands import executable
from tests.support.raising import raises
from tests.unit.cluster.recorded_system import install, started

OPEN_MPI_4, OPEN_MPI_5 = "mpirun (Open MPI) 4.1.4", "mpirun (Open MPI) 5.0.11"
HYDRA = "HYDRA build details:\n    Version:  5.0.2"
PALS = "mpiexec version 1.8.0 revision 0"
CRAY = "MPI VERSION    : CRAY MPICH version 8.1.32.110 (ANL base 3.4a2)"
NO_PMIX = "MPI plugin types are...\n\tcray_shasta\n\tnone\n\tpmi2"


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Return a function that checks a site whose commands have the given output."""
    (tmp_path / "bash").symlink_to(shutil.which("bash"))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))

    def run(commands, scheduler="slurm", launcher="", survives=False):
        for name, text in ({"python": "Open MPI v5.0.11", "sbatch": ""} | commands).items():
            executable(tmp_path / name, f"#!/bin/sh\necho '{text}'\n")
        cluster = ClusterConfig(setup=("echo module loaded",), launcher=launcher)
        notes = []
        with route_notes(notes.append):
            system = SCHEDULERS[scheduler]()
            environment = check_job_environment(system, cluster)
            request = JobRequest("job", survives=survives)
            return check_job_launcher(system, cluster, environment, request), notes

    return run


@pytest.mark.parametrize(
    ("commands", "options", "program"),
    [
        ({"mpirun": OPEN_MPI_4, "srun": NO_PMIX}, {}, "mpirun"),
        ({"mpirun": OPEN_MPI_5}, {"survives": True}, "mpirun"),
        ({"mpiexec": HYDRA, "python": "MPICH Version: 5.0.2"}, {"scheduler": "pbs"}, "mpiexec"),
        ({"srun": NO_PMIX, "python": "MPICH Version: 5.0.2"}, {}, "srun"),
        ({"srun": NO_PMIX, "mpirun": OPEN_MPI_5, "python": CRAY}, {}, "srun"),
        ({"srun": "pmix", "mpirun": OPEN_MPI_5}, {"launcher": "srun"}, "srun"),
        ({"wrapper": ""}, {"launcher": "A=1 wrapper -n 8"}, "wrapper"),
        ({}, {"scheduler": "lsf", "launcher": "jsrun -n 8"}, "jsrun"),
    ],
)
def test_launcher_of_the_site_is_chosen(check, commands, options, program):
    assert check(commands, **options) == (program, [])


@pytest.mark.parametrize(
    ("commands", "options", "setting", "term"),
    [
        ({"mpirun": OPEN_MPI_4}, {"survives": True}, "fault.mode", "4.1.4"),
        ({"mpirun": HYDRA}, {"survives": True}, "fault.mode", "MPICH"),
        ({"srun": "pmix"}, {"survives": True}, "fault.mode", "srun"),
        ({"mpirun": HYDRA}, {}, "cluster.setup", "mpi4py"),
        ({"mpiexec": PALS}, {"scheduler": "pbs"}, "cluster.setup", "PALS"),
        ({"srun": NO_PMIX}, {}, "cluster.setup", "pmix"),
        ({}, {"scheduler": "pbs"}, "cluster.setup", "'mpirun'"),
        ({"mpirun": "HPE MPT 2.25"}, {}, "cluster.launcher", "MPT"),
        ({"mpirun": OPEN_MPI_5}, {"launcher": "srnu -n 8"}, "cluster.launcher", "srnu"),
        ({}, {"scheduler": "pbs", "launcher": "srun"}, "cluster.launcher", "srun"),
    ],
)
def test_launcher_that_would_fail_is_rejected(check, commands, options, setting, term):
    with raises(ConfigError, setting=setting, match=term):
        check(commands, **options)


def test_untested_version_gets_a_note(check):
    _, (note,) = check({"mpirun": OPEN_MPI_4.replace("4.1.4", "3.1.6")})
    assert "not tested" in note


def install_site(name: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a recorded site the only source of commands, apart from a few system tools."""
    library = install(f"site-{name}", folder)["library"]
    package = f'[[ $2 = *mpidl.cluster* ]] && echo "{ROOT}/mpidl/cluster" && exit'
    executable(folder / "python", f"#!/bin/bash\n{package}\necho '{library}'\n")
    for tool in ("bash", "cat", "grep", "mktemp", "rm", "sed", "sleep"):
        (folder / tool).symlink_to(shutil.which(tool))
    (folder / "report").write_bytes(msgspec.json.encode(report({})))
    (folder / "cluster.toml").touch()
    monkeypatch.chdir(folder)
    monkeypatch.setenv("PATH", str(folder))
    monkeypatch.setenv("MPIDL_JOBS", str(folder / "jobs"))
    monkeypatch.setenv("MPIDL_CLUSTER", str(folder / "cluster.toml"))


SRUN = "--mpi=cray_shasta --cpu-bind=none --kill-on-bad-exit=1 --ntasks="
COMMANDS = {  # of the probe, of stage-env and of training
    "lumi": [f"{SRUN}2 python", f"{SRUN}2 --ntasks-per-node=1 mpidl", f"{SRUN}16 mpidl"],
    "polaris": [
        f"-n {ranks} --ppn {ranks // 2} --cpu-bind none {program}"
        for ranks, program in ((2, "python"), (2, "mpidl"), (16, "mpidl"))
    ],
}


@pytest.mark.ci("lumi")
@pytest.mark.slow
@pytest.mark.parametrize("site", COMMANDS)
def test_all_jobs_use_the_launcher_of_a_cray_site(site, run_folder, monkeypatch, capsys):
    install_site(site, run_folder, monkeypatch)
    monkeypatch.setenv("MPIDL_NODE_DISK", "/tmp")
    assert main(["doctor", "--cluster", "--json", "--wait=60"]) == 0, capsys.readouterr()
    assert main(["submit", "run.toml", "--nodes=2", "--ranks-per-node=8"]) == 0
    for call, expected in zip(started(run_folder), COMMANDS[site], strict=True):
        assert " ".join(call["words"]).startswith(expected)


@pytest.mark.slow
def test_server_uses_srun(run_folder, monkeypatch):
    install_site("lumi", run_folder, monkeypatch)
    (run_folder / "bin").mkdir()
    # The supervisor needs a real Python
    python = f'if [ "$1" = -P ]; then "{sys.executable}" "$@"; else command python "$@"; fi'
    (run_folder / "bin/activate").write_text(f"python() {{ {python}; }}")
    job = {"MPIDL_VENV": str(run_folder), "SLURM_JOB_ID": "1", "SLURM_NTASKS": "4"}
    job["SLURM_JOB_NUM_NODES"] = "1"
    script = ROOT / "scripts/slurm/serve.sbatch"
    subprocess.run(["bash", script, "run"], env=os.environ | job, timeout=60, check=False)
    calls = started(run_folder)  # the mock server ends at once, and is restarted
    assert all(" ".join(call["words"]).startswith(f"{SRUN}4 mpidl serve") for call in calls)


@pytest.mark.slow
def test_reserved_cores_and_amd_gpus(run_folder, monkeypatch, capsys):
    install_site("lumi", run_folder, monkeypatch)
    (run_folder / "cluster.toml").unlink()
    monkeypatch.setattr("mpidl.cluster.profile.current_setup", tuple)
    assert load_profile().partitions["standard-g"].cores == 112
    command = ["submit", "run.toml", "--dry-run", "--json"]
    assert main(command) == 0
    notes = capsys.readouterr().err
    assert "AMD" in notes and "cuda" not in notes.lower()
    assert main([*command, "--gpus-per-node=8"]) == 0
    script = json.loads(capsys.readouterr().out)["text"]
    assert "--cpus-per-task=14\n" in script and "MPIDL_BACKEND" not in script
    for option, term in ("--cores-per-rank=16", "reserved"), ("--set=backend.name=cupy", "AMD"):
        assert main([*command, "--gpus-per-node=8", option]) == 1
        assert term in capsys.readouterr().err


@pytest.mark.parametrize(
    ("node", "options", "cores"),
    [
        ("CPUEfctv=112 Partitions=a,b", [], 112),
        ("CPUEfctv=112 Partitions=b", [], 128),
        ("CoreSpecCount=8 Sockets=1 CoresPerSocket=64", [], 112),
        ("CPUSpecList=0-1,64", [], 125),
        ("CPUEfctv=128", ["-S 8"], 112),
        ("CPUEfctv=112", ["--core-spec=0"], 128),
        ("CPUEfctv=112", ["--core-spec=4", "--hint=nomultithread"], 60),
    ],
)
def test_core_specialization(tmp_path, monkeypatch, node, options, cores):
    executable(tmp_path / "sinfo", "#!/bin/sh\necho 'a*|60|9|128|1000|(null)|up|1:64:2'\n")
    executable(tmp_path / "scontrol", f"#!/bin/sh\necho 'NodeName=n1 CPUTot=128 {node}'\n")
    monkeypatch.setenv("PATH", str(tmp_path))
    slurm = SCHEDULERS["slurm"]()
    assert slurm.usable(slurm.partitions()["a"], options).cores == cores


def test_unconnected_ranks_of_pals_are_detected(monkeypatch):
    """With PMIx, PALS exports no total number of ranks."""
    for name in (*launcher.SIZE_VARIABLES, *RANK_VARIABLES):
        monkeypatch.delenv(name, raising=False)
    for name, value in ("RANKID", "5"), ("LOCAL_RANKID", "1"), ("LOCAL_SIZE", "4"):
        monkeypatch.setenv(f"PALS_{name}", value)
    assert (launcher.rank(), launcher.local_rank(), launcher.local_size()) == (5, 1, 4)
    launcher.check(8, CRAY)
    with raises(PlatformError):
        launcher.check(1, "Open MPI v5.0.11")


@pytest.mark.slow
def test_an_exiting_rank_keeps_its_status_when_srun_ends_the_step():
    """srun sends SIGTERM as soon as a faster rank has exited with the same status."""
    program = (
        "import atexit, os, sys, mpidl; atexit.register(os.kill, os.getpid(), 15); "
        "mpidl.init(); os.environ['SLURM_STEP_NUM_TASKS'] = '2'; sys.exit(75)"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 75
