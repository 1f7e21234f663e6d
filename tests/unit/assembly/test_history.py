"""A model that meets other splits, settings or inputs than in its training reports that."""

import json
from pathlib import Path

import numpy as np
import pytest

import mpidl
from tests.support.data.planned import make_runner

pytestmark = pytest.mark.ci

RUN = """
data = {train = "data/train", validation = "data/test"}
model = {name = "mlp", hidden = [4]}
optim = {name = "adam", lr = 0.001}
train = {epochs = 1, global_batch = 20, output = "runs/a"}
"""
SPLIT = "--label y --split 0.8,0.2 --overwrite"


def write_rows(name, seed, first=0, factor=1):
    rng = np.random.default_rng(seed)
    rows = np.c_[rng.uniform(0, 10, 100), rng.lognormal(size=100)]
    rows = np.c_[rows, rows[:, 0]]
    rows[:25, 0] *= factor
    np.savetxt(name, rows[first:], "%.5f", ",", header="dose,mass,y", comments="")


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    runner = make_runner(tmp_path, monkeypatch, capsys)
    write_rows("a.csv", 0)
    Path("run.toml").write_text(RUN)
    runner(f"shard a.csv {SPLIT} --out data")
    runner("train run.toml")
    return runner


@pytest.mark.ci("a.csv-0-0-*")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "seed", "first", "folder", "warns"),
    [
        ("a.csv", 0, 1, "data", True),
        ("renamed.csv", 0, 1, "other", True),
        ("a.csv", 0, 0, "data", False),
        ("a.csv", 0, 0, "other", False),
        ("independent.csv", 1, 0, "other", False),
    ],
)
def test_a_new_split_stops_training(run, file, seed, first, folder, warns):
    write_rows(file, seed, first)
    run(f"shard {file} {SPLIT} --shards 3 --out {folder}")
    assert ("--like" in run(f"evaluate runs/a {folder}/test", fails=warns)) == warns
    data = f"--set data.train={folder}/train --set data.validation={folder}/test"
    tune = f"train run.toml {data} --set model.weights=runs/a --set train.output=runs/b"
    assert run(tune, fails=warns).count("--like") == warns
    if warns:
        assert "too good" in run(f"evaluate runs/a {folder}/test --trust-held-out")
        assert not Path("runs/b/config.json").exists()
        run(f"{tune} --set data.trust_held_out=true")
        assert "--like" in run(f"train run.toml {data} --resume", fails=True)
        assert "validation set" in run("runs")


def test_evaluate_follows_the_weights_to_their_run(run):
    write_rows("new.csv", 1)
    run(f"shard new.csv {SPLIT} --out later")
    data = "--set data.train=later/train --set data.validation=later/test"
    run(f"train run.toml {data} --set model.weights=runs/a --set train.output=runs/b")
    assert "too good" not in run("evaluate runs/b data/test")
    run(f"shard a.csv {SPLIT} --seed 3 --out anew")
    assert "--trust-held-out" in run("evaluate runs/b anew/test", fails=True)
    run("shard a.csv --like data/train --out whole")
    assert "too good" in run("evaluate runs/b whole")


def test_the_same_split_gets_no_warning_with_a_given_mean(run):
    train = "train run.toml --set data.mean=0.5 --set data.std=2 --set train.output=runs/b"
    run(train)
    run(f"shard a.csv {SPLIT} --shards 3 --out data")
    assert "--like" not in run(f"{train} --resume")


def test_an_independent_test_set_gets_no_warning(run):
    write_rows("new.csv", 1)
    run("shard new.csv --like data/train --out data/test --overwrite")
    assert "--like" not in run("evaluate runs/a")


def test_a_result_keeps_the_settings_that_it_was_trained_with(run):
    def read_first():
        return json.loads(run("runs runs --json"))["runs"][0]

    run("train run.toml --set optim.lr=0.5 --set train.output=runs/b")
    assert "->" not in run("train run.toml --resume")
    assert "optim.lr: 0.001 -> 0.5" in run("train run.toml --resume --set optim.lr=0.5")
    assert read_first()["settings"] == {"optim.lr": 0.001}
    for _ in range(2):
        run("train run.toml --resume --set optim.lr=0.02 --set train.epochs=2")
    first = read_first()
    assert first["settings"]["optim.lr"] == 0.02
    assert [list(change.values()) for change in first["changes"]] == [
        ["optim.lr", 4, 0.001, 0.02],
        ["train.epochs", 4, 1, 2],
    ]
    assert "0.02 at step 4" in run("runs runs/a")
    assert "0.02 at step 4" in Path("runs/a/report.html").read_text()
    run("train run.toml --overwrite")
    assert "changes" not in read_first()


def test_predict_names_a_column_in_another_unit_once(run, capsys):
    write_rows("usual.csv", 1)
    assert "warning" not in run("predict runs/a usual.csv --out usual.npz")
    write_rows("scaled.csv", 1, factor=1000)
    output = run("predict runs/a scaled.csv --out scaled.npz --batch-size 8")
    assert output.count("'dose'") == 1 and "25 %" in output and "'mass'" not in output
    loaded = mpidl.load("runs/a")
    for _ in range(2):
        loaded.predict([[5000.0, 1.0]])
    assert capsys.readouterr().err.count("'dose'") == 1


def test_resume_names_the_only_checkpoint(run):
    for path in Path("runs/a/checkpoints").glob("step-*"):
        path.unlink()
    assert "--resume-from runs/a/checkpoints/best.h5" in run("train run.toml --resume", fails=True)
