"""Later jobs and commands relate to a run, without depending on files that they do not need."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.checkpoint import read_checkpoint
from mpidl.report.metrics import read_metrics
from mpidl.storage import is_sealed
from tests.support.security.keys import keys as keys
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    train,
)

pytestmark = pytest.mark.ci

SPLIT = "shard all.npz --split 0.6,0.2,0.2 --overwrite"


@pytest.fixture(autouse=True)
def trained(in_temporary_folder):
    x = np.random.default_rng(0).normal(size=(100, 4)).astype("f4")
    np.savez("all.npz", x=x, y=x.sum(axis=1))
    command(f"{SPLIT} --out data")
    train(optim={"lr": 0.03})


def list_runs(names, capsys):
    capsys.readouterr()
    command(f"runs {names} --json")
    return json.loads(capsys.readouterr().out)["runs"]


@pytest.mark.parametrize("folder", ["data", "other"])
def test_other_shards_are_no_new_split(folder, capsys):
    command(f"{SPLIT} --shards 2 --out {folder}")
    command(f"evaluate run {folder}/test")
    assert "scores may be too good" not in capsys.readouterr().err


@pytest.mark.slow
def test_an_encrypted_neighbor_does_not_encrypt_the_results(keys):
    x = np.random.default_rng(1).normal(size=(30, 4)).astype("f4")
    np.savez("new.npz", x=x, y=x.sum(axis=1))
    command("shard new.npz --like data/train --out site/train --seal-for alice")
    command("shard new.npz --like data/train --out site/public")
    model = {"name": "mlp", "hidden": [8], "weights": "run/checkpoints/best.h5"}
    train(model=model, data={"test": "site/public"}, train={"output": "tuned"})
    assert not is_sealed(Path("tuned/checkpoints/best.h5"))


def test_branches_list_the_setting_of_their_common_best_result(capsys):
    shutil.copytree("run", "branch")
    train(resume=True, optim={"lr": 30.0}, train={"output": "branch", "epochs": 2})
    assert [run["settings"]["optim.lr"] for run in list_runs("run branch", capsys)] == [0.03] * 2


def test_runs_are_listed_without_access_to_their_checkpoints(capsys, monkeypatch):
    def deny(folder):
        raise PermissionError(folder)

    expected = list_runs("run", capsys)
    monkeypatch.setattr("mpidl.report.facts.list_checkpoints", deny)
    assert list_runs("run", capsys) == expected


PROBE = """
import torch

class Probe(torch.nn.Linear):
    def __init__(self):
        super().__init__(4, 1)

    def training_step(self, batch):
        loss = self(batch["x"]).square().mean()
        return {"loss": loss, "skipped_steps": loss.detach()}

    def validation_step(self, batch):
        output = self(batch["x"])[:, 0]
        return {"loss": output.square().mean(), "mse": (output - batch["y"]).square().mean()}
"""


@pytest.mark.slow
@pytest.mark.parametrize("shift", [0, 9])
def test_the_selection_restarts_if_only_its_metric_sees_new_labels(shift):
    pytest.importorskip("torch")
    Path("probe.py").write_text(PROBE)
    sections = {"model": {"name": "probe.py:Probe"}, "task": {"best": "mse"}}
    train(train={"skip_nonfinite": 1}, **sections)
    step = next(r for r in read_metrics(Path("run/metrics.jsonl")) if r["kind"] == "step")
    assert step["skipped_steps"] == pytest.approx(step["loss"])
    arrays = dict(np.load("all.npz"))
    np.savez("all.npz", x=arrays["x"], y=arrays["y"] + shift)
    command(f"{SPLIT} --shards 2 --out other")
    data = {"validation": "other/validation", "trust_held_out": True}
    train(resume=True, data=data, train={"epochs": 2}, **sections)
    assert (read_checkpoint(Path("run/checkpoints/best.h5")).meta.metrics["mse"] > 15) == bool(
        shift
    )


def test_the_training_set_may_be_the_working_directory(monkeypatch, capsys):
    monkeypatch.chdir("data/train")
    train(data={"train": ".", "validation": "../validation"})
    command("evaluate run ../test")
    assert "too good" not in capsys.readouterr().err


@pytest.mark.slow
def test_a_resume_may_find_the_best_checkpoint_of_another_model():
    train(model={"name": "mlp", "hidden": [5]}, train={"output": "small"})
    Path("small/checkpoints/best.h5").replace("run/checkpoints/best.h5")
    command(f"{SPLIT} --seed 5 --out other")
    data = {"validation": "other/validation", "trust_held_out": True}
    result, _ = train(resume=True, data=data, train={"epochs": 2})
    assert result.steps == 16


def test_fit_from_weights_scores_only_unseen_samples():
    x, y = np.load("all.npz").values()
    model = {"name": "mlp", "hidden": [8], "weights": "run"}
    run = mpidl.fit(x, y, model=model, epochs=1, test=0.5, verbose=False)
    with mpidl.Reader("data/train") as seen, mpidl.Reader(run.settings["data"]["test"]) as scored:
        rows = [{*next(iter(r.read([(0, len(r))]).values()))[:, 0]} for r in (seen, scored)]
    assert len(rows[1]) > 10 and not rows[0] & rows[1]


def test_run_fit_rejects_a_given_test_set_that_it_has_seen():
    x, y = np.load("all.npz").values()
    run = mpidl.fit(x, y, model="mlp", epochs=1, verbose=False)
    with pytest.raises(mpidl.errors.ConfigError, match="trust_held_out"):
        run.fit(x + 1, y, test=(x[:50], y[:50]), epochs=1, verbose=False)
