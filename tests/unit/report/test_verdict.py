"""The verdict reaches every front end, and no baseline or picture can harm a run."""

import json
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.assembly.baselines.scoring import Baseline
from mpidl.cli.main import main
from mpidl.report.comparison import BaselineComparison
from mpidl.report.metrics import read_metrics
from mpidl.report.stored import COMPARISON, PICTURES, RESULT_FILES
from mpidl.storage import Operation, is_sealed
from mpidl.task.variables import Quantity
from mpidl.train.observers.events import Observer
from tests.support.security.keys import keys  # noqa: F401
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    page,
    rmse,
    scores,
    shard_arrays,
    train,
)
from tests.support.training.trainer import Recorder

pytestmark = pytest.mark.ci

X = np.random.default_rng(0).normal(size=(120, 3)).astype("f4")
Y = X[:, 0] + 2 * np.abs(X[:, 1])
DATASET = """
import numpy as np

class Samples:
    def __len__(self):
        return 48

    def __getitem__(self, index):
        with open("calls.txt", "a") as file:
            file.write("x")
        return np.float32([index % 5, 1]), int(index % 4 == 0)
"""


@pytest.fixture
def table():
    shard_arrays({"x": X, "y": Y}, 96)


def last_json(capsys):
    return json.loads(capsys.readouterr().out.splitlines()[-1])


@pytest.mark.core
@pytest.mark.parametrize(
    ("model", "linear", "verdict", "rival", "has_failed"),
    [
        (0.5, 0.8, "beats", "linear", False),
        (0.81, 0.8, "ties", "linear", False),
        (0.9, 0.8, "loses", "linear", True),
        (0.99, 0.985, "ties", "mean", True),
        (None, 2.0, "loses", "mean", True),
    ],
)
def test_the_rule_of_the_verdict(model, linear, verdict, rival, has_failed):
    baselines = [Baseline("mean", {"rmse": 1.0}), Baseline("linear", {"rmse": linear})]
    found = BaselineComparison(
        model={"rmse": model} if model else {}, baselines=baselines, metric="rmse"
    )
    assert (found.record()["verdict"], found.rival.name) == (verdict, rival)
    assert found.has_failed == has_failed
    label = "warning" if has_failed else {"ties": "note", "beats": "baseline"}[verdict]
    assert found.list_lines()[0].startswith(label)


@pytest.mark.core
@pytest.mark.parametrize(("samples", "has_failed"), [(50, True), (5000, False)])
def test_a_small_sample_cannot_tell_a_classifier_from_chance(samples, has_failed):
    baselines = [Baseline("majority", {"accuracy": 0.5})]
    options = {"metric": "accuracy", "is_sampled": True, "samples": samples}
    found = BaselineComparison(model={"accuracy": 0.6}, baselines=baselines, **options)
    assert found.has_failed == has_failed


@pytest.mark.core
def test_the_variable_with_the_largest_numbers_does_not_decide():
    found = BaselineComparison(
        model={"rmse": 64, "rmse[p]": 90, "rmse[t]": 4},
        baselines=[Baseline("persistence", {"rmse": 71, "rmse[p]": 100, "rmse[t]": 1})],
        metric="rmse",
        quantities=[Quantity("p", "Pa", 0), Quantity("t", "K", 1)],
    )
    assert found.has_failed and "worse for t; no confidence" in found.describe()


@pytest.mark.usefixtures("table")
def test_every_front_end_gives_the_verdict(capsys):
    result, lines = train()
    record = result.record()["baselines"]
    assert (record["verdict"], record["best"], record["warning"]) == ("loses", "linear", True)
    causes = [lines.index(word) for word in ("few steps", "learning rate")]
    assert causes == sorted(causes) and "axes" not in lines
    assert "loses to" in page() and "Nothing to" not in page()
    assert {r["kind"] for r in read_metrics(Path("run/metrics.jsonl"))} == {"step", "evaluation"}
    run = mpidl.load(mpidl.load("run").save("copy"))
    assert run.baselines == record and "loses to" in repr(run)
    command("runs run --json")
    assert last_json(capsys)["runs"][0]["baselines"] == record
    command("runs run")
    assert "LOSES" in capsys.readouterr().out
    command("evaluate copy --data train.npz --json")
    other = last_json(capsys)["baselines"]["scores"]
    assert other["mean"]["rmse"] == pytest.approx(rmse(Y[:96].mean(), Y[:96]))
    command("evaluate run")
    printed = capsys.readouterr()
    assert "loses to" in printed.err and len(printed.out.splitlines()) == 1


