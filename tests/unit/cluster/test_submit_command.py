"""`mpidl submit` and `mpidl jobs` with a stand-in for SLURM that notes what it is asked."""

from __future__ import annotations

import json
import os
import re
import subprocess
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from mpidl.check.device import SAMPLE
from mpidl.cli.main import main
from mpidl.cluster.records import load_records
from scripts.netns.file_server import FileServer
from tests.support.cluster.mock_scheduler import (
    calls,
    folder,  # noqa: F401
    listed,
)
from tests.support.jobs.small_run import run_folder  # noqa: F401
from tests.support.raising import REMEDY

pytestmark = pytest.mark.ci


def test_a_dry_run_prints_the_script_only(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    command = ["submit", "run.toml", "--nodes=2", "--time=30", "--dry-run"]
    assert main([*command, "--simulate=kill:1@step=5 nan:0"]) == 0
    text = capsys.readouterr().out
    assert "#SBATCH --nodes=2\n#SBATCH --ntasks-per-node=1\n#SBATCH --cpus-per-task=16" in text
    assert "#SBATCH --time=00:30:00" in text and "mpidl train" in text
    assert "set -- run.toml --simulate 'kill:1@step=5 nan:0'\n" in text
    assert calls(folder) == [] and not (folder / "jobs").exists()


def test_ranks_and_cores_follow_the_gpus(
    folder: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpidl.cluster.sizing.has_cupy", lambda: True)
    assert main(["submit", "run.toml", "--partition=gpu", "--dry-run"]) == 0
    text = capsys.readouterr().out
    assert "--ntasks-per-node=2\n#SBATCH --cpus-per-task=4\n#SBATCH --gpus-per-node=2" in text


@pytest.mark.ci("options0--cupy", "options1-numpy-numpy")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "in_job", "expected"),
    [
        (["--partition=gpu"], "", "cupy"),
        (["--partition=gpu"], "numpy", "numpy"),
        (["--partition=gpu", "--gpus-per-node=2", "--set", "backend.name=numpy"], "", ""),
        ([], "", ""),
    ],
)
def test_a_run_that_requests_gpus_must_use_them(
    folder, capsys, monkeypatch, options, in_job, expected
):
    monkeypatch.setattr("mpidl.cluster.sizing.has_cupy", lambda: True)
    monkeypatch.delenv("MPIDL_BACKEND", raising=False)
    assert main(["submit", "run.toml", "--dry-run", *options]) == 0
    head = capsys.readouterr().out.partition("\nset -- ")[0]
    lines = [line for line in head.splitlines() if "MPIDL_BACKEND" in line]
    script = "\n".join([*lines, "printenv MPIDL_BACKEND"])
    variables = os.environ | {"MPIDL_BACKEND": in_job}
    printed = subprocess.check_output(["bash", "-c", script], env=variables, text=True)
    assert printed.strip() == expected


