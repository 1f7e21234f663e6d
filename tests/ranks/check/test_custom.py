"""`mpidl check` and predictions of custom steps on several ranks."""

from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.check.job import check_job
from mpidl.comm.signals import StopRequest
from mpidl.config import build_config
from mpidl.inference.jobs.choice import PredictionSettings
from mpidl.inference.jobs.job import PredictionJob
from mpidl.inference.predict import Predictor
from mpidl.optim import Adam
from mpidl.train.optimization.ema import WeightAverage
from mpidl.train.trainer import Trainer
from tests.paths import ROOT

pytest.importorskip("torch")
pytestmark = [pytest.mark.mpi, pytest.mark.slow]
JOBS = ROOT / "tests/unit/inference/custom/jobs.py"
EXACT = dict.fromkeys(("pytorch", "batch", "ranks", "resume", "reload", "evaluation"), "passed")
GROUPS = {"groups": [{"params": "*.bias", "lr": 0.1, "beta1": 0.5}], "ema": 0.7, "clip_norm": 0.5}


@pytest.fixture
def configure(context, tmp_path):
    folder = context.bcast_object(tmp_path, Path)

    def build(name="Energy", collate="collate", model=None, **sections):
        data = dict.fromkeys(("train", "validation"), f"{JOBS}:Clouds")
        tree = {
            "data": data | {"collate": f"{JOBS}:{collate}", "trust_held_out": True},
            "model": {"name": f"{JOBS}:{name}", **(model or {})},
            "train": {"epochs": 2, "global_batch": 8, "output": str(folder / "run")},
        }
        tree["train"] |= sections.pop("train", {})
        return build_config(tree | sections, "test")

    return build


def check(config, context):
    findings = {row.name: row.finding for row in check_job(config, context, steps=5).rows}
    return {name: finding.status for name, finding in findings.items()}, findings


@pytest.mark.ci("groups")
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize(
    ("name", "sections"),
    [
        ("Energy", {"optim": {"name": "adam", "lr": 0.01, **GROUPS}}),
        ("Energy", {"optim": {"ema": 0.7}, "sync": {"strategy": "zero", "stage": 3}}),
        ("Contrast", {}),
        ("Alternating", {}),
    ],
    ids=["groups", "zero", "gather", "phases"],
)
def test_exact_job_passes(configure, context, name, sections):
    statuses, findings = check(configure(name, **sections), context)
    assert statuses == EXACT, findings


def test_mean_over_atoms_is_named(configure, context):
    statuses, findings = check(configure(model={"fault": "mean"}), context)
    assert statuses == EXACT | {"batch": "failed"}
    assert "term 2" in findings["batch"].cause


@pytest.mark.parametrize("train", [{"micro_batches": 4}, {}])
def test_random_collation_is_replayed_but_has_no_whole_batch(configure, context, train):
    statuses, _ = check(configure(collate="masking_collate", train=train), context)
    assert statuses == EXACT | {"batch": "not checked"}


def test_wrong_average_is_found(configure, context, monkeypatch):
    update = WeightAverage.update
    monkeypatch.setattr(WeightAverage, "update", lambda self, step: update(self, step - 1))
    _, findings = check(configure(optim={"ema": 0.7}), context)
    assert findings["pytorch"].difference.quantity == "average"


def test_ignored_groups_are_found(configure, context, monkeypatch):
    monkeypatch.setattr(Adam, "_update_groups", Adam._update)
    _, findings = check(configure(optim={"name": "adam", "lr": 0.01, **GROUPS}), context)
    assert findings["pytorch"].difference.tensor == "body.0.bias"


@pytest.mark.ranks(2, 3)
def test_predictions_equal_those_of_one_rank(configure, context):
    trainer = Trainer(configure("Listed"), context, observers=[])
    trainer.prepare()
    trainer.run()
    trainer.close()
    out, data = trainer.output / "all.npz", f"{JOBS}:Clouds"
    job = PredictionJob(Predictor(trainer.output, context), PredictionSettings(), context)
    with StopRequest.installed() as stop:
        job.run([Path(data)], out, stop)
    written, alone = np.load(out), mpidl.load(trainer.output).predict(data)
    np.testing.assert_array_equal(written["noise"], alone["noise"])
    np.testing.assert_array_equal(written["forces"], np.concatenate(alone["forces"]))