@pytest.mark.slow
@pytest.mark.usefixtures("table")
def test_the_best_checkpoint_is_judged_and_the_weights_stay():
    settings = {"optim": {"lr": 0.1, "schedule": "constant"}, "train": {"epochs": 12}}
    result, lines = train(**settings)
    run = mpidl.load("run")
    assert result.comparison.step == run.predictor.meta.step == PICTURES.read(Path("run")).step
    assert result.comparison.model["rmse"] == pytest.approx(rmse(run.predict(X[96:]), Y[96:]))
    assert "baseline:" in lines and "warning" not in lines
    settings["train"] |= {"baselines": False, "report_samples": False}
    without, _ = train(**settings)
    assert without.quality == result.quality and "baselines" not in without.record()
    assert "train.baselines" in page() and "train.report_samples is" in page()
    assert not PICTURES.read(Path("run")).charts and not Path("run/baselines.bin").exists()


@pytest.mark.usefixtures("table")
def test_a_run_computes_its_baselines_once_and_not_after_a_stop(monkeypatch):
    result, _ = train(Recorder(stop_after=2))
    assert result.stopped
    assert [name for name in RESULT_FILES if Path("run", name).exists()] == ["samples.bin"]
    first = scores(train(resume=True)[0])
    monkeypatch.setattr("mpidl.train.outcome.fit_baselines", None)
    result, _ = train(resume=True, train={"epochs": 2})
    assert scores(result) == first and result.comparison.step == 24


@pytest.mark.usefixtures("table")
def test_a_stop_request_after_the_last_step_skips_them():
    class Late(Observer):
        stop_requested = False

        def evaluated(self, record):
            self.stop_requested = True

    assert train(Late())[0].comparison is None


@pytest.mark.usefixtures("table")
@pytest.mark.parametrize(
    "broken",
    [
        "train.outcome.fit_baselines",
        "train.outcome.compose_pictures",
        "assembly.baselines.scoring._pair",
        "report.pictures.keeper.SampleKeeper._cut",
        "assembly.run_file.write_output",
    ],
)
def test_a_failure_gives_one_note(broken, monkeypatch, capsys):
    def fail(*args, **options):
        raise ZeroDivisionError("planted")

    monkeypatch.setattr(f"mpidl.{broken}", fail)
    result, lines = train()
    lines = lines.replace("range of their inputs: planted", "", 1)  # another file, if writes fail
    lines = lines.replace("its training samples: planted", "", 1)
    assert lines.count("planted") == 1 and "Traceback" not in capsys.readouterr().err
    assert not result.stopped and "validation data" in page()


def test_a_custom_dataset_gets_no_extra_call():
    Path("data.py").write_text(DATASET)
    data = {"train": "data.py:Samples", "validation": "data.py:Samples", "trust_held_out": True}
    train(data=data, train={"baselines": False, "report_samples": False, "output": "plain"})
    calls = len(Path("calls.txt").read_text())
    result, _ = train(data=data)
    assert len(Path("calls.txt").read_text()) == 2 * calls
    assert scores(result)["held_out_majority"]["accuracy"] == 0.75
    assert "extra call" in page()


def test_a_private_run_reads_no_training_data_and_shows_no_samples(monkeypatch):
    np.savetxt("tide.csv", np.sin(np.arange(200) / 9), header="level", comments="")
    splits = "--split 0.8,0.2 --split-names train,validation"
    command(f"shard tide.csv --label level --frames 4 --ahead 1 {splits} --out data")
    monkeypatch.setattr("mpidl.train.outcome.fit_baselines", None)
    result, _ = train(privacy={"noise": 1.0, "clip": 1.0, "delta": 1e-4})
    assert scores(result).keys() == {"persistence"}
    assert not PICTURES.read(Path("run")).charts and "differential privacy" in page()


@pytest.mark.usefixtures("keys")
def test_encrypted_data_leave_no_plaintext():
    with Operation():
        shard_arrays({"x": X, "y": Y}, 96, "--seal-for alice")
        train()
        assert all(is_sealed(Path("run", name)) for name in RESULT_FILES)
        assert COMPARISON.read(Path("run")).baselines and not PICTURES.read(Path("run")).charts


@pytest.mark.usefixtures("table")
def test_damaged_files_count_as_absent():
    train()
    for name in RESULT_FILES:
        Path("run", name).write_bytes(Path("run", name).read_bytes()[:-9])
    command("report run")
    assert main(["evaluate", "run"]) == 1  # but the ranges guard predictions
    Path("run/ranges.bin").unlink()
    command("evaluate run")
    assert mpidl.load("run").baselines == {} and "no baseline" in page()