def test_float16_is_for_jobs_with_gpus(
    folder: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The login node, which checks the run, has none in either case."""
    monkeypatch.setattr("mpidl.cluster.sizing.has_cupy", lambda: True)
    command = ["submit", "run.toml", "--dry-run", "--set", "train.precision=float16"]
    assert main([*command, "--partition=gpu"]) == 0
    assert main(command) != 0
    assert "(train.precision)" in capsys.readouterr().err


def test_gpus_that_nothing_would_use_are_not_asked_for(
    folder: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpidl.cluster.sizing.has_cupy", lambda: False)
    monkeypatch.delenv("MPIDL_BACKEND", raising=False)
    command = ["submit", "run.toml", "--partition=gpu", "--dry-run"]
    assert main(command) == 0
    shown = capsys.readouterr()
    assert "--gpus-per-node" not in shown.out and "CuPy" in shown.err
    for more in ["--gpus-per-node=2"], ["--set", "backend.name=cupy"]:
        assert main([*command, *more]) == 0
        shown = capsys.readouterr()
        assert "--gpus-per-node=2" in shown.out and "cluster.setup" in shown.err


@pytest.mark.ci("cuda = '12.8'-*")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("build", "vendor", "is_used"),
    [
        ("hip = '6.4.1'", "AMD", True),
        ("xpu: Optional[str] = '20250101'", "Intel", True),
        ("cuda = '12.8'", "", True),
        ("cuda = '12.8'", "AMD", False),
        ("cuda = None", "", False),
    ],
)
def test_module_gets_the_gpus_that_pytorch_is_built_for(
    folder, capsys, monkeypatch, build, vendor, is_used
):
    pytest.importorskip("torch")
    (folder / "version.py").write_text(build)
    spec = SimpleNamespace(origin=folder / "__init__.py")
    monkeypatch.setattr("mpidl.base.extras.find_spec", lambda name: spec)
    monkeypatch.setattr("mpidl.cluster.sizing.has_cupy", lambda: not is_used)
    monkeypatch.delenv("MPIDL_BACKEND", raising=False)
    partition = f'[partitions.gpu]\ngpus = 8\ncores = 56\ngpu_vendor = "{vendor}"\n'
    (folder / "cluster.toml").write_text(f'[cluster]\nscheduler = "slurm"\n{partition}')
    job = f'[data]\ntrain = "{SAMPLE}:RandomImages"\n[model]\nname = "{SAMPLE}:Network"\n'
    (folder / "run.toml").write_text(job)
    assert main(["submit", "run.toml", "--partition=gpu", "--dry-run"]) == 0
    shown = capsys.readouterr()
    assert ("--gpus-per-node=8" in shown.out) == ("MPIDL_BACKEND" in shown.out) == is_used
    assert ("not built" in shown.err) != is_used


def test_unknown_nodes_are_pointed_out(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "cluster.toml").write_text('[cluster]\nscheduler = "flux"')
    assert main(["submit", "run.toml", "--dry-run"]) == 0
    assert "not known" in capsys.readouterr().err
    assert main(["submit", "run.toml", "--cores-per-rank=4", "--dry-run"]) == 0
    assert "not known" not in capsys.readouterr().err


def test_unlike_nodes_are_chosen_by_their_number(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["submit", "run.toml", "--partition=mixed", "--nodes=3", "--dry-run"]) == 0
    text = capsys.readouterr().out
    assert "--nodes=3\n#SBATCH --ntasks-per-node=1\n#SBATCH --cpus-per-task=8\n#SBATCH --t" in text


def test_a_sweep_is_an_array_and_each_task_is_followed(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "sweep.toml").write_text("train.seed = [3, 4]\n")
    assert main(["submit", "run.toml", "--array=sweep.toml"]) == 0
    (call,) = calls(folder)
    script = Path(call.split()[-1])
    assert call.startswith("--parsable --array=0-1 ") and "train.seed=4" in script.read_text()
    (folder / "states").write_text("101_0|COMPLETED|0:0\n101_1|FAILED|1:0\n")
    for task, epochs in (0, 3), (1, 1):
        run = folder / "run" / f"task-{task}"
        run.mkdir(parents=True)
        (run / "config.json").write_text('{"train": {"epochs": 3}}')
        record = {"kind": "evaluation", "step": 21 * epochs, "epoch": epochs, "accuracy": 0.5}
        (run / "metrics.jsonl").write_text(f'{json.dumps(record)}\n{{"kind": "st')
    (folder / "run-101_1.out").write_text("mpidl: error on rank 1: shard 2 is damaged\n  what ...")
    done, failed = listed(capsys)
    assert not done["stopped"] and done["reason"] == "" and done["job"] == "101_0"
    assert failed["reason"] == "shard 2 is damaged"
    assert failed["stopped"] and main(["jobs", "101"]) == 0
    assert re.search(r"step 21\b.* 1/3\b.*accuracy 0\.5", capsys.readouterr().out)
    assert main(["jobs", "101_1", "--continue"]) == 0
    assert calls(folder)[1] == f"--parsable --array=1 {script}"
    (folder / "states").write_text("101_0|COMPLETED|0:0\n101_1|FAILED|1:0\n102_1|RUNNING|0:0\n")
    assert [(one["job"], one["stopped"]) for one in listed(capsys)] == [
        ("101_0", False),
        ("102_1", False),
    ]
    assert main(["jobs", "102_1", "--continue"]) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("status", "epochs"), [(0, 3), (1, 2)])
def test_a_run_without_evaluations_is_finished_if_it_has_succeeded(folder, capsys, status, epochs):
    config = folder / "run.toml"
    config.write_text(re.sub("test = .*", "", config.read_text()))
    assert main(["submit", "run.toml"]) == 0
    assert main(["train", "run.toml"]) == 0
    notes = next(load_records()).notes("")
    notes.create_folder()
    notes.write("status", f"{status}\n")
    (job,) = listed(capsys)
    assert job["stopped"] == bool(status)
    assert job["progress"]["epochs"] == epochs
    # With epochs left, as after a callback's stop, it can continue whatever its status.
    (folder / "run/config.json").write_text('{"train": {"epochs": 5}}')
    assert main(["jobs", "101", "--continue"]) == 0


def test_without_job_arrays_each_task_has_its_own_chain(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "flux").write_text(
        '#!/bin/bash\n[ "$1" != batch ] && exit\necho "$@" >>calls; wc -l <calls\n'
    )
    (folder / "flux").chmod(0o755)
    (folder / "cluster.toml").write_text('[cluster]\nscheduler = "flux"')
    (folder / "sweep.toml").write_text("train.seed = [3, 4]\n")
    assert main(["submit", "run.toml", "--array=sweep.toml", "--chain=2"]) == 0
    found = [" ".join(call.split()[1:-1]) for call in calls(folder)]
    assert found == [
        "--env=MPIDL_TASK=0",
        "--env=MPIDL_TASK=1",
        "--env=MPIDL_TASK=0 --dependency=afterany:1",
        "--env=MPIDL_TASK=1 --dependency=afterany:2",
    ]


def test_a_chain_waits_for_the_job_before(folder: Path) -> None:
    assert main(["submit", "run.toml", "--chain=3", "--after=7"]) == 0
    assert [call.split()[1] for call in calls(folder)] == [
        f"--dependency=afterany:{job}" for job in (7, 101, 102)
    ]


def test_two_jobs_do_not_train_into_one_folder(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["submit", "run.toml"]) == 0
    (folder / "states").write_text("101|RUNNING|0:0\n")
    assert main(["submit", "run.toml"]) == 1
    assert "job 101 (running)" in capsys.readouterr().err
    assert main(["submit", "run.toml", "--set", "train.output=other"]) == 0
    assert main(["submit", "run.toml", "--after=101"]) == 0
    (folder / "states").write_text("101|RUNNING|0:0\n103|PENDING|0:0\n")
    assert main(["submit", "run.toml", "--after=101"]) == 1  # 103 waits for the same job
    assert "--after 103" in capsys.readouterr().err
    (folder / "states").write_text("101|FAILED|0:0\n103|FAILED|0:0\n")
    assert main(["submit", "run.toml"]) == 0
    later = {one["job"]: (one["stopped"], one["later"]) for one in listed(capsys)}
    assert later["101"] == later["103"] == (False, "104")
    assert main(["why", "99"]) == 1
    assert "such job" in capsys.readouterr().err


def test_a_run_waits_for_the_whole_of_an_array(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """With PBS, which writes the numbers of tasks in its own way."""
    tasks = {f"78[{task}].srv": {"job_state": "R"} for task in (0, 1)}
    (folder / "jobs.json").write_text(json.dumps({"Jobs": tasks}))
    for name, text in ("qsub", "echo '78[].srv'"), ("qstat", f"cat {folder}/jobs.json"):
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)
    (folder / "cluster.toml").write_text('[cluster]\nscheduler = "pbs"')
    (folder / "sweep.toml").write_text("train.seed = [3, 4]\n")
    command = ["submit", "run.toml", "--array=sweep.toml"]
    assert main(command) == 0
    capsys.readouterr()
    for word, shown in ("78", 2), ("78[].srv", 2), ("78[1]", 1), ("78[1].srv", 1):
        assert main(["jobs", word, "--json"]) == 0
        assert len(json.loads(capsys.readouterr().out)["jobs"]) == shown
    for more in [], ["--after=78[1]"]:
        assert main([*command, *more]) == 1
        assert "--after 78[].srv\n" in capsys.readouterr().err
    (folder / "jobs.json").write_text("{005}")
    assert main(command) == 1
    assert "may write" in capsys.readouterr().err
    assert main([*command, "--after=78"]) == 0


def test_jobs_continue_in_their_own_folder(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Where their log files are."""
    assert main(["submit", "run.toml"]) == 0
    (folder / "elsewhere").mkdir()
    monkeypatch.chdir(folder / "elsewhere")
    assert main(["jobs", "101", "--continue"]) == 0
    assert len(calls(folder)) == 2


@pytest.mark.ci
@pytest.mark.core(
    "arguments0---nodes:*",
    "arguments1---time: .* 03:00:00 .*default.* 02:00:00",
    "arguments2---gpus-pe*",
    "arguments5---partiti*",
    "arguments6-'soon'",
    "arguments8-'mlp'",
    "arguments11-none\\\\.toml",
)
@pytest.mark.ci("*---*")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--nodes=5"], r"--nodes: .* 5 .*default.* 4\n"),
        (["--time=3:00:00"], "--time: .* 03:00:00 .*default.* 02:00:00"),
        (["--gpus-per-node=1"], r"--gpus-per-node: .* 1 .*default.* 0\n"),
        (["--cores-per-rank=32"], r"--ranks-per-node: .*cores.*default.* 16\n"),
        (
            ["--partition=mixed", "--nodes=3", "--gpus-per-node=1"],
            r"--nodes: .* 3 .*mixed.* 16 .* 4 .* 2\n",
        ),
        (["--partition=gpus"], r"--partition: .*'gpus'(?s:.*)'gpu'\?"),
        (["--time=soon"], "'soon'"),
        (["--set", "data.train=nowhere"], "nowhere.*manifest"),
        (["--set", "model.name=mpl"], "'mlp'"),
        (["--set", "model.name=gpt"], "attention needs"),
        (["--set", "train.output=run.toml/x"], r"run\.toml: .*output"),
        (["--array=none.toml"], r"none\.toml"),
        (["--simulate=kill:99"], "99"),
    ],
)
def test_what_would_fail_is_refused_before_it_waits(
    folder: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], message: str
) -> None:
    assert main(["submit", "run.toml", *arguments]) == 1
    error = capsys.readouterr().err
    assert re.search(message, error) and REMEDY in error
    assert calls(folder) == []


