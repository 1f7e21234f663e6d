"""A job array of FiPy simulations, of which one is killed, leads to a good model."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import mpidl
from mpidl.cli.main import main
from tests.support.cluster.slurm import local_slurm, wait_until_dequeued
from tests.support.data.simulations import read_dataset

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1200),
    pytest.mark.needs("solver"),
    pytest.mark.skipif(
        not Path(sys.prefix, "solver/fipy").exists(), reason="needs FiPy: scripts/setup.sh solver"
    ),
]

PROGRAM = f"{sys.executable} {Path(__file__).with_name('fipy_sweep.py')}"
WINDOWS = "--feature u --feature nu --label u --frames 1 --ahead 1 --read run=series"


def write_script(dimensions):
    """Write the script of a task. The first job of task 2 is killed in its fourth run."""
    Path("task.sh").write_text(
        "#!/bin/bash\n"
        "task=${1:-$SLURM_ARRAY_TASK_ID}\n"
        "[ $task != 2 ] || [ -d tasks/2 ] || export KILL_AT=3\n"
        f"{PROGRAM} {dimensions} $task tasks/$task\n"
        "echo $? >>status$task\n"
    )


def assert_good_model(capsys):
    assert Path("status2").read_text().split() == ["137", "0"]
    for line in (
        f"index tasks/0 tasks/1 tasks/2 tasks/3 {WINDOWS} --split 0.75,0.25 --group file --out all",
        "index tasks/4 --like all/train --out new",
        "init all",
        "train run.toml --set model.pad_mode=circular",
        "evaluate runs/all new",
    ):
        capsys.readouterr()
        assert main(line.split()) == 0
    assert "the model beats the best baseline" in "".join(capsys.readouterr())
    new, trained = (read_dataset(Path(name))[0] for name in ("new", "all/train"))
    assert len(trained["u"]) + read_dataset(Path("all/test"))[1].samples == 4 * 8 * 4
    assert {*new["nu"].flat}.isdisjoint(trained["nu"].flat)
    assert trained["nu"].min() < new["nu"].min() and new["nu"].max() < trained["nu"].max()
    errors = mpidl.load_model("runs/all")(new) - new["u"]
    scores = [1 - (errors[:, n] ** 2).mean() / new["u"][:, n].var() for n in range(2)]
    print(f"r2 of each variable: {scores}")
    assert min(scores) > 0.95


@pytest.mark.slurm
def test_a_line_under_slurm(tmp_path, tmp_path_factory, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    write_script(1)
    with local_slurm(tmp_path_factory.mktemp("slurm"), port=26837) as conf:
        env = os.environ | {"SLURM_CONF": str(conf)}
        for tasks in ("0-3", "2,4"):
            command = ["sbatch", "--parsable", f"--array={tasks}", "task.sh"]
            wait_until_dequeued(env, int(subprocess.check_output(command, env=env)))
    assert_good_model(capsys)


@pytest.mark.timeout(3600)  # the training shares its cores with other workers
@pytest.mark.parametrize("dimensions", [2, 3])
def test_planes_and_volumes(dimensions, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    write_script(dimensions)
    for task in "012324":
        subprocess.run(["bash", "task.sh", task], env=os.environ, check=True)
    assert_good_model(capsys)
