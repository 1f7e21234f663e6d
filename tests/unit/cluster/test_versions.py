"""`mpidl doctor --cluster`, `submit` and `jobs` with recorded versions of batch systems.

What each version prints and refuses is in the files recorded/*.toml.
"""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

import msgspec
import pytest

from mpidl.cli.main import main
from mpidl.cluster.profile import load_profile
from mpidl.cluster.schedulers import SCHEDULERS
from tests.support.cluster.reports import report
from tests.support.jobs.small_run import run_folder  # noqa: F401
from tests.unit.cluster.recorded_system import RECORDS, install, rows_of, started

pytestmark = pytest.mark.slow

STATES = {"slurm": "squeue", "pbs": "qstat", "lsf": "bjobs", "flux": "flux jobs"}
OLD = {
    "lsf-10.1.0.0": r"lsf 10\.1\.0\.0 .*bsub .*-gpu",
    "pbs-14.1": r"pbs 14\.1\.2 .*qstat .*JSON",
    "slurm-18.08": r"slurm 18\.08\.9 .*sbatch .*--gpus-per-node",
}
VERSIONS = sorted({path.stem for path in RECORDS.glob("*-[0-9]*.toml")} - OLD.keys())


@pytest.fixture
def folder(run_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A run in the working directory, where commands are found first."""
    monkeypatch.chdir(run_folder)
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setenv("PATH", f"{run_folder}:{os.environ['PATH']}")
    monkeypatch.setenv("MPIDL_JOBS", str(run_folder / "jobs"))
    monkeypatch.setenv("MPIDL_CLUSTER", str(run_folder / "cluster.toml"))
    monkeypatch.setenv("MPIRUN", str(run_folder / "mpirun"))  # jobs put the real one first
    monkeypatch.setattr("mpidl.cluster.sizing.has_cupy", lambda: True)
    monkeypatch.setattr("shutil.which", lambda name: name if (run_folder / name).exists() else None)
    (run_folder / "report").write_bytes(msgspec.json.encode(report({})))
    return run_folder


@pytest.mark.ci("flux-0.88")
@pytest.mark.parametrize("name", VERSIONS)
def test_a_version_takes_what_it_is_asked(
    name: str, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    record = install(name, folder)
    assert main(["doctor", "--cluster", "--json", "--wait=5"]) == 0, capsys.readouterr()
    partitions = load_profile().partitions
    large, gpu = (next(one for one in partitions if ("gpu" in one) is has) for has in (False, True))
    assert partitions[large].default
    assert partitions[gpu].gpus in (2, 4) or name == "flux-0.49"  # which does not tell

    ranks = 16 if name == "flux-0.49" else 32  # on the largest nodes, where they are known
    on_gpus = ["--nodes=2", f"--partition={gpu}", "--gpus-per-node=2"]
    for number, options in enumerate(
        [on_gpus, [f"--ranks-per-node={ranks}", "--cores-per-rank=4"]]
    ):
        more = ["--set", f"train.output=run{number}", "--account=physics"]
        more += ["--set", "train.global_batch=32"]
        assert main(["submit", "run.toml", *options, *more]) == 0, capsys.readouterr()
    assert len(started(folder)) == 3
    assert started(folder)[-1]["environment"].get("OMP_NUM_THREADS", "4") == "4"
    capsys.readouterr()
    assert main(["jobs", "--json"]) == 0
    listed = json.loads(capsys.readouterr().out)["jobs"]
    assert {one["state"]["phase"] for one in listed} == {"done"}
    assert record["scheduler"] == load_profile().cluster.scheduler


@pytest.mark.core("flux-0.49")
@pytest.mark.parametrize("name", VERSIONS)
def test_every_state_of_a_job_is_understood(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A job that runs and is taken for one that has ended could be started a second time."""
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    record = install(name, tmp_path)
    about = record[STATES[record["scheduler"]]]
    answer = about["answers"][-1] if "answers" in about else about
    wanted = {next(iter(row.values())): row["phase"] for row in rows_of(answer, about["fields"])}
    found = SCHEDULERS[record["scheduler"]]().states(list(wanted))
    assert {job: found[job].phase if job in found else "" for job in wanted} == wanted


@pytest.mark.parametrize("name", OLD)
def test_an_old_version_says_what_it_lacks_and_does_the_rest(
    name: str, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    install(name, folder)
    command = ["submit", "run.toml", "--ranks-per-node=2", "--cores-per-rank=4"]
    assert main([*command, "--gpus-per-node=0"]) == 0, capsys.readouterr()
    assert len(re.findall(OLD[name], capsys.readouterr().err)) == 1
    assert len(started(folder)) == 1
    assert main(["doctor", "--cluster", "--json", "--wait=5"]) == 0
    found = {one["name"]: one for one in json.loads(capsys.readouterr().out)["findings"]}
    assert re.match(OLD[name], found["batch system"]["advice"])
    assert "GB/s" in found["network"]["value"]
    if name == "slurm-18.08":  # the job is refused at once, and does not wait
        more = ["--partition=gpu", "--set", "train.output=other"]
        assert main([*command, *more, "--gpus-per-node=1"]) == 1
        assert "unrecognized option '--gpus-per-node'" in capsys.readouterr().err