def test_a_missing_shard_is_named(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    shard = next((folder / "train").glob("*.h5"))
    shard.unlink()
    assert main(["submit", "run.toml"]) == 1
    assert re.search(f"{shard}: .*missing", capsys.readouterr().err)


def test_data_sets_at_a_url(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    server = FileServer(folder)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    sets = ["--set", f"data.train={server.url}/train", "--set", "stage.folder=/tmp", "--dry-run"]
    assert main(["submit", "run.toml", *sets]) == 0
    assert f"data.train={server.url}/train" in capsys.readouterr().out
    shard = next((folder / "train").glob("*.h5"))
    shard.unlink()
    assert main(["submit", "run.toml", *sets]) == 1
    assert re.search(f"{server.url}/train/{shard.name}: .*not exist", capsys.readouterr().err)
    server.shutdown()
    server.server_close()


@pytest.mark.slow
def test_a_job_that_is_to_survive_lost_nodes(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["submit", "run.toml", "--ranks-per-node=2", "--dry-run", "--set"]
    assert main([*command, "fault.mode=shrink"]) == 0
    text = capsys.readouterr().out
    assert "#SBATCH --no-kill" not in text and "\"$SLURM_NTASKS\" '' --with-ft ulfm\n" in text
    spare = [*command, "fault.mode=spare", "--set", "fault.spares=2"]
    assert main([*spare, "--nodes=3"]) == 0
    text = capsys.readouterr().out
    assert "#SBATCH --nodes=4\n" in text and "set_launch 8 '' --with-ft ulfm" in text
    assert main([*spare, "--nodes=4"]) == 1
    assert re.search("--nodes: .* 5 .* 1 .*spare", capsys.readouterr().err)
    (folder / "cluster.toml").write_text('[cluster]\nlauncher = "srun --mpi=pmix"')
    assert main(spare) == 1
    assert "--with-ft ulfm" in capsys.readouterr().err.partition(REMEDY)[2]


def test_a_refused_job_leaves_nothing(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "refuse").touch()
    assert main(["submit", "run.toml"]) == 1
    assert re.search("sbatch.*: bad-account", capsys.readouterr().err)
    assert list((folder / "jobs").iterdir()) == []


@pytest.mark.parametrize("forgets", [False, True])
def test_a_doctor_whose_job_fails_says_why_and_tells_the_rest(
    folder: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, forgets: bool
) -> None:
    """Also where the batch system forgets jobs when they end."""
    monkeypatch.setattr("mpidl.cluster.probe.examine.PAUSE", 0.01)
    (folder / "states").write_text(f"101|{'RUNNING' if forgets else 'FAILED'}|127:0\n")
    if forgets:
        (folder / "sacct").write_text("#!/bin/bash\ncat states; >states\n")
    (folder / "sbatch").write_text(
        "#!/bin/bash\nscript=${@: -1}\necho 'python: missing' >${script%.sh}.log; echo 101\n"
    )
    assert main(["doctor", "--cluster", "--json", "--wait=100"]) == 1
    found = {one["name"]: one for one in json.loads(capsys.readouterr().out)["findings"]}
    assert re.search("101 .*python: missing", found["compute nodes"]["value"])
    assert "cluster.setup" in found["compute nodes"]["advice"]
    assert re.match("2 node.* 8 cores.* 2 GPU", found["partition gpu"]["value"])
    assert '[partitions."gpu"]' in (folder / "cluster.toml").read_text()


def test_a_doctor_whose_job_is_refused_leaves_nothing(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "sbatch").write_text('#!/bin/bash\ncat "${@: -1}" >&2; exit 1\n')
    before = sorted(folder.iterdir())
    assert main(["doctor", "--cluster", "--json", "--account=physics"]) == 1
    found = {one["name"]: one for one in json.loads(capsys.readouterr().out)["findings"]}
    assert "#SBATCH --account=physics" in found["compute nodes"]["value"]
    assert "--account" in found["compute nodes"]["advice"]
    left = {path.name for path in folder.iterdir()} - {path.name for path in before}
    assert left == {"cluster.toml", "jobs"} and list((folder / "jobs").iterdir()) == []


def test_a_user_of_shared_settings_can_write_private_ones(folder, monkeypatch, capsys) -> None:
    command = ["doctor", "--cluster", "--json", "--nodes=0"]
    with monkeypatch.context() as read_only:  # root may write anywhere
        read_only.setattr("os.access", lambda path, mode: Path(path) != folder)
        read_only.setattr("mpidl.cluster.profile.save_profile", Mock(side_effect=PermissionError))
        assert main(command) and "unset MPIDL_CLUSTER" in capsys.readouterr().err
    monkeypatch.delenv("MPIDL_CLUSTER")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(folder / "config"))
    assert main(command) == 0 and (folder / "config/mpidl/cluster.toml").exists()


def test_the_users_own_settings_stay(folder: Path) -> None:
    (folder / "cluster.toml").write_text('[cluster]\naccount = "physics"\n[partitions.old]\n')
    assert main(["doctor", "--cluster", "--json", "--nodes=0"]) == 0
    text = (folder / "cluster.toml").read_text()
    assert 'account = "physics"' in text and "old" not in text and '"cpu"' in text


@pytest.mark.ci(
    "*---*",
    "predict net.py:Net lost.jsonl --out o.csv-lost.jsonl",
    "predict runs/lost.h5 in.jsonl --out o.csv-lost.h5",
    "predict net.py:Net in.jsonl --out in.jsonl-exists",
)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "term"),
    [
        ("predict net.py:Net in.jsonl --out o.csv", ""),
        ("generate net.py:Net --nodes 2 --prompts in.jsonl --out o.csv --max-tokens 5", ""),
        ("evaluate net.py:Net --data in.jsonl --out o.json", ""),
        ("generate net.py:Net --prompts in.jsonl", "--out"),
        ("predict net.py:Net in.jsonl --out o.csv --restart", "--restart"),
        ("predict net.py:Net lost.jsonl --out o.csv", "lost.jsonl"),
        ("predict runs/lost.h5 in.jsonl --out o.csv", "lost.h5"),
        ("predict net.py:Net in.jsonl --out in.jsonl", "exists"),
        ("predict net.py:Net in.jsonl --out o.csv --errors in.jsonl", "--errors"),
    ],
)
def test_batch_inference_is_checked_and_passed_on(
    folder: Path, capsys: pytest.CaptureFixture[str], line: str, term: str
) -> None:
    for name in ("net.py", "in.jsonl"):
        (folder / name).touch()
    status = main(["submit", *line.split(), "--time", "30", "--dry-run"])
    script, errors = capsys.readouterr()
    assert bool(status) == bool(term) and term in errors, errors
    assert term or f"set -- {line.replace(' --nodes 2', '')}\n" in script


@pytest.mark.core("*---*", "runs/lost.h5-lost.h5")
@pytest.mark.parametrize(
    ("line", "term"),
    [
        ("net.py:Net --http-port 9000", ""),
        ("runs/lost.h5", "lost.h5"),
        ("net.py:Net --host 0.0.0.0", "--identity"),
        ("net.py:Net --array sweep.toml", "--endpoint"),
    ],
)
def test_a_server_is_checked_and_supervised(
    folder: Path, capsys: pytest.CaptureFixture[str], line: str, term: str
) -> None:
    (folder / "net.py").touch()
    (folder / "sweep.toml").write_text('backend = ["auto", "numpy"]\n')
    status = main(["submit", "serve", *line.split(), "--time", "30", "--dry-run"])
    script, errors = capsys.readouterr()
    assert bool(status) == bool(term) and term in errors, errors
    assert term or (f"set -- {line}\n" in script and "options+=(--service)" in script)
